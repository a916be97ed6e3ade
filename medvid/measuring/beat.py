"""End diastole and end systole in masks of the left ventricle, and what keeps a ventricle from being measured."""

import itertools
import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from scipy import ndimage

from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import fill_holes, find_box, largest_piece, list_rim
from medvid.measuring.ventricle import DISCS, UNKNOWN, Surroundings, average_discs, discs, ejected, summed_discs
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case

_JUMP, _FASTEST = 0.5, 8.0
"""No heart changes by this share of its largest volume between two frames, and by this many volumes a second."""
_FAILED, _GAP_S = 0.1, 0.07
"""Frames whose mask has failed are left out, up to this share of a clip and this long in a row."""
_MOST_FAILED, _MARGIN = 0.5, 2
"""With more, up to this share, only those beats count that keep this many frames away from them."""
_SYSTOLE_LIMITS_S = (0.13, 1.5)
"""The shortest and the longest time from the largest to the smallest volume. A slower change may be breathing."""
_LONGEST_BEAT_S = 4.0
_WEAKEST = 1 / 6
"""Any beat is seen if its stroke has this share of the curve's range, and stands out from the noise."""
WOBBLE = 5
"""The masks of a still picture can vary by so many percent. A smaller stroke counts only between named frames."""
_DETOUR, _MOST_NOISE, _FEWEST_FOR_NOISE = 1.6, 0.17, 15
"""As multiples of the stroke volume, the limits of the way from one end of a beat to the other, and of the median
second difference. The latter holds only for curves of so many frames."""
_DENSE_S, _ROUGH = 0.05, 0.6
"""Frames this close resemble their neighbours: their steps have less than this share of the power of white noise."""
_IN_ONE_PIECE = 0.75
"""Only the largest piece of a mask is measured: it must hold this share of the area."""
_CUT = 0.4
"""A mask is cut off if it lies along a border for this share of the square root of its area."""
_AREA_SLACK = 6
"""By so many points, changes of shape can take an ejection fraction beyond what the areas allow."""
_SYSTOLE_S = 0.15
FEWEST_FRAMES = 5
"""No systole is shorter, and no cine has fewer frames."""
FEWEST_STEPS = 3
"""In a cine, end systole is at least so many frames away from end diastole."""
_COARSE_S = 0.035
_COARSE_STEPS = 5
"""With frames this far apart, a fast heart contracts in at most so many steps, and its curve can pass for noise."""
_STEEPEST = 0.75
"""A mask that loses this share of the stroke volume from one frame to the next has collapsed."""
_NOISE = 0.1
"""Volumes that differ by less than this share of the stroke volume count as equal."""
_LEVEL_FULL = 0.6
_LEVEL_EMPTY = 0.4
"""The volume levels off where it changes by less than this share of its fastest change, at end diastole and at end
systole. What a clip may then lack of either costs about 3 points of the ejection fraction."""
_FEWEST_FOR_FIT = 6
"""A curve is fitted to a contraction of so many frames."""
_USUAL_SYSTOLE_S = 0.26
_ERRORS = 1.0
"""A clip of this length counts as partial only if that is clear by this multiple of the standard error."""

_Ends = tuple[int, int]
MapFrames = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]


@dataclass(frozen=True)
class Beat:
    """End diastole and end systole in a video.

    Attributes:
        frames: those of the beat nearest to the mean, counted from 0; empty if none was measured.
        discs: the mean discs [2,DISCS+1] of all beats, see `medvid.measuring.ventricle.discs`; empty likewise.
        obstacle: why none was measured.
        fractions: the ejection fraction of each beat, in percent.
        each: the frames and the discs of each beat.
        left_out: how many further beats could not be measured.
        interruptions: frames in which a beat was left out, or may be hidden. No interval between beats may span one.
    """

    frames: tuple[int, ...]
    discs: Floats
    obstacle: str = ""
    fractions: tuple[float, ...] = ()
    each: Sequence[tuple[Sequence[int], Floats]] = ()
    left_out: int = 0
    interruptions: tuple[int, ...] = ()


class _Stretch(NamedTuple):
    """The usable beats of some frames, or else the obstacle; and the end systoles of those that are left out."""

    beats: Sequence[_Ends] = ()
    obstacle: str = ""
    left_out: Sequence[int] = ()


def outline(mask: Bools, pixel: tuple[float, float], around: Surroundings = UNKNOWN) -> tuple[Floats, str]:
    """Return the discs of a cavity [H,W], and why they are not those of a whole ventricle, or nothing."""
    piece = largest_piece(mask)
    area = np.count_nonzero(piece)
    if not area:
        return discs(piece, pixel), Reason.MISSING
    found = discs(fill_holes(find_box(piece).cut(piece)), pixel, around)  # papillary muscles count as cavity
    if area < _IN_ONE_PIECE * np.count_nonzero(mask):
        return found, Reason.PIECES
    return found, Reason.CUT if is_cut_off(piece, around) else ""


def is_cut_off(piece: Bools, around: Surroundings) -> bool:
    """Whether the outline of a chamber [H,W] runs along the border of the picture or of the sector."""
    along = [side.sum() for side in (piece[0], piece[-1], piece[:, 0], piece[:, -1])]
    if around.sector_edge is not None and (around.sector_edge & piece).any():
        rows, columns = list_rim(piece).T
        along.append(around.sector_edge[rows, columns].sum())
    return bool(max(along) > _CUT * np.count_nonzero(piece) ** 0.5)


def find_beat(
    masks: Iterable[Bools],
    pixel: tuple[float, float],
    seconds: float | None = None,
    doubts: Sequence[str] = (),
    cuts: Sequence[int] = (),
    survey: Callable[[int], Surroundings] = lambda frame: UNKNOWN,
    map_frames: MapFrames = map,
) -> Beat:
    """Find end diastole and end systole of every beat, in the stretch that has the most beats.

    Args:
        masks: the cavity [H,W] in every frame.
        pixel: a pixel's height and width.
        seconds: from the first frame to the last; None if unknown.
        doubts: for each frame, why its mask is not trusted; empty if it is.
        cuts: the frames with which a further stretch begins.
        survey: returns what lies around the cavity in a frame.
        map_frames: is used in place of ``map``, such as a pool of threads.
    """
    unmeasured = np.full(DISCS + 1, np.nan)

    def measure(numbered: tuple[int, tuple[Bools, str]]) -> tuple[Floats, str]:
        frame, (mask, doubt) = numbered
        return (unmeasured, doubt) if doubt else outline(mask, pixel, survey(frame))

    outlines = list(map_frames(measure, enumerate(itertools.zip_longest(masks, doubts))))
    measured = np.array([each for each, _ in outlines])
    volumes = np.array([summed_discs(each, each) for each in measured])
    faults = [fault for _, fault in outlines]
    interval = (seconds or 0) / max(1, len(volumes) - 1)
    stretches = {
        range(start, stop): _list_beats(volumes[start:stop], faults[start:stop], interval)
        for start, stop in itertools.pairwise([0, *cuts, len(volumes)])
    }
    span = max(stretches, key=lambda frames: (len(stretches[frames].beats), len(frames)))
    chosen = stretches[span]
    if chosen.obstacle:
        return Beat((), measured[:0], chosen.obstacle)
    ends = np.add(chosen.beats, span.start)
    reasons = [faults[large] or faults[small] or judge_areas(measured[[large, small]]) for large, small in ends]
    if all(reasons):
        return Beat((), measured[:0], statistics.mode(reasons))
    is_measured = np.array([not reason for reason in reasons])
    interruptions = [span.start + frame for frame in chosen.left_out]
    interruptions += [*ends[~is_measured, 1].tolist(), *_list_gaps(faults, interval)]
    ends = ends[is_measured]
    fractions = ejected(*volumes[ends].T)
    return Beat(
        frames=tuple(ends[abs(fractions - fractions.mean()).argmin()].tolist()),
        discs=average_discs(measured[ends]),
        fractions=tuple(fractions.tolist()),
        each=list(zip(ends.tolist(), measured[ends], strict=True)),
        left_out=sum(len(stretch.beats) + len(stretch.left_out) for stretch in stretches.values()) - len(ends),
        interruptions=tuple(sorted(interruptions)),
    )


def _list_gaps(faults: Sequence[str], interval: float) -> list[int]:
    """Return the middle of each run of failed frames that is long enough to hide an end of a beat."""
    runs, _ = ndimage.label([fault not in ("", Reason.CUT) for fault in faults])
    gaps = [gap for (gap,) in ndimage.find_objects(runs) if not _is_short_gap(gap.stop - gap.start, interval)]
    return [(gap.start + gap.stop) // 2 for gap in gaps]


def judge_areas(ends: Floats) -> str:
    """Say why the discs [2,DISCS+1] at end diastole and end systole cannot both be right; empty if they can.

    The volume falls like the area if a ventricle only shortens, and like its square if it only narrows.
    """
    large, small = ends[:, :DISCS].sum(1) * ends[:, DISCS]
    fraction = ejected(*(summed_discs(each, each) for each in ends))
    least, most = sorted([ejected(large, small), ejected(large**2, small**2)])
    return Reason.AREAS if fraction < least - _AREA_SLACK or fraction > most + _AREA_SLACK else ""


def _list_beats(volumes: Floats, faults: Sequence[str], interval: float) -> _Stretch:
    """Return both ends of each usable beat in a stretch, or why none is usable.

    At the ends of the stretch, and beside a gap, an extreme may be hidden.
    """
    reasons = [fault for fault in faults if fault not in ("", Reason.CUT)]
    failed, reason = np.isin(faults, reasons), statistics.mode(reasons or [Reason.JUMPS])
    if failed.mean() > _MOST_FAILED:
        return _Stretch(obstacle=reason)
    failed |= _spikes(_bridged(volumes, failed), interval)
    sound, has_gaps = np.flatnonzero(~failed), not _can_be_left_out(failed, interval)
    curve = _bridged(volumes, failed)[sound[0] : sound[-1] + 1]
    obstacle = beat_obstacle(curve, interval * np.ptp(sound) or None)
    if obstacle not in ("", Reason.PARTIAL):
        return _Stretch(obstacle=reason if has_gaps else obstacle)
    beats = [(int(sound[large]), int(sound[small])) for large, small in _find_contractions(volumes[sound], interval)]
    beats = [(large, small) for large, small in beats if not obstacle or large > sound[1]]
    hidden = []
    if has_gaps:
        is_hidden = np.pad(failed, _MARGIN)
        hidden = [(large, small) for large, small in beats if is_hidden[large : small + 2 * _MARGIN + 1].any()]
        beats = [ends for ends in beats if ends not in hidden]
    elif len(beats) < 2 and not obstacle:
        beats = [(int(sound[volumes[sound].argmax()]), int(sound[volumes[sound].argmin()]))]
    if not beats:
        return _Stretch(obstacle=reason if has_gaps else Reason.PARTIAL)
    possible = [ends for ends in beats if _is_heartbeat(curve, ends[0] - sound[0], ends[1] - sound[0], interval)]
    is_regular = 4 * len(possible) >= 3 * len(beats) and (len(possible) + 1) * _LONGEST_BEAT_S > interval * len(sound)
    rejected = [ends for ends in beats if ends not in possible]
    if not is_regular:
        return _Stretch(obstacle=Reason.COARSE if _are_undersampled(rejected, interval) else Reason.NO_BEAT)
    return _Stretch(possible, left_out=[small for _, small in (*hidden, *rejected)])


def _are_undersampled(contractions: Sequence[_Ends], interval: float) -> bool:
    """Whether most of these span few frames, at a frame rate at which a true systole can be as short."""
    short = [(large, small) for large, small in contractions if abs(small - large) <= _COARSE_STEPS]
    return interval >= _COARSE_S and 2 * len(short) > len(contractions)


def _is_heartbeat(curve: Floats, large: int, small: int, interval: float) -> bool:
    """Whether the volume goes steadily from one of these frames to the other, in a time that a heart could take."""
    first, last = sorted((large, small))
    stroke = curve[large] - curve[small]
    is_long_enough = last - first >= FEWEST_STEPS and not 0 < (last - first) * interval < _SYSTOLE_LIMITS_S[0]
    # A slow heart rests for long when it is full, so only the way from there counts.
    way = curve[first : last + 1] if large < small else curve[first : last + 1][::-1]
    way = way[np.flatnonzero(way >= curve[large] - _NOISE * stroke).max(initial=0) :]
    longest_s = _SYSTOLE_LIMITS_S[1] if large < small else _LONGEST_BEAT_S - _SYSTOLE_LIMITS_S[1]
    is_timely = is_long_enough and (len(way) - 1) * interval <= longest_s
    most_noise = _MOST_NOISE + (interval / _SYSTOLE_S) ** 2 / 2  # between distant frames, a true beat bends sharply
    steps = np.abs(np.diff(way))
    is_steady = steps.sum() < _DETOUR * stroke and steps.max(initial=0) < _STEEPEST * stroke
    return bool(is_timely and is_steady and _measure_noise(curve) < most_noise * stroke)


def _measure_noise(curve: Floats) -> float:
    return float(np.median(np.abs(np.diff(curve, 2)))) if len(curve) >= _FEWEST_FOR_NOISE else 0.0


def _can_be_left_out(failed: Bools, interval: float) -> bool:
    """Whether the failed frames [T] are few, and no gap between sound ones is long enough to hide an end of a beat."""
    if failed.mean() > _FAILED:
        return False
    longest = int(np.diff(np.flatnonzero(~failed)).max(initial=1)) - 1
    return _is_short_gap(longest, interval)


def _is_short_gap(frames: int, interval: float) -> bool:
    return frames <= 1 or 0 < frames * interval <= _GAP_S


def _bridged(volumes: Floats, failed: Bools) -> Floats:
    """Return the volumes [T], interpolated in the failed frames."""
    return np.interp(np.arange(len(volumes)), np.flatnonzero(~failed), volumes[~failed])


def _spikes(volumes: Floats, interval: float) -> Bools:
    """Return the frames [T] in which a mask leaks or collapses: one or two, between steps far steeper than the rest."""
    steps, found = np.diff(volumes), np.zeros(len(volumes), bool)
    if len(volumes) < 1 / _FAILED:
        return found
    usual = np.quantile(np.sort(np.abs(steps))[:-2], 0.9)
    steep = np.sign(steps) * (np.abs(steps) > max(1.5 * usual, max(0.1, 4 * interval) * np.quantile(volumes, 0.9)))
    for length in (1, 2):
        for start in np.flatnonzero(steep[:-length] * steep[length:] < 0):
            found[start + 1 : start + 1 + length] = True
    found[0], found[-1] = steep[0] and not steep[1] and not found[1], steep[-1] and not steep[-2] and not found[-2]
    return found


def _find_contractions(volumes: Floats, interval: float) -> list[_Ends]:
    """Return the start and the end of each fall of the volumes [T] that may be a beat.

    A weaker fall than `_WEAKEST` could be a wobble of the masks. Such falls count if they recur between the strong
    ones, as in bigeminy, and each has the course and the duration of a heartbeat.
    """
    smooth = ndimage.uniform_filter1d(volumes, 2 * round(_DENSE_S / interval) + 1 if interval else 3)
    least = np.clip(6 * _measure_noise(volumes), _WEAKEST * np.ptp(smooth), np.ptp(smooth) / 4)
    strong = _find_falls(volumes, smooth, least)
    if not interval:
        return strong
    candidates = _find_falls(volumes, smooth, WOBBLE / 200 * volumes.max())  # smoothing may halve a short beat
    falls = [(large, small) for large, small in candidates if ejected(volumes[large], volumes[small]) > WOBBLE]
    is_recurring = len(falls) - len(strong) >= max(2, len(strong) - 1)
    return falls if is_recurring and all(_is_heartbeat(volumes, *ends, interval) for ends in falls) else strong


def _find_falls(volumes: Floats, smooth: Floats, least: float) -> list[_Ends]:
    """Return each peak of the volumes [T] with the trough that follows it, of at least this prominence when smooth."""
    is_full = volumes[:2].max() >= volumes.max() - _NOISE * np.ptp(volumes)  # a clip may begin at end diastole
    peaks = find_peaks(np.insert(smooth, 0, smooth.min() if is_full else smooth[0]), least)
    troughs = find_peaks(-smooth, least)
    return [
        (_nearby(volumes, peak), _nearby(-volumes, trough))
        for peak, following in itertools.pairwise([*peaks - 1, len(volumes)])
        for trough in troughs[(peak < troughs) & (troughs < following)][:1]
    ]


def find_peaks(curve: Floats, least: float) -> Integers:
    """Return the peaks of at least this prominence, as ``scipy.signal`` does, whose import takes half a second."""
    starts = np.flatnonzero(np.diff(curve, prepend=np.nan))  # of each run of equal values
    middles = (starts + np.append(starts[1:], len(curve)) - 1) // 2
    levels = curve[starts]
    tops = 1 + np.flatnonzero(levels[1:-1] > np.maximum(levels[:-2], levels[2:]))
    prominences = np.array([min(_measure_descent(levels[top::-1]), _measure_descent(levels[top:])) for top in tops])
    peaks: Integers = middles[tops[prominences >= least]]
    return peaks


def _measure_descent(curve: Floats) -> float:
    """Return how far a curve falls before it first exceeds its first value."""
    end = (curve > curve[0]).argmax() or len(curve)
    return float(curve[0] - curve[:end].min())


def _nearby(curve: Floats, frame: int) -> int:
    """Return which of a frame and its neighbours is highest."""
    start = max(0, int(frame) - 1)
    return start + int(curve[start : frame + 2].argmax())


def beat_obstacle(volumes: Floats, seconds: float | None) -> str:
    """Say why the volumes [T] of all frames of a clip do not show end diastole and end systole; empty if they do."""
    if len(volumes) < FEWEST_FRAMES or (seconds is not None and seconds < _SYSTOLE_S):
        return Reason.SHORT
    steps, interval = np.diff(volumes), (seconds or 0) / (len(volumes) - 1)
    if np.abs(steps).max() > max(_JUMP, _FASTEST * interval) * volumes.max():
        return Reason.JUMPS
    if volumes.min() == volumes.max():
        return Reason.STILL
    if 0 < interval <= _DENSE_S and len(volumes) >= 15 and np.mean(steps**2) > _ROUGH * 2 * volumes.var():
        return Reason.JUMPS
    filled = (volumes - volumes.min()) / np.ptp(volumes)
    margin = float(np.clip(WOBBLE / 100 * volumes.max() / np.ptp(volumes), _NOISE, 0.5))
    errors = 0 if seconds is not None and seconds < _USUAL_SYSTOLE_S else _ERRORS
    # Filling pauses before the atrium contracts. So a level proves an end of the beat only if a contraction adjoins it.
    has_diastole = _turns(filled, margin) or _starts_level(filled, _LEVEL_FULL, errors)
    has_systole = _turns(1 - filled, margin) or _starts_level(1 - filled[::-1], _LEVEL_EMPTY, errors)
    return "" if has_diastole and has_systole else Reason.PARTIAL


def _turns(curve: Floats, margin: float) -> bool:
    """Whether a curve [T] from 0 to 1 is near its top in some frame, and lower by a margin both before and after."""
    before, after = np.minimum.accumulate(curve), np.minimum.accumulate(curve[::-1])[::-1]
    return bool(((curve >= 1 - _NOISE) & (curve - np.maximum(before, after) > margin)).any())


def _starts_level(curve: Floats, level: float, errors: float) -> bool:
    """Whether a curve [T] from 0 to 1 may start at its top, with less than this share of its steepest slope.

    What so many standard ``errors`` of the masks can explain is no sign of a partial beat.
    """
    limb = curve[: np.argmax(curve <= _NOISE) + 1]
    if len(limb) < FEWEST_STEPS:
        return False
    if len(limb) < _FEWEST_FOR_FIT:
        changes = -np.diff(limb)
        return bool(curve[:2].max() >= 1 - _NOISE and changes[0] < level * changes.max())
    frames = np.arange(len(limb))
    cubic, covariance = np.polyfit(frames, limb, 3, cov=True)
    noise = np.std(limb - np.polyval(cubic, frames), ddof=len(cubic))
    slopes = -np.polyval(np.polyder(cubic), frames)
    is_at_top = curve[:2].max() + errors * noise >= 1 - _NOISE
    return bool(is_at_top and slopes[0] - errors * covariance[2, 2] ** 0.5 < level * slopes.max())


def duration(case: Case) -> float | None:
    """Return the seconds from the first frame of a video to the last; None if unknown."""
    if case.times_s:
        return case.times_s[-1] - case.times_s[0]
    return (case.frames - 1) / case.fps if case.fps else None


def named_frames(case: Case) -> tuple[int, ...]:
    """Return the indices of the frames that the metadata ``ed_frame`` and ``es_frame`` name; empty unless both do."""
    kept = case.source_frames or range(case.frames)
    texts = (re.sub(r"\.0+$", "", case.metadata.get(key, "")) for key in ("ed_frame", "es_frame"))
    found = tuple(kept.index(int(text)) for text in texts if text.isdecimal() and int(text) in kept)
    return found if len(set(found)) == 2 else ()
