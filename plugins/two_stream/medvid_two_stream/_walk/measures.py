"""The numbers of a walk. Each counts only straight walking, and is withheld if the video cannot show it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import counted
from medvid_two_stream._walk.body import ANKLES, HIPS, KNEES, SHOULDERS, SIDES
from medvid_two_stream._walk.steps import FRONTAL_DEG, RATE, Activity, Bout, Walk, smooth

FEWEST_STEPS = 2
"""So many whole steps make a walk."""

COLUMNS = {
    "steps": ("Steps in straight walking", "{:.0f}"),
    "cadence_steps_min": ("Cadence", "{:.0f} steps a minute"),
    **{f"step_time_{side}_s": (f"Step time, {side}", "{:.2f} s") for side in SIDES},
    "step_time_asymmetry_percent": ("Asymmetry of the step times", "{:.0f} %"),
    **{f"step_time_variation_{side}_percent": (f"Variation of the step time, {side}", "{:.0f} %") for side in SIDES},
    "trunk_lean_deg": ("Forward lean of the trunk", "{:.0f}°"),
    "trunk_sway_deg": ("Sideways sway of the trunk", "{:.0f}°"),
    **{f"knee_range_{side}_deg": (f"Range of the {side} knee", "{:.0f}°") for side in SIDES},
}
"""The name of each measurement for readers, and the form of its value."""

_LATERAL_DEG = 65  # from this heading on, perspective reduces an angle by less than a tenth
_ANGLES_HZ = 10  # a lower limit would blunt the extension of the knee
_AROUND_S = 0.2  # the filter needs some time before and after a bout
_LEAST_AGREEMENT = 0.7
_CLEAR = 0.85  # the mean visibility of a knee; below it, networks draw the far leg too much like the near one
_FEWEST_FOR_VARIATION = 4  # steps of a side


@dataclass
class Measurements:
    """What is known of a walk.

    Attributes:
        values: by the names of `COLUMNS`.
        reasons: sentences that say what is withheld, and why.
        curves: by the label of an axis and by name, a value in each frame; NaN where it cannot be measured.
    """

    values: dict[str, float] = field(default_factory=dict)
    reasons: list[str] = field(default_factory=list)
    curves: dict[str, dict[str, Array]] = field(default_factory=dict)


def explain_no_walk(walk: Walk) -> str:
    """Return why this is no walk; empty if it is one."""
    if walk.steps >= FEWEST_STEPS:
        return ""
    seen = [each for each in walk.activities if each != Activity.UNSEEN]
    if not seen:
        return "No walk is shown: nobody is in view from the shoulders to the feet."
    for activity in (Activity.STANDING, Activity.SITTING):
        if seen.count(activity) > 0.9 * len(seen):
            return f"No walk is shown: the person is {activity}."
    return f"Too few steps: {FEWEST_STEPS} whole ones in straight walking are needed, and it shows {walk.steps}."


def knows_sides(bout: Bout) -> bool:
    """Whether the left leg can be told from the right one."""
    return bout.agreement >= _LEAST_AGREEMENT


def measure_walk(walk: Walk, is_timed: bool = True) -> Measurements:
    """Measure a walk. Unless it ``is_timed``, its frame rate is only assumed."""
    found = Measurements({"steps": walk.steps})
    if not walk.steps:
        return found
    if not all(map(knows_sides, walk.bouts)):
        found.reasons.append(
            "Where the legs cannot be told apart, no step counts for a side. If one foot never passes the other, two "
            "steps are taken for one."
        )
    if is_timed:
        _measure_times(walk, found)
    else:
        found.reasons.append("Cadence and step times are withheld, since the frame rate is unknown.")
    _measure_trunk(walk, found)
    _measure_knees(walk, found)
    return found


def _measure_times(walk: Walk, found: Measurements) -> None:
    """A step has the side of the heel that ends it."""
    if walk.steps >= FEWEST_STEPS:
        minutes = sum((len(bout.strikes_s) - 1) / bout.cadence for bout in walk.bouts)
        found.values["cadence_steps_min"] = walk.steps / minutes
    bouts, means = list(filter(knows_sides, walk.bouts)), []
    for number, side in enumerate(SIDES):
        times_s = [time_s for bout in bouts for time_s in np.diff(bout.strikes_s)[bout.sides[1:] == number]]
        if times_s:
            means.append(float(np.mean(times_s)))
            found.values[f"step_time_{side}_s"] = means[-1]
        if len(times_s) >= _FEWEST_FOR_VARIATION:
            found.values[f"step_time_variation_{side}_percent"] = 100 * float(np.std(times_s, ddof=1)) / means[-1]
    if len(means) == len(SIDES):
        found.values["step_time_asymmetry_percent"] = 100 * float(np.ptp(means) / np.mean(means))
    if bouts and not all(f"step_time_variation_{side}_percent" in found.values for side in SIDES):
        found.reasons.append(f"The variation needs {counted(_FEWEST_FOR_VARIATION, 'step')} of a side.")


def _measure_trunk(walk: Walk, found: Measurements) -> None:
    right, down = (walk.joints[:, SHOULDERS] - walk.joints[:, HIPS]).mean(1).T
    tilt_deg = np.degrees(np.arctan2(right, -down))
    facing = np.full(len(tilt_deg), np.nan)
    for bout in filter(_is_lateral, walk.bouts):
        facing[_select(walk, bout.strikes_s)] = np.sign(bout.heading_deg)
    if not np.isnan(lean_deg := facing * tilt_deg).all():
        found.values["trunk_lean_deg"] = float(np.nanmean(lean_deg))
        found.curves["trunk (degrees)"] = {"forward lean": lean_deg}
    else:
        found.reasons.append("The forward lean and the knees need a view from the side.")
    frontal = [bout for bout in walk.bouts if abs(bout.heading_deg) < FRONTAL_DEG]
    if (sway_deg := _measure_range(walk, tilt_deg, frontal)) is not None:
        found.values["trunk_sway_deg"] = sway_deg
        found.curves.setdefault("trunk (degrees)", {})["sideways tilt"] = _keep_within(walk, tilt_deg, frontal)
    else:
        found.reasons.append("The sway needs a whole stride, seen from the front or from behind.")


def _measure_knees(walk: Walk, found: Measurements) -> None:
    bouts = [bout for bout in walk.bouts if _is_lateral(bout) and knows_sides(bout)]
    thighs, shanks = (walk.joints[:, low] - walk.joints[:, high] for high, low in ((HIPS, KNEES), (KNEES, ANKLES)))
    bend_deg = np.degrees(np.angle((shanks @ [1, 1j]) * np.conj(thighs @ [1, 1j])))
    for number, side in enumerate(SIDES if bouts else ()):
        visibility, flexion_deg = walk.visibility[:, KNEES][:, number], np.full(len(bend_deg), np.nan)
        clear = [bout for bout in bouts if np.nanmean(visibility[_select(walk, bout.strikes_s)]) >= _CLEAR]
        for bout in clear:
            frames = _select(walk, bout.strikes_s)
            flexion_deg[frames] = np.sign(bout.heading_deg) * bend_deg[frames, number]
        if (range_deg := _measure_range(walk, bend_deg[:, number], clear)) is not None:
            found.values[f"knee_range_{side}_deg"] = range_deg
            found.curves.setdefault("knee flexion (degrees)", {})[side] = flexion_deg
        else:
            found.reasons.append(
                f"The {side} knee {'is not seen for a whole stride' if clear else 'is too often hidden'}."
            )


def _measure_range(walk: Walk, angles_deg: Array, bouts: Sequence[Bout]) -> float | None:
    """Return the range of an angle in the mean stride, which noise inflates less than single ones; None if none."""
    strides: dict[tuple[int, int], list[Array]] = {}
    for number, bout in enumerate(bouts):
        grid_s = np.arange(bout.strikes_s[0] - _AROUND_S, bout.strikes_s[-1] + _AROUND_S, 1 / RATE)
        smoothed = smooth(walk.times_s, angles_deg, grid_s, _ANGLES_HZ)
        for first, side in enumerate(bout.sides[:-2]):
            times_s = np.interp(np.linspace(0, 2, 101), range(3), bout.strikes_s[first : first + 3])
            strides.setdefault((number, side), []).append(np.interp(times_s, grid_s, smoothed))
    ranges = [np.ptp(np.mean(alike, axis=0)) for alike in strides.values()]
    return float(np.average(ranges, weights=list(map(len, strides.values())))) if ranges else None


def _is_lateral(bout: Bout) -> bool:
    return abs(bout.heading_deg) >= _LATERAL_DEG


def _select(walk: Walk, strikes_s: Array) -> Array:
    """Return which frames lie between the first heel strike and the last."""
    return np.asarray((strikes_s[0] <= walk.times_s) & (walk.times_s <= strikes_s[-1]))


def _keep_within(walk: Walk, values: Array, bouts: Sequence[Bout]) -> Array:
    return np.where(np.any([_select(walk, bout.strikes_s) for bout in bouts], axis=0), values, np.nan)
