"""Detect heartbeats in masks of the left ventricle: the frames of end diastole (ED) and end systole (ES).

`find_beat` is the entry point. It works in these steps:

1. Measure each frame's mask by the method of discs, which gives a curve of the volume over time.
2. Split the curve at scene cuts into *segments*, and find the beats of each. The segment with the most beats is used.
3. Exclude the beats whose mask at ED or at ES has a problem.
4. Average the other beats. If none is left, the result holds a `Reason` instead.

If the metadata name ED and ES, `check_annotated_beat` is used instead. The *discs* of a frame are 20 diameters followed
by the length of the long axis. A *problem* or *warning* is a text that is empty if nothing is wrong.
"""

import itertools
import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.measuring.curve_shape import (
    MIN_CINE_FRAMES,
    MIN_SYSTOLE_FRAMES,
)
from medvid.measuring.failed_frames import (
    list_gaps,
)
from medvid.measuring.outlines import Outline, explain_area_mismatch, measure_outline
from medvid.measuring.reasons import Reason
from medvid.measuring.segment_beats import find_segment_beats
from medvid.measuring.ventricle import (
    NO_SURROUNDINGS,
    NUM_DISCS,
    Surroundings,
    average_discs,
    compute_ejection_fraction,
)
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case

MapFrames = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]
"""The built-in ``map``, or a parallel replacement."""


@dataclass(frozen=True)
class Beat:
    """The result of beat detection in one video: all its beats, and their mean.

    Attributes:
        frames: end diastole and end systole of the beat nearest to the mean, counted from 0; empty if there is none.
        discs: the mean discs [2,DISCS+1] of all beats, see `medvid.measuring.ventricle.measure_discs`; empty likewise.
        failure_reason: why no beat was measured; empty if one was.
        ejection_fractions: the ejection fraction of each beat, in percent.
        per_beat: the frames and the discs of each beat.
        num_excluded: how many further beats could not be measured.
        interruptions: frames in which a beat was excluded, or may be hidden. The heart rate ignores the intervals
            between beats that span one of them.
    """

    frames: tuple[int, ...]
    discs: Floats
    failure_reason: str = ""
    ejection_fractions: tuple[float, ...] = ()
    per_beat: Sequence[tuple[Sequence[int], Floats]] = ()
    num_excluded: int = 0
    interruptions: tuple[int, ...] = ()


def find_beat(
    masks: Iterable[Bools],
    pixel: tuple[float, float],
    duration_s: float | None = None,
    frame_warnings: Sequence[str] = (),
    cuts: Sequence[int] = (),
    get_surroundings: Callable[[int], Surroundings] = lambda frame: NO_SURROUNDINGS,
    map_frames: MapFrames = map,
) -> Beat:
    """Find end diastole and end systole of every beat, in the segment of the video that has the most beats.

    Args:
        masks: the cavity [H,W] in every frame.
        pixel: a pixel's height and width.
        duration_s: from the first frame to the last; None if unknown.
        frame_warnings: for each frame, why its mask is not trusted; empty if it is.
        cuts: the first frames of new segments, across which volumes cannot be compared.
        get_surroundings: returns what lies around the cavity in a frame.
        map_frames: is used in place of ``map``, such as a pool of threads.
    """
    outlines = _measure_frames(masks, pixel, frame_warnings, get_surroundings, map_frames)
    discs_by_frame = np.array([outline.discs for outline in outlines])
    volumes = np.array([outline.volume for outline in outlines])
    problems = [outline.problem for outline in outlines]
    interval_s = (duration_s or 0) / max(1, len(volumes) - 1)  # between frames; 0 if unknown
    no_discs = discs_by_frame[:0]

    segments = {
        range(start, stop): find_segment_beats(volumes[start:stop], problems[start:stop], interval_s)
        for start, stop in itertools.pairwise([0, *cuts, len(volumes)])
    }
    best_frames = max(segments, key=lambda frames: (len(segments[frames].beats), len(frames)))
    best_segment = segments[best_frames]
    if best_segment.failure_reason:
        return Beat(frames=(), discs=no_discs, failure_reason=best_segment.failure_reason)

    # A beat is measured only if its masks at ED and at ES are sound.
    ed_es_frames = np.add(best_segment.beats, best_frames.start)  # [beats,2], counted from the start of the video
    reasons = [
        problems[ed] or problems[es] or explain_area_mismatch(discs_by_frame[[ed, es]]) for ed, es in ed_es_frames
    ]
    if all(reasons):
        return Beat(frames=(), discs=no_discs, failure_reason=statistics.mode(reasons))
    is_measured = np.array([not reason for reason in reasons])

    num_detected = sum(len(segment.beats) + len(segment.excluded_es_frames) for segment in segments.values())
    interruptions = [best_frames.start + frame for frame in best_segment.excluded_es_frames]
    interruptions += [es for _, es in ed_es_frames[~is_measured].tolist()]
    interruptions += list_gaps(problems, interval_s)
    return _average_beats(ed_es_frames[is_measured], discs_by_frame, volumes, num_detected, interruptions)


def _measure_frames(
    masks: Iterable[Bools],
    pixel: tuple[float, float],
    frame_warnings: Sequence[str],
    get_surroundings: Callable[[int], Surroundings],
    map_frames: MapFrames,
) -> list[Outline]:
    """Measure each frame's mask. One with a warning gets discs of NaN, and that warning as its problem."""
    unmeasured = np.full(NUM_DISCS + 1, np.nan)

    def measure(numbered: tuple[int, tuple[Bools, str]]) -> Outline:
        frame, (mask, warning) = numbered
        if warning:
            return Outline(unmeasured, warning)
        return measure_outline(mask, pixel, get_surroundings(frame))

    return list(map_frames(measure, enumerate(itertools.zip_longest(masks, frame_warnings))))


def _average_beats(
    ed_es_frames: Integers, discs_by_frame: Floats, volumes: Floats, num_detected: int, interruptions: Sequence[int]
) -> Beat:
    """Return the mean of the measured beats, given their frames [beats,2] and the discs and volumes of all frames."""
    ed_volumes, es_volumes = volumes[ed_es_frames].T
    ejection_fractions = compute_ejection_fraction(ed_volumes, es_volumes)
    most_typical_beat = abs(ejection_fractions - ejection_fractions.mean()).argmin()
    return Beat(
        frames=tuple(ed_es_frames[most_typical_beat].tolist()),
        discs=average_discs(discs_by_frame[ed_es_frames]),
        ejection_fractions=tuple(ejection_fractions.tolist()),
        per_beat=list(zip(ed_es_frames.tolist(), discs_by_frame[ed_es_frames], strict=True)),
        num_excluded=num_detected - len(ed_es_frames),
        interruptions=tuple(sorted(interruptions)),
    )


def check_annotated_beat(
    case: Case,
    ed_es_frames: tuple[int, ...],
    outlines: Sequence[Outline],
    frame_warnings: Sequence[str],
    cuts: Sequence[int],
) -> Beat:
    """Return the beat between the frames that the metadata name, with the first reason why it is unusable, if any.

    ``outlines`` are those at ED and at ES. For ``frame_warnings`` and ``cuts``, see `find_beat`.
    """
    at_ed, at_es = outlines
    discs = np.stack([at_ed.discs, at_es.discs])
    warnings = [frame_warnings[frame] for frame in ed_es_frames] if frame_warnings else []
    if any(warnings):
        reason = warnings[0] or warnings[1]
    elif any(min(ed_es_frames) < cut <= max(ed_es_frames) for cut in cuts):
        reason = Reason.APART
    elif case.frames >= MIN_CINE_FRAMES and np.ptp(ed_es_frames) < MIN_SYSTOLE_FRAMES:
        reason = Reason.BRIEF
    elif at_ed.problem or at_es.problem:
        reason = at_ed.problem or at_es.problem
    elif at_es.volume > at_ed.volume:
        reason = Reason.REVERSED
    else:
        reason = explain_area_mismatch(discs)
    return Beat(ed_es_frames, discs, failure_reason=reason, per_beat=[(ed_es_frames, discs)])


def get_duration_s(case: Case) -> float | None:
    """Return the seconds from the first frame of a video to the last; None if unknown."""
    if case.times_s:
        return case.times_s[-1] - case.times_s[0]
    return (case.frames - 1) / case.fps if case.fps else None


def get_annotated_ed_es_frames(case: Case) -> tuple[int, ...]:
    """Return the indices of the frames that the metadata ``ed_frame`` and ``es_frame`` name; empty unless both do."""
    recorded_frames = case.source_frames or range(case.frames)  # the metadata count the frames of the whole recording
    indices = []
    for key in ("ed_frame", "es_frame"):
        text = re.sub(r"\.0+$", "", case.metadata.get(key, ""))  # "12.0" is "12"
        if text.isdecimal() and int(text) in recorded_frames:
            indices.append(recorded_frames.index(int(text)))
    return tuple(indices) if len(set(indices)) == 2 else ()
