"""The header and the values of NRRD files (teem.sourceforge.net/nrrd/format.html).

An NRRD file is a text header followed by one array, raw or as a single gzip stream. `iter_slices` reads single frames
of it. A gzip stream cannot be entered in the middle, so the first read decompresses all of it and saves the state of
the decompressor at intervals (the *seek points*); later reads resume from the nearest one.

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

_REQUIRED = ("dimension", "type", "encoding", "sizes")
_SKIPS = ("line skip", "lineskip", "byte skip", "byteskip")
_TO_LPS = {
    **dict.fromkeys(("right-anterior-superior", "ras"), (-1, -1, 1)),
    **dict.fromkeys(("left-anterior-superior", "las"), (1, -1, 1)),
}
_CHUNK_BYTES = 2**16
_NUM_SEEK_POINTS = 32
"""The number of positions in a compressed file from which decompression can resume; each takes about 40 kB."""


@dataclass(frozen=True, eq=False)
class Header:
    """The header of an NRRD file. The first axis varies fastest in memory.

    Attributes:
        file: its path and version.
        fields: all fields, as pynrrd parses them.
        sizes: the length of each axis.
        kinds: the kind of each axis, in lower case; ``domain`` for all that run through space.
        dtype: of the values.
        start: where they begin in the file.
    """

    file: FileVersion
    fields: Mapping[str, Any]
    sizes: tuple[int, ...]
    kinds: tuple[str, ...]
    dtype: np.dtype[Any]
    start: int

    @property
    def spatial(self) -> list[int]:
        """The axes that run through space."""
        return [axis for axis, kind in enumerate(self.kinds) if kind == "domain"]

    @property
    def affine(self) -> Array | None:
        """The matrix [4,4] from a voxel to its position in LPS; None unless the header gives a valid one."""
        rows = [row for row in self.fields.get("space directions", ()) if _is_direction(row)]
        origin = self.fields.get("space origin", (0, 0, 0))
        if [len(row) for row in (*rows, origin)] != [3] * 4:
            return None
        affine = np.eye(4)
        affine[:3] = np.column_stack([*rows, origin])
        affine[:3] *= np.array(_TO_LPS.get(str(self.fields.get("space")).lower(), (1, 1, 1)))[:, None]
        return affine if np.isfinite(affine).all() and np.linalg.matrix_rank(affine[:3, :3]) == 3 else None


def _is_direction(row: Any) -> bool:
    return row is not None and bool(np.isfinite(row).all())


def header(path: str) -> Header:
    """Read a header. DataError: the file is missing, truncated or damaged, or keeps its values in another file."""
    return _cached_header(FileVersion.require(path, "NRRD file"))


@functools.lru_cache(maxsize=1024)
def _cached_header(file: FileVersion) -> Header:
    from nrrd import reader

    path, size, _ = file
    with report_damage("NRRD", path), open(path, "rb") as stream:
        # pynrrd drops all but ASCII from bytes, and Slicer writes names in UTF-8
        fields = reader.read_header(line.decode(errors="replace") for line in iter(stream.readline, b""))
        if "data file" in fields or "datafile" in fields:
            raise DataError(
                f"The {name_file('NRRD file', path)} keeps its values in another file. Save it as one .nrrd file."
            )
        if missing := [name for name in _REQUIRED if name not in fields]:
            raise ValueError(f"its header lacks the field {missing[0]}")
        sizes = tuple(map(int, fields["sizes"]))
        dtype = reader._determine_datatype(fields)
        directions = fields.get("space directions", [(1,)] * len(sizes))
        kinds = fields.get("kinds") or ["domain" if _is_direction(row) else "list" for row in directions]
        if not len(sizes) == len(kinds) == fields["dimension"] or min(sizes) < 1 or dtype.kind not in "iuf":
            raise ValueError("its header describes no array of numbers")
        max_compression_ratio = {"raw": 1, "gzip": MAX_DEFLATE_RATIO, "gz": MAX_DEFLATE_RATIO}.get(fields["encoding"])
        if max_compression_ratio is None or any(fields.get(name) for name in _SKIPS):
            raise DataError(
                f"The {name_file('NRRD file', path)} has the encoding {fields['encoding']}, or skips bytes; only plain "
                "raw and gzip are read. Open it in 3D Slicer and save it again."
            )
        if (size - stream.tell()) * max_compression_ratio < math.prod(sizes) * dtype.itemsize:
            raise ValueError("it ends before its values do")
        normalised_kinds = tuple("domain" if kind in ("space", "???", "none") else kind.lower() for kind in kinds)
        return Header(file, fields, sizes, normalised_kinds, dtype, stream.tell())


def iter_slices(file_header: Header, axis: int, indices: Iterable[int]) -> Iterator[Array]:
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
        length = math.prod(shape) * file_header.dtype.itemsize
        for index in indices:
            yield np.frombuffer(_read_bytes(file_header, index * length, length), file_header.dtype).reshape(
                shape, order="F"
            )


def release() -> None:
    """Forget the values that are held in memory."""
    _read_all.cache_clear()
    _seek_points.cache_clear()


@functools.lru_cache(maxsize=1)
def _read_all(file_header: Header) -> Array:
    total = math.prod(file_header.sizes) * file_header.dtype.itemsize
    if file_header.fields["encoding"] != "raw":
        limits.check_bytes(
            f"What {file_header.file.path} unpacks to", total, limits.UNPACKED_BYTES, "Save it uncompressed."
        )
    return np.frombuffer(_read_bytes(file_header, 0, total), file_header.dtype).reshape(file_header.sizes, order="F")


@dataclass
class _Cursor:
    """A position in a gzip stream: the compressed and the decompressed offset, and the decompressor's state there."""

    packed: int
    unpacked: int
    state: Any

    def copy(self) -> _Cursor:
        return _Cursor(self.packed, self.unpacked, self.state.copy())

    def advance(self, file: BinaryIO, count: int) -> Iterator[bytes]:
        """Yield the next ``count`` bytes in chunks; fewer at the end of the stream."""
        end = self.unpacked + count
        while self.unpacked < end and not self.state.eof:
            file.seek(self.packed)
            packed = file.read(_CHUNK_BYTES)
            chunk = self.state.decompress(packed, min(end - self.unpacked, 16 * _CHUNK_BYTES))
            if not packed and not chunk:
                raise ValueError("it ends before its values do")
            self.packed += len(packed) - len(self.state.unconsumed_tail)
            self.unpacked += len(chunk)
            yield chunk

    def skip(self, file: BinaryIO, count: int) -> None:
        for _ in self.advance(file, count):
            pass


@functools.lru_cache(maxsize=8)
def _seek_points(file_header: Header) -> list[_Cursor]:
    """Verify a compressed file's checksum, and return its seek points.

    The list is cached, and `_read_bytes` overwrites its last entry with the position at which it stopped. So reading
    consecutive frames decompresses nothing twice.
    """
    total = math.prod(file_header.sizes) * file_header.dtype.itemsize
    limits.check_bytes(
        f"What {file_header.file.path} unpacks to", total, limits.STREAMED_BYTES, "Save it uncompressed."
    )
    cursor = _Cursor(file_header.start, 0, zlib.decompressobj(zlib.MAX_WBITS | 16))  # 16 selects the gzip format
    marks = []
    with open(file_header.file.path, "rb") as file:
        while cursor.unpacked <= total and not cursor.state.eof:
            marks.append(cursor.copy())
            cursor.skip(file, max(16 * _CHUNK_BYTES, total // _NUM_SEEK_POINTS))
    if cursor.unpacked != total:
        raise ValueError("it holds another number of values than its header says")
    return [*marks, marks[0]]


def _read_bytes(file_header: Header, offset: int, count: int) -> bytes:
    """Return ``count`` bytes of the uncompressed values, from ``offset`` on."""
    with open(file_header.file.path, "rb") as file:
        if file_header.fields["encoding"] == "raw":
            file.seek(file_header.start + offset)
            return file.read(count)
        seek_points = _seek_points(file_header)
        cursor = max(
            (point for point in seek_points if point.unpacked <= offset), key=lambda point: point.unpacked
        ).copy()
        cursor.skip(file, offset - cursor.unpacked)
        stored = b"".join(cursor.advance(file, count))
        seek_points[-1] = cursor
        return stored


def write(
    path: Path,
    frames: Iterable[Array],
    shape: Sequence[int],
    spacing: tuple[float, float],
    pairs: Mapping[str, str],
) -> None:
    """Write frames as the slices of a volume, which 3D Slicer shows upright in its axial view.

    Args:
        path: the file.
        frames: uint8 [H,W], or [H,W,3] for colour.
        shape: T, H and W, and 3 for colour.
        spacing: mm per pixel (row, column).
        pairs: further keys and their values.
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
    lines += [f"{key}:=" + value.replace("\\", "\\\\").replace("\n", "\\n") for key, value in pairs.items()]
    with open(path, "wb") as file:
        file.write("\n".join([*lines, "", ""]).encode())
        with gzip.GzipFile("", "wb", 1, file, mtime=0) as packed:
            for frame in frames:
                packed.write(frame.tobytes())
