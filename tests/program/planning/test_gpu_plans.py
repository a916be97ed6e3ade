"""On a GPU, timings decide the batch and the precision, and more time buys a larger network or a longer run."""

import math
from dataclasses import dataclass, field, replace
from functools import partial

import pytest
import torch

from medvid.planning import benchmarking, timing_cache
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.detail import SCALES, Detail
from medvid.planning.machine import Machine
from medvid.planning.planner import make_plan, plan_benchmark
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.layers import UserLayers
from medvid.settings.plan import Plan
from medvid.training import benchmark
from medvid.training.plan_maker import PlanMaker
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core import OutputSpec, plugins
from medvid_core.errors import CheckpointError

HEARTS = DatasetStatistics(
    outputs=(OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo")),),
    level="pixel",
    videos=350,
    patients=350,
    test_fraction=0.2,
    val_fraction=0.15,
    is_val_predefined=False,
    length=2,
    mean_length=2,
    labelled_frames=2,
    fps=30.0,
    is_evenly_spaced=True,
    size=(224, 224),
    aspect=1.0,
)
LABELS = replace(
    HEARTS,
    outputs=(OutputSpec(name="label", task="classification", classes=("a", "b")),),
    level="clip",
    videos=1000,
    patients=1000,
    length=60,
    mean_length=60,
    labelled_frames=60,
)


def read_settings(plan):
    return {key: value for choice in plan.choices for key, value in choice.settings.items()}


@dataclass
class Card:
    """A GPU whose micro-batch takes an overhead, and a time that grows with its pixels."""

    megapixels_per_s: float = 400
    overhead_s: float = 0.002
    bf16: bool = True
    is_experimental: bool = True
    fp16_speed: float = 1.0
    fails_in: tuple[str, ...] = ()
    failing_s: float = 0.0
    clock_s: float = 0.0
    rehearsed: list[tuple[str, str]] = field(default_factory=list)

    def time_step(self, plan):
        settings = read_settings(plan)
        megapixels = settings["train.batch_size"] * settings["clip.frames"] * math.prod(settings["clip.size"]) / 1e6
        speed = {"bf16": 1.0, "fp16": self.fp16_speed, "no": 0.5}[settings.get("train.precision", "no")]
        work = 2 if plan.weights == "resnet50" else 1
        return self.overhead_s + work * megapixels / (speed * self.megapixels_per_s)

    def rehearse(self, plan, cases, seconds):
        settings = read_settings(plan)
        self.rehearsed.append((plan.weights, settings.get("train.precision", "no")))
        if self.rehearsed[-1][1] in self.fails_in:
            self.clock_s += self.failing_s
            raise RuntimeError("the loss is nan")
        return {
            **{"training_s": self.time_step(plan) / settings["train.batch_size"], "overhead_s": self.overhead_s},
            **{"loading_s": 1e-5, "clip_gb": 0.01, "scoring_s": 0.002, "testing_s": 0.004},
        }

    def plan(self, minutes, *words, model="unet", data=HEARTS):
        dataset = "echo-phantom" if data.level == "pixel" else "motion-phantom"
        draft = resolve_config(plugins.registry(), model, dataset, words, plan=Plan())
        request = PlanRequest(draft=draft, user_settings=UserLayers(words, None).to_dict())
        machine = Machine(device="cuda", processes=1, cores=8, minutes=minutes, bf16=self.bf16)
        machine = replace(machine, is_experimental=self.is_experimental, fp16=self.is_experimental)
        candidates = list_suitable(request, data, self.is_experimental)
        choose = partial(plan_benchmark, request, candidates, data)
        return make_plan(
            request, candidates, data, benchmarking.run_benchmarks(self.rehearse, machine, choose, lambda: self.clock_s)
        )


@pytest.mark.parametrize(
    ("card", "minutes", "batch"),
    [
        (Card(20, 0.002), 3, 8),  # a quarter of the clips buys almost four times the steps
        (Card(400, 0.04), 1.5, 32),  # fewer clips would buy none
        (Card(400, 0.002), 30, 32),
        (Card(4000, 0.02), 30, 128),  # more clips cost nearly nothing
    ],
)
def test_the_batch_follows_from_the_overhead_and_its_step_is_predicted(card, minutes, batch):
    plan = card.plan(minutes)
    assert read_settings(plan)["train.batch_size"] == batch
    assert plan.timings["expected"]["step_s"] == pytest.approx(1.05 * card.time_step(plan), rel=0.1)
    assert any(choice.topic == "batch" for choice in plan.choices) == (batch != 32)


@pytest.mark.parametrize("word", ["train.epochs=3", "train.max_steps=100"])
def test_a_run_of_a_given_length_keeps_the_usual_batch(word):
    assert read_settings(Card(20, 0.002).plan(3, word))["train.batch_size"] == 32


@pytest.mark.parametrize("minutes", [1.5, 5, 10])
def test_a_quick_card_uses_its_budget_after_few_trials(minutes):
    card = Card()
    expected = card.plan(minutes).timings["expected"]
    assert 0.95 * 60 * minutes <= expected["run_s"] <= 60 * minutes
    assert len(card.rehearsed) <= 2


def test_few_patients_and_labels_of_videos_are_not_trained_on_for_hours():
    few = Card().plan(120, data=replace(HEARTS, videos=5, patients=5))
    assert read_settings(few)["train.epochs"] == 5000
    assert read_settings(Card().plan(120, model="cnn-mamba", data=LABELS))["train.epochs"] == 60


@pytest.mark.parametrize(
    ("card", "precision"),
    [
        (Card(), "bf16"),
        (Card(bf16=False), "fp16"),
        (Card(bf16=False, fp16_speed=0.5), "fp16"),
        (Card(bf16=False, fp16_speed=0.2), "no"),
        (Card(bf16=False, fails_in=("fp16",)), "no"),
        (Card(fails_in=("bf16",)), "no"),
        (Card(fails_in=("bf16",), failing_s=30), "no"),  # the time for trials is over
    ],
)
def test_half_precision_is_taken_unless_it_fails_or_is_slower(card, precision):
    plan = card.plan(5)
    assert read_settings(plan).get("train.precision", "no") == precision
    assert plan.timings["expected"]["step_s"] == pytest.approx(1.05 * card.time_step(plan), rel=0.1)
    (reason,) = (choice.reason for choice in plan.choices if choice.topic == "precision")
    assert ("the loss is nan" in reason) == bool(card.fails_in)


def test_a_trial_that_fails_in_any_precision_does_not_blame_the_lower_one():
    plan = Card(fails_in=("bf16", "no")).plan(5)
    assert read_settings(plan)["train.precision"] == "bf16"
    assert "benchmark of a network has failed" in plan.notes[0]


def test_timed_scoring_replaces_the_costs_of_a_core():
    large = replace(HEARTS, size=(1080, 1408), length=20, mean_length=20, labelled_frames=20)
    plan = Card().plan(5, data=large)
    assert "train.max_val_cases" not in read_settings(plan)
    assert plan.timings["expected"]["run_s"] <= 300


def test_the_network_that_stands_in_for_lacking_weights_is_timed(monkeypatch, tmp_path, vtus, assert_mentions):
    rehearsed = []

    def rehearse(composed, cases, seconds):
        rehearsed.append(composed.config.model.config.encoder)
        clip_s = {"resnet50": 1e-3, "resnet18": 1e-4}[rehearsed[-1]]
        return {"training_s": clip_s, "overhead_s": 1e-3, "loading_s": 1e-6, "clip_gb": 0.01}

    def fetch(self, name):
        if name == "resnet50":
            raise CheckpointError("No connection.")
        return PlanAndWeights()

    card = Machine(device="cuda", processes=1, cores=8, minutes=120)
    monkeypatch.setattr(Machine, "detect", lambda *_: card)
    monkeypatch.setattr("medvid.planning.planner.compute_dataset_statistics", lambda *_: HEARTS)
    monkeypatch.setattr(timing_cache, "probe_load", lambda device: {"host_s": 0.004, "device_s": 1.0})
    monkeypatch.setattr(benchmark, "benchmark_run", rehearse)
    monkeypatch.setattr(PlanMaker, "fetch_by_name", fetch)
    monkeypatch.setitem(benchmarking._FIRST_CORE_MINUTES, "gpu", 1e5)  # so that no earlier trial is of ResNet-18
    plan = Planner(TrainingRequest(model="unet", data=str(vtus()), settings=[f"cache={tmp_path}"])).resolve().plan
    assert (rehearsed[0], rehearsed[-1], plan.weights) == ("resnet50", "resnet18", "resnet18")
    assert plan.timings["expected"]["step_s"] == pytest.approx(1.05 * 32e-4, rel=0.1)
    assert_mentions(plan.notes[0], "resnet50", "not available")


@pytest.mark.parametrize(
    ("minutes", "given", "tunes"), [(2, {}, False), (None, {}, True), (None, {"train.max_steps": 9}, False)]
)
def test_only_a_long_run_pays_for_the_tuner(monkeypatch, minutes, given, tunes):
    monkeypatch.setenv("MEDVID_EXPERIMENTAL_GPU", "1")
    properties = type("Properties", (), {"total_memory": 8e9, "major": 8})
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
    machine = Machine.detect(type("Accelerator", (), {"device": torch.device("cuda"), "num_processes": 1}), minutes)
    request = PlanRequest(
        draft=resolve_config(plugins.registry(), "unet", "echo-phantom", plan=Plan()), user_settings=given
    )
    plan = make_plan(request, list_suitable(request, HEARTS), HEARTS, machine)
    assert read_settings(plan).get("train.cudnn_benchmark", False) == tunes


def test_by_default_a_gpu_gets_only_what_its_trials_vouch_for(monkeypatch):
    monkeypatch.delenv("MEDVID_EXPERIMENTAL_GPU", raising=False)
    properties = type("Properties", (), {"total_memory": 8e9, "major": 7})
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: False)
    machine = Machine.detect(type("Accelerator", (), {"device": torch.device("cuda"), "num_processes": 1}), None)
    assert (machine.is_experimental, machine.precision, machine.tunes_cudnn) == (False, "no", False)
    plan = Card(is_experimental=False).plan(120, model="vivim", data=replace(HEARTS, has_lesions=True))
    assert (read_settings(plan)["train.trainable"], read_settings(plan)["train.epochs"]) == ("convnext", 150)
    assert read_settings(Card(20, 0.002, is_experimental=False).plan(3))["train.batch_size"] == 8


THIN = Detail(ceilings={scale: 0.3 + 0.7 * scale for scale in SCALES}, thickness=0.02)
VESSELS = replace(
    HEARTS, videos=40, patients=40, length=6, mean_length=6, labelled_frames=6, size=(512, 512), detail=THIN
)


@pytest.mark.parametrize(
    ("model", "data", "expected"),
    [
        ("unet", VESSELS, "ResNet-18 without its last stage, pretrained on ImageNet, and a level at full resolution"),
        ("vivim", VESSELS, "ResNet-18 without its last stage, pretrained on ImageNet, and a level at full resolution"),
        ("vivim", replace(HEARTS, has_lesions=True), "ConvNeXt-T pretrained on ImageNet, all of it trained"),
        ("medivista-sam", replace(HEARTS, videos=20, patients=20), "adapters in its encoder, without gradient"),
        ("medivista-sam", VESSELS, "adapters in its encoder, and a path at full resolution"),
        ("cnn-mamba", LABELS, "ResNet-50, fine-tuned"),
    ],
)
def test_a_gpu_trains_what_a_cpu_freezes_or_shortens(model, data, expected):
    dataset = "echo-phantom" if data.level == "pixel" else "motion-phantom"
    request = PlanRequest(draft=resolve_config(plugins.registry(), model, dataset, plan=Plan()), user_settings={})
    plan = Card().plan(120, model=model, data=data)
    assert expected in plan.choices[0].reason
    weights = next(weights for weights in request.draft.model.card.weights if weights.name == plan.weights)
    assert resolve_config(plugins.registry(), model, dataset, (), None, weights, plan).config.train.epochs
    assert not any(expected in candidate.summary for candidate in list_suitable(request, data))
