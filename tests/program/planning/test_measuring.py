"""A plan times the machine, keeps the timings, and says if the run does not keep its pace."""

import json
import math
import queue
import random
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import medvid as package
from medvid.planning import benchmarking, timing_cache
from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics, compute_dataset_statistics
from medvid.planning.machine import Machine
from medvid.planning.planner import make_plan, plan_benchmark
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.layers import UserLayers
from medvid.settings.plan import Plan
from medvid.system import progress
from medvid.system.bfloat16 import has_bfloat16
from medvid.system.clocks import Clock
from medvid.training import benchmark, pace
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid_core import OutputSpec, plugins
from medvid_core.cases import Source
from medvid_core.specs import Candidate

HEARTS = DatasetStatistics(
    outputs=(OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo")),),
    level="pixel",
    videos=300,
    patients=300,
    test_fraction=0.2,
    val_fraction=0.15,
    is_val_predefined=False,
    length=60,
    mean_length=60,
    labelled_frames=60,
    fps=30.0,
    is_evenly_spaced=True,
    size=(512, 512),
    aspect=1.0,
)


def plan_for(request, data, machine):
    return make_plan(request, list_suitable(request, data), data, machine)


class Card:
    """A GPU whose time and memory follow from a plan's settings, and not from what the candidates declare."""

    def __init__(self, speed, memory_gb, building_s=1):
        self.speed, self.memory_gb, self.building_s, self.tried, self.spent = speed, memory_gb, building_s, [], 0

    def describe(self, plan):
        chosen = {key: value for choice in plan.choices for key, value in choice.settings.items()}
        work = chosen["clip.frames"] * math.prod(chosen["clip.size"]) / 1e6 * (2 if plan.weights == "resnet50" else 1)
        clips = chosen["train.batch_size"] // chosen.get("train.accumulate", 1)
        return {"training_s": 0.02 / clips + 8 * work / self.speed, "clip_gb": 4 * work}, clips, chosen

    def rehearse(self, plan, cases, seconds):
        costs, clips, _ = self.describe(plan)
        self.tried.append(costs["clip_gb"])
        self.spent += self.building_s + seconds
        return costs if 1 + clips * costs["clip_gb"] < self.memory_gb else {"clip_gb": math.inf}

    def plan(self, minutes=120, agree=dict):
        draft = resolve_config(plugins.registry(), "vivim", "echo-phantom", plan=Plan())
        request = PlanRequest(draft=draft, user_settings={})
        machine = Machine(device="cuda", processes=1, cores=32, minutes=minutes, memory_gb=self.memory_gb)
        choose = partial(plan_benchmark, request, list_suitable(request, HEARTS), HEARTS)
        return plan_for(
            request, HEARTS, benchmarking.run_benchmarks(self.rehearse, machine, choose, lambda: self.spent, agree)
        )


@pytest.mark.parametrize("memory_gb", [4, 8, 24])
@pytest.mark.parametrize("speed", [5, 50, 500])
def test_a_plan_fits_the_time_and_the_memory_of_any_card(speed, memory_gb):
    card = Card(speed, memory_gb)
    plan = card.plan()
    costs, clips, chosen = card.describe(plan)
    assert 1 + clips * costs["clip_gb"] < memory_gb
    rehearsed_s = chosen["train.batch_size"] * costs["training_s"]
    assert plan.timings["expected"]["step_s"] == pytest.approx(1.1 * rehearsed_s, 0.1)
    assert plan.timings["expected"]["run_s"] <= 120 * 60
    assert card.tried[0] == min(card.tried)


def test_only_a_quick_card_gets_the_large_network_or_even_builds_it():
    slow, quick = Card(2, 24).plan(), Card(500, 24).plan()
    assert (slow.weights, quick.weights) == ("resnet18", "resnet50")
    assert not any("ResNet-50" in each["network"] for each in slow.timings["rehearsals"])


def test_no_trial_begins_after_the_time_for_measuring():
    card = Card(500, 24, building_s=400)
    card.plan()
    assert len(card.tried) == 1


def test_no_process_goes_on_when_another_has_nothing_left_to_try():
    card = Card(50, 8)
    card.plan(agree=lambda own: dict.fromkeys(own, math.inf))
    assert card.tried == []


def test_a_failed_trial_is_named():
    card = Card(50, 8)
    card.rehearse = lambda *_: 1 / 0
    plan = card.plan()
    assert plan.timings == {}
    assert plan.notes[0].endswith("may not keep to train.minutes=120: division by zero")


@pytest.fixture
def stand_in(monkeypatch, tmp_path, vtus):
    """Return a function that plans on a machine with a given load, and the list of its rehearsals."""
    rehearsed, data = [], str(vtus())

    def plan(load=1.0, *words, costs=None, **options):
        def rehearse(composed, cases, seconds):
            rehearsed.append(composed)
            return costs or {"training_s": 0.5 * load, "clip_gb": 0.01}

        monkeypatch.setattr(timing_cache, "probe_load", lambda device: {"host_s": 0.002 * load, "device_s": load})
        monkeypatch.setattr(benchmark, "benchmark_run", rehearse)
        settings = [f"cache={tmp_path / 'cache'}", *words]
        weights = Path("random")
        request = TrainingRequest(model="unet", data=data, settings=settings, weights=weights, **options)
        return Planner(request).resolve().plan

    return plan, rehearsed


def test_timings_are_kept_as_long_as_the_load_is_the_same(stand_in, tmp_path):
    plan, rehearsed = stand_in
    first, count = plan(1.0), len(rehearsed)
    assert (plan(1.05), len(rehearsed)) == (first, count)
    assert plan(2.0).timings["expected"]["steps"] == pytest.approx(first.timings["expected"]["steps"] / 2, rel=0.15)
    (stored,) = (tmp_path / "cache" / "timings").glob("*.json")
    stored.write_text("{torn")
    assert plan(1.0).timings["rehearsals"] == first.timings["rehearsals"]


@pytest.mark.parametrize(
    ("words", "options", "reason"),
    [
        (["train.measure=false"], {}, "train.measure=false"),
        (["train.epochs=2"], {}, "you have set the length of training"),
        ([], {"print_config": True}, "benchmarks this machine first"),
    ],
)
def test_a_plan_without_timings_says_so(stand_in, words, options, reason):
    plan, rehearsed = stand_in
    idle, busy = plan(1.0, *words, **options), plan(3.0, *words, **options)
    assert (idle, rehearsed) == (busy, [])
    assert re.match(f"the times are estimates: .*{reason}", idle.choices[-1].reason)


@pytest.mark.parametrize(("part", "cost"), [("measured", None), ("measured", -1), ("declared", "1"), ("declared", 7)])
def test_damaged_timings_and_those_of_another_network_are_measured_again(stand_in, tmp_path, part, cost):
    plan, _ = stand_in
    first, (path,) = plan(), (tmp_path / "cache" / "timings").glob("*.json")
    stored = json.loads(path.read_text("utf-8"))
    for timing in stored["timings"]:
        timing[part]["training_s"] = cost
    path.write_text(json.dumps(stored))
    assert plan().timings["expected"]["step_s"] == first.timings["expected"]["step_s"]


@pytest.mark.parametrize("after_it_has_passed", [{}, {"training_s": 0.1}])
def test_full_memory_is_not_remembered(stand_in, tmp_path, after_it_has_passed):
    assert stand_in[0](costs={"clip_gb": math.inf, **after_it_has_passed}).timings
    assert not (tmp_path / "cache" / "timings").exists()


def test_an_automatic_batch_size_is_rehearsed_with_the_planned_one(stand_in):
    plan, rehearsed = stand_in
    plan(1.0, "train.batch_size=auto")
    assert rehearsed[0].config.train.batch_size == 4


def rehearse_tiny(model, *words):
    composed = resolve_config(plugins.registry(), model, None, ("preset=tiny", *words))
    return partial(benchmark.benchmark_run, composed, compute_dataset_statistics(composed).benchmark_cases, 0.02)


@pytest.mark.parametrize(
    ("words", "more"),
    [
        (("unet", "dataset.cases=6", "train.accumulate=2"), set()),
        (("cnn-mamba", "model.frozen=true", "dataset.patients=6"), {"encoding_s"}),
        pytest.param(("two-stream",), {"preparing_s"}, marks=pytest.mark.slow),
        pytest.param(("vivim", "train.checkpointing=true", "train.workers=1"), set(), marks=pytest.mark.slow),
    ],
)
def test_a_rehearsal_measures_each_cost_and_leaves_no_trace(tmp_path, monkeypatch, words, more):
    rehearse = rehearse_tiny(*words, f"cache={tmp_path}")

    def read_generators():
        return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()

    before, costs = read_generators(), rehearse()
    works = ("training", "forward", "loading", "reading", "compiling")
    names = {*(f"{work}_s" for work in works), "clip_gb", "weights_gb", *more}
    repeated = {name.replace("_s", "_bf16_s") for name in names & {"training_s", "encoding_s"}}
    assert costs.keys() == names | (repeated if has_bfloat16(torch.device("cpu")) else set())
    assert (read_generators(), list(tmp_path.iterdir())) == (before, [])


@pytest.mark.parametrize("words", [("unet", "dataset.cases=6"), pytest.param(("two-stream",), marks=pytest.mark.slow)])
def test_a_rehearsal_passes_over_a_damaged_video_and_cuts_long_ones(tmp_path, monkeypatch, words):
    monkeypatch.setattr("medvid.planning.dataset_statistics.MAX_PREPARED_FRAMES", 10)
    composed, (first, *others), seconds = rehearse_tiny(*words).args
    (torn := tmp_path / "torn.png").write_bytes(b"torn")
    video = Source(reader="frames", paths=(str(torn),) * first.frames)
    costs = benchmark.benchmark_run(
        composed, [replace(first, streams={**first.streams, "video": video}), *others], seconds
    )
    assert costs["training_s"] > 0
    assert "unet" in words or first.frames == 10 * composed.config.preprocess.config.stride


def test_a_rehearsal_keeps_frames_on_the_chosen_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(benchmark.costs, "_measure", lambda session, *_: {"folder": Path(session.config.cache)})
    assert rehearse_tiny("unet", "dataset.cases=6", f"cache={tmp_path / 'new'}")()["folder"].parent == tmp_path / "new"


def test_a_rehearsal_reports_full_memory(monkeypatch):
    def fail(self, batch):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(benchmark.TrialStep, "compute_gradients", fail)
    assert rehearse_tiny("unet", "dataset.cases=6")()["clip_gb"] == math.inf


def test_a_lack_of_memory_in_scoring_does_not_divide_the_batch_of_training(monkeypatch):
    monkeypatch.setattr(benchmark.costs, "time_forward", Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
    assert rehearse_tiny("unet", "dataset.cases=6")()["clip_gb"] < 1


@pytest.mark.parametrize("text", ["FIND was unable to find an engine to execute this", "Invalid buffer size: 9.00 GiB"])
def test_a_frozen_encoder_that_fills_the_memory_is_reported(monkeypatch, text):
    monkeypatch.setattr(benchmark.costs, "time_encoder", Mock(side_effect=RuntimeError(text)))
    assert rehearse_tiny("cnn-mamba", "model.frozen=true", "dataset.patients=6")()["clip_gb"] == math.inf


def test_a_rehearsal_takes_the_steps_of_a_plugins_training_method(monkeypatch):
    method = Mock(change_batch=Mock(side_effect=lambda batch, step: batch))
    monkeypatch.setattr(plugins.registry().manager.hook, "medvid_method", lambda session: method)
    assert "training_s" in rehearse_tiny("unet", "dataset.cases=6")()
    assert method.change_batch.called


def plan_on_processor(model, step_share, encoder_share=1.0, *words, data=HEARTS, bf16=True):
    """Return the plan for a processor on which bfloat16 takes these shares of the time, and its planned settings."""
    rehearsed_settings = []  # checked afterwards, since the planner catches the errors of a benchmark

    def rehearse(plan, cases, seconds):
        rehearsed_settings.extend(key for choice in plan.choices for key in choice.settings)
        return {
            **{"training_s": 0.1, "training_bf16_s": 0.1 * step_share, "clip_gb": 0.01},
            **{"encoding_s": 0.4, "encoding_bf16_s": 0.4 * encoder_share},
        }

    draft = resolve_config(plugins.registry(), model, "echo-phantom", words, plan=Plan())
    request = PlanRequest(draft=draft, user_settings=UserLayers(words, None).to_dict())
    machine = Machine(device="cpu", processes=1, cores=1, minutes=15, bf16=bf16)
    choose = partial(plan_benchmark, request, list_suitable(request, data), data)
    plan = plan_for(request, data, benchmarking.run_benchmarks(rehearse, machine, choose, lambda: 0.0))
    assert rehearsed_settings
    assert not any("precision" in key for key in rehearsed_settings)
    return plan, {key for choice in plan.choices for key, value in choice.settings.items() if value == "bf16"}


def test_a_processor_gets_bfloat16_where_it_gains_and_more_steps_for_it():
    (quick, lowered), (usual, unchanged) = (
        plan_on_processor("vivim", share, 1, "clip.size=[96,96]") for share in (0.5, 0.9)
    )
    assert (lowered, unchanged) == ({"train.precision"}, set())
    assert quick.timings["expected"]["steps"] > 1.7 * usual.timings["expected"]["steps"]
    (line,) = (choice.reason for choice in quick.choices if choice.topic == "precision")
    assert line == "bf16 makes training steps 2.0 times as fast here; scores are computed in float32"


def test_features_and_steps_get_their_precision_separately():
    assert plan_on_processor("medivista-sam", 1.0, 0.35)[1] == {"train.feature_precision"}
    assert plan_on_processor("medivista-sam", 0.5, 0.35)[1] == {"train.precision", "train.feature_precision"}


def test_bfloat16_is_neither_emulated_nor_forced_on_the_user():
    assert not plan_on_processor("medivista-sam", 0.5, 0.35, bf16=False)[1]
    assert not plan_on_processor("medivista-sam", 0.5, 0.35, "train.precision=no")[1]


def test_a_cross_validation_encodes_each_video_in_one_precision():
    assert not plan_on_processor("medivista-sam", 1.0, 0.35, data=replace(HEARTS, is_cross_validated=True))[1]


def test_a_network_that_fails_in_bfloat16_is_timed_in_float32(monkeypatch):
    monkeypatch.setattr(benchmark.step_costs, "has_bfloat16", lambda device: True)
    monkeypatch.setattr(benchmark.trial_step, "autocast_bfloat16", Mock(side_effect=NotImplementedError))
    assert {name for name in rehearse_tiny("unet", "dataset.cases=6")() if "training" in name} == {"training_s"}


@pytest.mark.parametrize(("device", "first_steps_s", "paid_s"), [("cpu", 900, 0), ("cuda", 90, 90), ("cuda", 900, 180)])
def test_only_a_gpu_pays_for_slow_first_steps_and_not_for_long_compiling(device, first_steps_s, paid_s):
    request = PlanRequest(
        draft=resolve_config(plugins.registry(), "unet", "echo-phantom", plan=Plan()), user_settings={}
    )
    choose = partial(plan_benchmark, request, list_suitable(request, HEARTS), HEARTS)
    spent = []

    def rehearse(plan, cases, seconds):
        spent.append(0 if spent else first_steps_s)
        return {"training_s": 0.1, "clip_gb": 0.01, "compiling_s": spent[-1]}

    machine = Machine(device=device, processes=1, cores=1, minutes=15)
    timed = benchmarking.run_benchmarks(rehearse, machine, choose, lambda: sum(spent))
    assert timed.planning_s == pytest.approx(paid_s, rel=0.05, abs=1e-6)


def test_a_long_first_step_is_announced(monkeypatch):
    monkeypatch.setattr(progress, "_COMPILE_NOTICE_INTERVAL_S", 0.01)
    lines = queue.Queue()
    step = progress.announce_first_call(lambda: lines.get(timeout=60), Mock(say=lines.put))
    assert step().startswith("waiting  0.01 s for the first step")


class ScaledLoss(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))

    def forward(self, logits, target):
        return torch.nn.functional.binary_cross_entropy_with_logits(self.scale * logits, target.float())


@pytest.mark.slow
def test_timing_changes_neither_the_users_network_nor_their_loss(vtus, tmp_path):
    network, data, weights = package.FrameByFrame(torch.nn.Conv2d(3, 1, 1)), vtus(), []
    for measure in (True, False):
        settings = {"train.measure": measure, "train.max_steps": 3, "train.epochs": 3, "cache": str(tmp_path)}
        package.train(network, data=data, loss=ScaledLoss(), settings=settings, out=tmp_path / str(measure))
        record = json.loads((tmp_path / str(measure) / "run.json").read_text("utf-8"))
        assert bool(record["plan"]["timings"]) == measure
        weights.append(tmp_path / str(measure) / "model.safetensors")
    torch.testing.assert_close(*map(load_file, weights), rtol=0, atol=0)


def watch(monkeypatch, step_seconds):
    """Return the notes on a run of ten minutes, whose 500 steps were planned at a second each, with their steps."""
    expected = {"budget_s": 600, "run_s": 600, "steps": 500, "step_s": 1.0, "ending_s": 50, "around_s": 100}
    now, notes = 0.0, []
    monkeypatch.setattr(pace, "read_steady_clock", lambda: now)
    watcher = pace.PaceWatcher({**expected, "warm_up_s": 0}, lambda line: notes.append((step, line)), Clock())
    watcher.clock.seconds = lambda: now
    for step, seconds in enumerate(step_seconds, 1):
        now += seconds
        watcher.medvid_step_ended(step)
        if step == 100:
            now += 25
            watcher.skip_pause()
    watcher.medvid_evaluated(500, final=True)
    return notes


def test_a_machine_that_slows_down_is_reported_early_and_once(assert_mentions, monkeypatch):
    ((step, line),) = watch(monkeypatch, [1.0] * 46 + [2.0] * 454)
    assert step == 54
    assert_mentions(line, "18.4 min", "train.minutes=10")


def test_an_early_end_has_a_reason_and_a_punctual_run_no_note(monkeypatch):
    assert "because its steps were quicker" in watch(monkeypatch, [0.5] * 500)[0][1]
    assert watch(monkeypatch, [1.1] * 500) == []


@pytest.mark.parametrize("is_resumed", [False, True])
def test_the_pace_of_a_resumed_fold_is_not_judged(is_resumed):
    composed = resolve_config(
        plugins.registry(), "unet", None, plan=Plan(timings={"expected": {"budget_s": 1, "run_s": 1}})
    )
    session = Mock(composed=composed, is_resumed=is_resumed)
    assert (pace.watch_pace(session) is None) == is_resumed


def test_the_clips_that_a_frozen_encoder_sees_after_training_are_paid_for():
    data = replace(HEARTS, length=2, mean_length=2, labelled_frames=2, size=(250, 200), test_fraction=0.0)
    candidate = Candidate(summary="frozen", frames=2, cost=0.0, encoder_cost=20.0)  # two seconds for each clip
    machine, fixed = Machine(device="cpu", processes=1, cores=1, minutes=4), {"augment.variants": 0}
    schedule = Schedule(data=data, machine=machine, candidate=candidate, fixed=fixed, val_fraction=0.0, size=data.size)
    only_mirrored = replace(schedule, data=replace(data, shows_sectors=True))
    assert schedule.non_training_s - only_mirrored.non_training_s == pytest.approx(
        24
    )  # six clips in two more orientations


def test_advice_about_more_time_names_one_figure_that_is_enough():
    draft = resolve_config(plugins.registry(), "medivista-sam", "echo-phantom", plan=Plan())
    request = PlanRequest(draft=draft, user_settings={})
    data = replace(HEARTS, length=2, mean_length=2, labelled_frames=2, size=(224, 224))
    machine = Machine(device="cpu", processes=1, cores=1, minutes=2)
    plan = plan_for(request, data, machine)
    assert plan.weights == ""
    assert re.findall(r"train\.minutes=(\d+)", plan.notes[0])[-1] == "4"
    assert "train.minutes" not in plan.choices[0].reason
    assert plan_for(request, data, replace(machine, minutes=4)).weights == "sam-vit-base"
