"""From the time stamps of a video to its frame rate and, if that varies, the time of each frame."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

UNKNOWN = -(1 << 63)
"""FFmpeg's own value for a missing time stamp."""

_COARSEST_S = 0.01  # GIF counts in hundredths of a second
_JITTER = 0.05  # of the interval between frames
_MISPLACED = 2.5  # intervals: a program stream stamps its packets, and FFmpeg may take the wrong frame for one
_JUMP_S = 10.0  # FFmpeg's threshold for a new start of the clock in MPEG streams
_FASTEST = 50_000  # frames per second, above those of high-speed laryngoscopy
_REORDERED = 4  # a cut leaves gaps among this many last frames, which are stored in another order

_GAPS = (
    "frames are missing from an otherwise constant frame rate, though the file shows no damage: they were dropped "
    "in recording, or lost before it was copied. The others keep their times; frame numbers count only those present"
)
_JUMPS = "the clock of the video jumps, as in joined files: its parts are taken to follow each other without a pause"
_NO_RATE = "the video states an impossible frame rate, so its times are unknown. Give the rate in a table's column fps"
_CLOCK_RATE = (
    "the video states 1000 frames a second or more, one for each tick of its clock, as files without true times do. "
    "Unless it is from a high-speed camera, give the rate in a table's column fps"
)


class Timing(NamedTuple):
    """Mean frames per second, None if unknown; the time of each frame, if they are uneven; and notes for the user."""

    fps: float | None
    times_s: tuple[float, ...] = ()
    notes: tuple[str, ...] = ()


def timing(stamps: Sequence[int], tick_s: float, rates: Sequence[float], container: str) -> Timing:
    """Return when the frames of a video were taken. Rounded time stamps do not make a rate variable.

    Args:
        stamps: of the frames in the order in which they are shown; some or all may be `UNKNOWN`.
        tick_s: their unit.
        rates: what the header states, the most trusted first. A rate counts only if the stamps agree with it.
        container: FFmpeg's name for it.
    """
    ticks, jumps = _rising(stamps, tick_s, restarts=container in ("mpeg", "mpegts"))
    notes = [_JUMPS] if jumps else []
    if ticks is None:
        rate = rates[0] if rates else None
        return Timing(None, (), (_NO_RATE,)) if rate and rate > _FASTEST else Timing(rate)
    times, steps = ticks * tick_s, np.diff(ticks)
    numbers, step_s = np.arange(len(times)), float(times[-1]) / len(steps)
    grain_s = max(0.001, int(np.gcd.reduce(steps.round().astype(np.int64))) * tick_s)
    rounding_s = grain_s if grain_s <= min(1.001 * _COARSEST_S, step_s / 2) else 0.0
    slack_s = 0.999 * max(rounding_s, (_MISPLACED if container == "mpeg" else _JITTER) * step_s)

    def fits(rate: float, slack: float) -> bool:
        return bool(np.abs(times - numbers / rate).max() < slack)

    exact = [rate for rate in rates if fits(rate, max(slack_s, 0.999 * min(tick_s, 0.001)))]
    near = [rate for rate in rates if math.isclose(rate * step_s, 1, rel_tol=2e-3)]
    rate = next(iter(exact + near), float(f"{1 / step_s:.12g}"))
    if rate > _FASTEST:
        return Timing(None, (), (_NO_RATE,))
    if exact or fits(1 / step_s, slack_s):
        ticking = ticks[-1] == len(steps) and (round(rate) == 1000 if container == "avi" else rate >= 1000)
        return Timing(rate, (), (*notes, _CLOCK_RATE) if ticking else tuple(notes))
    multiples = steps[:-_REORDERED] / np.median(steps)
    whole = multiples.round()
    if (whole > 1).any() and np.mean(whole == 1) >= 0.75 and (abs(multiples - whole) < 0.1 * whole).all():
        notes.append(_GAPS)
    return Timing(rate, tuple(times.tolist()), tuple(notes))


def clocked(frames: Iterable[VideoFrame], tick_s: float, rate: float) -> Iterator[tuple[VideoFrame, float]]:
    """Yield the frames of an MPEG stream with their times, without looking ahead; a jump counts as a usual interval."""
    usual = 1 / (rate * tick_s)
    ticks, start = -usual, None
    for frame in frames:
        if frame.pts is not None and start is not None and 0 < frame.pts - start - ticks <= _JUMP_S / tick_s:
            ticks = frame.pts - start
        else:
            ticks += usual
            start = start if frame.pts is None else frame.pts - ticks
        yield frame, ticks * tick_s


def _rising(stamps: Sequence[int], tick_s: float, restarts: bool) -> tuple[npt.NDArray[np.float64] | None, bool]:
    """Return stamps that rise from 0, None if there are too few; and whether the clock jumps, if it ``restarts``.

    Frames without a stamp of their own are spread evenly between their neighbours.
    """
    given = np.asarray(stamps, np.int64)
    numbers = np.flatnonzero(given != UNKNOWN)
    known = given[numbers].astype(np.float64)
    if not restarts or (np.diff(known) < 0).sum() > max(2, len(known) / 10):  # stamps in the order of decoding
        known = np.sort(known)
    apart = np.diff(numbers)
    steps = np.diff(known) / apart
    if not tick_s or not (steps > 0).any():
        return None, False
    usual = float(np.median(steps[steps > 0]))
    jumps = restarts & ((steps < -_MISPLACED * usual) | (steps > max(_JUMP_S / tick_s, 10 * usual)))
    jumps = np.convolve(jumps, np.ones(2 * _REORDERED + 1))[_REORDERED:-_REORDERED] > 0  # stamps near one are guesses
    known = np.append(0, np.cumsum(np.where(jumps, usual * apart, np.diff(known))))
    own = np.append(True, np.diff(np.maximum.accumulate(known)) > 0)
    numbers, known, every = numbers[own], known[own], np.arange(len(given))
    outside = every - every.clip(numbers[0], numbers[-1])
    ticks = np.interp(every, numbers, known) + usual * outside
    return ticks - ticks[0], bool(jumps.any())


def find_slowing(tags: Mapping[str, str], fps: float | None, times_s: Sequence[float]) -> float:
    """Return by which factor a video plays slower than Android has taken it; 1 if it plays at its true pace.

    Ordinary videos have this tag too. In dim light they fall short of its rate, so their quickest frames count.
    """
    try:
        taken_fps = float(tags.get("com.android.capture.fps", ""))
    except ValueError:
        return 1.0
    if not fps or not 0 < taken_fps < math.inf:
        return 1.0
    quickest_s = float(np.quantile(np.diff(times_s), 0.1)) if len(times_s) > 1 else 1 / fps
    return taken_fps / fps if taken_fps * quickest_s >= 1.5 or taken_fps <= fps / 3 else 1.0
