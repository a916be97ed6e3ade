"""File format of preprocessed streams. Each frame is compressed losslessly on its own, for random access.

A file consists of:

1. The compressed frames, one after another. A frame [C,H,W] is delta-coded along rows and columns, modulo the type's
   range, and compressed by zlib, whose checksum detects damage.
2. An index as JSON: the fields of `_Index`.
3. A trailer: the length of the index (8 bytes, little endian), and the magic bytes ``medvid-1``.

Images and masks (uint8) are stored unchanged. Vectors, such as optical flow, are fixed point: int16 in steps of 1/64
pixel, so that a component has an error of at most 1/128 pixel and a range of ±511.98 pixels. Larger ones are an error.
"""

import functools
import json
import math
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion, check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError, UnavailableError, raise_if_unavailable
from medvid_core.io.json import parse_json, restore_dataclass

VECTOR_STEP = 1 / 64
"""Pixels per unit of a stored vector."""

MAX_VECTOR_COMPONENT = 32767 * VECTOR_STEP
"""Longest component of a vector that can be stored, in pixels."""

READER = f"{__name__}:read_stored"
"""The reader named in a `Source` for such a file."""

POINTS_READER = f"{__name__}:read_points"
"""The same for points, which are kept as a NumPy array."""

_MAGIC = b"medvid-1"
_LENGTH_BYTES = 8
_TRAILER_BYTES = _LENGTH_BYTES + len(_MAGIC)
_DTYPES = ("uint8", "int16")


@dataclass(frozen=True)
class _Index:
    """The index of a file.

    Attributes:
        dtype: the stored type, ``uint8`` or ``int16``.
        shape: the shape of a frame, [C,H,W].
        scale: the factor from stored integers to values.
        starts: the byte offset of each frame, followed by the end of the last frame.
    """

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
    first_format: tuple[str, tuple[int, ...]] | None = None
    starts = [0]
    with open(path, "wb") as file:
        for frame_index, frame in enumerate(frames):
            integers = frame if frame.dtype == np.uint8 else _to_fixed_point(frame, path.stem, frame_index)
            frame_format = (integers.dtype.name, integers.shape)
            first_format = first_format or frame_format
            dtype, shape = first_format
            if frame_format != first_format or integers.ndim != 3:
                raise DataError(
                    f"Frame {frame_index} of the stream {path.stem} is {integers.dtype.name} {integers.shape}, the "
                    f"first {dtype} {shape}; all must be alike, [C,H,W]."
                )
            num_bytes = file.write(_compress_frame(integers))
            starts.append(starts[-1] + num_bytes)
        if first_format is None:
            raise DataError(f"The stream {path.stem} has no frame.")
        dtype, shape = first_format
        content = {"dtype": dtype, "shape": shape, "scale": VECTOR_STEP if dtype == "int16" else 1.0, "starts": starts}
        index = json.dumps(content).encode()
        file.write(index + len(index).to_bytes(_LENGTH_BYTES, "little") + _MAGIC)
    return len(starts) - 1


def _to_fixed_point(vectors: Array, stream_name: str, frame_index: int) -> Array:
    """Return vectors as int16 in steps of `VECTOR_STEP`."""
    steps = np.rint(np.asarray(vectors, np.float64) / VECTOR_STEP)
    if not np.isfinite(steps).all() or np.abs(steps).max(initial=0) > 32767:
        raise DataError(
            f"Frame {frame_index} of the stream {stream_name} holds vectors that are not finite or longer than "
            f"{MAX_VECTOR_COMPONENT:.2f} pixels, which cannot be the motion of a body in an image of usual size. Check "
            "the video at this frame."
        )
    return steps.astype(np.int16)


def _compress_frame(frame: Array) -> bytes:
    """Compress one frame: neighbours are similar, so differences are small."""
    row_differences = frame.copy()
    row_differences[..., 1:, :] -= frame[..., :-1, :]
    differences = row_differences.copy()
    differences[..., 1:] -= row_differences[..., :-1]
    little_endian = differences.astype(differences.dtype.newbyteorder("<"))
    return zlib.compress(little_endian.tobytes(), level=6)


def _decompress_frame(compressed: bytes, index: _Index) -> Array:
    dtype = np.dtype(index.dtype)
    differences = np.frombuffer(zlib.decompress(compressed), dtype.newbyteorder("<")).reshape(index.shape).astype(dtype)
    frame: Array = np.cumsum(np.cumsum(differences, -1, dtype=dtype), -2, dtype=dtype)
    return frame


def read_stored(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats.

    Returns:
        Vectors as float32 [T,2,H,W], in pixels; colours as uint8 [T,H,W,3]; one channel as uint8 [T,H,W].

    Raises:
        DataError: the file is missing or damaged, or has no such frame; the text names it.
    """
    path = source.paths[0]
    index = _load_index(path)
    check_range(path, sorted(frames), len(index.starts) - 1)
    stored = np.empty((len(frames), *index.shape), index.dtype)
    with open(path, "rb") as file:
        for position, frame in enumerate(frames):
            file.seek(index.starts[frame])
            compressed = file.read(index.starts[frame + 1] - index.starts[frame])
            try:
                stored[position] = _decompress_frame(compressed, index)
            except (zlib.error, ValueError) as error:
                raise _damaged_file_error(path, f"frame {frame}: {error}") from error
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
        raise _missing_file_error(path) from error
    except (OSError, ValueError, EOFError, IndexError) as error:
        raise_if_unavailable(error, f"The prepared file {path}")
        raise _damaged_file_error(path, str(error)) from error
    return points


def _load_index(path: str) -> _Index:
    try:
        return _read_index(FileVersion.of(path))
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            raise_if_unavailable(error, f"The prepared file {path}")
        raise _missing_file_error(path) from error


@functools.lru_cache(maxsize=4096)
def _read_index(version: FileVersion) -> _Index:
    """Read the index at the end of a file."""
    path, size, _ = version
    with open(path, "rb") as file:
        file.seek(max(0, size - _TRAILER_BYTES))
        trailer = file.read()
        index_length = int.from_bytes(trailer[:_LENGTH_BYTES], "little")
        index_start = size - _TRAILER_BYTES - index_length
        if len(trailer) < _TRAILER_BYTES or trailer[_LENGTH_BYTES:] != _MAGIC or index_start < 0:
            raise _damaged_file_error(path, "its end is missing")
        file.seek(index_start)
        try:
            index = restore_dataclass(_Index, parse_json(file.read(index_length)))
        except (ValueError, TypeError) as error:
            raise _damaged_file_error(path, str(error)) from error
    if index.dtype not in _DTYPES:
        raise _damaged_file_error(path, f"it holds {index.dtype}")
    if min(index.shape) < 1 or math.prod(index.shape) > MAX_DEFLATE_RATIO * size:
        raise _damaged_file_error(path, f"its frames have the shape {index.shape}")
    ascends_from_zero = sorted({0, *index.starts}) == list(index.starts)
    if not ascends_from_zero or index.starts[-1] > size:
        raise _damaged_file_error(path, "its frames do not follow one another")
    return index


def _missing_file_error(path: str) -> DataError:
    return UnavailableError(f"The prepared file {path} no longer exists. Start again: it will be recreated.")


def _damaged_file_error(path: str, reason: str) -> DataError:
    return DataError(f"The prepared file {path} is damaged ({reason}). Remove its folder: it will be recreated.")
