"""Prepared streams on disk: each frame compressed without loss separately, so that a clip decodes only its own.

A file consists of the compressed frames one after another, an index (JSON: type, shape, scale, where each frame ends),
the length of the index (8 bytes, little endian) and the mark ``medvid-1``. A frame [C,H,W] is stored as its differences
along rows and columns, modulo the type's range, compressed by zlib, whose checksum detects damage.

Integers (uint8) are stored unchanged. Vectors are fixed point: int16 in steps of `STEP` = 1/64 pixel, rounded to the
nearest, so that a component has an error of at most 1/128 pixel and a range of ±511.98 pixels. Larger ones are an
error.
"""

import functools
import json
import math
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.media.files import MOST_DEFLATED, FileVersion, check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError, UnavailableError, raise_if_unavailable
from medvid_core.io.json import parse_json, restored

STEP = 1 / 64
"""Pixels per unit of a stored vector."""

LIMIT = 32767 * STEP
"""Longest component of a vector that can be stored, in pixels."""

READER = f"{__name__}:read_stored"
"""The reader named in a `Source` for such a file."""

POINTS_READER = f"{__name__}:read_points"
"""The same for points, which are kept as a NumPy array."""

_MARK = b"medvid-1"
_KINDS = ("uint8", "int16")


@dataclass(frozen=True)
class _Index:
    """The content of a file, and where each frame begins; the last number is the end of the last frame."""

    dtype: str
    shape: tuple[int, int, int]
    scale: float
    starts: tuple[int, ...]


def write(path: Path, frames: Iterable[Array]) -> int:
    """Write a stream as its frames arrive; return their number.

    Args:
        path: the file to create.
        frames: each uint8 [C,H,W], or float [C,H,W]: vectors in pixels.

    Raises:
        DataError: there is no frame, they differ in shape or type, or a vector is too long or not finite.
    """
    first: tuple[str, tuple[int, ...]] | None = None
    starts = [0]
    with open(path, "wb") as file:
        for number, frame in enumerate(frames):
            whole = frame if frame.dtype == np.uint8 else _fixed_point(frame, path.stem, number)
            first = first or (whole.dtype.name, whole.shape)
            if (whole.dtype.name, whole.shape) != first or whole.ndim != 3:
                raise DataError(
                    f"Frame {number} of the stream {path.stem} is {whole.dtype.name} {whole.shape}, the first "
                    f"{first[0]} {first[1]}; all must be alike, [C,H,W]."
                )
            starts.append(starts[-1] + file.write(_pack(whole)))
        if first is None:
            raise DataError(f"The stream {path.stem} has no frame.")
        content = {
            "dtype": first[0],
            "shape": first[1],
            "scale": STEP if first[0] == "int16" else 1.0,
            "starts": starts,
        }
        index = json.dumps(content).encode()
        file.write(index + len(index).to_bytes(8, "little") + _MARK)
    return len(starts) - 1


def _fixed_point(vectors: Array, name: str, number: int) -> Array:
    """Return vectors as int16 in steps of `STEP`."""
    steps = np.rint(np.asarray(vectors, np.float64) / STEP)
    if not np.isfinite(steps).all() or np.abs(steps).max(initial=0) > 32767:
        raise DataError(
            f"Frame {number} of the stream {name} holds vectors that are not finite or longer than {LIMIT:.2f} "
            "pixels, which cannot be the motion of a body in an image of usual size. Check the video at this "
            "frame."
        )
    return steps.astype(np.int16)


def _pack(frame: Array) -> bytes:
    """Compress one frame: neighbours are similar, so differences are small."""
    rows = frame.copy()
    rows[..., 1:, :] -= frame[..., :-1, :]
    both = rows.copy()
    both[..., 1:] -= rows[..., :-1]
    return zlib.compress(both.astype(both.dtype.newbyteorder("<")).tobytes(), 6)


def _unpack(packed: bytes, index: _Index) -> Array:
    dtype = np.dtype(index.dtype)
    flat = np.frombuffer(zlib.decompress(packed), dtype.newbyteorder("<")).reshape(index.shape).astype(dtype)
    unpacked: Array = np.cumsum(np.cumsum(flat, -1, dtype=dtype), -2, dtype=dtype)
    return unpacked


def read_stored(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats.

    Returns:
        Vectors as float32 [T,2,H,W], in pixels; colours as uint8 [T,H,W,3]; one channel as uint8 [T,H,W].

    Raises:
        DataError: the file is missing or damaged, or has no such frame; the text names it.
    """
    path = source.paths[0]
    index = _index_of(path)
    check_range(path, sorted(frames), len(index.starts) - 1)
    stored = np.empty((len(frames), *index.shape), index.dtype)
    with open(path, "rb") as file:
        for place, frame in enumerate(frames):
            file.seek(index.starts[frame])
            packed = file.read(index.starts[frame + 1] - index.starts[frame])
            try:
                stored[place] = _unpack(packed, index)
            except (zlib.error, ValueError) as error:
                raise _damaged(path, f"frame {frame}: {error}") from error
    if index.dtype == "int16":
        return stored.astype(np.float32) * np.float32(index.scale)
    return stored[:, 0] if index.shape[0] == 1 else np.ascontiguousarray(stored.transpose(0, 2, 3, 1))


def write_points(path: Path, frames: Sequence[Array]) -> None:
    """Write points, float [K,2] for each frame, in pixels; NaN where unknown.

    Raises:
        DataError: there is no frame, or frames differ in their number of points.
    """
    if not frames or any(frame.shape != (len(frames[0]), 2) for frame in frames):
        raise DataError(f"The stream {path.stem} needs at least one frame, and the same number of points in each.")
    np.save(path, np.array(frames, np.float32))


def read_points(source: Source, frames: Sequence[int]) -> Array:
    """Read points, float32 [T,K,2], in pixels; NaN where unknown.

    Raises:
        DataError: the file is missing or damaged; the text names it.
    """
    path = source.paths[0]
    try:
        points: Array = np.load(path, allow_pickle=False)[list(frames)]
    except FileNotFoundError as error:
        raise _gone(path) from error
    except (OSError, ValueError, EOFError, IndexError) as error:
        raise_if_unavailable(error, f"The prepared file {path}")
        raise _damaged(path, str(error)) from error
    return points


def _index_of(path: str) -> _Index:
    try:
        return _read_index(FileVersion.of(path))
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            raise_if_unavailable(error, f"The prepared file {path}")
        raise _gone(path) from error


@functools.lru_cache(maxsize=4096)
def _read_index(version: FileVersion) -> _Index:
    """Read the index at the end of a file."""
    path, size, _ = version
    with open(path, "rb") as file:
        file.seek(max(0, size - 16))
        end = file.read()
        length = int.from_bytes(end[:8], "little")
        if len(end) < 16 or end[8:] != _MARK or length > size - 16:
            raise _damaged(path, "it has no end")
        file.seek(size - 16 - length)
        try:
            index = restored(_Index, parse_json(file.read(length)))
        except (ValueError, TypeError) as error:
            raise _damaged(path, str(error)) from error
    if index.dtype not in _KINDS:
        raise _damaged(path, f"it holds {index.dtype}")
    if min(index.shape) < 1 or math.prod(index.shape) > MOST_DEFLATED * size:
        raise _damaged(path, f"its frames have the shape {index.shape}")
    if sorted({0, *index.starts}) != list(index.starts) or index.starts[-1] > size:
        raise _damaged(path, "its frames do not follow one another")
    return index


def _gone(path: str) -> DataError:
    return UnavailableError(f"The prepared file {path} no longer exists. Start again: it will be recreated.")


def _damaged(path: str, why: str) -> DataError:
    return DataError(f"The prepared file {path} is damaged ({why}). Remove its folder: it will be recreated.")
