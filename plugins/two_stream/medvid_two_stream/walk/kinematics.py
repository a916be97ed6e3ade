"""The kinematic gait parameters: the trunk's lean and sway, the knees' range of motion, and their curves over time.

A bout is an uninterrupted run of steps, and a stride is two steps. Lean and knee angles are measured in bouts that are
seen from the side (lateral), and sway in those that are seen from the front or from behind (frontal).
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from medvid_core import Value
from medvid_core.arrays import Array
from medvid_two_stream.walk.angles import measure_bend, measure_lean, measure_range, measure_tilt, select_frames
from medvid_two_stream.walk.body import KNEES, SIDES
from medvid_two_stream.walk.bouts import Bout
from medvid_two_stream.walk.parameters import (
    NO_SIDES_REASON,
    add_spread,
    make_value,
    withhold,
)
from medvid_two_stream.walk.steps import GaitAnalysis

_MIN_KNEE_VISIBILITY = 0.85  # below this mean, networks place the far leg too much like the near one
_MIN_REPORTED_SLOPE_DEG = 2

_NO_SIDE_VIEW = "the walk is not seen from the side"
_UNVALIDATED_WARNING = "No angle of this method has been compared with a real reference, such as motion capture."
_CAMERA_TILT_WARNING = (
    "The path does not show whether the camera is level, so any tilt of the camera is part of the lean."
)


def measure_trunk(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield the trunk's forward lean, from lateral views, and its sideways sway, from frontal views."""
    lateral_bouts = [bout for bout in walk.bouts if bout.is_lateral]
    if lateral_bouts:
        yield from _measure_trunk_lean(walk, lateral_bouts)
    else:
        yield withhold("trunk_lean", _NO_SIDE_VIEW)
    missing_reason = "no whole stride is seen from the front or from behind"
    frontal_bouts = [bout for bout in walk.bouts if bout.is_frontal]
    yield from _measure_range_value("trunk_sway", walk, measure_tilt(walk), frontal_bouts, missing_reason)


def _measure_trunk_lean(walk: GaitAnalysis, bouts: Sequence[Bout]) -> list[Value]:
    """Return the trunk's mean forward lean, with its spread over the steps of these lateral bouts."""
    leans_deg = measure_lean(walk)
    step_means_deg = _average_each_step(walk, leans_deg, bouts)
    lean = make_value("trunk_lean", float(np.nanmean(leans_deg)))
    has_unknown_slope = any(bout.slope_deg is None for bout in bouts)
    lean = replace(
        lean,
        remark="forward" if lean.value >= 0 else "backward",
        caution=_CAMERA_TILT_WARNING if has_unknown_slope else "",
        caveats=[_UNVALIDATED_WARNING, *_describe_slope(bouts)],
    )
    return add_spread(lean, step_means_deg, noun="step")


def _average_each_step(walk: GaitAnalysis, angles_deg: Array, bouts: Sequence[Bout]) -> list[float]:
    """Return the mean of an angle [T] in each step, except for the steps in which it is NaN throughout."""
    means_deg = []
    for bout in bouts:
        for step_limits_s in itertools.pairwise(bout.strikes_s):
            step_angles_deg = angles_deg[select_frames(walk, step_limits_s)]
            if not np.isnan(step_angles_deg).all():
                means_deg.append(float(np.nanmean(step_angles_deg)))
    return means_deg


def _describe_slope(bouts: Sequence[Bout]) -> Iterator[str]:
    """Yield a sentence if the path of a bout slopes noticeably in the image."""
    steepest_deg = max((abs(bout.slope_deg) for bout in bouts if bout.slope_deg is not None), default=0)
    if steepest_deg >= _MIN_REPORTED_SLOPE_DEG:
        yield f"The path slopes by {steepest_deg:.0f}°. The lean is corrected for it, as for a tilted camera."


def measure_knees(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield each knee's range of motion, from lateral views."""
    lateral_bouts = [bout for bout in walk.bouts if bout.is_lateral]
    for side_index, side in enumerate(SIDES):
        visible_bouts = _list_visible_knee_bouts(walk, side_index)
        missing_reason = _explain_missing_knee(side, lateral_bouts, visible_bouts)
        bend_deg = measure_bend(walk)[:, side_index]
        yield from _measure_range_value(f"knee_range_{side}", walk, bend_deg, visible_bouts, missing_reason)


def _list_visible_knee_bouts(walk: GaitAnalysis, side_index: int) -> list[Bout]:
    """Return the lateral bouts in which the knee of one side is clearly visible."""
    visibility = walk.visibility[:, KNEES][:, side_index]
    bouts = (bout for bout in walk.bouts if bout.is_lateral and bout.has_known_sides)
    return [
        bout for bout in bouts if np.nanmean(visibility[select_frames(walk, bout.strikes_s)]) >= _MIN_KNEE_VISIBILITY
    ]


def _explain_missing_knee(side: str, lateral_bouts: Sequence[Bout], visible_bouts: Sequence[Bout]) -> str:
    """Return the reason to give if a knee's range cannot be measured: the first requirement that is not met."""
    if not lateral_bouts:
        return _NO_SIDE_VIEW
    if not any(bout.has_known_sides for bout in lateral_bouts):
        return NO_SIDES_REASON
    if not visible_bouts:
        return f"the {side} knee is too often hidden"
    return f"the {side} knee is not seen for a whole stride"


def _measure_range_value(
    name: str, walk: GaitAnalysis, angles_deg: Array, bouts: Sequence[Bout], missing_reason: str
) -> list[Value]:
    """Return the range of an angle in the mean stride, or withhold it for ``missing_reason`` if there is no stride."""
    range_deg, stride_ranges_deg = measure_range(walk, angles_deg, bouts)
    if not stride_ranges_deg:
        return [withhold(name, missing_reason)]
    value = replace(make_value(name, range_deg), caveats=[_UNVALIDATED_WARNING])
    return add_spread(value, stride_ranges_deg, noun="stride")


def trace_angles(walk: GaitAnalysis) -> dict[str, dict[str, Array]]:
    """Return the angle curves to plot, by axis label and by name. They are NaN where an angle cannot be measured."""
    curves = {
        "lean (°), backward below 0": {"trunk": measure_lean(walk)},
        "sideways tilt (°)": {"trunk": _trace_sideways_tilt(walk)},
        "knee flexion (°)": {side: _trace_knee_flexion(walk, side_index) for side_index, side in enumerate(SIDES)},
    }
    measured_curves = {}
    for axis, axis_curves in curves.items():
        nonempty_curves = {name: curve for name, curve in axis_curves.items() if not np.isnan(curve).all()}
        if nonempty_curves:
            measured_curves[axis] = nonempty_curves
    return measured_curves


def _trace_sideways_tilt(walk: GaitAnalysis) -> Array:
    """Return the trunk's tilt [T] in degrees; NaN outside frontal bouts."""
    bout_masks = [select_frames(walk, bout.strikes_s) for bout in walk.bouts if bout.is_frontal]
    return np.where(np.any(bout_masks, axis=0), measure_tilt(walk), np.nan)


def _trace_knee_flexion(walk: GaitAnalysis, side_index: int) -> Array:
    """Return one knee's flexion [T] in degrees; NaN outside the bouts in which that knee is clearly visible."""
    flexions_deg = np.full(len(walk.times_s), np.nan)
    for bout in _list_visible_knee_bouts(walk, side_index):
        frames = select_frames(walk, bout.strikes_s)
        clockwise_bend_deg = measure_bend(walk)[frames, side_index]
        flexions_deg[frames] = np.sign(bout.heading_deg) * clockwise_bend_deg
    return flexions_deg
