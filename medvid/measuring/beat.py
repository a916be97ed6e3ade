"""Detect heartbeats in masks of the left ventricle: the frames of end diastole (ED) and end systole (ES).

`find_beat` is the entry point. It works in these steps:

1. `measure_outline` measures each frame's mask by the method of discs, which gives a curve of the volume over time.
2. Frames whose mask has failed are interpolated (`medvid.measuring.failed_frames`).
3. `beat_obstacle` checks that the curve as a whole can show a beat: that it is long enough, smooth and not cut short.
4. Each peak is an ED, and the next trough is its ES. `is_heartbeat` checks the duration and shape of this fall.
5. The beats that pass are averaged. If none does, the result holds a `Reason` instead.

The *discs* of a frame are 20 diameters followed by the length of the long axis. The *stroke* is the volume at ED minus
that at ES. A *segment* is a part of the video between scene cuts. ``interval_s`` is the time between frames, or 0.
Functions that check something return the reason for a failure as text, which is empty if the check passes.
"""

import itertools
import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from scipy import ndimage

from medvid.measuring.curve_shape import (
    MASK_NOISE_PERCENT,
    MAX_BEAT_S,
    MIN_SYSTOLE_S,
    VOLUME_TOLERANCE,
    is_heartbeat,
    measure_noise,
    shows_ed_and_es,
)
from medvid.measuring.failed_frames import (
    can_skip_frames,
    find_spikes,
    interpolate_failed,
    is_mask_failure,
    is_near_failed_frame,
    list_gaps,
)
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import fill_holes, find_box, keep_largest_component, list_rim
from medvid.measuring.ventricle import (
    NO_SURROUNDINGS,
    NUM_DISCS,
    Surroundings,
    average_discs,
    compute_ejection_fraction,
    compute_volume_ml,
    measure_discs,
)
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case

# Limits on the volume curve.
_MAX_STEP_FRACTION = 0.5
_MAX_VOLUMES_PER_S = 8.0
"""No heart changes both by this fraction of its largest volume between two frames, and by this many volumes/s."""
_DENSE_INTERVAL_S = 0.05
_MAX_ROUGHNESS = 0.6
"""At frame intervals up to this, steps of the curve have less than this fraction of the power that white noise has."""
_MIN_FRAMES_FOR_ROUGHNESS = 15
"""The roughness of a shorter curve is not judged."""
MIN_CINE_FRAMES = 5
"""A clip with fewer frames cannot hold a systole."""

# Limits on the masks.
_MAX_FAILED_FRACTION = 0.5
"""A segment is rejected if the masks of a larger fraction of its frames have failed."""
_MIN_COMPONENT_FRACTION = 0.75
"""Only the largest connected component of a mask is measured. It must hold this fraction of the area."""
_MAX_BORDER_CONTACT = 0.4
"""A mask is cut off if it lies along a border for this fraction of the square root of its area."""

# Limits on a single beat.
_MIN_STROKE_FRACTION = 1 / 6
"""A beat is detected if its stroke volume is this fraction of the curve's range, and stands out from the noise."""
_EF_AREA_TOLERANCE = 6
"""By this many points, changes of shape can take an ejection fraction beyond the range that the areas allow."""
_COARSE_INTERVAL_S = 0.035
_COARSE_STEPS = 5
"""With frames this far apart, a fast heart contracts in at most this many steps, and its curve can look like noise."""

_MIN_PLAUSIBLE_FRACTION = 0.75
"""At least this fraction of the falls of a curve must look like heartbeats."""

_BeatFrames = tuple[int, int]
"""The frame indices of a beat's end diastole and end systole."""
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


class _SegmentBeats(NamedTuple):
    """The usable beats of one segment of a video, or else why there are none; and the end systoles of excluded ones."""

    beats: Sequence[_BeatFrames] = ()
    failure_reason: str = ""
    excluded: Sequence[int] = ()


def measure_outline(
    mask: Bools, pixel: tuple[float, float], surroundings: Surroundings = NO_SURROUNDINGS
) -> tuple[Floats, str]:
    """Return the discs of a cavity [H,W], and why they are not those of a whole ventricle (empty if they are)."""
    cavity = keep_largest_component(mask)
    area = np.count_nonzero(cavity)
    if not area:
        return measure_discs(cavity, pixel), Reason.MISSING
    # Holes are filled, since papillary muscles count as cavity.
    cavity_discs = measure_discs(fill_holes(find_box(cavity).cut(cavity)), pixel, surroundings)
    if area < _MIN_COMPONENT_FRACTION * np.count_nonzero(mask):
        return cavity_discs, Reason.PIECES
    return cavity_discs, Reason.CUT if is_cut_off(cavity, surroundings) else ""


def is_cut_off(chamber: Bools, surroundings: Surroundings) -> bool:
    """Return whether the outline of a chamber [H,W] runs along the border of the image or of the sector."""
    contact_lengths = [side.sum() for side in (chamber[0], chamber[-1], chamber[:, 0], chamber[:, -1])]
    if surroundings.sector_edge is not None and (surroundings.sector_edge & chamber).any():
        rows, columns = list_rim(chamber).T
        contact_lengths.append(surroundings.sector_edge[rows, columns].sum())
    return bool(max(contact_lengths) > _MAX_BORDER_CONTACT * np.count_nonzero(chamber) ** 0.5)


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
    unmeasured = np.full(NUM_DISCS + 1, np.nan)

    def measure(numbered: tuple[int, tuple[Bools, str]]) -> tuple[Floats, str]:
        frame, (mask, warning) = numbered
        if warning:
            return unmeasured, warning
        return measure_outline(mask, pixel, get_surroundings(frame))

    outlines = list(map_frames(measure, enumerate(itertools.zip_longest(masks, frame_warnings))))
    discs_by_frame = np.array([frame_discs for frame_discs, _ in outlines])
    volumes = np.array([compute_volume_ml(frame_discs, frame_discs) for frame_discs in discs_by_frame])
    problems = [problem for _, problem in outlines]
    interval_s = (duration_s or 0) / max(1, len(volumes) - 1)
    segments = {
        range(start, stop): _list_beats(volumes[start:stop], problems[start:stop], interval_s)
        for start, stop in itertools.pairwise([0, *cuts, len(volumes)])
    }
    best_frames = max(segments, key=lambda frames: (len(segments[frames].beats), len(frames)))
    best_segment = segments[best_frames]
    if best_segment.failure_reason:
        return Beat(frames=(), discs=discs_by_frame[:0], failure_reason=best_segment.failure_reason)

    # A beat is measured only if its masks at ED and at ES are sound.
    ed_es_frames = np.add(best_segment.beats, best_frames.start)  # [beats,2], counted from the start of the video
    reasons = [
        problems[ed] or problems[es] or explain_area_mismatch(discs_by_frame[[ed, es]]) for ed, es in ed_es_frames
    ]
    if all(reasons):
        return Beat(frames=(), discs=discs_by_frame[:0], failure_reason=statistics.mode(reasons))
    is_measured = np.array([not reason for reason in reasons])

    num_detected = sum(len(segment.beats) + len(segment.excluded) for segment in segments.values())
    interruptions = [best_frames.start + frame for frame in best_segment.excluded]
    interruptions += [es for _, es in ed_es_frames[~is_measured].tolist()]
    interruptions += list_gaps(problems, interval_s)
    return _average_beats(ed_es_frames[is_measured], discs_by_frame, volumes, num_detected, interruptions)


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


def explain_area_mismatch(ends: Floats) -> str:
    """Return why the discs [2,DISCS+1] at end diastole and end systole contradict their areas; empty if they do not.

    The volume falls like the area if a ventricle only shortens, and like its square if it only narrows.
    """
    ed_area, es_area = ends[:, :NUM_DISCS].sum(1) * ends[:, NUM_DISCS]
    ed_volume, es_volume = (compute_volume_ml(frame_discs, frame_discs) for frame_discs in ends)
    ef = compute_ejection_fraction(ed_volume, es_volume)
    ef_if_shortening = compute_ejection_fraction(ed_area, es_area)
    ef_if_narrowing = compute_ejection_fraction(ed_area**2, es_area**2)
    min_ef, max_ef = sorted([ef_if_shortening, ef_if_narrowing])
    is_contradictory = ef < min_ef - _EF_AREA_TOLERANCE or ef > max_ef + _EF_AREA_TOLERANCE
    return Reason.AREAS if is_contradictory else ""


def _list_beats(volumes: Floats, problems: Sequence[str], interval_s: float) -> _SegmentBeats:
    """Return end diastole and end systole of each usable beat in a segment, or why none is usable.

    At the ends of the segment, and beside a gap of failed frames, the true extreme of the volume may be hidden.

    Args:
        volumes: the volume in each frame, [T].
        problems: for each frame, why its mask has failed; empty if it has not.
        interval_s: the time between frames; 0 if unknown.
    """
    # A mask that is cut off by the border does not count as failed here. `find_beat` rejects it only at ED or ES.
    mask_failures = [problem for problem in problems if is_mask_failure(problem)]
    commonest_failure = statistics.mode(mask_failures or [Reason.JUMPS])
    is_failed = np.isin(problems, mask_failures)
    if is_failed.mean() > _MAX_FAILED_FRACTION:
        return _SegmentBeats(failure_reason=commonest_failure)
    is_failed |= find_spikes(interpolate_failed(volumes, is_failed), interval_s)
    has_gaps = not can_skip_frames(is_failed, interval_s)

    valid_frames = np.flatnonzero(~is_failed)
    curve = interpolate_failed(volumes, is_failed)[valid_frames[0] : valid_frames[-1] + 1]
    duration_s = interval_s * np.ptp(valid_frames) or None
    curve_problem = beat_obstacle(curve, duration_s)
    is_partial = curve_problem == Reason.PARTIAL
    if curve_problem and not is_partial:
        return _SegmentBeats(failure_reason=commonest_failure if has_gaps else curve_problem)

    beats = _find_candidate_beats(volumes, valid_frames, interval_s, is_partial=is_partial, has_gaps=has_gaps)
    beats_near_gaps = [beat for beat in beats if has_gaps and is_near_failed_frame(beat, is_failed)]
    beats = [beat for beat in beats if beat not in beats_near_gaps]
    if not beats:
        return _SegmentBeats(failure_reason=commonest_failure if has_gaps else Reason.PARTIAL)
    return _select_heartbeats(beats, beats_near_gaps, curve, valid_frames, interval_s)


def _find_candidate_beats(
    volumes: Floats, valid_frames: Integers, interval_s: float, *, is_partial: bool, has_gaps: bool
) -> list[_BeatFrames]:
    """Return the frames of ED and ES of everything that may be a beat, using only the volumes of the valid frames."""
    valid_volumes = volumes[valid_frames]
    beats = [(int(valid_frames[ed]), int(valid_frames[es])) for ed, es in _find_contractions(valid_volumes, interval_s)]
    if is_partial:  # a beat that starts in the first two frames may have begun earlier
        return [(ed, es) for ed, es in beats if ed > valid_frames[1]]
    if len(beats) < 2 and not has_gaps:  # a single beat: take the extremes of the whole curve
        return [(int(valid_frames[valid_volumes.argmax()]), int(valid_frames[valid_volumes.argmin()]))]
    return beats


def _select_heartbeats(
    candidates: Sequence[_BeatFrames],
    already_excluded: Sequence[_BeatFrames],
    curve: Floats,
    valid_frames: Integers,
    interval_s: float,
) -> _SegmentBeats:
    """Keep the candidates that look like heartbeats, or none if too few do.

    The ``curve`` of the volume begins at the first of the ``valid_frames``.
    """
    offset = valid_frames[0]
    plausible = [(ed, es) for ed, es in candidates if is_heartbeat(curve, ed - offset, es - offset, interval_s)]
    rejected = [beat for beat in candidates if beat not in plausible]
    are_most_plausible = len(plausible) >= _MIN_PLAUSIBLE_FRACTION * len(candidates)
    # There must be about as many beats as the slowest heart would make.
    are_frequent_enough = (len(plausible) + 1) * MAX_BEAT_S > interval_s * len(valid_frames)
    if are_most_plausible and are_frequent_enough:
        return _SegmentBeats(plausible, excluded=[es for _, es in (*already_excluded, *rejected)])
    return _SegmentBeats(failure_reason=Reason.COARSE if _are_undersampled(rejected, interval_s) else Reason.NO_BEAT)


def _are_undersampled(contractions: Sequence[_BeatFrames], interval_s: float) -> bool:
    """Whether most of these span few frames, at a frame rate at which a true systole can be as short."""
    short = [(ed, es) for ed, es in contractions if abs(es - ed) <= _COARSE_STEPS]
    return interval_s >= _COARSE_INTERVAL_S and 2 * len(short) > len(contractions)


def _find_contractions(volumes: Floats, interval_s: float) -> list[_BeatFrames]:
    """Return the start and the end of each fall of the volumes [T] that may be a beat.

    A weaker fall than `_MIN_STROKE_FRACTION` could be noise in the masks. Such falls count if they recur between
    the strong ones, as in bigeminy, and each has the course and the duration of a heartbeat.
    """
    smoothing_frames = 2 * round(_DENSE_INTERVAL_S / interval_s) + 1 if interval_s else 3
    smooth = ndimage.uniform_filter1d(volumes, smoothing_frames)
    volume_range = np.ptp(smooth)
    min_prominence = np.clip(6 * measure_noise(volumes), _MIN_STROKE_FRACTION * volume_range, volume_range / 4)
    strong = _find_falls(volumes, smooth, min_prominence)
    if not interval_s:
        return strong
    falls = _find_falls_above_noise(volumes, smooth)
    num_weak = len(falls) - len(strong)
    do_weak_falls_recur = num_weak >= max(2, len(strong) - 1)
    if do_weak_falls_recur and all(is_heartbeat(volumes, ed, es, interval_s) for ed, es in falls):
        return falls
    return strong


def _find_falls_above_noise(volumes: Floats, smooth: Floats) -> list[_BeatFrames]:
    """Return all falls, strong or weak, that lose more of the volume than noise in the masks could explain."""
    # Half of the noise level suffices as prominence here, since smoothing may halve the height of a short beat.
    candidates = _find_falls(volumes, smooth, MASK_NOISE_PERCENT / 200 * volumes.max())
    return [
        (ed, es) for ed, es in candidates if compute_ejection_fraction(volumes[ed], volumes[es]) > MASK_NOISE_PERCENT
    ]


def _find_falls(volumes: Floats, smooth: Floats, min_prominence: float) -> list[_BeatFrames]:
    """Return each peak of the volumes [T] with the trough that follows it, of at least this prominence when smooth."""
    # A clip may begin at end diastole, but a first value is never a peak. So one value is put before the curve, a low
    # one if the ventricle starts full. That shifts the indices of the peaks by 1, which is undone below.
    is_full = volumes[:2].max() >= volumes.max() - VOLUME_TOLERANCE * np.ptp(volumes)
    extended = np.insert(smooth, 0, smooth.min() if is_full else smooth[0])
    peaks = find_peaks(extended, min_prominence) - 1
    troughs = find_peaks(-smooth, min_prominence)
    falls = []
    for peak, next_peak in itertools.pairwise([*peaks, len(volumes)]):
        troughs_between = troughs[(peak < troughs) & (troughs < next_peak)]
        if len(troughs_between):
            falls.append((_refine_peak(volumes, peak), _refine_peak(-volumes, troughs_between[0])))
    return falls


def find_peaks(curve: Floats, min_prominence: float) -> Integers:
    """Return the peaks of at least this prominence, as ``scipy.signal`` does, whose import takes half a second."""
    starts = np.flatnonzero(np.diff(curve, prepend=np.nan))  # of each run of equal values
    middles = (starts + np.append(starts[1:], len(curve)) - 1) // 2
    levels = curve[starts]
    tops = 1 + np.flatnonzero(levels[1:-1] > np.maximum(levels[:-2], levels[2:]))
    prominences = np.array([min(_measure_descent(levels[top::-1]), _measure_descent(levels[top:])) for top in tops])
    peaks: Integers = middles[tops[prominences >= min_prominence]]
    return peaks


def _measure_descent(curve: Floats) -> float:
    """Return how far a curve falls before it first exceeds its first value."""
    end = (curve > curve[0]).argmax() or len(curve)
    return float(curve[0] - curve[:end].min())


def _refine_peak(curve: Floats, frame: int) -> int:
    """Return which of a frame and its neighbours is highest."""
    start = max(0, int(frame) - 1)
    return start + int(curve[start : frame + 2].argmax())


def beat_obstacle(volumes: Floats, seconds: float | None) -> str:
    """Return why a clip's volume curve [T] does not show both end diastole and end systole; empty if it does."""
    if len(volumes) < MIN_CINE_FRAMES or (seconds is not None and seconds < MIN_SYSTOLE_S):
        return Reason.SHORT
    steps = np.diff(volumes)
    interval_s = (seconds or 0) / (len(volumes) - 1)
    max_step = max(_MAX_STEP_FRACTION, _MAX_VOLUMES_PER_S * interval_s) * volumes.max()
    if np.abs(steps).max() > max_step:
        return Reason.JUMPS
    if volumes.min() == volumes.max():
        return Reason.STILL
    is_densely_sampled = 0 < interval_s <= _DENSE_INTERVAL_S and len(volumes) >= _MIN_FRAMES_FOR_ROUGHNESS
    # The steps of white noise have a mean square of twice its variance. Those of a densely sampled beat have far less.
    if is_densely_sampled and np.mean(steps**2) > _MAX_ROUGHNESS * 2 * volumes.var():
        return Reason.JUMPS
    return "" if shows_ed_and_es(volumes, seconds) else Reason.PARTIAL


def get_duration_s(case: Case) -> float | None:
    """Return the seconds from the first frame of a video to the last; None if unknown."""
    if case.times_s:
        return case.times_s[-1] - case.times_s[0]
    return (case.frames - 1) / case.fps if case.fps else None


def get_annotated_ed_es_frames(case: Case) -> tuple[int, ...]:
    """Return the indices of the frames that the metadata ``ed_frame`` and ``es_frame`` name; empty unless both do."""
    source_frames = case.source_frames or range(case.frames)
    texts = (re.sub(r"\.0+$", "", case.metadata.get(key, "")) for key in ("ed_frame", "es_frame"))
    indices = tuple(source_frames.index(int(text)) for text in texts if text.isdecimal() and int(text) in source_frames)
    return indices if len(set(indices)) == 2 else ()
