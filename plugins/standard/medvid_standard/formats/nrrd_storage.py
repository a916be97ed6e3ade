"""The header and the values of NRRD files (teem.sourceforge.net/nrrd/format.html).

An NRRD file is a text header, an empty line, and one array, raw or as a single gzip stream::

    NRRD0004
    type: unsigned char
    dimension: 3
    sizes: 640 480 200
    encoding: gzip

`iter_slices` reads single frames of it. A gzip stream has no random access, so the first read decompresses all of it
and saves the state of the decompressor at intervals (the *seek points*); later reads resume from the nearest one.

pynrrd parses the headers, but is not used for the values, since it holds all of them in memory. Reading 8 of 200
compressed frames of 640 × 480 takes it 577 ms and 185 MB, and this module 40 ms and 9 MB. Writing all 200 takes it
127 MB, and this module 2 MB.
"""

import functools
import gzip
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from medvid.audience import name_file
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard import limits
from medvid_standard.formats.damage import report_damage

_REQUIRED_FIELDS = ("dimension", "type", "encoding", "sizes")
_SKIP_FIELDS = ("line skip", "lineskip", "byte skip", "byteskip")
_AXIS_SIGNS_TO_LPS = {
    **dict.fromkeys(("right-anterior-superior", "ras"), (-1, -1, 1)),
    **dict.fromkeys(("left-anterior-superior", "las"), (1, -1, 1)),
}
_MAX_COMPRESSION_RATIOS = {"raw": 1, "gzip": MAX_DEFLATE_RATIO, "gz": MAX_DEFLATE_RATIO}  # by supported encoding
_CHUNK_BYTES = 2**16
_MAX_DECOMPRESSED_CHUNK_BYTES = 16 * _CHUNK_BYTES
_GZIP_WBITS = zlib.MAX_WBITS | 16  # selects the gzip format
_NUM_SEEK_POINTS = 32
"""The number of positions in a compressed file from which decompression can resume; each takes about 40 kB."""


@dataclass(frozen=True, eq=False)
class NrrdHeader:
    """The header of an NRRD file. The first axis varies fastest in memory.

    Attributes:
        file: its path and version.
        fields: all fields, as pynrrd parses them.
        sizes: the length of each axis.
        kinds: the kind of each axis, in lower case; ``domain`` for all that run through space.
        dtype: the type of the values.
        data_offset: the byte offset at which the values begin in the file.
    """

    file: FileVersion
    fields: Mapping[str, Any]
    sizes: tuple[int, ...]
    kinds: tuple[str, ...]
    dtype: np.dtype[Any]
    data_offset: int

    @property
    def spatial_axes(self) -> list[int]:
        """The axes that run through space."""
        return [axis for axis, kind in enumerate(self.kinds) if kind == "domain"]

    @property
    def affine(self) -> Array | None:
        """The matrix [4,4] from a voxel to its position in LPS; None unless the header gives a valid one."""
        directions = [row for row in self.fields.get("space directions", ()) if _is_direction(row)]
        origin = self.fields.get("space origin", (0, 0, 0))
        is_three_dimensional = len(directions) == 3 and all(len(vector) == 3 for vector in (*directions, origin))
        if not is_three_dimensional:
            return None
        space = str(self.fields.get("space")).lower()
        axis_signs = np.array(_AXIS_SIGNS_TO_LPS.get(space, (1, 1, 1)))
        affine = np.eye(4)
        affine[:3] = np.column_stack([*directions, origin])
        affine[:3] *= axis_signs[:, None]
        is_invertible = np.isfinite(affine).all() and np.linalg.matrix_rank(affine[:3, :3]) == 3
        return affine if is_invertible else None


def _is_direction(row: Any) -> bool:
    return row is not None and bool(np.isfinite(row).all())


def header(path: str) -> NrrdHeader:
    """Read a header. DataError: the file is missing, truncated or damaged, or keeps its values in another file."""
    return _cached_header(FileVersion.require(path, "NRRD file"))


@functools.lru_cache(maxsize=1024)
def _cached_header(file: FileVersion) -> NrrdHeader:
    from nrrd import reader

    path, size, _ = file
    with report_damage("NRRD", path), open(path, "rb") as stream:
        # pynrrd drops all but ASCII from bytes, and Slicer writes names in UTF-8
        fields = reader.read_header(line.decode(errors="replace") for line in iter(stream.readline, b""))
        if "data file" in fields or "datafile" in fields:
            raise DataError(
                f"The {name_file('NRRD file', path)} keeps its values in another file. Save it as one .nrrd file."
            )
        if missing := [name for name in _REQUIRED_FIELDS if name not in fields]:
            raise ValueError(f"its header lacks the field {missing[0]}")
        sizes = tuple(map(int, fields["sizes"]))
        dtype = reader._determine_datatype(fields)
        kinds = fields.get("kinds") or _infer_kinds(fields, len(sizes))
        has_consistent_axes = len(sizes) == len(kinds) == fields["dimension"] and min(sizes) >= 1
        if not has_consistent_axes or dtype.kind not in "iuf":
            raise ValueError("its header describes no array of numbers")
        max_compression_ratio = _MAX_COMPRESSION_RATIOS.get(fields["encoding"])
        skips_bytes = any(fields.get(name) for name in _SKIP_FIELDS)
        if max_compression_ratio is None or skips_bytes:
            raise DataError(
                f"The {name_file('NRRD file', path)} has the encoding {fields['encoding']}, or skips bytes; only plain "
                "raw and gzip are read. Open it in 3D Slicer and save it again."
            )
        if (size - stream.tell()) * max_compression_ratio < math.prod(sizes) * dtype.itemsize:
            raise ValueError("it ends before its values do")
        normalised_kinds = tuple("domain" if kind in ("space", "???", "none") else kind.lower() for kind in kinds)
        return NrrdHeader(file, fields, sizes, normalised_kinds, dtype, stream.tell())


def _infer_kinds(fields: Mapping[str, Any], num_axes: int) -> list[str]:
    """Return the kinds of axes that the header does not name: spatial, unless an axis has the direction ``none``."""
    if "space directions" not in fields:
        return ["domain"] * num_axes
    return ["domain" if _is_direction(row) else "list" for row in fields["space directions"]]


def iter_slices(file_header: NrrdHeader, axis: int, indices: Iterable[int]) -> Iterator[Array]:
    """Yield the slices at some indices along an axis. They keep the axes of the file, with that axis of length 1.

    Only one slice is in memory, unless the file interleaves them: then it is decompressed as a whole.

    Raises:
        DataError: the file is truncated or damaged.
    """
    with report_damage("NRRD", file_header.file.path):
        if math.prod(file_header.sizes[axis + 1 :]) > 1:  # a slower axis follows, so a slice is not contiguous
            yield from (_read_all(file_header).take([index], axis) for index in indices)
            return
        shape = [1 if other_axis == axis else size for other_axis, size in enumerate(file_header.sizes)]
        slice_bytes = math.prod(shape) * file_header.dtype.itemsize
        for index in indices:
            buffer = _read_bytes(file_header, index * slice_bytes, slice_bytes)
            yield np.frombuffer(buffer, file_header.dtype).reshape(shape, order="F")


def release() -> None:
    """Forget the values that are held in memory."""
    _read_all.cache_clear()
    _seek_points.cache_clear()


@functools.lru_cache(maxsize=1)
def _read_all(file_header: NrrdHeader) -> Array:
    num_bytes = math.prod(file_header.sizes) * file_header.dtype.itemsize
    if file_header.fields["encoding"] != "raw":
        subject = f"The decompressed content of {file_header.file.path}"
        limits.check_bytes(subject, num_bytes, limits.UNPACKED_BYTES, "Save it uncompressed.")
    return np.frombuffer(_read_bytes(file_header, 0, num_bytes), file_header.dtype).reshape(
        file_header.sizes, order="F"
    )


@dataclass
class _Cursor:
    """A position in a gzip stream: the compressed and the decompressed offset, and the decompressor's state there."""

    compressed_offset: int
    decompressed_offset: int
    decompressor: Any

    def copy(self) -> _Cursor:
        return _Cursor(self.compressed_offset, self.decompressed_offset, self.decompressor.copy())

    def advance(self, file: BinaryIO, count: int) -> Iterator[bytes]:
        """Yield the next ``count`` bytes in chunks; fewer at the end of the stream."""
        end = self.decompressed_offset + count
        while self.decompressed_offset < end and not self.decompressor.eof:
            file.seek(self.compressed_offset)
            compressed = file.read(_CHUNK_BYTES)
            chunk = self.decompressor.decompress(
                compressed, min(end - self.decompressed_offset, _MAX_DECOMPRESSED_CHUNK_BYTES)
            )
            if not compressed and not chunk:
                raise ValueError("it ends before its values do")
            self.compressed_offset += len(compressed) - len(self.decompressor.unconsumed_tail)
            self.decompressed_offset += len(chunk)
            yield chunk

    def skip(self, file: BinaryIO, count: int) -> None:
        for _ in self.advance(file, count):
            pass


@functools.lru_cache(maxsize=8)
def _seek_points(file_header: NrrdHeader) -> list[_Cursor]:
    """Verify a compressed file's checksum, and return its seek points.

    The list is cached, and `_read_bytes` overwrites its last entry with the position at which it stopped. So reading
    consecutive frames decompresses nothing twice.
    """
    num_bytes = math.prod(file_header.sizes) * file_header.dtype.itemsize
    subject = f"The decompressed content of {file_header.file.path}"
    limits.check_bytes(subject, num_bytes, limits.STREAMED_BYTES, "Save it uncompressed.")
    interval_bytes = max(_MAX_DECOMPRESSED_CHUNK_BYTES, num_bytes // _NUM_SEEK_POINTS)
    cursor = _Cursor(file_header.data_offset, 0, zlib.decompressobj(_GZIP_WBITS))
    seek_points = []
    with open(file_header.file.path, "rb") as file:
        while cursor.decompressed_offset <= num_bytes and not cursor.decompressor.eof:
            seek_points.append(cursor.copy())
            cursor.skip(file, interval_bytes)
    if cursor.decompressed_offset != num_bytes:
        raise ValueError("it holds another number of values than its header says")
    last_read_position = seek_points[0]
    return [*seek_points, last_read_position]


def _read_bytes(file_header: NrrdHeader, offset: int, count: int) -> bytes:
    """Return ``count`` bytes of the uncompressed values, from ``offset`` on."""
    with open(file_header.file.path, "rb") as file:
        if file_header.fields["encoding"] == "raw":
            file.seek(file_header.data_offset + offset)
            return file.read(count)
        seek_points = _seek_points(file_header)
        earlier_points = (point for point in seek_points if point.decompressed_offset <= offset)
        cursor = max(earlier_points, key=lambda point: point.decompressed_offset).copy()
        cursor.skip(file, offset - cursor.decompressed_offset)
        stored = b"".join(cursor.advance(file, count))
        seek_points[-1] = cursor
        return stored


def write(
    path: Path,
    frames: Iterable[Array],
    shape: Sequence[int],
    spacing: tuple[float, float],
    custom_fields: Mapping[str, str],
) -> None:
    """Write frames as the slices of a volume, which 3D Slicer shows upright in its axial view.

    Args:
        path: the file.
        frames: uint8 [H,W], or [H,W,3] for colour.
        shape: T, H and W, and 3 for colour.
        spacing: mm per pixel (row, column).
        custom_fields: further keys and their values.
    """
    has_colour = len(shape) == 4
    directions = f"({float(spacing[1])},0,0) (0,{float(spacing[0])},0) (0,0,1)"
    fields = {
        "type": "unsigned char",
        "dimension": len(shape),
        "space": "left-posterior-superior",
        "sizes": " ".join(map(str, shape[::-1])),
        "space directions": f"none {directions}" if has_colour else directions,
        "kinds": "RGB-color domain domain domain" if has_colour else "domain domain domain",
        "encoding": "gzip",
        "space origin": "(0,0,0)",
    }
    lines = ["NRRD0004", *(f"{name}: {value}" for name, value in fields.items())]
    lines += [f"{key}:=" + value.replace("\\", "\\\\").replace("\n", "\\n") for key, value in custom_fields.items()]
    with open(path, "wb") as file:
        file.write("\n".join([*lines, "", ""]).encode())
        with gzip.GzipFile(filename="", mode="wb", compresslevel=1, fileobj=file, mtime=0) as gzip_stream:
            for frame in frames:
                gzip_stream.write(frame.tobytes())
