"""A plan follows from properties of the data and the machine."""

import math
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from medvid.planning.authors import Outline
from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.detail import SCALES, Detail, measure_turning
from medvid.planning.machine import Machine
from medvid.planning.planner import make_plan
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.layers import UserLayers
from medvid.settings.plan import Plan
from medvid_core import OutputSpec, plugins
from medvid_core.errors import CheckpointError
from medvid_core.specs import Candidate, ModelSpec, Weights
from medvid_standard.unet import choose_exposure

HEART = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo"))
NODULE = OutputSpec(name="mask", task="segmentation", classes=("nodule",))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b", "c"))
NUMBER = OutputSpec(name="size", task="regression", classes=("size",))

MASKS = DatasetStatistics(
    outputs=(HEART,),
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
    size=(256, 256),
    aspect=1.0,
    smallest_class_area=0.05,
)
CLASSES = replace(
    MASKS, outputs=(LABEL,), level="clip", smallest_class_area=None, class_counts=(100, 100, 100), length=300
)
LAPTOP = Machine(device="cpu", processes=1, cores=2, minutes=15)
SERVER = Machine(device="cuda", processes=4, cores=32, minutes=120)
READ_ALL = ("train.max_train_cases=0", "train.max_val_cases=0", "train.max_clips_per_case=0")


def plan_for(request, data, machine):
    return make_plan(request, list_suitable(request, data, machine.is_experimental), data, machine)


def planned(data, *words, model="vivim", machine=LAPTOP, lacking=(), **more):
    """Return the plan, and the configuration that it gives."""
    errors = {name: CheckpointError(f"No connection to get {name}.") for name in lacking}
    registry = plugins.registry()
    dataset = "echo-phantom" if data.level == "pixel" else "motion-phantom"
    draft = resolve_config(registry, model, dataset, words, plan=Plan())
    request = PlanRequest(draft=draft, user_settings=UserLayers(words, None).to_dict(), download_errors=errors, **more)
    plan = plan_for(request, data, machine)
    listed = next((each for each in draft.model.card.weights if each.name == plan.weights), None)
    return plan, resolve_config(registry, model, dataset, words, None, listed, plan).config


def reason(plan, topic):
    return next(choice.reason for choice in plan.choices if choice.topic == topic)


def test_a_clip_is_no_longer_than_the_videos():
    plan, config = planned(replace(MASKS, length=2, mean_length=2, labelled_frames=2), model="medivista-sam")
    assert (config.preset, config.clip.frames, config.clip.stride) == ("auto", 2, 1)
    assert reason(plan, "clips").endswith(" stride 1: videos have 2 frames at 30 fps, so one clip holds a whole video")


@pytest.mark.parametrize(("fps", "stride"), [(1.0, 1), (30.0, 6), (60.0, 12)])
def test_the_stride_follows_the_frame_rate(fps, stride):
    assert planned(replace(MASKS, fps=fps), "clip.frames=4")[1].clip.stride == stride


@pytest.mark.parametrize(("val", "said"), [(0.15, "15 % of the data"), (0.0, "none")])
def test_validation_of_less_than_one_patient_is_not_counted_in_patients(val, said):
    plan, _ = planned(replace(MASKS, videos=1, patients=1, test_fraction=0.0, val_fraction=val, is_val_predefined=True))
    assert reason(plan, "validation").startswith(f"{said}, as the data")


@pytest.mark.parametrize("model", ["vivim", "unet"])
def test_few_and_many_patients_get_the_same_network_and_augmentation(model):
    few, many = (planned(replace(MASKS, patients=patients), model=model)[1] for patients in (10, 300))
    assert (few.model.config, few.augment) == (many.model.config, many.augment)
    assert (few.model.config.standardise, few.augment.rotation_deg, few.augment.brightness) == (False, 10, 0.2)


COMPACT = Detail(ceilings=dict.fromkeys(SCALES, 0.99), thickness=0.2, extent=0.3)
SMALL_HEARTS = replace(MASKS, videos=5, patients=5, detail=COMPACT)


@pytest.mark.parametrize("model", ["vivim", "unet"])
def test_small_structures_in_large_pictures_are_learnt_from_patches_by_the_usual_network(model):
    plan, on_patches = planned(SMALL_HEARTS, model=model)
    on_frames = planned(SMALL_HEARTS, "clip.patch=[]", model=model)[1]
    assert "the structures fill only" in reason(plan, "patches")
    assert on_patches.clip.patch[0] == pytest.approx(0.6 * on_patches.clip.size[0], abs=8)
    assert (on_frames.clip.patch, on_frames.train.batch_size, on_patches.train.batch_size) == ((), 4, 8)
    assert (on_patches.model.config, on_patches.augment) == (on_frames.model.config, on_frames.augment)


@pytest.mark.parametrize(
    "change",
    [
        {"detail": replace(COMPACT, extent=0.5)},
        {"size": (160, 160)},
        {"videos": 50, "patients": 50},
        {"shows_sectors": True},
        {"has_sided_masks": True},
        {"outputs": (replace(HEART, classes=("background", "left_kidney", "right_kidney")),)},
    ],
)
def test_whole_frames_stay_where_patches_would_lose_something_or_gain_nothing(change):
    assert planned(replace(SMALL_HEARTS, **change))[1].clip.patch == ()


def test_another_network_than_the_candidates_keeps_whole_frames():
    assert planned(SMALL_HEARTS, "preset=auto", "model.encoder=''")[1].clip.patch == ()


@pytest.mark.parametrize(("patients", "chosen"), [(30, [{"model.standardise": True}]), (50, [])])
def test_a_plugin_can_still_standardise_the_frames_of_few_patients(patients, chosen):
    own = {"model.standardise": False, "model.encoder": "resnet18", "clip.patch": ()}
    assert [each.settings for each in choose_exposure(Outline(data=MASKS, patients=patients, settings=own))] == chosen


def test_clips_that_skip_a_frozen_encoder_are_augmented_whoever_asks_for_them():
    def plan_rotation(patients, skipped):
        data = replace(MASKS, videos=patients, patients=patients, length=8, mean_length=8, labelled_frames=8)
        words = "augment.variants=0", f"augment.skip_encoder={skipped}"
        return planned(data, *words, model="medivista-sam")[1].augment.rotation_deg

    assert [plan_rotation(2, 0.3), plan_rotation(20, 0.3), plan_rotation(20, 0)] == [10, 10, 0]


def test_visits_are_never_skipped():
    assert planned(replace(MASKS, is_evenly_spaced=False))[1].clip.stride == 1


def test_frames_keep_their_proportions_in_millimetres_and_are_not_enlarged():
    height, width = planned(replace(MASKS, aspect=2.0))[1].clip.size
    assert width / height == pytest.approx(2, rel=0.15)
    assert planned(replace(MASKS, size=(256, 256)), machine=SERVER)[1].clip.size == (256, 256)


def measured(half_lost_at, thickness=0.01, stillness=None):
    """Return a survey of large videos whose masks keep a Dice of 0.5 at the given scale."""
    ceilings = {scale: min(1.0, scale / half_lost_at / 2) for scale in SCALES}
    detail = Detail(ceilings=ceilings, thickness=thickness, stillness=stillness)
    return replace(
        MASKS, size=(512, 512), videos=40, patients=40, length=6, mean_length=6, labelled_frames=6, detail=detail
    )


def test_masks_that_lose_nothing_are_trained_on_whole_frames():
    plan, config = planned(measured(half_lost_at=0.02))
    assert (config.clip.patch, config.model.config.full_resolution, plan.notes) == ((), False, ())


@pytest.mark.parametrize("model", ["vivim", "unet"])
def test_thin_structures_are_trained_on_patches_of_the_smallest_frames_that_keep_them(model):
    plan, config = planned(measured(half_lost_at=0.375), model=model)
    assert (config.clip.size, config.model.config.full_resolution) == ((384, 384), True)
    assert 32 <= config.clip.patch[0] == config.clip.patch[1] <= 128
    assert (config.augment.rotation_deg, config.model.config.standardise) == (0, False)
    assert reason(plan, "size").endswith("Dice of up to 1.00")
    assert "limits the Dice to 0." in reason(plan, "patches")


def test_frames_with_a_tiny_structure_are_not_shrunk():
    config = planned(replace(measured(half_lost_at=0.375), smallest_class_area=20 / 512**2))[1]
    assert (config.clip.size, len(config.clip.patch)) == ((512, 512), 2)


def test_a_structure_that_no_patch_can_hold_gets_larger_whole_frames_and_a_note():
    plan, config = planned(measured(half_lost_at=0.375, thickness=0.4))
    assert config.clip.patch == ()
    assert config.clip.size > planned(measured(half_lost_at=0.02))[1].clip.size
    assert any("too small or too thin" in note for note in plan.notes)


@pytest.mark.parametrize("words", [("model.encoder=''",), ("model.encoder=convnext_tiny",), ("clip.patch=[]",)])
def test_patches_give_way_to_the_users_settings(words):
    config = planned(measured(half_lost_at=0.375), "preset=auto", *words, chooses_weights=False)[1]
    assert (config.clip.patch, config.model.config.full_resolution) == ((), False)


@pytest.mark.parametrize(("stillness", "said"), [(0.99, "is on"), (0.6, "the structures move"), (None, "no video has")])
def test_stillness_is_relied_on_only_where_it_was_measured(stillness, said):
    plan, config = planned(measured(half_lost_at=0.375, stillness=stillness))
    assert config.model.config.clip_maximum == (said == "is on")
    assert said in reason(plan, "stillness")


def test_a_clip_spans_the_video_if_thin_structures_stand_still():
    still = replace(measured(0.25, stillness=1.0), length=30, mean_length=30, labelled_frames=30)
    clip = planned(still)[1].clip
    assert (clip.frames, clip.stride) == (8, 4)
    assert planned(replace(still, detail=replace(still.detail, stillness=0.3)))[1].clip.stride == 2


@pytest.mark.parametrize(
    ("patients", "words", "refits"),
    [(26, (), True), (100, (), False), (26, ("split.val=0.2",), False), (26, ("train.calibrate=true",), False)],
)
def test_the_probe_learns_from_few_validation_patients_unless_they_have_another_use(patients, words, refits):
    data = replace(CLASSES, videos=100, patients=patients, length=60)
    assert planned(data, *words, model="cnn-mamba")[1].train.refit_probe == refits


def test_labels_of_frames_get_a_pretrained_encoder_at_the_budget_that_the_note_names():
    phase = OutputSpec(name="phase", task="frame_classification", classes=("a", "b", "c"))
    data = replace(CLASSES, outputs=(phase,), level="frame", length=60, patients=20, videos=200)
    plan, _ = planned(data, model="cnn-mamba", machine=replace(LAPTOP, minutes=1))
    minutes = int(re.search(r"it needs about train.minutes=(\d+)", " ".join(plan.notes))[1])
    assert minutes <= LAPTOP.minutes
    assert planned(data, model="cnn-mamba", machine=replace(LAPTOP, minutes=minutes))[0].weights == "resnet18"


@pytest.mark.parametrize(
    ("model", "word", "follows"),
    [
        ("cnn-mamba", "model.motion=false", {"motion_size": 0}),
        ("cnn-mamba", "model.linear_probe=false", {"probe_stride": 0}),
        ("cnn-mamba", "model.frozen=true", {"frozen": True}),
        ("cnn-mamba", "model.layers=0", {"motion_size": 64}),
        ("two-stream", "model.width=16", {"width": 16}),
        ("medivista-sam", "model.full_resolution=false", {"pixel_attention": False}),
        ("vivim", "model.local_contrast=false", {"full_resolution": True}),
    ],
)
@pytest.mark.parametrize("weights", [{}, {"chooses_weights": False}], ids=["pretrained", "random"])
def test_a_plan_adds_nothing_that_the_users_switch_forbids(model, word, follows, weights):
    of_masks = model in ("vivim", "medivista-sam")
    data = measured(0.25, stillness=1.0) if of_masks else replace(CLASSES, length=60, videos=80, patients=40)
    config = planned(data, word, model=model, **weights)[1].model.config
    assert {name: getattr(config, name) for name in follows} == follows


def go_on_from(trained, data):
    """Return the plan and the configuration of a run that starts from a trained Vivim with this configuration."""
    own = {f"model.{name}": value for name, value in vars(trained).items()}
    weights = Weights(name="resnet18", source="", file="", terms="", settings=own)
    words = (plugins.registry(), "vivim", "echo-phantom", (), None, weights)
    plan = plan_for(
        PlanRequest(draft=resolve_config(*words, Plan()), user_settings={}, chooses_weights=False), data, LAPTOP
    )
    return plan, resolve_config(*words, plan).config


def test_a_trained_model_keeps_its_layers_and_its_recipe():
    before = planned(MASKS, "clip.frames=4", "model.encoder=resnet18", "model.clip_statistics=true")[1]
    config = go_on_from(before.model.config, MASKS)[1]
    assert config.model.config == before.model.config != planned(MASKS)[1].model.config
    assert config.optimizer == before.optimizer


def test_a_trained_model_that_no_plan_would_build_gets_the_recipe_of_its_plugin():
    published = resolve_config(plugins.registry(), "vivim", "echo-phantom", ("preset=full",)).config
    config = go_on_from(published.model.config, MASKS)[1]
    assert config.optimizer == published.optimizer != planned(MASKS)[1].optimizer


def test_a_model_for_patches_goes_on_with_them_and_says_why():
    thin = measured(half_lost_at=0.375)
    plan, config = go_on_from(planned(thin)[1].model.config, thin)
    assert config.clip.patch
    assert reason(plan, "patches").endswith("this network is made for patches")


def test_more_time_buys_more():
    short, long = (planned(MASKS, machine=replace(LAPTOP, minutes=minutes))[1] for minutes in (15, 240))
    assert long.clip.size > short.clip.size
    assert long.train.epochs > short.train.epochs
    assert planned(MASKS, machine=SERVER)[0].weights == "resnet50"
    assert planned(MASKS)[0].weights == "resnet18"


def test_a_budget_that_is_too_small_is_said(assert_mentions):
    plan, config = planned(MASKS, machine=replace(LAPTOP, minutes=0.2))
    assert config.train.max_steps < 100
    assert_mentions(plan.notes[0], "train.minutes=0.2", "steps", "train.minutes")
    assert plan.weights == "resnet18"


def test_a_tight_budget_keeps_pretrained_weights_or_says_what_they_need(assert_mentions):
    many = replace(CLASSES, videos=1000, patients=1000, size=(480, 640))
    assert planned(many, model="probe")[0].weights == "dinov2-small"
    assert planned(replace(many, videos=300_000), model="probe")[0].weights == "dinov2-small"
    plan, _ = planned(replace(many, videos=300_000), *READ_ALL, model="probe")
    assert plan.weights == ""
    assert_mentions(plan.notes[0], "too small", "pretrained network", "train.minutes=")
    assert "make this run take about" in plan.notes[-1]


def test_settings_of_the_user_are_not_undone():
    assert planned(replace(MASKS, patients=26), "train.patience=3")[1].train.evaluate_every == 1
    assert planned(MASKS, "schedule.warmup_steps=10")[1].schedule.warmup == 0
    few = replace(CLASSES, patients=30, videos=30)
    assert planned(few, model="cnn")[1].train.max_steps == 0
    assert planned(few, "train.epochs=20", model="cnn")[1].train.max_steps is None


def test_few_patients_do_not_choose_the_checkpoint():
    few = replace(MASKS, patients=26)
    assert planned(few)[1].split.val == 0
    assert planned(few, "split.val=0.2")[1].split.val == 0.2
    assert (
        planned(replace(few, test_fraction=0))[1].split.val == 0.15
    )  # or the result would be that of the training cases
    assert planned(few, is_search=True)[1].split.val == 0.15
    config = planned(replace(few, is_val_predefined=True))[1]
    assert config.train.evaluate_every == config.train.epochs
    assert planned(replace(MASKS, patients=3000, videos=3000))[1].split.val == 0.01


def test_augmentation_keeps_labels_true():
    assert planned(replace(MASKS, patients=20))[1].augment.horizontal_flip == 0
    assert planned(replace(MASKS, patients=20, outputs=(NODULE,)))[1].augment.horizontal_flip == 0.5
    assert planned(MASKS)[1].augment.vertical_flip == 0  # the recipe's 0.5 does not show through
    numbers = replace(CLASSES, outputs=(NUMBER,), class_counts=())
    augment = planned(numbers, model="cnn-mamba", chooses_weights=False)[1].augment
    assert (augment.scale, augment.rotation_deg) == (0, 10)


def test_unbalanced_classes_count_alike():
    weights = planned(replace(CLASSES, class_counts=(200, 80, 20)), model="cnn-mamba", chooses_weights=False)[
        1
    ].loss.config
    assert weights.class_weights == (0.5, 1.25, 5.0)
    assert planned(CLASSES, model="cnn-mamba", chooses_weights=False)[1].loss.config.class_weights == ()


MINUTE = replace(CLASSES, videos=60, patients=60, length=1800, mean_length=1800, longest=1800, length_p90=1800)


@pytest.mark.parametrize("lacking", [(), ("dinov2-small", "resnet18")])
@pytest.mark.parametrize("usual", [1800, 90])
def test_cnn_mamba_reads_long_videos_whole_even_among_short_ones(lacking, usual):
    plan, config = planned(replace(MINUTE, length=usual), model="cnn-mamba", lacking=lacking)
    assert config.clip.frames * config.clip.stride >= 1800
    assert (config.clip.stride <= 30, config.model.config.pooling) == (True, "attention")
    assert f"{config.clip.stride / 30:.2g} s may fall between" in reason(plan, "clips")


@pytest.mark.parametrize(("videos", "is_short"), [(10, False), (1000, True)])
def test_a_lack_of_time_limits_the_windows_of_training_alone(videos, is_short):
    data = replace(CLASSES, videos=videos, patients=videos, length=200, mean_length=250, longest=3000)
    plan, config = planned(data, model="probe")
    assert config.clip.windows * config.clip.frames * config.clip.stride >= 3000
    assert (config.train.max_windows > 0) == ("Training has time for" in reason(plan, "scoring")) == is_short


@pytest.mark.parametrize("model", ["cnn-mamba", "probe", "r2plus1d"])
@pytest.mark.parametrize("length", [200, 1800, 90_000])
def test_a_model_sees_as_much_of_a_video_after_any_budget(model, length):
    data = replace(CLASSES, length=length, mean_length=length, longest=length, length_p90=length)
    short, ample = (planned(data, model=model, machine=replace(LAPTOP, minutes=each))[1].clip for each in (1, 600))
    assert (short.windows, short.rate) == (ample.windows, ample.rate)
    assert short.stride <= ample.stride


def test_the_time_estimate_counts_windows_at_every_phase():
    def estimate_minutes(windows):
        plan, _ = planned(replace(CLASSES, mean_length=300), "train.max_steps=1", windows, model="r2plus1d")
        return int(re.search(r"about (\d+) min", reason(plan, "schedule"))[1])

    assert estimate_minutes("clip.windows=0") > estimate_minutes("clip.windows=5")


@pytest.mark.parametrize("model", ["vivim", "medivista-sam", "cnn-mamba", "two-stream", "probe"])
def test_the_network_that_more_time_would_bring_is_the_one_that_it_brings(model):
    data = replace(
        MASKS if model in ("vivim", "medivista-sam") else CLASSES, length=30, mean_length=30, labelled_frames=30
    )
    data = replace(data, videos=2000, patients=140)
    machine = replace(LAPTOP, minutes=30)
    own, _, outlook = reason(planned(data, model=model, machine=machine)[0], "network").partition(". With ")
    if minutes := re.match(r"train.minutes=(\d+) it would be (.*)", outlook):
        richer = planned(data, model=model, machine=replace(LAPTOP, minutes=int(minutes[1])))[0]
        assert reason(richer, "network").partition(". With ")[0] == minutes[2] != own
    else:
        assert not outlook or outlook.startswith("50 training patients it could be")


def test_fixed_clips_are_counted_for_each_video():
    """One video in four needs a second window. Its mean length needs two, which would promise far too many steps."""
    data = replace(
        MASKS,
        videos=400,
        length=2,
        mean_length=2.25,
        labelled_frames=2.25,
        lengths=(2, 2, 2, 3),
        test_fraction=0.0,
        val_fraction=0.0,
    )
    plan, config = planned(data, "preset=auto", "train.epochs=1", "train.batch_size=1", model="medivista-sam")
    assert (config.clip.frames, config.clip.sampling) == (2, "all")
    assert reason(plan, "schedule").startswith("1 epoch, about 500 steps of 1 clip")


def test_a_batch_that_would_not_fit_is_accumulated():
    roomy = replace(SERVER, processes=1, memory_gb=80)
    plan, config = planned(MASKS, machine=replace(roomy, memory_gb=4))
    assert (config.train.batch_size, config.train.accumulate) == (32, 8)
    assert "of the 4.0 GB" in reason(plan, "memory")
    assert planned(MASKS, machine=roomy)[1].train.accumulate == 1
    assert planned(MASKS, "train.accumulate=2", machine=replace(roomy, memory_gb=4))[1].train.accumulate == 2


@pytest.mark.parametrize(("processes", "gigabytes"), [(1, 2), (1, 8), (16, 24)])
def test_a_micro_batch_keeps_two_clips(processes, gigabytes):
    machine = replace(SERVER, processes=processes, memory_gb=gigabytes)
    train = planned(CLASSES, model="two-stream", machine=machine)[1].train
    assert train.batch_size == 2 * processes * train.accumulate


def test_an_odd_batch_grows_so_that_it_can_be_divided():
    plan, config = planned(
        replace(MASKS, labelled_frames=2), "clip.frames=3", machine=replace(SERVER, processes=1, memory_gb=8)
    )
    assert (plan.weights, config.train.batch_size, config.train.accumulate) == ("resnet50", 12, 3)


@pytest.mark.parametrize("model", ["vivim", "unet"])
@pytest.mark.parametrize(("minutes", "cores", "rate"), [(0.5, 1, 0.005), (1.5, 1, 0.004), (6, 1, 0.002), (2, 8, 0.002)])
def test_a_short_budget_gets_a_higher_learning_rate(model, minutes, cores, rate):
    few_frames = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    plan, config = planned(few_frames, model=model, machine=replace(LAPTOP, cores=cores, minutes=minutes))
    assert config.optimizer.lr == rate
    assert sum("optimizer.lr" in choice.settings for choice in plan.choices) == 1
    assert any("since the run is short" in choice.reason for choice in plan.choices) == (rate > 0.002)


@pytest.mark.parametrize(
    ("word", "rate"),
    [
        ("optimizer.lr=0.1", 0.1),
        ("optimizer.name=adamw", 0.002),
        ("train.epochs=50", 0.002),
        ("model.encoder=resnet34", 0.002),
        ("clip.size=[160,160]", 0.004),
    ],
)
def test_the_higher_learning_rate_is_only_for_the_recipe_that_it_was_tried_with(word, rate):
    few_frames = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    assert planned(few_frames, word, machine=replace(LAPTOP, cores=1, minutes=1.5))[1].optimizer.lr == rate


@pytest.mark.parametrize("start", [{"lacking": ["resnet18", "resnet50"]}, {"chooses_weights": False}])
def test_random_weights_keep_the_usual_learning_rate(start):
    few_frames = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    assert planned(few_frames, machine=replace(LAPTOP, cores=1, minutes=1.5), **start)[1].optimizer.lr == 0.002


def test_only_the_test_is_charged_for_the_slow_metrics_and_only_once():
    free = Candidate(summary="a network without cost", cost=0.0, frames=1)
    machine = replace(LAPTOP, cores=1)
    schedule = Schedule(data=MASKS, machine=machine, candidate=free, fixed={}, val_fraction=0.2, size=(96, 96))
    one_pass_s = schedule.estimate_reading_s("val") / schedule.num_validations
    megapixels = 60 * 60 * 256 * 256 / 1e6
    assert schedule.estimate_reading_s("test") == pytest.approx(2.5 * one_pass_s + 0.3 * megapixels)


def test_frames_are_scored_alone_within_a_tenth_of_the_budget():
    counts = [
        planned(MASKS, machine=replace(LAPTOP, minutes=minutes))[1].evaluate.frames_alone for minutes in (0.1, 5, 15)
    ]
    assert counts[0] == 0 < counts[1] < MASKS.test_fraction * MASKS.videos <= counts[2]
    assert planned(MASKS, "train.cache_gb=0")[1].evaluate.frames_alone < counts[2]
    assert planned(MASKS, model="unet")[1].evaluate.frames_alone == 0
    assert planned(MASKS, "evaluate.frames_alone=0")[1].evaluate.frames_alone == 0


@pytest.mark.parametrize(("half_lost_at", "fine"), [(0.02, False), (0.375, True)])
def test_sam_gets_a_path_at_full_resolution_only_for_thin_structures(half_lost_at, fine):
    config = planned(measured(half_lost_at, stillness=1.0), model="medivista-sam", machine=SERVER)[1]
    assert (config.model.config.full_resolution, config.model.config.pixel_attention) == (fine, fine)
    assert config.clip.patch == ()


def test_the_users_settings_win_and_the_plan_follows_them():
    plan, config = planned(MASKS, "clip.size=[64,64]", "optimizer.lr=0.1", "loss=focal", "augment.preset=none")
    assert (config.clip.size, config.optimizer.lr, config.loss.name) == ((64, 64), 0.1, "focal")
    assert config.augment.rotation_deg == 0
    assert reason(plan, "size") == "clip.size as set by you"
    assert reason(plan, "augmentation") == "augment.preset as set by you"
    assert config.train.epochs > planned(MASKS)[1].train.epochs or config.train.max_steps > 1000


def test_weights_that_cannot_be_had_are_named(assert_mentions):
    plan, config = planned(MASKS, lacking=("resnet18",))
    assert (plan.weights, config.model.config.encoder) == ("", "resnet18")
    (note,) = plan.notes
    assert_mentions(note, "resnet18", "worse model", "No connection to get resnet18.")


def test_another_encoder_does_not_get_these_weights():
    plan, config = planned(MASKS, "preset=auto", "model.encoder=convnext_atto")
    assert (plan.weights, config.model.config.encoder) == ("", "convnext_atto")
    assert reason(plan, "network").startswith("convnext_atto, with the recipe and the time estimate of: ")


@pytest.mark.parametrize("words", [("preset=auto",), ("train.method=fusion",)])
@pytest.mark.parametrize(("variant", "name"), [("vit_l", "sam-vit-large"), ("vit_h", "sam-vit-huge")])
def test_another_variant_gets_its_own_weights(variant, name, words):
    words = (*words, f"model.variant={variant}")
    plan, config = planned(MASKS, *words, model="medivista-sam")
    assert (plan.weights, config.model.config.variant) == (name, variant)
    assert not planned(MASKS, *words, model="medivista-sam", chooses_weights=False)[0].weights


def test_another_variant_starts_at_random_with_a_note_if_its_weights_cannot_be_had(assert_mentions):
    plan = planned(MASKS, "preset=auto", "model.variant=vit_l", model="medivista-sam", lacking=("sam-vit-large",))[0]
    assert not plan.weights
    assert_mentions(plan.notes[0], "sam-vit-large", "not available")


@pytest.mark.parametrize("name", ["sam-vit-base", "sam-vit-b"])
def test_the_same_weights_in_another_format_get_the_same_plan(name):
    registry, words = plugins.registry(), ("preset=auto",)
    weights = next(each for each in registry.find("model", "medivista-sam").spec.card.weights if each.name == name)
    draft = resolve_config(registry, "medivista-sam", "echo-phantom", words, None, weights, Plan())
    request = PlanRequest(draft=draft, user_settings=UserLayers(words, None).to_dict(), chooses_weights=False)
    data = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    for machine, frozen in ((LAPTOP, True), (SERVER, False)):
        plan = plan_for(request, data, machine)
        model = resolve_config(
            registry, "medivista-sam", "echo-phantom", words, None, weights, plan
        ).config.model.config
        assert (model.wiring, model.variant, model.frozen) == ("sam", "vit_b", frozen)


@pytest.mark.parametrize(("patients", "branch"), [(1, False), (2, True), (5, True), (40, True)])
def test_a_single_patient_trains_sams_decoder_alone(patients, branch):
    data = replace(MASKS, videos=patients, patients=patients, length=8, mean_length=8, labelled_frames=8)
    plan, config = planned(data, model="medivista-sam")
    assert (plan.weights, config.model.config.cross_branch) == ("sam-vit-base", branch)
    assert (config.augment.variants == 0) == (patients in (2, 5))


@pytest.mark.parametrize(
    ("has_colour", "shows_sectors", "words", "expected"),
    [
        (True, False, (), True),
        (False, False, (), False),
        (True, True, (), False),
        (True, False, ("model.colour=false",), False),
    ],
)
def test_sam_reads_colour_but_not_the_tint_of_a_sector(has_colour, shows_sectors, words, expected):
    data = replace(MASKS, has_colour=has_colour, shows_sectors=shows_sectors)
    assert planned(data, "preset=auto", *words, model="medivista-sam")[1].model.config.colour is expected


WITH_CANDIDATES = [spec for spec in plugins.registry().specs(ModelSpec) if spec.candidates]


@pytest.mark.slow
@pytest.mark.parametrize("spec", WITH_CANDIDATES, ids=lambda spec: spec.name)
@settings(max_examples=4, derandomize=True)
@given(
    patients=st.integers(1, 5000),
    length=st.integers(1, 5000),
    size=st.tuples(st.integers(16, 2200), st.integers(16, 2200)),
    fps=st.one_of(st.none(), st.floats(0.1, 200)),
    machine=st.sampled_from([LAPTOP, SERVER, replace(LAPTOP, processes=3, cores=3)]),
)
def test_any_data_get_a_valid_plan_that_survives_its_record(spec, patients, length, size, fps, machine):
    base = MASKS if {"segmentation", "points"} & set(spec.tasks) else CLASSES
    output = replace(base.outputs[0], task=spec.tasks[0])
    data = replace(base, outputs=(output,), patients=patients, videos=patients, fps=fps, size=size)
    data = replace(data, length=length, mean_length=length, labelled_frames=length, aspect=size[1] / size[0])
    plan, config = planned(data, model=spec.name, machine=machine)
    assert Plan.from_dict(plan.to_dict()) == plan
    assert config.train.batch_size % machine.processes == 0
    assert not any(side % spec.clip.multiple for side in config.clip.size)


@pytest.mark.parametrize("spec", WITH_CANDIDATES, ids=lambda spec: spec.name)
def test_candidates_name_listed_weights_and_one_needs_none(spec):
    assert {each.weights for each in spec.candidates} - {""} <= {each.name for each in spec.card.weights}
    assert not spec.candidates[-1].weights


@pytest.mark.parametrize("patients", [12, 26, 100])
def test_cnn_mamba_trains_both_paths_for_any_number_of_patients(patients):
    data = replace(CLASSES, patients=patients, videos=100, length=90, mean_length=90)
    plan, config = planned(data, model="cnn-mamba")
    model = config.model.config
    assert (model.linear_probe, model.probe_stride, model.motion_size, config.split.val) == (True, 4, 64, 0.15)
    assert "weighed on about" in reason(plan, "validation")


def test_the_number_of_patients_decides_what_a_probe_learns():
    model = "probe"
    few = replace(CLASSES, patients=26, videos=80)
    plan, config = planned(few, model=model)
    assert (config.model.config.linear_probe, config.train.max_steps, config.split.val) == (True, 0, 0)
    assert reason(plan, "schedule").startswith("no training steps")
    more = planned(replace(few, patients=80), model=model)[1]
    assert (more.model.config.linear_probe, more.train.max_steps, more.split.val) == (True, None, 0.15)
    many = planned(CLASSES, model=model, machine=SERVER)[1]
    assert (many.model.config.linear_probe, many.train.calibrate) == (False, True)
    plan, offline = planned(few, model=model, lacking=("dinov2-small", "resnet18"))
    assert (plan.weights, offline.train.calibrate, offline.split.val) == ("", True, 0.15)
    assert offline.train.evaluate_every == offline.train.epochs


@pytest.mark.parametrize(
    ("machine", "words", "precision"),
    [
        (LAPTOP, (), "no"),
        (SERVER, (), "no"),
        (replace(SERVER, bf16=True), (), "bf16"),
        (replace(SERVER, bf16=True), ("train.precision=no",), "no"),
    ],
)
def test_a_gpu_gets_bf16_and_keeps_its_usual_kernels(machine, words, precision):
    train = planned(MASKS, *words, machine=machine)[1].train
    assert (train.precision, train.cudnn_benchmark, train.tf32) == (precision, None, None)


def test_a_plan_says_if_the_memory_rules_out_pretrained_networks(assert_mentions):
    plan, _ = planned(MASKS, machine=replace(LAPTOP, memory_gb=0.5))
    assert not plan.weights
    assert_mentions(" ".join(plan.notes), "No pretrained network", "0.5 GB", "worse model")


def test_without_a_probe_a_plan_does_not_claim_to_weigh_it():
    few = replace(CLASSES, videos=30, patients=30, length=60)
    assert "weighed" in reason(planned(few, model="cnn-mamba")[0], "validation")
    plan, config = planned(few, "model.linear_probe=false", model="cnn-mamba")
    assert "weighed" not in reason(plan, "validation")
    assert not config.train.refit_probe


def test_other_scanners_are_imitated_as_far_as_the_labels_stay_true():
    def list_changes(data, *words, **more):
        augment = planned(data, *words, **more)[1].augment
        return [name for name in ("wide", "sector", "deform", "scanner") if getattr(augment, name)]

    assert list_changes(replace(MASKS, shows_sectors=True)) == ["wide", "sector", "deform", "scanner"]
    assert list_changes(MASKS) == ["wide", "deform", "scanner"]
    assert list_changes(replace(MASKS, has_other_streams=True)) == ["wide", "scanner"]
    assert list_changes(replace(CLASSES, shows_sectors=True), model="cnn-mamba") == ["scanner"]
    assert list_changes(MASKS, "augment.preset=none") == []


def test_a_frozen_sam_gets_more_variants_with_more_time():
    data = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
    usual, longer = (planned(data, model="medivista-sam", machine=replace(LAPTOP, minutes=n))[1] for n in (15, 40))
    assert 0 < usual.augment.variants < longer.augment.variants
    assert (usual.augment.skip_encoder, usual.clip.sampling) == (0.3, "all")


def test_sides_are_never_trained_away():
    few = replace(MASKS, outputs=(NODULE,), videos=5, patients=5)
    named = replace(few, outputs=(replace(NODULE, classes=("left_kidney",)),))
    flips = [planned(each)[1].augment.horizontal_flip for each in (few, named, replace(few, has_sided_masks=True))]
    assert flips == [0.5, 0, 0]


def test_only_a_handful_of_patients_without_sectors_or_sides_is_turned_upside_down():
    few = replace(MASKS, outputs=(NODULE,), videos=5, patients=5)
    others = replace(few, videos=20, patients=20), replace(few, shows_sectors=True), replace(few, has_sided_masks=True)
    assert [planned(each)[1].augment.vertical_flip for each in (few, *others)] == [0.25, 0, 0, 0]


@pytest.mark.parametrize("model", ["vivim", "medivista-sam"])
@pytest.mark.parametrize(("patients", "labelled"), [(3, 60), (20, 1), (20, 2), (300, 60)])
def test_one_recipe_serves_any_number_of_patients_and_masks(model, patients, labelled):
    config = planned(replace(MASKS, videos=patients, patients=patients, labelled_frames=labelled), model=model)[1]
    assert (config.clip.frames, config.model.config.temporal_stage) == (1, True)
    assert config.train.temporal_steps >= 300


@pytest.mark.parametrize(
    ("length", "machine", "word", "depths"),
    [
        (60, LAPTOP, "seed=0", (0, 0, 0, 0)),
        (60, SERVER, "seed=0", (0, 0, 0, 0)),
        (60, LAPTOP, "model.mamba_depths=[0,0,0,2]", (0, 0, 0, 2)),
        (2, LAPTOP, "seed=0", (0, 0, 1, 1)),
        (60, SERVER, "clip.frames=4", (1, 1, 1, 1)),
    ],
)
def test_vivim_scans_in_its_stage_or_else_before_its_decoder(length, machine, word, depths):
    data = replace(MASKS, length=length, mean_length=length, labelled_frames=length)
    assert tuple(planned(data, word, machine=machine)[1].model.config.mamba_depths) == depths


@pytest.mark.parametrize(
    ("model", "length", "word"),
    [
        ("vivim", 2, "seed=0"),
        ("vivim", 60, "clip.frames=1"),
        ("vivim", 60, "model.temporal_stage=false"),
        ("medivista-sam", 60, "clip.frames=4"),
        ("medivista-sam", 60, "model.temporal=false"),
    ],
)
def test_short_videos_and_the_users_own_clips_get_no_stage(model, length, word):
    config = planned(replace(MASKS, length=length, mean_length=length, labelled_frames=length), word, model=model)[1]
    assert (config.model.config.temporal_stage, config.train.temporal_steps) == (False, None)


def test_a_causal_vivim_always_gets_its_stage():
    config = planned(replace(MASKS, length=2, mean_length=2, labelled_frames=2), "model.causal=true")[1]
    assert (config.model.config.temporal_stage, config.model.config.causal) == (True, True)


def test_the_stage_is_paid_from_the_budget():
    short, long = (planned(MASKS, "clip.size=[96,96]", f"train.temporal_steps={n}")[1].train for n in (0, 4000))
    assert long.max_steps < 0.8 * short.max_steps


@pytest.mark.parametrize("word", ["model.temporal_stage=false", "model.encoder=''"])
def test_a_vivim_without_a_stage_reads_clips(word):
    assert planned(MASKS, word)[1].clip.frames >= 4


def test_a_trained_vivim_without_a_stage_goes_on_with_clips():
    config = go_on_from(planned(MASKS, "clip.frames=4")[1].model.config, MASKS)[1]
    assert (config.clip.frames, config.model.config.temporal_stage) == (4, False)


def test_vivim_learns_two_drawn_moments_as_single_frames():
    assert planned(replace(MASKS, length=2, mean_length=2, labelled_frames=2))[1].clip.frames == 1


def test_settings_for_clips_get_clips():
    config = planned(MASKS, "model.encoder=resnet18", "model.clip_statistics=true")[1]
    assert (config.clip.frames, config.clip.stride, config.model.config.temporal_stage) == (4, 6, False)


def test_unlabelled_videos_count_in_an_epoch():
    few = replace(MASKS, videos=40, patients=40)
    epochs = [planned(data, model="unet")[1].train.epochs for data in (few, replace(few, num_unlabelled_for_loss=32))]
    assert epochs[1] == pytest.approx(epochs[0] / 2, abs=1)


@pytest.mark.parametrize(("patients", "validates"), [(3, False), (9, False), (12, True)])
def test_a_single_patient_does_not_stand_in_for_a_test(patients, validates):
    config = planned(replace(MASKS, videos=patients, patients=patients, test_fraction=0.0))[1]
    assert (config.split.val > 0) == validates


def test_the_budget_counts_the_checks_as_the_user_has_set_them():
    def count_checks(**given):
        fixed = {f"evaluate.{name}": count for name, count in given.items()}
        candidate, machine = Candidate(summary="any"), replace(LAPTOP, minutes=120)
        schedule = Schedule(
            data=MASKS, machine=machine, candidate=candidate, fixed=fixed, val_fraction=0.0, size=(64, 64)
        )
        return schedule.num_perturbed_cases, schedule.num_single_frame_cases

    assert min(count_checks()) > 1
    assert count_checks(changed_cases=0, frames_alone=1) == (0, 1)


def test_more_time_is_never_advised_for_the_sake_of_random_weights():
    data = replace(MASKS, videos=36, patients=36, length=2, mean_length=2, labelled_frames=2)
    plan, _ = planned(data, model="medivista-sam", machine=replace(LAPTOP, minutes=0.2, planning_s=7.0))
    assert plan.weights == "sam-vit-base"
    assert "a small network" not in reason(plan, "network")


def test_validating_on_a_share_of_thousands_of_patients_would_break_the_budget():
    data = replace(MASKS, videos=5000, patients=5000, test_fraction=0.01)
    capped, whole = (
        planned(data, "clip.size=[96,96]", *words)[0].notes for words in ((), ("split.val=0.15", *READ_ALL))
    )
    assert not capped
    assert "despite train.minutes=15" in whole[-1]


@pytest.mark.parametrize("model", ["cnn-mamba", "cnn"])
@pytest.mark.parametrize(("side", "weights"), [(64, "resnet18"), (224, "dinov2-small")])
def test_weights_for_one_frame_size_give_way_to_the_size_of_the_user(model, side, weights):
    few = replace(CLASSES, videos=30, patients=30, length=60)
    assert planned(few, f"clip.size=[{side},{side}]", model=model, machine=SERVER)[0].weights == weights


@pytest.mark.parametrize("model", ["vivim", "unet"])
def test_frames_are_standardised_only_for_a_teacher(model):
    def is_standardised(*words, patients=40):
        data = replace(MASKS, videos=patients, patients=patients, num_unlabelled_videos=40, num_unlabelled_patients=40)
        return planned(data, *words, model=model)[1].model.config.standardise

    assert is_standardised("train.unlabelled_data=elsewhere")
    assert not is_standardised("train.unlabelled_data=elsewhere", "model.standardise=false")
    assert not is_standardised()
    assert is_standardised(patients=5)
    assert not is_standardised("train.max_steps=200", patients=5)
    assert not is_standardised("clip.patch=[64,64]", patients=5)


def test_hearts_contract_in_training_only_if_their_masks_show_no_beat():
    def plan_contraction(**changes):
        return planned(replace(SMALL_HEARTS, **changes))[1].augment.contraction

    assert plan_contraction() == 0.65
    assert plan_contraction(detail=replace(COMPACT, stillness=0.6)) == 0
    assert plan_contraction(length=1) == 0
    assert plan_contraction(shows_sectors=True) == 0
    assert plan_contraction(outputs=(replace(HEART, classes=("polyp", "aorta", "septum")),)) == 0


PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b", "c"))
HOURS = replace(CLASSES, videos=40, patients=40, fps=25.0, size=(480, 854), aspect=1.78, is_compressed=True)
HOURS = replace(HOURS, length=90_000, mean_length=90_000, labelled_frames=90_000, longest=90_000, length_p90=90_000)
OPERATIONS = replace(HOURS, outputs=(PHASE,), level="frame", segments_s=(48.0, 200.0))
ACTIONS = replace(CLASSES, outputs=(PHASE,), level="frame", videos=40, patients=20, segments_s=(0.5, 1.0))


def test_the_rate_follows_the_segments_whatever_the_budget():
    few = replace(OPERATIONS, videos=4, patients=4, size=(128, 224))
    ample, short = (planned(few, model="cnn-mamba", machine=replace(LAPTOP, minutes=each))[1] for each in (60, 6))
    assert short.clip.rate == ample.clip.rate == pytest.approx(16 / 48)
    assert (ample.model.config.decoder, ample.model.config.motion, ample.train.max_steps) == (True, False, 0)


@pytest.mark.parametrize("model", ["cnn-mamba", "cnn-tcn", "cnn-gru", "cnn", "probe"])
def test_forty_hours_get_a_pretrained_network_and_a_warning_of_the_time(model):
    plan, config = planned(OPERATIONS, *READ_ALL, model=model)
    assert plan.weights
    assert (config.clip.rate, config.clip.stride) == (pytest.approx(16 / 48), 1)
    assert any("despite train.minutes=15" in note for note in plan.notes)


def test_a_gpu_fine_tunes_the_encoder_on_single_frames():
    plan, config = planned(OPERATIONS, model="cnn-mamba", machine=replace(SERVER, processes=1, cores=8))
    assert (plan.weights, config.model.config.frozen, config.clip.frames) == ("dinov2-small", False, 1)
    assert config.model.config.decoder
    assert config.split.val > 0


def test_brief_actions_keep_all_frames_and_get_motion():
    config = planned(ACTIONS, model="cnn-mamba")[1]
    assert (config.clip.rate, config.clip.stride) == (30, 2)
    assert (config.model.config.decoder, config.model.config.motion_size) == (True, 64)


def test_the_users_pace_and_network_are_kept():
    by_stride, by_rate, plain = (
        planned(OPERATIONS, word, model="cnn-mamba")[1]
        for word in ("clip.stride=25", "clip.rate=10", "model.decoder=false")
    )
    assert (by_stride.clip.stride, by_stride.clip.rate, by_stride.model.config.decoder) == (25, 0, False)
    assert (by_rate.clip.rate, by_rate.model.config.motion, by_rate.model.config.decoder) == (10, True, True)
    assert plain.model.config.layers == 2
    assert plain.train.max_steps != 0


def test_the_label_of_an_operation_rests_on_all_of_it():
    plan, config = planned(HOURS, model="cnn-mamba")
    assert plan.weights
    assert config.clip.frames * config.clip.stride / config.clip.rate >= 3599


@pytest.mark.parametrize("word", ["model.encoder_size=224", "clip.size=[224,224]"])
def test_the_encoder_of_phases_follows_the_users_size(word):
    config = planned(replace(OPERATIONS, videos=4, patients=4), word, model="cnn-mamba")[1]
    assert (config.clip.size, config.model.config.encoder_size, config.model.config.frozen) == ((224, 224), 224, True)


def test_where_decoding_breaks_the_budget_anyway_the_better_encoder_is_taken():
    assert planned(OPERATIONS, model="cnn-mamba")[0].weights == "dinov2-small"


def test_a_user_who_unfreezes_the_encoder_gets_a_recipe_for_fine_tuning():
    plan, config = planned(replace(OPERATIONS, videos=4, patients=4), "model.frozen=false", model="cnn-mamba")
    assert (plan.weights, config.clip.frames, config.model.config.decoder) == ("dinov2-small", 1, True)
    assert config.optimizer.lr_scale == {"frames.encoder": 0.01}


def test_close_points_get_larger_frames():
    output = OutputSpec(name="points", task="points", classes=("a", "b"))
    data = replace(
        CLASSES, outputs=(output,), level="pixel", size=(480, 640), labelled_frames=2, videos=40, patients=40
    )
    far, close = (planned(replace(data, point_gap=gap), model="unet-points")[1] for gap in (100.0, 8.0))
    assert close.clip.size[0] > far.clip.size[0]


@pytest.mark.parametrize(("last_deg", "rotation_deg"), [(200, 10), (300, 60)])
def test_landmarks_that_turn_are_trained_in_all_directions(last_deg, rotation_deg):
    output = OutputSpec(name="points", task="points", classes=("a", "b", "hidden"))
    angles = map(math.radians, range(160, last_deg + 1, 10))
    frames = [((50, 50), (50 + 30 * math.cos(a), 50 + 30 * math.sin(a)), (math.nan, math.nan)) for a in angles]
    turning_deg = measure_turning([SimpleNamespace(points={"points": dict(enumerate(frames))})], output)
    assert turning_deg == pytest.approx(0.9 * (last_deg - 160))
    data = replace(CLASSES, outputs=(output,), level="pixel", labelled_frames=2, turning_deg=turning_deg)
    assert planned(data, model="unet-points")[1].augment.rotation_deg == rotation_deg


def test_long_rare_bouts_get_motion_and_half_of_the_clips():
    config = planned(
        replace(OPERATIONS, videos=6, patients=6, has_bouts=True, rarest_class_fraction=0.002), model="cnn-mamba"
    )[1]
    assert (config.model.config.motion, config.clip.rare_share, config.loss.config.class_weights) == (True, 0.5, ())
    assert config.clip.rate > 3


def test_instants_are_sought_in_every_frame_and_in_both_directions():
    data = replace(ACTIONS, outputs=(replace(PHASE, task="instants"),), fps=100.0)
    config = planned(data, model="cnn-mamba")[1]
    assert (config.clip.rate, config.clip.stride, config.clip.overlap) == (0, 1, 8)
    assert (config.model.config.bidirectional, config.model.config.decoder) == (True, False)


ANOMALY = OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",))
ANOMALIES = replace(
    CLASSES, outputs=(ANOMALY,), level="frame", videos=30, patients=30, class_counts=(), mean_length=300
)


@pytest.mark.parametrize(
    ("labels", "method", "said"),
    [
        ("none", "memory", "normal videos only"),
        ("videos", "memory", "video-level labels"),
        ("frames", "head", "frame-level labels"),
    ],
)
def test_the_labels_of_anomalies_choose_the_method(labels, method, said):
    plan, config = planned(replace(ANOMALIES, anomaly_labels=labels), model="cnn-mamba")
    assert config.model.config.anomaly == method
    assert said in reason(plan, "network")
    assert (config.split.val == 0) == (method == "memory")


@pytest.mark.parametrize("word", ["model.anomaly=head", "train.epochs=3", "loss=by-task", "optimizer.lr=0.1"])
def test_a_network_learns_the_label_of_a_video_from_all_of_it(word):
    _, config = planned(replace(ANOMALIES, anomaly_labels="videos"), word, model="cnn-mamba")
    assert config.model.config.anomaly == "head"
    assert config.clip.frames * config.clip.stride >= ANOMALIES.length


@pytest.mark.parametrize("words", ["", "model.frozen=true", "model.anomaly=forecast loss=normal-only"])
def test_no_budget_is_so_small_that_a_random_encoder_is_frozen(words):
    data, machine = replace(ANOMALIES, anomaly_labels="none"), replace(LAPTOP, minutes=0.5)
    plan, config = planned(data, *words.split(), model="cnn-mamba", machine=machine)
    assert plan.weights or config.model.config.encoder == "none"


@pytest.mark.parametrize(("labels", "method"), [("frames", "memory"), ("none", "head")])
def test_the_users_switch_overrides_the_labels(labels, method):
    plan, config = planned(replace(ANOMALIES, anomaly_labels=labels), f"model.anomaly={method}", model="cnn-mamba")
    assert ("a memory" in reason(plan, "network")) == (config.train.max_steps == 0) == (method == "memory")


def test_labels_of_videos_leave_the_other_methods_as_they_are():
    data = replace(ANOMALIES, anomaly_labels="videos")
    assert planned(data, "loss=normal-only", model="cnn-mamba")[1].model.config.anomaly == "memory"
    assert planned(replace(data, lacks_normal_videos=True), model="cnn-mamba")[1].model.config.anomaly == "head"
    plan, config = planned(data, "model.anomaly=forecast", "loss=normal-only", model="cnn-mamba")
    assert config.clip.frames <= 32
    assert "normal videos only" in reason(plan, "network")


@pytest.mark.parametrize(
    ("loss", "expected"),
    [(None, False), ("normal-only", True), ("0.5*normal-only", True), ("cross-entropy + 0*normal-only", False)],
)
def test_a_loss_term_of_weight_zero_minimises_no_error(loss, expected):
    assert Schedule.minimises_error({"loss.name": loss}) is expected


LESIONS = replace(MASKS, outputs=(NODULE,), has_lesions=True)


@pytest.mark.parametrize("machine", [LAPTOP, SERVER])
def test_only_lesions_get_the_convnext(machine):
    plan, config = planned(LESIONS, machine=machine)
    assert (plan.weights, config.train.trainable) == ("convnext-tiny", "convnext")
    assert planned(MASKS, machine=machine)[0].weights.startswith("resnet")


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ((), {"lacking": ("convnext-tiny",)}),
        ((), {"chooses_weights": False}),
        (("model.encoder=resnet18",), {}),
        (("model.coarsest=8",), {}),
        (("model.encoder=resnet34",), {}),
        (("model.encoder=resnet34",), {"chooses_weights": False}),
    ],
)
def test_no_other_encoder_and_no_random_one_is_frozen_like_the_convnext(words, options):
    config = planned(LESIONS, *words, **options)[1]
    assert (config.train.trainable, config.model.config.encoder[:6]) == ("all", "resnet")


def test_beside_stills_a_video_gives_more_clips():
    mixed = replace(
        LESIONS, videos=1000, still_fraction=0.98, video_length=101, length=101, mean_length=3, labelled_frames=3
    )
    plan, config = planned(replace(mixed, val_fraction=0.3, is_val_predefined=True), "train.epochs=1")
    assert (config.clip.per_case, config.clip.per_still) == (16, 1)
    assert f"about {math.ceil((490 + 10 * 16) / 4)} steps of 4 clips" in reason(plan, "schedule")
    assert planned(LESIONS)[1].clip.per_still == 0
    plan, _ = planned(replace(mixed, val_fraction=0.3, is_val_predefined=True), "train.epochs=1", "clip.per_still=0")
    assert f"about {500 * 16 // 4:,} steps of 4 clips" in reason(plan, "schedule")


@pytest.mark.parametrize(("has_colour", "chance"), [(False, 0.5), (True, 0)])
def test_grey_lesions_are_mirrored_however_many_the_patients_are(has_colour, chance):
    augment = planned(replace(LESIONS, has_colour=has_colour))[1].augment
    assert (augment.horizontal_flip, augment.vertical_flip) == (chance, 0)


def grow(data, videos):
    return replace(data, videos=videos, patients=videos, class_counts=(videos // 3,) * 3 if data.class_counts else ())


def read_minutes(plan):
    return int(re.search(r"about (\d+) min in all", reason(plan, "schedule"))[1])


ENDS = replace(MASKS, length=2, mean_length=2, labelled_frames=2)
HALF_BEATS = replace(MASKS, length=20, mean_length=20, labelled_frames=20)


@pytest.mark.parametrize(
    ("model", "data", "minutes"),
    [
        ("medivista-sam", ENDS, 15),
        ("medivista-sam", HALF_BEATS, 15),
        ("vivim", replace(MASKS, has_lesions=True), 15),
        ("cnn-mamba", CLASSES, 15),
        ("two-stream", replace(CLASSES, is_preprocessed=True), 120),
    ],
)
def test_more_patients_cost_no_network_and_only_the_time_of_their_test(model, data, minutes):
    machine = replace(LAPTOP, minutes=minutes)
    (few, first), *others = (planned(grow(data, n), model=model, machine=machine) for n in (60, 700, 30_000))
    assert few.weights
    for plan, config in others:
        assert plan.weights == few.weights
        assert getattr(config.model.config, "cross_branch", None) == getattr(first.model.config, "cross_branch", None)
        assert read_minutes(plan) - read_test_minutes(plan) <= 1.2 * minutes
        assert not 0 < config.train.max_train_cases < 60
    assert any("Scoring all 6,000 test cases takes" in note for note in plan.notes)


@pytest.mark.parametrize("frames", [2, 20, 60])
def test_longer_videos_lose_clips_before_the_network_loses_its_branch(frames):
    data = replace(MASKS, videos=698, patients=349, length=frames, mean_length=frames, labelled_frames=frames)
    plan, config = planned(data, model="medivista-sam", machine=replace(LAPTOP, cores=1, minutes=20))
    assert (plan.weights, config.model.config.cross_branch) == ("sam-vit-base", True)
    assert config.train.max_clips_per_case == (1 if frames > 2 else 0)
    assert read_minutes(plan) - read_test_minutes(plan) <= 1.2 * 20


def read_test_minutes(plan):
    """Return the time of a test that the plan announces because it breaks the budget."""
    announced = re.search(r"test cases takes (\d+) min", " ".join(plan.notes))
    return int(announced[1]) if announced else 0


def test_no_case_is_omitted_to_save_a_few_seconds():
    data = replace(grow(ENDS, 349), size=(211, 256))
    plan, _ = planned(data, model="medivista-sam", machine=replace(LAPTOP, cores=1))
    assert "reading" not in [choice.topic for choice in plan.choices]


def test_a_sparser_probe_of_all_videos_goes_before_a_denser_one_of_some():
    config = planned(CLASSES, model="cnn-mamba")[1]
    assert (config.model.config.probe_stride, config.train.max_train_cases) == (12, 0)


@pytest.mark.parametrize("videos", [300, 1000, 3000, 30_000])
def test_a_rare_class_does_not_cost_the_network(videos):
    data = replace(grow(CLASSES, videos), class_counts=(videos // 2, videos // 2, videos // 100))
    assert planned(data, model="cnn-mamba")[0].weights == "dinov2-small"


@pytest.mark.parametrize("videos", [80, 100, 120, 150, 200])
def test_a_long_test_does_not_cost_the_network(videos):
    machine = replace(LAPTOP, cores=1, minutes=20)
    plan, _ = planned(grow(HALF_BEATS, videos), model="medivista-sam", machine=machine)
    assert plan.weights == "sam-vit-base"
    assert planned(grow(HALF_BEATS, videos), model="medivista-sam", machine=machine, folds=5)[0].weights == plan.weights


def test_validation_cases_that_give_the_result_are_all_read():
    data = grow(ENDS, 30_000)
    assert planned(data, "split.val=0.15", model="medivista-sam")[1].train.max_val_cases > 0
    assert (
        planned(replace(data, test_fraction=0.0), "split.val=0.15", model="medivista-sam")[1].train.max_val_cases == 0
    )


@pytest.mark.parametrize("words", [("train.epochs=3",), ("train.max_train_cases=0",)])
def test_the_user_can_have_all_training_cases_read(words):
    assert planned(grow(ENDS, 3000), *words, model="medivista-sam")[1].train.max_train_cases == 0
