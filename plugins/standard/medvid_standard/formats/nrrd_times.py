"""Read the frame rate and frame times of an NRRD file.

The first of these that gives usable times decides. In the examples, time is the fourth axis.

1. medvid writes the rate itself: ``frames per second:=25``.
2. The time axis has values, which count only if its entry in ``units`` is a unit of time; else they may count frames.
   3D Slicer writes ``axis 3 index values:=0 0.04 0.08``, and other programs a step: ``spacings: 1 1 1 0.04``.
3. The PLUS toolkit and SlicerIGT write a field for each frame, in seconds: ``Seq_Frame0001_Timestamp:=0.04``.
4. Likewise ``Seq_Frame0001_UnfilteredTimestamp:=0.04``.
"""

import math
from contextlib import suppress

import numpy as np

from medvid.media.timing import NO_TIMESTAMP, FrameTiming, infer_timing
from medvid_core.arrays import Floats
from medvid_core.data.cases import TimeStamps
from medvid_standard.formats.nrrd_storage import NrrdHeader

FPS = "frames per second"
"""The key under which a volume states its frame rate."""

_SECONDS_PER_UNIT = {
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1e-3),
    **dict.fromkeys(("min", "minute", "minutes"), 60.0),
}
_UNITS_WITH_STATED_RATE = ("s", "sec", "ms")
"""A stated rate enters the hash of a data set. Stored runs have one only for these units, so none may be added."""
_TICK_S = 1e-6  # times are rounded to integer ticks of this length
_MAX_DURATION_S = 1e9
_BACKWARDS_NOTE = (
    "The time stamps of the frames run backwards, as in joined recordings, so their times are unknown. Give the rate "
    "in a table's column fps."
)
_INVALID_FRAMES_NOTE = (
    "The recorder has marked some frames as having no valid image; they are read as stored, mostly black."
)


def read_timing(header: NrrdHeader, axis: int | None) -> FrameTiming:
    """Return the rate and the times of the frames that lie along an axis; ``axis`` is None for a single image."""
    if FPS in header.fields or axis is None:
        return FrameTiming(fps=_as_rate(_read_number(header, FPS)))
    frame_prefixes = [f"Seq_Frame{frame:04d}_" for frame in range(header.sizes[axis])]
    notes = (_INVALID_FRAMES_NOTE,) if _has_invalid_frames(header, frame_prefixes) else ()
    times_s = _read_times_s(header, axis, frame_prefixes)
    stated_fps = _read_stated_rate(header, axis)
    if times_s is None:
        return FrameTiming(fps=None, notes=notes)

    runs_backwards = (np.diff(times_s[np.isfinite(times_s)]) < 0).any()
    if runs_backwards:
        return FrameTiming(fps=None, times_s=TimeStamps(header_fps=stated_fps), notes=(*notes, _BACKWARDS_NOTE))
    timing = infer_timing(_to_ticks(times_s), _TICK_S, rates=[stated_fps] if stated_fps else [], format_name="nrrd")
    return FrameTiming(timing.fps, TimeStamps(timing.times_s, header_fps=stated_fps), (*notes, *timing.notes))


def _read_times_s(header: NrrdHeader, axis: int, frame_prefixes: list[str]) -> Floats | None:
    """Return the time of each frame, NaN where it is unknown; None if the header has no usable times."""
    seconds_per_unit = _SECONDS_PER_UNIT.get(_read_unit(header, axis).lower(), math.nan)
    times_s = _read_axis_values(header, axis) * seconds_per_unit
    if _varies(times_s):
        return times_s
    for field_name in ("Timestamp", "UnfilteredTimestamp"):
        times_s = np.array([_read_number(header, prefix + field_name) for prefix in frame_prefixes])
        if _varies(times_s):
            return times_s
    return None


def _read_unit(header: NrrdHeader, axis: int) -> str:
    units = header.fields.get("units", ())
    return str(units[axis]) if axis < len(units) else ""


def _to_ticks(times_s: Floats) -> list[int]:
    """Return the ticks since the first known time; `NO_TIMESTAMP` where a time is unknown."""
    is_known = np.isfinite(times_s)
    known_times_s = times_s[is_known]
    ticks = np.full(len(times_s), NO_TIMESTAMP)
    ticks[is_known] = ((known_times_s - known_times_s[0]) / _TICK_S).round()
    return list(ticks.tolist())


def _has_invalid_frames(header: NrrdHeader, frame_prefixes: list[str]) -> bool:
    """Whether the recorder has given any frame a status other than OK."""
    keys = (prefix + name for prefix in frame_prefixes for name in ("ImageStatus", "Status"))
    return any(header.fields.get(key, "OK").strip().upper() != "OK" for key in keys)


def _read_number(header: NrrdHeader, key: str) -> float:
    """Return the number in a field; NaN if there is none."""
    with suppress(KeyError, ValueError):
        return float(header.fields[key])
    return math.nan


def _read_axis_values(header: NrrdHeader, axis: int) -> Floats:
    """Return the position of each frame on its axis, in that axis's unit; NaN if unknown."""
    count = header.sizes[axis]
    with suppress(KeyError, ValueError):
        return np.array(header.fields[f"axis {axis} index values"].split(), float).reshape(count)
    with suppress(LookupError):
        return np.arange(count, dtype=np.float64) * float(header.fields["spacings"][axis])
    return np.full(count, math.nan)


def _read_stated_rate(header: NrrdHeader, axis: int) -> float | None:
    """Return the mean rate that follows from the first and the last of an axis's index values; None without them."""
    unit = _read_unit(header, axis)
    if unit not in _UNITS_WITH_STATED_RATE:
        return None
    with suppress(KeyError, ValueError, ZeroDivisionError):
        values = [float(text) for text in header.fields[f"axis {axis} index values"].split()]
        if values:
            frames_per_unit = (len(values) - 1) / (values[-1] - values[0])
            return _as_rate(frames_per_unit / _SECONDS_PER_UNIT[unit])
    return None


def _as_rate(fps: float) -> float | None:
    return fps if 0 < fps < math.inf else None


def _varies(times_s: Floats) -> bool:
    """Whether the times differ between frames, by a plausible amount. Converters write 0 for each frame."""
    known_times_s = times_s[np.isfinite(times_s)]
    return len(known_times_s) > 1 and 0 < float(known_times_s.max()) - float(known_times_s.min()) < _MAX_DURATION_S
