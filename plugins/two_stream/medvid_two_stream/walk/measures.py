"""Clinical gait parameters: cadence, step times, trunk angles and the knees' range of motion.

Only straight walking counts. A parameter that the video cannot show is withheld: it has a reason in place of a value.
A bout is an uninterrupted run of steps, and a stride is two steps. A merged step is a pair of steps that was detected
as one, because one foot only catches up with the other.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from medvid.formatting import counted
from medvid_core import Event, Measurements, Value
from medvid_core.arrays import Array
from medvid_two_stream.walk.angles import measure_bend, measure_lean, measure_range, measure_tilt, select_frames
from medvid_two_stream.walk.body import KNEES, SIDES
from medvid_two_stream.walk.steps import Activity, Bout, GaitAnalysis

MIN_WALK_STEPS = 2
"""The smallest number of whole steps that counts as a walk."""

_VALUE_TEMPLATES = {
    value.name: value
    for value in (
        Value("steps", title="Steps in straight walking", decimals=0),
        Value("cadence", unit="steps/min", title="Cadence", decimals=0),
        *(Value(f"step_time_{side}", unit="s", title=f"Step time, {side}", decimals=2) for side in SIDES),
        Value("step_time_asymmetry", unit="%", title="Asymmetry of the step times", decimals=0),
        *(Value(f"step_time_variation_{side}", unit="%", title=f"Variation, {side}", decimals=0) for side in SIDES),
        Value("trunk_lean", unit="°", title="Lean of the trunk", decimals=0),
        Value("trunk_sway", unit="°", title="Sideways sway of the trunk", decimals=0),
        *(Value(f"knee_range_{side}", unit="°", title=f"Range of the {side} knee", decimals=0) for side in SIDES),
    )
}

COLUMNS = tuple(value.column for value in _VALUE_TEMPLATES.values())
"""The columns that the table of measurements always has."""

_TEMPORAL_PARAMETERS = tuple(name for name in _VALUE_TEMPLATES if name.startswith(("cadence", "step_time")))
_MIN_KNEE_VISIBILITY = 0.85  # below this mean, networks place the far leg too much like the near one
_MIN_REPORTED_SLOPE_DEG = 2
_MIN_DOMINANT_FRACTION = 0.9  # an activity in more than this fraction of the visible frames describes the whole video
_MIN_STEPS_FOR_VARIATION = 4  # steps of a side

# The reasons for withheld values, and the warnings.
_NO_STEP = "no whole step is seen"
_NO_RATE = "the frame rate is unknown"
_MERGED_STEPS = "one foot seems only to catch up with the other (a step-to gait), so two steps are taken for one"
_NO_SIDE_VIEW = "the walk is not seen from the side"
_NO_SIDES = "the legs cannot be told apart"
_UNVALIDATED_WARNING = "No angle of this method has been compared with a real reference, such as motion capture."
_CAMERA_TILT_WARNING = (
    "The path does not show whether the camera is level, so any tilt of the camera is part of the lean."
)


@dataclass(frozen=True, kw_only=True)
class Step(Event):
    """The time from one heel strike to the next. Its ``label`` is the side of the heel that ends it, if known."""

    TABLE: ClassVar[str] = "steps.csv"

    bout: int
    start_s: float | None
    end_s: float | None
    duration_s: float | None


def explain_no_walk(walk: GaitAnalysis) -> str:
    """Return why a person's movement does not count as a walk; empty if it does."""
    if walk.num_steps >= MIN_WALK_STEPS:
        return ""
    visible_activities = [activity for activity in walk.activities if activity != Activity.UNSEEN]
    if not visible_activities:
        return "No walk is shown: nobody is in view from the shoulders to the feet."
    for activity in (Activity.STANDING, Activity.SITTING):
        if visible_activities.count(activity) > _MIN_DOMINANT_FRACTION * len(visible_activities):
            return f"No walk is shown: the person is {activity}."
    return f"Too few steps: {MIN_WALK_STEPS} whole ones in straight walking are needed, and it shows {walk.num_steps}."


@dataclass(frozen=True)
class FrameTimes:
    """The times and the indices of the analysed frames. If ``is_timed`` is false, the frame rate is only assumed."""

    times_s: Array
    frames: Sequence[int]
    is_timed: bool

    def find_frames(self, times_s: Iterable[float]) -> list[int]:
        """Return the frames of the recording that are nearest to these times."""
        return [round(float(np.interp(time_s, self.times_s, self.frames))) for time_s in times_s]

    def describe(self, span_s: Iterable[float]) -> str:
        """Return a start and an end in words: in seconds if the recording states them, and else in frames."""
        if self.is_timed:
            return "from {:.1f} to {:.1f} s".format(*span_s)
        return "from frame {} to {}".format(*self.find_frames(span_s))


def measure_walk(walk: GaitAnalysis, frames: Sequence[int], is_timed: bool = True) -> Measurements:
    """Compute the gait parameters of a walk in the given frames. If ``is_timed`` is false, times are withheld."""
    step_count = replace(_VALUE_TEMPLATES["steps"], value=walk.num_steps)
    if not walk.num_steps:
        withheld = [_withhold(name, _NO_STEP) for name in _VALUE_TEMPLATES if name != "steps"]
        return Measurements([step_count, *withheld], findings=[f"Nothing is measured, because {_NO_STEP}."])
    if any(bout.is_merged.any() for bout in walk.bouts):
        values = [_withhold(name, _MERGED_STEPS) for name in ("steps", *_TEMPORAL_PARAMETERS)]
    elif is_timed:
        values = [step_count, *_measure_times(walk)]
    else:
        values = [step_count, *(_withhold(name, _NO_RATE) for name in _TEMPORAL_PARAMETERS)]
    values += [*_measure_trunk(walk), *_measure_knees(walk), Value("stops", len(walk.stops_s))]
    frame_times = FrameTimes(walk.times_s, frames, is_timed)
    findings = _describe_interruptions(walk, frame_times)
    has_confused_legs = any(not bout.has_known_sides and not bout.is_merged.any() for bout in walk.bouts)
    if has_confused_legs:
        findings.append("Where the legs cannot be told apart, no step counts for a side.")
    return Measurements(values, list(_list_steps(walk, frame_times)), findings)


def _describe_interruptions(walk: GaitAnalysis, frame_times: FrameTimes) -> list[str]:
    """Return a sentence for each stop, and for each gap between bouts in which the person is hidden."""
    sentences = [f"The person stops {frame_times.describe(stop_s)}." for stop_s in walk.stops_s]
    for bout, next_bout in itertools.pairwise(walk.bouts):
        gap_s = (bout.strikes_s[-1], next_bout.strikes_s[0])
        gap_activities = itertools.compress(walk.activities, select_frames(walk, gap_s))
        if Activity.UNSEEN in gap_activities:
            sentences.append(f"The person is hidden {frame_times.describe(gap_s)}, and no step counts there.")
    return sentences


def _list_steps(walk: GaitAnalysis, frame_times: FrameTimes) -> Iterator[Step]:
    """Yield one row of the table of steps for each step that is not a merged pair."""
    for bout_number, bout in enumerate(walk.bouts, 1):
        steps = zip(bout.sides[1:], itertools.pairwise(bout.strikes_s.round(3).tolist()), strict=True)
        for side, (start_s, end_s) in itertools.compress(steps, ~bout.is_merged):
            start_frame, end_frame = frame_times.find_frames((start_s, end_s))
            yield Step(
                label=SIDES[side] if bout.has_known_sides else "unknown",
                start_frame=start_frame,
                end_frame=end_frame,
                bout=bout_number,
                start_s=start_s if frame_times.is_timed else None,
                end_s=end_s if frame_times.is_timed else None,
                duration_s=round(end_s - start_s, 3) if frame_times.is_timed else None,
            )


def _make_value(name: str, value: float) -> Value:
    return replace(_VALUE_TEMPLATES[name], value=round(float(value), 3))


def _withhold(name: str, reason: str) -> Value:
    return replace(_VALUE_TEMPLATES[name], withheld=reason)


def _add_spread(mean: Value, samples: Sequence[float], noun: str) -> list[Value]:
    """Return a mean, followed by the count and the standard deviation of its samples as values of their own.

    The mean's remark repeats both, as in ``(forward, SD 1.2, 6 steps)``. ``noun`` is what one sample is called.
    """
    annotations = [mean.remark, counted(len(samples), noun)]
    extra_values = [Value(f"{mean.name}_count", len(samples))]
    if len(samples) > 1:
        deviation = round(float(np.std(samples, ddof=1)), 3)
        annotations.insert(1, f"SD {deviation:.{max(1, mean.decimals)}f}")
        extra_values.append(Value(f"{mean.name}_sd", deviation, mean.unit))
    return [replace(mean, remark=f"({', '.join(filter(None, annotations))})"), *extra_values]


def _measure_times(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield the cadence, and the mean, asymmetry and coefficient of variation of the step times."""
    yield from _measure_cadence(walk)
    bouts = [bout for bout in walk.bouts if bout.has_known_sides]
    times_s = {side: _list_step_times(bouts, side_index) for side_index, side in enumerate(SIDES)}
    missing_reason = "not both sides show a whole step" if bouts else _NO_SIDES
    too_few_reason = f"it needs {_MIN_STEPS_FOR_VARIATION} steps of a side" if bouts else _NO_SIDES
    for side in SIDES:
        yield from _measure_step_time(side, times_s[side], missing_reason)
    yield _measure_asymmetry(list(times_s.values()), missing_reason)
    for side in SIDES:
        yield _measure_variation(side, times_s[side], too_few_reason)


def _measure_step_time(side: str, times_s: list[float], missing_reason: str) -> list[Value]:
    """Return the mean step time of one side, with its spread."""
    name = f"step_time_{side}"
    if not times_s:
        return [_withhold(name, missing_reason)]
    return _add_spread(_make_value(name, np.mean(times_s)), times_s, "step")


def _measure_asymmetry(times_by_side_s: list[list[float]], missing_reason: str) -> Value:
    """Return the difference between the two sides' mean step times, in percent of their mean."""
    if not all(times_by_side_s):
        return _withhold("step_time_asymmetry", missing_reason)
    means_s = [np.mean(times_s) for times_s in times_by_side_s]
    return _make_value("step_time_asymmetry", 100 * np.ptp(means_s) / np.mean(means_s))


def _measure_variation(side: str, times_s: list[float], too_few_reason: str) -> Value:
    """Return the coefficient of variation of one side's step times, in percent."""
    name = f"step_time_variation_{side}"
    if len(times_s) < _MIN_STEPS_FOR_VARIATION:
        return _withhold(name, too_few_reason)
    return _make_value(name, 100 * np.std(times_s, ddof=1) / np.mean(times_s))


def _list_step_times(bouts: Sequence[Bout], side_index: int) -> list[float]:
    """Return the duration in seconds of each step that ends with a heel strike of one side."""
    durations_s: list[float] = []
    for bout in bouts:
        ends_on_side = bout.sides[1:] == side_index
        durations_s.extend(np.diff(bout.strikes_s)[ends_on_side])
    return durations_s


def _measure_cadence(walk: GaitAnalysis) -> list[Value]:
    """Return the cadence in steps per minute, with its spread over the strides. A stride is two steps."""
    if walk.num_steps < MIN_WALK_STEPS:
        return [_withhold("cadence", f"it needs {MIN_WALK_STEPS} steps")]
    minutes = sum((len(bout.strikes_s) - 1) / bout.cadence for bout in walk.bouts)
    strides_s = np.concatenate([bout.strikes_s[2:] - bout.strikes_s[:-2] for bout in walk.bouts])
    cadence = _make_value("cadence", walk.num_steps / minutes)
    if not len(strides_s):
        return [cadence]
    stride_cadences = 120 / strides_s  # 2 steps per stride, times 60 seconds per minute
    return _add_spread(cadence, stride_cadences.tolist(), "stride")


def _measure_trunk(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield the trunk's forward lean, from lateral views, and its sideways sway, from frontal views."""
    lateral_bouts = [bout for bout in walk.bouts if bout.is_lateral]
    if lateral_bouts:
        yield from _measure_trunk_lean(walk, lateral_bouts)
    else:
        yield _withhold("trunk_lean", _NO_SIDE_VIEW)
    missing_reason = "no whole stride is seen from the front or from behind"
    frontal_bouts = [bout for bout in walk.bouts if bout.is_frontal]
    yield from _measure_range_value("trunk_sway", walk, measure_tilt(walk), frontal_bouts, missing_reason)


def _measure_trunk_lean(walk: GaitAnalysis, bouts: Sequence[Bout]) -> list[Value]:
    """Return the trunk's mean forward lean, with its spread over the steps of these lateral bouts."""
    leans_deg = measure_lean(walk)
    steps = (select_frames(walk, strikes_s) for bout in bouts for strikes_s in itertools.pairwise(bout.strikes_s))
    step_leans_deg = [float(np.nanmean(leans_deg[step])) for step in steps if not np.isnan(leans_deg[step]).all()]
    lean = _make_value("trunk_lean", float(np.nanmean(leans_deg)))

    slopes_deg = [bout.slope_deg for bout in bouts]
    steepest_deg = max((abs(slope) for slope in slopes_deg if slope), default=0)
    caveats = [_UNVALIDATED_WARNING]
    if steepest_deg >= _MIN_REPORTED_SLOPE_DEG:
        caveats.append(f"The path slopes by {steepest_deg:.0f}°. The lean is corrected for it, as for a tilted camera.")
    tilt_warning = _CAMERA_TILT_WARNING if None in slopes_deg else ""
    direction = "forward" if lean.value >= 0 else "backward"
    lean = replace(lean, remark=direction, caution=tilt_warning, caveats=caveats)
    return _add_spread(lean, step_leans_deg, "step")


def _measure_knees(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield each knee's range of motion, from lateral views."""
    lateral_bouts = [bout for bout in walk.bouts if bout.is_lateral]
    for side_index, side in enumerate(SIDES):
        visible_bouts = _list_visible_knee_bouts(walk, side_index)
        missing_reason = _explain_missing_knee(side, lateral_bouts, visible_bouts)
        bend_deg = measure_bend(walk)[:, side_index]
        yield from _measure_range_value(f"knee_range_{side}", walk, bend_deg, visible_bouts, missing_reason)


def _explain_missing_knee(side: str, lateral_bouts: Sequence[Bout], visible_bouts: Sequence[Bout]) -> str:
    """Return the reason to give if a knee's range cannot be measured: the first requirement that is not met."""
    if not lateral_bouts:
        return _NO_SIDE_VIEW
    if not any(bout.has_known_sides for bout in lateral_bouts):
        return _NO_SIDES
    if not visible_bouts:
        return f"the {side} knee is too often hidden"
    return f"the {side} knee is not seen for a whole stride"


def _measure_range_value(
    name: str, walk: GaitAnalysis, angles_deg: Array, bouts: Sequence[Bout], reason: str
) -> list[Value]:
    """Return the range of an angle in the mean stride, or withhold it for this reason if there is no stride."""
    range_deg, stride_ranges_deg = measure_range(walk, angles_deg, bouts)
    if not stride_ranges_deg:
        return [_withhold(name, reason)]
    return _add_spread(
        replace(_make_value(name, range_deg), caveats=[_UNVALIDATED_WARNING]), stride_ranges_deg, "stride"
    )


def trace_angles(walk: GaitAnalysis) -> dict[str, dict[str, Array]]:
    """Return the angle curves to plot, by axis label and by name. They are NaN where an angle cannot be measured."""
    frontal = [select_frames(walk, bout.strikes_s) for bout in walk.bouts if bout.is_frontal]
    flexions_deg = np.full((len(SIDES), len(walk.times_s)), np.nan)
    for side_index in range(len(SIDES)):
        for bout in _list_visible_knee_bouts(walk, side_index):
            frames = select_frames(walk, bout.strikes_s)
            flexions_deg[side_index, frames] = np.sign(bout.heading_deg) * measure_bend(walk)[frames, side_index]
    curves = {
        "lean (°), backward below 0": {"trunk": measure_lean(walk)},
        "sideways tilt (°)": {"trunk": np.where(np.any(frontal, axis=0), measure_tilt(walk), np.nan)},
        "knee flexion (°)": dict(zip(SIDES, flexions_deg, strict=True)),
    }
    measured_curves = {}
    for axis, axis_curves in curves.items():
        nonempty_curves = {name: curve for name, curve in axis_curves.items() if not np.isnan(curve).all()}
        if nonempty_curves:
            measured_curves[axis] = nonempty_curves
    return measured_curves


def _list_visible_knee_bouts(walk: GaitAnalysis, side: int) -> list[Bout]:
    """Return the lateral bouts in which the knee of one side is clearly visible."""
    visibility = walk.visibility[:, KNEES][:, side]
    bouts = (bout for bout in walk.bouts if bout.is_lateral and bout.has_known_sides)
    return [
        bout for bout in bouts if np.nanmean(visibility[select_frames(walk, bout.strikes_s)]) >= _MIN_KNEE_VISIBILITY
    ]
