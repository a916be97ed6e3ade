"""The gate for clinical measurements: view, scale, a whole beat and a plausible range."""

import math

import numpy as np
import pytest
import torch

from medvid.measuring import gate
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.echo_views import view_obstacle
from medvid.measuring.mask_quality import ClassQuality
from medvid.measuring.readings import validate_predicted_number
from medvid.measuring.reasons import Reason
from medvid.media.subsampling import FrameSubsampling
from medvid.prediction.withholding import Withheld
from medvid_core import Case, OutputSpec, Source
from medvid_core.inference.scored_cases import make_case_columns, make_scored_case
from medvid_core.tasks import task_of
from medvid_standard.formats import stored
from medvid_standard.phantoms.heart import volume_curve
from medvid_standard.shards.index_rows import deserialise_case, serialise_case

PANES = ((0, 0, 64, 48, 4.0, 4.0), (0, 48, 64, 96, 2.0, 2.0), (64, 0, 80, 96, 0.0, 0.0))
Y, X = np.mgrid[:80, :96]


def case(**values):
    return Case(**{"case_id": "a", "group_id": "a", "frames": 12, "streams": {}, "fps": 20.0, **values})


def beating(column=72, length=20):
    return lambda frame: np.hypot((X - column) / (10 + 2 * math.cos(frame * math.pi / 6)), (Y - 32) / length) < 1


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"view": "4C"}, ""),
        ({"view": "apical", "modality": "US"}, ""),
        ({"view": "A4C", "shows": "plax"}, ""),
        ({"view": "A4C", "modality": "CT"}, Reason.MODALITY),
        ({"shows": "plax"}, Reason.VIEW),
        ({"shows": "M-mode", "view": "A4C"}, Reason.MODE),
        *(({"view": view}, Reason.VIEW) for view in ("SAX basal", "short-axis", "SA", "PLAX zoom", "sc")),
        *(({"view": view}, Reason.VIEW) for view in ("A5C", "RV inflow", "TEE ME4C", "IVC", "other")),
        ({"source_frames": tuple(range(12))}, Reason.PREPARED),
    ],
)
def test_views(values, reason):
    assert gate.measure_lv_function(case(**values), beating()).function.ef.reason == reason


@pytest.mark.parametrize(
    "source",
    [Source(reader="video", paths=("a.avi",)), Source(reader="frames", paths=tuple(f"{n}.png" for n in range(12)))],
)
def test_missing_frames_are_blamed_on_their_cause(source):
    video = case(streams={"video": source})
    assert view_obstacle(video) == ""
    subsampled = FrameSubsampling.choose(video, rate=10, assumed_fps=20).apply(video)
    assert view_obstacle(subsampled) == Reason.SUBSAMPLED
    prepared = video.select_frames([0, 2], [0.0, 0.1], {"video": Source(reader=stored.READER, paths=("crops.npy",))})
    assert view_obstacle(prepared) == Reason.PREPARED


def test_a_round_ventricle_needs_a_stated_view():
    assert gate.measure_lv_function(case(), beating(length=11)).function.ef.reason == Reason.ROUND
    assert gate.measure_lv_function(case(view="A2C"), beating(length=11)).function.ef.reason == ""
    assert gate.measure_lv_function(case(pixel_aspect=2.0), beating()).function.ef.reason == Reason.ROUND


def test_the_scale_is_that_at_the_mask():
    edv = 4 / 3 * math.pi * 12**2 * 20 / 1000
    found = [gate.measure_lv_function(case(regions=PANES), beating(column)).function.edv for column in (24, 72, 48)]
    assert [each.value for each in found[:2]] == pytest.approx([edv * 4**3, edv * 2**3], rel=0.04)
    assert (found[0].unit, found[2].reason) == ("ml", Reason.REGIONS)


def test_a_wrong_scale_costs_the_volumes_only():
    ef, edv, _ = gate.measure_lv_function(case(spacing=(20.0, 20.0)), beating()).function
    assert (ef.value, edv.reason) == (pytest.approx(55.6, abs=2), Reason.IMPOSSIBLE)


@pytest.mark.parametrize(("ends", "mm"), [([(60, 9), (70, 40)], 2), ([(9, 9), (70, 9)], None), ([(9, 70)] * 2, None)])
def test_points_have_the_scale_of_their_region(ends, mm):
    output = OutputSpec(name="line", task="points", classes=("a_start", "a_end"))
    scored = make_scored_case(case(regions=PANES, frames=1), [output], {"line": torch.tensor([ends])})
    assert scored.spacing == pytest.approx((mm or math.nan,) * 2, nan_ok=True)


def test_regions_survive_packing():
    packed = case(regions=PANES, modality="US", shows="a4c")
    assert deserialise_case({"streams": {}, "shard": [], "table": [], "case": serialise_case(packed)}, "") == packed


@pytest.mark.parametrize("rate", [50, 75, 130])
@pytest.mark.parametrize("fps", [30, 60])
def test_a_loop_from_one_r_wave_to_the_next_is_a_whole_beat(rate, fps):
    times = np.arange(0, 60 / rate, 1 / fps)
    volumes = 50 + 70 * volume_curve(times, rate)
    assert beat_obstacle(volumes, times[-1]) == ""


@pytest.mark.parametrize("fps", [25, 50])
@pytest.mark.parametrize(("start", "stop", "least", "most"), [(0, 1, 96, 100), (0, 0.4, 93, 100), (0.2, 0.7, 0, 10)])
def test_noise_neither_makes_nor_hides_a_partial_beat(fps, start, stop, least, most):
    """A loop, a half sequence, and a clip that begins in the middle of the contraction."""
    times = np.arange(start, stop + 0.001, 1 / fps)
    noise = np.random.default_rng(0).normal(1, 0.015, (100, len(times)))
    clips = noise * (50 + 70 * volume_curve(times, 60))
    assert least <= sum(not beat_obstacle(clip, stop - start) for clip in clips) <= most


@pytest.mark.parametrize(
    ("start", "stop", "reason"),
    [(0, 0.5, ""), (0.2, 1.3, ""), (0, 0.3, Reason.PARTIAL), (0.25, 0.75, Reason.PARTIAL), (0, 0.1, Reason.SHORT)],
)
def test_parts_of_a_beat(start, stop, reason):
    times = np.arange(start, stop + 0.001, 0.02)
    assert beat_obstacle(85 + 35 * np.cos(2 * np.pi * times), stop - start) == reason


def sized(volume):
    width = 14 * (volume / 120) ** (1 / 3)
    return np.hypot((X - 72) / width, (Y - 32) / (2 * width)) < 1


VOLUMES = 50 + 70 * volume_curve(np.arange(75) / 30, 70)
ISLAND, HOLE = np.hypot(X - 9, Y - 9) < 3, np.hypot(X - 72, Y - 32) < 4


def function_with(changed, volumes=VOLUMES):
    masks = [changed.get(frame, lambda mask: mask)(sized(volume)) for frame, volume in enumerate(volumes)]
    return gate.measure_lv_function(case(frames=len(masks), fps=30.0, regions=PANES), masks.__getitem__).function


@pytest.mark.parametrize(
    "changed",
    [
        {5: lambda mask: mask | ISLAND},
        {0: np.zeros_like, 5: np.zeros_like},
        {5: lambda mask: mask & (abs(Y - 32) > 1)},
        {10: lambda _: sized(25)},
        dict.fromkeys((25, 26), lambda _: sized(170)),
        dict.fromkeys(range(75), lambda mask: mask & ~HOLE),
    ],
    ids=["island in another pane", "missing", "in pieces", "collapsed", "leaking", "hole"],
)
def test_small_faults_of_masks_change_nothing(changed):
    ef, edv, _ = function_with(changed)
    assert (ef.value, edv.value) == pytest.approx((58.3, 4 / 3 * math.pi * 28**2 * 56 / 1000), rel=0.04)


def test_masks_that_hide_the_beat_are_not_measured():
    hidden = dict.fromkeys(range(8, 13), np.zeros_like)
    assert function_with(hidden, VOLUMES[:26]).ef.reason == Reason.MISSING
    assert function_with(hidden).ef.value == pytest.approx(58.3, abs=2)  # from the later beats
    assert function_with({}, np.random.default_rng(0).normal(100, 4, 40)).ef.reason == Reason.JUMPS


def measure(volumes, fps=30.0, doubtful=(), cuts=()):
    doubts = tuple("it is doubted" * (frame in doubtful) for frame in range(len(volumes)))
    video, estimate = (
        case(frames=len(volumes), fps=fps, spacing=(2.0, 2.0)),
        ClassQuality((0.9,) * len(volumes), doubts, cuts),
    )
    return gate.measure_lv_function(video, lambda frame: sized(volumes[frame]), estimate=estimate)


def test_several_beats_are_counted_with_their_spread(assert_mentions):
    volumes = np.concatenate([120 - stroke * (1 - np.cos(np.arange(24) * np.pi / 12)) / 2 for stroke in (60, 72, 84)])
    found = measure(volumes)
    assert found.beat.ejection_fractions == pytest.approx((50, 60, 70), abs=2.5)
    assert found.beat.frames == pytest.approx((24, 36), abs=1)
    assert_mentions(found.list_caveats(case(frames=72))[0], "mean of 3 beats")


def test_no_extreme_is_taken_beside_doubted_frames():
    systoles = np.flatnonzero(VOLUMES < 70).tolist()
    assert measure(VOLUMES, doubtful=systoles).function.ef.reason == "it is doubted"
    found = measure(VOLUMES, doubtful=[frame for frame in systoles if frame < 50])
    assert (found.function.ef.value, found.beat.frames[1] > 50) == (pytest.approx(58.3, abs=2), True)


def test_a_beat_after_a_cut_has_no_volumes_and_half_a_beat_is_none():
    ef, edv, _ = measure(np.concatenate([VOLUMES[:6], 0.6 * VOLUMES[6:]]), cuts=(6,)).function
    assert (ef.value, edv.reason) == (pytest.approx(58.3, abs=3), Reason.CHANGED)
    assert measure(np.concatenate([VOLUMES[:7], 0.6 * VOLUMES[7:14]]), cuts=(7,)).function.ef.reason == Reason.PARTIAL


def test_a_start_without_a_trusted_ventricle_costs_no_volumes():
    assert measure(VOLUMES, doubtful=range(3), cuts=(3,)).function.edv.value == pytest.approx(184, rel=0.04)


@pytest.mark.parametrize(("rate", "fps"), [(80, 10.0), (120, 15.0), (170, 50.0), (40, 30.0)])
def test_fast_and_slow_hearts_are_measured_at_any_frame_rate(rate, fps):
    volumes = 50 + 70 * volume_curve(np.arange(0, 4, 1 / fps), rate)
    assert measure(volumes, fps).function.ef.value == pytest.approx(58.3, abs=4)


def test_a_change_that_is_too_slow_or_too_fast_is_no_heartbeat():
    assert [measure(VOLUMES, fps).function.ef.reason for fps in (4, 10, 150)] == [Reason.NO_BEAT, "", Reason.NO_BEAT]


@pytest.mark.parametrize("fps", [15.0, 30.0, None])
def test_noise_on_a_slow_drift_is_no_heartbeat(fps):
    drift = 100 + 8 * np.sin(np.arange(60) / 7)
    assert all(measure(curve, fps).function.ef.reason for curve in np.random.default_rng(0).normal(drift, 6, (8, 60)))


def test_both_ends_are_of_one_beat_while_the_probe_slides():
    volumes = (50 + 70 * volume_curve(np.arange(150) / 30, 70)) * np.linspace(1, 0.5, 150)
    assert function_with({}, volumes).ef.value == pytest.approx(58.3, abs=4)


def test_named_frames_in_the_wrong_order_are_said():
    ends = case(frames=2, metadata={"ed_frame": "1.0", "es_frame": "0.0"})
    assert gate.measure_lv_function(ends, lambda frame: beating()(6 * frame)).function.ef.reason == Reason.REVERSED


def test_two_named_frames_are_a_beat():
    ends = case(frames=2, metadata={"ed_frame": "0", "es_frame": "1"})
    assert gate.measure_lv_function(ends, lambda frame: beating()(6 * frame)).function.ef.value == pytest.approx(
        55.6, abs=2
    )


@pytest.mark.parametrize(
    ("name", "center", "value", "reason"),
    [
        ("LVEF", 55, 60, ""),
        ("LVEF", 55, -199, Reason.IMPOSSIBLE),
        ("LVEF", 0.55, 60, Reason.IMPOSSIBLE),
        ("lvidd_mm", 48, 5, Reason.IMPLAUSIBLE),
        ("age", 50, -3, ""),
    ],
)
def test_learnt_numbers_are_judged_in_the_unit_of_their_training(name, center, value, reason):
    output = OutputSpec(name=name, task="regression", classes=(name,), center=(center,), scale=(1.0,))
    scored = make_scored_case(case(), [output], {name: torch.tensor([value])})
    assert validate_predicted_number(output, 0, value).reason == reason
    assert Withheld.for_video(scored, [output], "") == ({name: reason} if reason == Reason.IMPOSSIBLE else {})
    columns = make_case_columns(scored, [output])
    assert reason in task_of(output).cells(output, columns)[1]
    assert (columns[f"predicted/{name}"], columns.get(f"implausible/{name}", "")) == (value, reason)
