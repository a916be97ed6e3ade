"""A published method has its paper's settings, and a plan keeps to them as far as the time allows."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.planner import make_plan
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.layers import UserLayers
from medvid.settings.method import describe_method, summarise_method
from medvid.settings.method.differences import TrainingLength
from medvid.settings.plan import Plan
from medvid_core import OutputSpec, plugins
from medvid_core.errors import CheckpointError, ConfigError

MASKS = DatasetStatistics(
    outputs=(OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo")),),
    level="pixel",
    videos=100,
    patients=50,
    test_fraction=0.2,
    val_fraction=0.15,
    is_val_predefined=False,
    length=40,
    mean_length=40,
    labelled_frames=40,
    fps=30.0,
    is_evenly_spaced=True,
    size=(256, 256),
    aspect=1.0,
    smallest_class_area=0.05,
)
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
WALKS = replace(
    MASKS, outputs=(LABEL,), level="clip", smallest_class_area=None, class_counts=(80, 20), is_preprocessed=True
)
LAPTOP = Machine(device="cpu", processes=1, cores=2, minutes=30)
SERVER = Machine(device="cuda", processes=1, cores=32, minutes=100_000, memory_gb=80)

VIVIM = {"model.variant": "mit_b3", "clip.frames": 5, "clip.size": [256, 256], "optimizer.lr": 1e-4}
VIVIM |= {"model.encoder": "", "model.mamba_depths": [2, 2, 2, 2], "schedule.name": "cosine", "schedule.final_lr": 1e-6}
CENTRE = {"loss.name": "structure", "loss.frames": "centre", "optimizer.name": "adam", "optimizer.weight_decay": 0}
PAPERS = {
    ("vivim", "paper", "segformer-b3"): {
        **VIVIM,
        **CENTRE,
        **{"model.edge_head": "paper", "loss.edge": "paper", "train.epochs": 100, "train.batch_size": 4},
    },
    ("vivim", "released", "segformer-b3"): {
        **VIVIM,
        **CENTRE,
        **{"model.edge": False, "clip.sampling": "dense", "train.epochs": 200, "train.batch_size": 8},
    },
    ("vivim", "ovarian", "segformer-b3"): {
        **VIVIM,
        **{"clip.fan_crop": "auto", "clip.sampling": "all", "clip.max_numerosity": 3, "clip.numerosity": "equispaced"},
        **{"loss.name": "focal-tversky", "loss.focal_weight": 0.4, "loss.tversky_weight": 0.6, "loss.gamma": 2},
        **{"augment.horizontal_flip": 0.5, "augment.vertical_flip": 0, "augment.brightness": 0.3},
        **{"optimizer.name": "adamw", "optimizer.weight_decay": 0.01, "train.epochs": 100, "train.batch_size": 3},
    },
    ("medivista-sam", "paper", "sam-vit-huge"): {
        **{"model.wiring": "paper", "model.variant": "vit_h", "model.prompt_rate": 0, "train.trainable": "figure"},
        **{"clip.frames": 32, "clip.size": [128, 128], "loss.name": "cross-entropy", "optimizer.name": "madgrad"},
        **{"optimizer.lr": 1e-4, "train.epochs": 1000, "train.batch_size": 5},
    },
    ("medivista-sam", "fusion", "sam-vit-base"): {
        **{"model.wiring": "fusion", "model.variant": "vit_b", "model.low_rank": 32, "model.prompt_rate": 0},
        **{"clip.frames": 10, "clip.size": [256, 256], "loss.name": "cross-entropy", "optimizer.name": "adamw"},
        **{"optimizer.lr": 8e-4, "optimizer.weight_decay": 0.1, "schedule.name": "poly", "schedule.power": 7},
        **{"schedule.warmup_steps": 250, "train.epochs": 400, "train.batch_size": 2},
    },
    ("two-stream", "paper", "slow-r50-kinetics"): {
        **{"model.trunk": "slow_r50", "model.inputs": ["masked-rgb", "flow"], "model.compat": True},
        **{"preprocess.person": "fasterrcnn_resnet50_fpn", "preprocess.score": 0.9, "preprocess.flow": "raft_large"},
        **{"clip.frames": 17, "clip.size": [224, 224], "clip.std": [1, 1, 1], "loss.class_weights": []},
        **{"optimizer.name": "adam", "optimizer.lr": 1e-4, "train.epochs": 50, "train.batch_size": 3},
    },
}
"""The values of the papers and of their code, by model, method and initial weights."""


def plan_for(request, data, machine):
    return make_plan(request, list_suitable(request, data), data, machine)


def plan(model, *words, machine=LAPTOP, lacking=(), data=None, is_random=False):
    """Return the settings of a planned run, where these weights cannot be downloaded."""
    errors = {name: CheckpointError(f"No connection to get {name}.") for name in lacking}
    registry = plugins.registry()
    dataset, usual = ("motion-phantom", WALKS) if model == "two-stream" else ("echo-phantom", MASKS)
    draft = resolve_config(registry, model, dataset, words, plan=Plan())
    request = PlanRequest(
        draft=draft,
        user_settings=UserLayers(words, None).to_dict(),
        chooses_weights=not is_random,
        download_errors=errors,
    )
    made = plan_for(request, data or usual, machine)
    listed = next((each for each in draft.model.card.weights if each.name == made.weights), None)
    return resolve_config(registry, model, dataset, words, None, listed, made)


def list_changes(composed):
    """Return the differences of a run that depend on its settings."""
    return [each for each in describe_method(composed)["differences"] if each not in composed.method.departures]


@pytest.mark.parametrize(("model", "method", "weights"), PAPERS)
def test_with_enough_time_a_run_has_the_values_of_the_paper(model, method, weights):
    composed = plan(model, f"train.method={method}", machine=SERVER)
    expected = PAPERS[model, method, weights]
    assert {key: composed.settings[key] for key in expected} == expected
    assert composed.weights.name == weights
    assert [each for each in list_changes(composed) if not re.match("train.(precision|accumulate)", each)] == []


@pytest.mark.parametrize(("model", "method", "weights"), PAPERS)
def test_a_short_run_lists_every_value_that_is_not_the_papers(model, method, weights):
    composed = plan(model, f"train.method={method}")
    changed = {key for key, value in PAPERS[model, method, weights].items() if composed.settings[key] != value}
    listed = {each.partition("=")[0] for each in list_changes(composed)}
    assert "train.epochs" in changed
    assert changed - listed <= {"loss.class_weights"}
    assert not {key for key in listed if key.startswith("model.")} - {
        "model.variant",
        "model.start",
    }


def test_the_advice_of_a_short_run_leads_to_the_recipe_of_the_paper():
    short = plan("vivim", "train.method=paper")
    reason = next(choice.reason for choice in short.plan.choices if choice.topic == "recipe")
    words = re.search(r"To follow it, set (.*)", reason)[1].split()
    assert list_changes(plan("vivim", "train.method=paper", *words, machine=replace(LAPTOP, memory_gb=64))) == []


@pytest.mark.parametrize(("model", "method", "weights"), PAPERS)
def test_each_systems_page_has_the_command_for_the_whole_recipe(model, method, weights):
    pages = "".join(page.read_text("utf-8") for page in (Path(__file__).parents[3] / "docs" / "systems").glob("*.md"))
    words = re.search(rf"--model {model} (train.method={method} train.short_run=false .*) --data", pages)[1].split()
    composed = plan(model, *words, machine=replace(SERVER, minutes=1, bf16="train.precision=fp16" in words))
    assert (list_changes(composed), composed.weights.name) == ([], weights)


def test_a_recipe_that_is_cut_says_so_and_names_no_epochs_that_it_will_not_have():
    composed = plan("vivim", "train.method=paper", "train.short_run=false", "train.max_steps=3", machine=SERVER)
    reason = next(choice.reason for choice in composed.plan.choices if choice.topic == "recipe")
    assert reason.endswith("but shorter. For all of it, set train.epochs=100, without train.max_steps")
    assert list_changes(composed) == ["train.max_steps=3 instead of null (command line)"]


@pytest.mark.parametrize(
    ("length", "expected"),
    [
        (TrainingLength(100, 4, 80, 80), []),
        (TrainingLength(100, 4, 40, 80), ["an epoch has 40 clips instead of 80"]),
        (
            TrainingLength(2.5, 4, 80, 80),
            ["the schedule has 2.5 epochs instead of 100", "train.max_steps=2000 instead of null"],
        ),
    ],
)
def test_the_real_length_decides_whether_a_limit_is_a_difference(length, expected):
    words = ("train.method=paper", "train.short_run=false", "train.epochs=100", "train.max_steps=2000")
    composed = plan("vivim", *words, machine=SERVER)
    differences = describe_method(composed, length)["without_origins"]
    assert [each for each in differences if each not in composed.method.departures] == expected


def test_a_summary_has_the_epochs_of_all_runs():
    method = {"source": "a paper", "differences": [], "epochs": [12.0, 9.0, 10.5]}
    assert summarise_method(method) == "the method of a paper for 9 to 12 epochs, with 0 differences"


@pytest.mark.parametrize(
    ("model", "method", "word", "subject"),
    [
        ("vivim", "paper", "loss.regressor=distances.pth", "regressor"),
        ("vivim", "paper", "loss.form=intended", "the structure loss"),
        ("vivim", "ovarian", "clip.fan_crop=none", "estimated fan"),
        ("medivista-sam", "paper", "model.wiring=released", "stacked"),
        ("medivista-sam", "fusion", "model.cross_branch=false", "wavelet"),
        ("two-stream", "paper", "preprocess.person=background", "Faster R-CNN"),
    ],
)
def test_a_sentence_is_left_out_if_a_setting_makes_it_false(model, method, word, subject):
    data = "motion-phantom" if model == "two-stream" else "echo-phantom"

    def mentions(*words):
        composed = resolve_config(plugins.registry(), model, data, [f"train.method={method}", *words], plan=Plan())
        return sum(subject in each for each in describe_method(composed)["differences"])

    assert (mentions(), mentions(word)) == (1, 0)


@pytest.mark.parametrize("model", ["vivim", "medivista-sam", "two-stream"])
def test_the_settings_that_a_sentence_depends_on_are_those_of_its_method(model):
    for method in resolve_config(plugins.registry(), model).model.methods:
        composed = plan(model, f"train.method={method.name}", machine=SERVER)
        assert set(method.departures) <= set(describe_method(composed)["differences"])


@pytest.mark.parametrize(("name", "differs"), [("sam-vit-h", False), ("sam-encoder-huge", True), ("sam-vit-l", True)])
def test_the_same_weights_in_another_format_are_no_difference(name, differs):
    composed = plan("medivista-sam", "train.method=paper", machine=SERVER)
    weights = next(each for each in composed.model.card.weights if each.name == name)
    expected = [f"the initial weights are {name} instead of sam-vit-huge"] if differs else []
    assert [each for each in list_changes(replace(composed, weights=weights)) if "weights" in each] == expected


@pytest.mark.parametrize("is_random", [False, True])
def test_another_size_of_sam_gets_the_time_of_that_size(is_random):
    def count_hours(variant):
        composed = plan("medivista-sam", "train.method=paper", f"model.variant={variant}", is_random=is_random)
        reason = next(choice.reason for choice in composed.plan.choices if choice.topic == "recipe")
        return int(re.search(r"about ([\d,]+) hours", reason)[1].replace(",", ""))

    assert count_hours("vit_h") / count_hours("vit_b") == pytest.approx(2564 / 375, rel=0.05)


@pytest.mark.parametrize(
    ("model", "word", "weights"),
    [
        ("vivim", "model.encoder=resnet50", "resnet50"),
        ("unet", "model.encoder=resnet50", "resnet50"),
        ("medivista-sam", "model.variant=vit_h", "sam-vit-huge"),
    ],
)
def test_a_larger_encoder_gets_its_weights_with_few_patients_too(model, word, weights):
    composed = plan(model, "preset=auto", word, machine=SERVER, data=replace(MASKS, patients=10))
    assert composed.weights.name == weights
    assert composed.plan.choices[0].reason.startswith(f"{weights}, with the recipe of: ")


def test_part_of_the_time_shortens_only_the_schedule():
    runs = (plan("vivim", "train.method=paper", machine=replace(SERVER, minutes=2**n)) for n in range(4, 16))
    changes = [[each.partition("=")[0] for each in list_changes(run)] for run in runs]
    assert ["train.epochs"] in [[key for key in keys if key != "train.precision"] for keys in changes]


def test_the_settings_of_the_user_are_differences_too():
    words = ("train.method=ovarian", "clip.fan_crop=none", "model.details=8", "train.ema=0.9", "loss=dice")
    changes = list_changes(plan("vivim", *words, "seed=3", "train.workers=1", machine=SERVER))
    assert [each for each in changes if each.endswith("(command line)")] == [
        "model.details=8 instead of 0 (command line)",
        "clip.fan_crop=none instead of auto (command line)",
        "loss.name=dice instead of focal-tversky (command line)",
        "train.ema=0.9 instead of 0.0 (command line)",
    ]


def test_the_record_holds_each_difference_without_its_origin(tmp_path):
    file = tmp_path / "settings (1).yaml"
    file.write_text("train:\n  method: paper\n  ema: 0.9\n", "utf-8")
    composed = resolve_config(plugins.registry(), "vivim", "echo-phantom", config_file=file, plan=Plan())
    method = describe_method(composed)
    plain = dict(zip(method["without_origins"], method["differences"], strict=True))
    assert file.name in plain["train.ema=0.9 instead of 0.0"]
    assert all(plain[departure] == departure for departure in composed.method.departures)


@pytest.mark.parametrize(("model", "method", "weights"), PAPERS)
@pytest.mark.parametrize("is_short", [True, False])
def test_a_batch_can_be_divided_among_the_processes(model, method, weights, is_short):
    composed = plan(
        model, f"train.method={method}", f"train.short_run={is_short}", machine=replace(SERVER, processes=8)
    )
    assert composed.config.train.batch_size % 8 == 0
    assert (composed.config.optimizer.name == "muon") == is_short


@pytest.mark.parametrize(("model", "method", "weights"), PAPERS)
@pytest.mark.parametrize(("processes", "memory_gb"), [(3, 80), (8, 80), (1, 12), (2, 4)])
def test_no_card_gets_single_clips_and_a_larger_batch_is_listed(model, method, weights, processes, memory_gb):
    machine = replace(SERVER, processes=processes, memory_gb=memory_gb)
    composed = plan(model, f"train.method={method}", "train.short_run=false", machine=machine)
    train = composed.config.train
    assert train.batch_size >= 2 * processes * train.accumulate
    published = PAPERS[model, method, weights]["train.batch_size"]
    difference = f"train.batch_size={train.batch_size} instead of {published} (plan)"
    assert (difference in list_changes(composed)) == (train.batch_size != published)


def test_an_odd_batch_that_does_not_fit_is_computed_in_pairs():
    train = plan("two-stream", "train.method=paper", machine=replace(SERVER, memory_gb=12)).config.train
    assert (train.short_run, train.batch_size, train.accumulate) == (False, 4, 2)


def test_another_optimiser_does_not_get_the_rates_of_muon():
    optimizer = plan("medivista-sam", "train.method=paper", "optimizer.name=madgrad").config.optimizer
    assert (optimizer.lr, optimizer.lr_scale) == (1e-4, {})


@pytest.mark.parametrize("word", ["model.wiring=released", "schedule.warmup=0.1", "schedule.warmup_steps=9"])
def test_a_short_run_gives_way_to_the_user(word):
    assert any(each.startswith(word) for each in list_changes(plan("medivista-sam", "train.method=paper", word)))


def test_videos_of_two_frames_shorten_the_clips():
    pairs = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    changes = list_changes(plan("medivista-sam", "train.method=fusion", machine=SERVER, data=pairs))
    assert "clip.frames=2 instead of 10 (plan)" in changes


def test_a_start_that_cannot_be_had_is_refused_with_its_substitute():
    with pytest.raises(CheckpointError, match=r"No connection to get segformer-b3.\n.*add: --weights random"):
        plan("vivim", "train.method=paper", lacking=["segformer-b3"])
    changes = list_changes(plan("vivim", "train.method=paper", is_random=True))
    assert changes[0] == "the initial weights are random instead of segformer-b3"


def test_an_unknown_method_or_a_preset_beside_one_is_refused():
    with pytest.raises(ConfigError, match="'ovarian'"):
        plan("vivim", "train.method=ovarien")
    with pytest.raises(ConfigError, match="unet has no published method"):
        plan("unet", "train.method=paper")
    with pytest.raises(ConfigError, match="does not go with preset=small"):
        plan("vivim", "train.method=paper", "preset=small")
