"""The header and the values of NRRD files (teem.sourceforge.net/nrrd/format.html).

pynrrd parses the headers, but holds all values in memory. For 8 of 200 compressed frames of 640 × 480 it takes 577 ms
and 185 MB, and this module 40 ms and 9 MB; to write them all, 127 MB instead of 2.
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
from medvid.media.files import MOST_DEFLATED, FileVersion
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
_CHUNK = 2**16
_BOOKMARKS = 32
"""The number of places in a compressed file from which unpacking can start; each takes about 40 kB."""


@dataclass(frozen=True, eq=False)
class Header:
    """What an NRRD file says about its values. The first axis is the one along which they are adjacent.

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
    return _header(FileVersion.require(path, "NRRD file"))


@functools.lru_cache(maxsize=1024)
def _header(file: FileVersion) -> Header:
    from nrrd import reader

    path, size, _ = file
    with report_damage("NRRD", path), open(path, "rb") as opened:
        # pynrrd drops all but ASCII from bytes, and Slicer writes names in UTF-8
        fields = reader.read_header(line.decode(errors="replace") for line in iter(opened.readline, b""))
        if "data file" in fields or "datafile" in fields:
            raise DataError(
                f"The {name_file('NRRD file', path)} keeps its values in another file. Save it as one .nrrd file."
            )
        if missing := [name for name in _REQUIRED if name not in fields]:
            raise ValueError(f"its header lacks the field {missing[0]}")
        sizes, dtype = tuple(map(int, fields["sizes"])), reader._determine_datatype(fields)
        directions = fields.get("space directions", [(1,)] * len(sizes))
        kinds = fields.get("kinds") or ["domain" if _is_direction(row) else "list" for row in directions]
        if not len(sizes) == len(kinds) == fields["dimension"] or min(sizes) < 1 or dtype.kind not in "iuf":
            raise ValueError("its header describes no array of numbers")
        packing = {"raw": 1, "gzip": MOST_DEFLATED, "gz": MOST_DEFLATED}.get(fields["encoding"])
        if packing is None or any(fields.get(name) for name in _SKIPS):
            raise DataError(
                f"The {name_file('NRRD file', path)} has the encoding {fields['encoding']}, or skips bytes; only plain "
                "raw and gzip are read. Open it in 3D Slicer and save it again."
            )
        if (size - opened.tell()) * packing < math.prod(sizes) * dtype.itemsize:
            raise ValueError("it ends before its values do")
        named = tuple("domain" if kind in ("space", "???", "none") else kind.lower() for kind in kinds)
        return Header(file, fields, sizes, named, dtype, opened.tell())


def sections(found: Header, axis: int, numbers: Iterable[int]) -> Iterator[Array]:
    """Yield the values at some places along an axis, with the axes of the file; that axis has the length 1.

    Memory holds one section, unless the file interleaves them: then it is unpacked as a whole.

    Raises:
        DataError: the file is truncated or damaged.
    """
    with report_damage("NRRD", found.file.path):
        if math.prod(found.sizes[axis + 1 :]) > 1:
            yield from (_whole(found).take([number], axis) for number in numbers)
            return
        shape = [1 if each == axis else size for each, size in enumerate(found.sizes)]
        length = math.prod(shape) * found.dtype.itemsize
        for number in numbers:
            yield np.frombuffer(_read(found, number * length, length), found.dtype).reshape(shape, order="F")


def release() -> None:
    """Forget the values that are held in memory."""
    _whole.cache_clear()
    _bookmarks.cache_clear()


@functools.lru_cache(maxsize=1)
def _whole(found: Header) -> Array:
    total = math.prod(found.sizes) * found.dtype.itemsize
    if found.fields["encoding"] != "raw":
        limits.check_bytes(f"What {found.file.path} unpacks to", total, limits.UNPACKED_BYTES, "Save it uncompressed.")
    return np.frombuffer(_read(found, 0, total), found.dtype).reshape(found.sizes, order="F")


@dataclass
class _Cursor:
    """A place in a gzip stream: in the file, in the unpacked values, and the state of the decompressor there."""

    packed: int
    unpacked: int
    state: Any

    def copy(self) -> _Cursor:
        return _Cursor(self.packed, self.unpacked, self.state.copy())

    def advance(self, file: BinaryIO, count: int) -> Iterator[bytes]:
        """Yield the next bytes in pieces; fewer than ``count`` at the end of the stream."""
        end = self.unpacked + count
        while self.unpacked < end and not self.state.eof:
            file.seek(self.packed)
            packed = file.read(_CHUNK)
            piece = self.state.decompress(packed, min(end - self.unpacked, 16 * _CHUNK))
            if not packed and not piece:
                raise ValueError("it ends before its values do")
            self.packed += len(packed) - len(self.state.unconsumed_tail)
            self.unpacked += len(piece)
            yield piece

    def skip(self, file: BinaryIO, count: int) -> None:
        for _ in self.advance(file, count):
            pass


@functools.lru_cache(maxsize=8)
def _bookmarks(found: Header) -> list[_Cursor]:
    """Check a compressed file to its checksum, and mark places on the way. The last mark is where reading stopped."""
    total = math.prod(found.sizes) * found.dtype.itemsize
    limits.check_bytes(f"What {found.file.path} unpacks to", total, limits.STREAMED_BYTES, "Save it uncompressed.")
    cursor, marks = _Cursor(found.start, 0, zlib.decompressobj(zlib.MAX_WBITS | 16)), []
    with open(found.file.path, "rb") as file:
        while cursor.unpacked <= total and not cursor.state.eof:
            marks.append(cursor.copy())
            cursor.skip(file, max(16 * _CHUNK, total // _BOOKMARKS))
    if cursor.unpacked != total:
        raise ValueError("it holds another number of values than its header says")
    return [*marks, marks[0]]


def _read(found: Header, offset: int, count: int) -> bytes:
    with open(found.file.path, "rb") as file:
        if found.fields["encoding"] == "raw":
            file.seek(found.start + offset)
            return file.read(count)
        marks = _bookmarks(found)
        cursor = max((mark for mark in marks if mark.unpacked <= offset), key=lambda mark: mark.unpacked).copy()
        cursor.skip(file, offset - cursor.unpacked)
        stored = b"".join(cursor.advance(file, count))
        marks[-1] = cursor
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
    colour = len(shape) == 4
    fields = {
        "type": "unsigned char",
        "dimension": len(shape),
        "space": "left-posterior-superior",
        "sizes": " ".join(map(str, shape[::-1])),
        "space directions": "none " * colour + f"({float(spacing[1])},0,0) (0,{float(spacing[0])},0) (0,0,1)",
        "kinds": "RGB-color " * colour + "domain domain domain",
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
