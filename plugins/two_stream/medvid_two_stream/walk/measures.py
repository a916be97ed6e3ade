"""The report on one walk: its clinical gait parameters, a table of its steps, and findings in words.

Only straight walking counts. A parameter that the video cannot show is withheld: it has a reason in place of a value.
A bout is an uninterrupted run of steps, and a stride is two steps. A merged step is a pair of steps that was detected
as one, because one foot only catches up with the other.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from medvid_core import Event, Measurements, Value
from medvid_core.arrays import Array
from medvid_two_stream.walk.angles import select_frames
from medvid_two_stream.walk.body import SIDES
from medvid_two_stream.walk.kinematics import measure_knees, measure_trunk
from medvid_two_stream.walk.parameters import (
    MIN_WALK_STEPS,
    PARAMETERS,
    TEMPORAL_PARAMETERS,
    withhold,
)
from medvid_two_stream.walk.steps import Activity, GaitAnalysis
from medvid_two_stream.walk.temporal import measure_times

_MIN_DOMINANT_FRACTION = 0.9  # an activity in more than this fraction of the visible frames describes the whole video

# The reasons for withheld values.
_NO_STEP = "no whole step is seen"
_NO_RATE = "the frame rate is unknown"
_MERGED_STEPS = "one foot seems only to catch up with the other (a step-to gait), so two steps are taken for one"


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
    step_count = replace(PARAMETERS["steps"], value=walk.num_steps)
    if not walk.num_steps:
        withheld = [withhold(name, _NO_STEP) for name in PARAMETERS if name != "steps"]
        return Measurements([step_count, *withheld], findings=[f"Nothing is measured, because {_NO_STEP}."])
    has_merged_steps = any(bout.is_merged.any() for bout in walk.bouts)
    if has_merged_steps:
        values = [withhold(name, _MERGED_STEPS) for name in ("steps", *TEMPORAL_PARAMETERS)]
    elif is_timed:
        values = [step_count, *measure_times(walk)]
    else:
        values = [step_count, *(withhold(name, _NO_RATE) for name in TEMPORAL_PARAMETERS)]
    values += [*measure_trunk(walk), *measure_knees(walk), Value("stops", len(walk.stops_s))]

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
        limits_s = itertools.pairwise(bout.strikes_s.round(3).tolist())
        ending_sides = bout.sides[1:]
        for (start_s, end_s), side, is_merged in zip(limits_s, ending_sides, bout.is_merged, strict=True):
            if is_merged:
                continue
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
