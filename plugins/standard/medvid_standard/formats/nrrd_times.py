"""Read the frame rate and frame times of an NRRD file.

| written by | fields |
| --- | --- |
| medvid | ``frames per second`` |
| 3D Slicer | ``axis 3 index values``, with that axis's entry in ``units`` |
| the PLUS toolkit, SlicerIGT | ``Seq_Frame0000_Timestamp`` and so on, in seconds |
| any program | that axis's entries in ``spacings`` and ``units`` |

Numbers without a unit of time may count frames, so they give no rate.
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
_FINGERPRINTED_UNITS = ("s", "sec", "ms")
_TICK_S = 1e-6
_MAX_DURATION_S = 1e9
_BACKWARDS_NOTE = (
    "The time stamps of the frames run backwards, as in joined recordings, so their times are unknown. Give the rate "
    "in a table's column fps."
)
_INVALID_FRAMES_NOTE = (
    "The recorder has marked some frames as having no valid image; they are read as stored, mostly black."
)


def read_timing(header: NrrdHeader, axis: int | None) -> FrameTiming:
    """Return the rate and the times of the frames that lie along an axis."""
    if FPS in header.fields or axis is None:
        return FrameTiming(_as_rate(_read_number(header, FPS)))
    frame_prefixes = [f"Seq_Frame{frame:04d}_" for frame in range(header.sizes[axis])]
    notes = [_INVALID_FRAMES_NOTE] if _has_invalid_frames(header, frame_prefixes) else []
    units = header.fields.get("units", ())
    unit = str(units[axis]) if axis < len(units) else ""
    times_s = _read_axis_values(header, axis) * _SECONDS_PER_UNIT.get(unit.lower(), math.nan)
    # The data fingerprints of stored runs include the header's rate only for these units, so no other may state one.
    stated_fps = _find_mean_rate(header, axis, unit) if unit in _FINGERPRINTED_UNITS else None
    for key in ("Timestamp", "UnfilteredTimestamp"):  # the per-frame fields, if the axis gave no usable times
        if not _varies(times_s):
            times_s = np.array([_read_number(header, prefix + key) for prefix in frame_prefixes])
    if not _varies(times_s):
        return FrameTiming(None, (), tuple(notes))
    is_known = np.isfinite(times_s)
    if (np.diff(times_s[is_known]) < 0).any():
        return FrameTiming(None, TimeStamps((), stated_fps), (*notes, _BACKWARDS_NOTE))
    elapsed_s = times_s[is_known] - times_s[is_known][0]
    stamps = np.full(len(times_s), NO_TIMESTAMP)
    stamps[is_known] = (elapsed_s / _TICK_S).round()
    timing = infer_timing(stamps.tolist(), _TICK_S, [stated_fps] if stated_fps else [], "nrrd")
    return FrameTiming(timing.fps, TimeStamps(timing.times_s, stated_fps), (*notes, *timing.notes))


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


def _find_mean_rate(header: NrrdHeader, axis: int, unit: str) -> float | None:
    """Return the rate that follows from the first and the last index value of a sequence."""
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
