"""Find the usable heartbeats in the volume curve of one *segment*, a part of a video between scene cuts.

A beat is a pair of frames, counted from the start of the segment: end diastole (ED) and end systole (ES). The steps:

1. Mark the frames whose mask has *failed*, and interpolate their volumes. Many failures, or a long run of them, leave
   *gaps* that may hide ED or ES (`medvid.measuring.failed_frames`). The other frames are *valid*.
2. Check that the curve as a whole can show a beat (`beat_obstacle`).
3. Take each fall of the volume as a candidate, unless it lies beside a gap.
4. Keep the candidates that have the duration and the shape of a heartbeat (`is_heartbeat`).

``interval_s`` is the time between frames, and 0 if that is unknown.
"""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid.measuring.contractions import BeatFrames, find_contractions
from medvid.measuring.curve_shape import (
    MAX_BEAT_S,
    beat_obstacle,
    is_heartbeat,
)
from medvid.measuring.failed_frames import (
    can_skip_frames,
    find_spikes,
    interpolate_failed,
    is_mask_failure,
    is_near_failed_frame,
)
from medvid.measuring.reasons import Reason
from medvid_core.arrays import Bools, Floats

_MAX_FAILED_FRACTION = 0.5
"""A segment is rejected if the masks of a larger fraction of its frames have failed."""
_MIN_PLAUSIBLE_FRACTION = 0.75
"""At least this fraction of the falls of a curve must look like heartbeats."""
_COARSE_INTERVAL_S = 0.035
_COARSE_STEPS = 5
"""With frames this far apart, a fast heart contracts in at most this many steps, and its curve can look like noise."""


class SegmentBeats(NamedTuple):
    """The beats of a segment.

    Attributes:
        beats: the usable ones.
        failure_reason: why none is usable; empty if some are.
        excluded_es_frames: the ES of each further candidate.
    """

    beats: Sequence[BeatFrames] = ()
    failure_reason: str = ""
    excluded_es_frames: Sequence[int] = ()


class _VolumeCurve:
    """The volumes of a segment, without those of failed masks.

    Attributes:
        interval_s: the time between frames.
        valid_frames: the indices of the frames that have not failed, [V].
        valid_volumes: their volumes, [V].
        interpolated: the volume in every frame from the first valid one to the last.
        has_gaps: whether the failed frames may hide ED or ES.
    """

    def __init__(self, volumes: Floats, is_failed: Bools, interval_s: float) -> None:
        self.interval_s = interval_s
        self.valid_frames = np.flatnonzero(~is_failed)
        self.valid_volumes = volumes[self.valid_frames]
        self.interpolated = interpolate_failed(volumes, is_failed)[self.valid_frames[0] : self.valid_frames[-1] + 1]
        self.has_gaps = not can_skip_frames(is_failed, interval_s)

    @property
    def duration_s(self) -> float | None:
        """The time from the first valid frame to the last; None if it is unknown or 0."""
        return float(self.interval_s * np.ptp(self.valid_frames)) or None

    def has_heartbeat_at(self, beat: BeatFrames) -> bool:
        """Return whether the curve between these two frames looks like a heartbeat."""
        ed, es = beat
        first_frame = self.valid_frames[0]
        return is_heartbeat(self.interpolated, ed - first_frame, es - first_frame, self.interval_s)


def find_segment_beats(volumes: Floats, problems: Sequence[str], interval_s: float) -> SegmentBeats:
    """Return the usable beats of a segment, or why there are none.

    Args:
        volumes: the volume in each frame, [T].
        problems: for each frame, what is wrong with its mask; empty if nothing is.
        interval_s: the time between frames.
    """
    # A mask that is cut off by the border does not count as failed here. The caller rejects it only at ED or ES.
    mask_failures = [problem for problem in problems if is_mask_failure(problem)]
    # If gaps leave no beat, the masks are to blame. Without a problem in any mask, the gaps consist of spikes.
    gap_reason = statistics.mode(mask_failures) if mask_failures else Reason.JUMPS
    is_failed = np.isin(problems, mask_failures)
    if is_failed.mean() > _MAX_FAILED_FRACTION:
        return SegmentBeats(failure_reason=gap_reason)
    is_failed |= find_spikes(interpolate_failed(volumes, is_failed), interval_s)
    curve = _VolumeCurve(volumes, is_failed, interval_s)

    curve_problem = beat_obstacle(curve.interpolated, curve.duration_s)
    is_partial = curve_problem == Reason.PARTIAL  # one beat is cut short, but others may be whole
    if curve_problem and not is_partial:
        return SegmentBeats(failure_reason=gap_reason if curve.has_gaps else curve_problem)

    candidates = _find_candidates(curve, is_partial=is_partial)
    beside_gaps = [beat for beat in candidates if is_near_failed_frame(beat, is_failed)] if curve.has_gaps else []
    candidates = [beat for beat in candidates if beat not in beside_gaps]
    if not candidates:
        return SegmentBeats(failure_reason=gap_reason if curve.has_gaps else Reason.PARTIAL)
    return _select_heartbeats(curve, candidates, already_excluded=beside_gaps)


def _find_candidates(curve: _VolumeCurve, *, is_partial: bool) -> list[BeatFrames]:
    """Return everything that may be a beat, using only the volumes of the valid frames."""
    frames = curve.valid_frames
    volumes = curve.valid_volumes
    beats = [(int(frames[ed]), int(frames[es])) for ed, es in find_contractions(volumes, curve.interval_s)]
    if is_partial:  # a beat that starts in the first two frames may have begun earlier
        return [(ed, es) for ed, es in beats if ed > frames[1]]
    if len(beats) < 2 and not curve.has_gaps:  # a single beat: take the extremes of the whole curve
        return [(int(frames[volumes.argmax()]), int(frames[volumes.argmin()]))]
    return beats


def _select_heartbeats(
    curve: _VolumeCurve, candidates: Sequence[BeatFrames], already_excluded: Sequence[BeatFrames]
) -> SegmentBeats:
    """Keep the candidates that look like heartbeats, or none if too few do."""
    plausible = [beat for beat in candidates if curve.has_heartbeat_at(beat)]
    rejected = [beat for beat in candidates if beat not in plausible]
    are_most_plausible = len(plausible) >= _MIN_PLAUSIBLE_FRACTION * len(candidates)
    # There must be about as many beats as the slowest heart would make.
    are_frequent_enough = (len(plausible) + 1) * MAX_BEAT_S > curve.interval_s * len(curve.valid_frames)
    if are_most_plausible and are_frequent_enough:
        return SegmentBeats(plausible, excluded_es_frames=[es for _, es in (*already_excluded, *rejected)])
    if _are_undersampled(rejected, curve.interval_s):
        return SegmentBeats(failure_reason=Reason.COARSE)
    return SegmentBeats(failure_reason=Reason.NO_BEAT)


def _are_undersampled(contractions: Sequence[BeatFrames], interval_s: float) -> bool:
    """Whether most of these span few frames, at a frame rate at which a true systole can be as short."""
    short = [(ed, es) for ed, es in contractions if abs(es - ed) <= _COARSE_STEPS]
    return interval_s >= _COARSE_INTERVAL_S and 2 * len(short) > len(contractions)
