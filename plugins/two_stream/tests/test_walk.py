"""Steps and measurements from the joints of a phantom, whose true values are known."""

import importlib.util
import re
from pathlib import Path

import numpy as np
import pytest

from medvid_two_stream.walk.measures import explain_no_walk, measure_walk
from medvid_two_stream.walk.parameters import COLUMNS
from medvid_two_stream.walk.steps import Activity, find_steps

_SPEC = importlib.util.spec_from_file_location("two_stream_walkers", Path(__file__).with_name("walkers.py"))
walkers = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(walkers)

TIMES_S = np.arange(0, 8, 1 / 30)
EXCHANGED = [*range(9), 10, 9, 12, 11, 14, 13, 16, 15]


def analyse(joints, times_s=TIMES_S, visibility=1.0):
    return find_steps(times_s, joints, np.ones(joints.shape[:2]) * visibility)


def measure(walk, is_timed=True):
    return measure_walk(walk, range(len(walk.times_s)), is_timed)


def find_true_steps(cycle_s, limp, **style):
    """The step time of each side, between the moments at which its heels are farthest ahead."""
    times_s = np.arange(0, cycle_s, 0.001)
    left, right = times_s[walkers.film(walkers.stride(times_s, cycle_s, limp, **style))[:, 13:15, 0].argmax(0)]
    return (left - right) % cycle_s, (right - left) % cycle_s


@pytest.mark.parametrize("seed", range(16))
def test_noise_gaps_and_exchanged_legs_hardly_change_the_numbers(seed):
    rng = np.random.default_rng(seed)
    times_s, cycle_s, limp = np.arange(0, 8, 1 / rng.choice([25, 30, 60])), rng.uniform(0.9, 1.5), rng.uniform(0, 0.04)
    style = {"reach": rng.uniform(0.6, 1.0), "lean_deg": rng.uniform(-5, 25)}
    true = walkers.stride(times_s, cycle_s, limp, **style)
    joints = walkers.film(true, rng.choice([-90, 90])) + rng.normal(0, 1, (len(true), 17, 2))
    for start_s in rng.uniform(0, 8, 5):
        is_exchanged = abs(times_s - start_s) < 0.1
        joints[is_exchanged] = joints[is_exchanged][:, EXCHANGED]
    for start_s in rng.uniform(0, 8, 4):
        joints[abs(times_s - start_s) < 0.04] = np.nan
    found = measure(analyse(joints, times_s)).columns
    assert found["cadence_steps_min"] == pytest.approx(120 / cycle_s, rel=0.01)
    steps_s = find_true_steps(cycle_s, limp, **style)
    assert (found["step_time_left_s"], found["step_time_right_s"]) == pytest.approx(steps_s, abs=0.02)
    assert found["trunk_lean_deg"] == pytest.approx(style["lean_deg"], abs=1)
    thighs, shanks = ((true[:, low : low + 2, :2] - true[:, low - 2 : low, :2]) @ [1, 1j] for low in (9, 11))
    ranges_deg = np.ptp(np.angle(shanks / thighs, deg=True), axis=0)
    assert [found["knee_range_left_deg"], found["knee_range_right_deg"]] == pytest.approx(list(ranges_deg), abs=4)


def test_a_limp_gives_its_asymmetry_and_an_even_walk_no_variation():
    left_s, right_s = find_true_steps(1.2, 0.04)
    found = measure(analyse(walkers.film(walkers.stride(TIMES_S, 1.2, 0.04)))).columns
    assert found["step_time_asymmetry_percent"] == pytest.approx(100 * abs(left_s - right_s) / 0.6, abs=3)
    assert found["step_time_asymmetry_percent"] > 20
    assert found["step_time_variation_left_percent"] < 2


@pytest.mark.parametrize("heading_deg", [0, 180, 40, -130])
def test_other_views_give_the_steps_of_each_side_but_no_angles_of_the_side_view(heading_deg):
    walk = analyse(walkers.film(walkers.stride(TIMES_S), heading_deg))
    found, (bout,) = measure(walk), walk.bouts
    assert found.columns["cadence_steps_min"] == pytest.approx(120 / 1.1, rel=0.01)
    right_phases = (bout.strikes_s[bout.sides == 1] / 1.1 + 0.2 + 0.5) % 1 - 0.5
    assert abs(right_phases).max() < 0.25
    assert not found.columns.keys() & {"trunk_lean_deg", "knee_range_left_deg"}
    assert ("trunk_sway_deg" in found.columns) == (heading_deg % 180 == 0)
    withheld = {value.name: value.withheld for value in found.values}
    assert withheld["trunk_lean"] == withheld["knee_range_left"]
    assert "from the side" in withheld["trunk_lean"]


@pytest.mark.parametrize("heading_deg", [10, 20, 25, 30, 45, 60, -25, 155, -155])
def test_wide_steps_in_an_oblique_view_all_count(heading_deg):
    joints = walkers.stride(TIMES_S, reach=0.7)
    joints[:, 11:, 2] = [0.06, -0.06] * 3
    found = measure(analyse(walkers.film(joints, heading_deg))).columns
    assert found["cadence_steps_min"] == pytest.approx(120 / 1.1, rel=0.01)
    assert (found["step_time_left_s"], found["step_time_right_s"]) == pytest.approx((0.55, 0.55), abs=0.04)


def test_a_heel_strike_before_the_first_frame_does_not_count():
    joints = walkers.film(walkers.stride(TIMES_S))
    joints[:, 13:15] = walkers.film(walkers.stride(TIMES_S + 0.13))[:, 13:15]  # real heels lead the ankles' spread
    for first in range(17):
        (bout,) = analyse(joints[first:], TIMES_S[first:]).bouts
        assert np.diff(bout.strikes_s)[0] == pytest.approx(0.55, abs=0.03)


def test_the_sway_is_the_range_of_the_trunk_in_a_stride():
    joints = walkers.stride(TIMES_S, lean_deg=0)
    joints[:, :7, 2] += 0.27 * np.tan(np.radians(4 * np.sin(2 * np.pi * TIMES_S / 1.1)))[:, None]
    assert measure(analyse(walkers.film(joints, 0))).columns["trunk_sway_deg"] == pytest.approx(8, abs=1)


def test_only_straight_walking_counts():
    """Three seconds each: walking, standing, a turn with slow steps, and walking back."""
    times_s = np.arange(360) / 30
    joints = np.concatenate([walkers.stride(times_s[:90]), walkers.stand(90)])
    joints = np.concatenate([joints, walkers.stride(times_s[:90], 1.8), walkers.stride(times_s[:90])])
    walk = analyse(walkers.film(joints, np.interp(times_s, [6, 9], [90, -90])), times_s)
    expected = [Activity.WALKING, Activity.STANDING, Activity.TURNING, Activity.WALKING]
    assert walk.activities[45::90] == expected
    assert measure(walk).columns["cadence_steps_min"] == pytest.approx(120 / 1.1, rel=0.03)


def test_a_hidden_knee_and_times_without_a_rate_are_withheld():
    walk = analyse(walkers.film(walkers.stride(TIMES_S)), visibility=np.where(np.arange(17) == 10, 0.6, 1))
    found = measure(walk, is_timed=False)
    assert found.columns.keys() & COLUMNS == {"steps", "trunk_lean_deg", "knee_range_left_deg"}
    assert "Range of the right knee: withheld, because the right knee is too often hidden." in found.sentences


def test_legs_that_cannot_be_told_apart_give_a_cadence_but_no_sides():
    joints = walkers.film(walkers.stride(TIMES_S))
    is_right_ahead = joints[:, 12, 0] > joints[:, 11, 0]
    joints[is_right_ahead] = joints[is_right_ahead][:, EXCHANGED]
    found = measure(analyse(joints)).columns
    assert found.keys() & COLUMNS == {"steps", "cadence_steps_min", "trunk_lean_deg"}
    assert found["cadence_steps_min"] == pytest.approx(120 / 1.1, rel=0.01)


def sit_and_swing():
    joints = walkers.stand(len(TIMES_S))
    joints[:, 9:, :2] += [0.24, -0.24]
    joints[:, 11:, 0] += 0.1 * np.outer(np.sin(6 * TIMES_S), [1, -1] * 3)
    return joints


@pytest.mark.parametrize("heading_deg", [0, 90])
@pytest.mark.parametrize(
    ("joints", "reason"),
    [
        (walkers.stand(len(TIMES_S)), "the person is standing"),
        (sit_and_swing(), "the person is sitting"),
        (np.where((TIMES_S < 1)[:, None, None], walkers.stride(TIMES_S), np.nan), "Too few steps"),
        (np.full((len(TIMES_S), 17, 3), np.nan), "nobody is in view"),
    ],
    ids=["standing", "sitting", "a glimpse", "nobody"],
)
def test_what_is_no_walk_gets_its_reason_and_no_cadence(joints, reason, heading_deg):
    walk = analyse(walkers.film(joints, heading_deg) + np.random.default_rng(0).normal(0, 1.5, (len(joints), 17, 2)))
    assert reason in explain_no_walk(walk)
    assert "cadence_steps_min" not in measure(walk).columns


def retime(steps_s, pause=(0.0, 0.0), fps=30):
    """Return the times, the joints and the heel strikes of a walk with these steps, and a pause (start, length)."""
    cycle = np.arange(0, 1.1, 0.001)
    first_s = cycle[walkers.film(walkers.stride(cycle))[:, 13, 0].argmax()]
    strikes_s = 0.3 + np.cumsum([0, *steps_s])
    even_s = first_s + 0.55 * np.arange(len(strikes_s))
    times_s = np.arange(0, strikes_s[-1] + 0.3 + pause[1], 1 / fps)
    moving_s = times_s - np.clip(times_s - pause[0], 0, pause[1])
    phases_s = np.interp(moving_s, [0, *strikes_s, strikes_s[-1] + 0.3], [even_s[0] - 0.3, *even_s, even_s[-1] + 0.3])
    return times_s, walkers.film(walkers.stride(phases_s)), strikes_s + pause[1] * (strikes_s > pause[0])


@pytest.mark.parametrize("seed", range(24))
def test_every_step_counts_however_long_or_uneven(seed):
    rng = np.random.default_rng(seed)
    steps_s = np.exp(rng.uniform(np.log(0.3), np.log(2), 8)) if seed % 3 else np.tile(rng.uniform(0.3, 2, 2), 4)
    times_s, joints, _ = retime(steps_s, fps=rng.choice([25, 30, 60]))
    found = measure(analyse(joints + rng.normal(0, 1, joints.shape), times_s))
    errors_s = abs([step.duration_s for step in found.events] - steps_s)
    assert errors_s.mean() < 0.04
    assert errors_s.max() < 0.08
    assert [step.label for step in found.events] == ["right", "left"] * 4
    assert found.columns["cadence_steps_min"] == pytest.approx(60 / steps_s.mean(), rel=0.02)
    assert found.columns["step_time_left_s"] == pytest.approx(steps_s[1::2].mean(), abs=0.04)
    assert found.columns["step_time_left_sd_s"] == pytest.approx(steps_s[1::2].std(ddof=1), abs=0.04)
    assert (found.columns["step_time_left_count"], found.columns["stops"]) == (4, 0)
    assert not any("step-to" in sentence for sentence in found.sentences)


@pytest.mark.parametrize("seed", range(12))
def test_a_hesitation_is_a_long_step_and_a_stop_is_a_finding(seed):
    rng = np.random.default_rng(seed)
    start_s = 2.7 + rng.uniform(0.05, 0.45)
    pause_s = rng.uniform(2.2, 6) if seed % 2 else rng.uniform(0.5, 1.4)
    times_s, joints, strikes_s = retime([0.6] * 9, (start_s, pause_s))
    walk = analyse(joints + rng.normal(0, 1, joints.shape), times_s)
    found = measure(walk)
    steps_s = np.diff(strikes_s)
    assert [step.duration_s for step in found.events] == pytest.approx(steps_s[steps_s < 2.5], abs=0.07)
    assert np.ravel(walk.stops_s) == pytest.approx([start_s, start_s + pause_s] * (seed % 2), abs=0.3)
    assert sum(finding.startswith("The person stops from") for finding in found.findings) == seed % 2
    assert not any("step-to" in sentence for sentence in found.sentences)


@pytest.mark.parametrize("start_s", [0.6, 5.4])
def test_a_freeze_after_the_first_step_or_before_the_last_is_a_stop(start_s):
    times_s, joints, _ = retime([0.6] * 9, (start_s, 5))
    assert np.ravel(analyse(joints, times_s).stops_s) == pytest.approx([start_s, start_s + 5], abs=0.3)


def step_to(times_s, passing, swing, cadence=75):
    """Return the joints of a walker whose right foot lands only ``passing`` heights beyond the left."""
    joints = walkers.stand(len(times_s))
    joints[:, 9::2, :2] = joints[:, 10::2, :2]
    cycles, phases = np.divmod(times_s[:, None] * cadence / 120 - [0, 0.5], 1)
    swung = np.clip(phases / swing, 0, 1)
    ahead = 0.25 * (cycles + (1 - np.cos(np.pi * swung)) / 2) + [0, passing]
    ahead -= ahead.mean(1, keepdims=True)
    joints[:, 9:11, 0] += ahead / 2
    joints[:, 11:, 0] += np.tile(ahead, 3)
    joints[:, 11:, 1] -= np.tile(0.02 * np.sin(np.pi * swung), 3)
    return joints


@pytest.mark.parametrize("swing", [0.3, 0.45])
@pytest.mark.parametrize("passing", [-0.06, 0, 0.04, 0.07, 0.1, 0.125])
@pytest.mark.parametrize(("true_cadence", "heading_deg"), [(50, 90), (50, 45), (75, -70), (75, 45), (115, 90)])
def test_a_step_to_gait_gets_its_cadence_or_none(passing, swing, heading_deg, true_cadence):
    times_s = np.arange(0, 12, 1 / 30)
    joints = walkers.film(step_to(times_s, passing, swing, true_cadence), heading_deg)
    walk = analyse(joints + np.random.default_rng(0).normal(0, 1, joints.shape), times_s)
    found = measure(walk)
    steps, cadence = found.values[:2]
    assert not explain_no_walk(walk)  # the gait still gets its class
    if cadence.withheld:
        assert passing < 0.125 or heading_deg == 45  # seen obliquely, even steps are so short that some are missed
        assert "step-to gait" in cadence.withheld
        assert steps.withheld == cadence.withheld
        assert not [column for column in found.columns if column.startswith(("step", "cadence"))]
    else:
        assert cadence.value == pytest.approx(true_cadence, rel=0.05)
    assert all(step.duration_s < 0.9 * 120 / true_cadence for step in found.events)


def test_legs_that_the_network_names_by_their_place_keep_their_cadence():
    joints = walkers.film(walkers.stride(TIMES_S))
    is_behind = joints[:, 11, 0] < joints[:, 12, 0]
    joints[is_behind, 9::2], joints[is_behind, 10::2] = joints[is_behind, 10::2], joints[is_behind, 9::2]
    cadence = measure(analyse(joints)).values[1]
    assert (cadence.value, cadence.caution) == (pytest.approx(120 / 1.1, rel=0.02), "")


def test_one_merged_step_of_many_is_left_out():
    times_s = np.arange(0, 15, 1 / 30)
    joints = walkers.film(walkers.stride(times_s))
    hidden = (joints[:, 11, 0] < joints[:, 12, 0]) & (abs(times_s - 7.45) < 0.55)
    joints[hidden, 9::2] = joints[hidden, 10::2] = (joints[hidden, 9::2] + joints[hidden, 10::2]) / 2
    found = measure(analyse(joints, times_s))
    assert found.columns["cadence_steps_min"] == pytest.approx(120 / 1.1, rel=0.01)
    assert {step.bout for step in found.events} == {1, 2}
    assert [step.duration_s for step in found.events] == pytest.approx([0.55] * len(found.events), abs=0.05)


def test_without_a_frame_rate_a_stop_is_given_in_frames():
    times_s, joints, _ = retime([0.6] * 9, (3, 4))
    (finding,) = measure_walk(analyse(joints, times_s), range(len(times_s)), is_timed=False).findings
    start, end = re.fullmatch(r"The person stops from frame (\d+) to (\d+)\.", finding).groups()
    assert (int(start), int(end)) == pytest.approx((90, 210), abs=9)


def test_steps_that_are_hidden_are_said():
    joints = walkers.film(walkers.stride(TIMES_S))
    joints[abs(TIMES_S - 4) < 0.25] = np.nan
    assert sum("The person is hidden" in finding for finding in measure(analyse(joints)).findings) == 1


@pytest.mark.parametrize("heading_deg", [90, -90])
@pytest.mark.parametrize("tilt_deg", [-10, -3, 0, 8])
@pytest.mark.parametrize("speed", [0, 60, 200])
def test_a_tilted_camera_is_corrected_by_the_path_or_else_the_lean_gets_a_caution(heading_deg, tilt_deg, speed):
    joints = walkers.film(walkers.stride(TIMES_S, lean_deg=-9), heading_deg)
    joints[..., 0] += np.sign(heading_deg) * speed * TIMES_S[:, None]
    turned = (joints @ [1, 1j]) * np.exp(1j * np.radians(tilt_deg))
    found = measure(analyse(np.stack([turned.real, turned.imag], -1)))
    (lean,) = [value for value in found.values if value.name == "trunk_lean"]
    assert ("tilt of the camera" in lean.caution) == (speed == 0)
    if speed:
        assert lean.value == pytest.approx(-9, abs=1)
        assert "backward" in lean.describe()
    assert any("real reference" in sentence for sentence in found.sentences)
