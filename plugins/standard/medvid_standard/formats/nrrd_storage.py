"""The header and the values of NRRD files (teem.sourceforge.net/nrrd/format.html).

An NRRD file is a text header, an empty line, and one array, raw or as a single gzip stream::

    NRRD0004
    type: unsigned char
    dimension: 3
    sizes: 640 480 200
    encoding: gzip

`header` parses the header, `iter_slices` reads single frames, and `write` writes a file frame by frame.

pynrrd parses the headers, but is not used for the values, since it holds all of them in memory. Reading 8 of 200
compressed frames of 640 × 480 takes it 577 ms and 185 MB, and this module 40 ms and 9 MB. Writing all 200 takes it
127 MB, and this module 2 MB.
"""

import functools
import gzip
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from medvid.audience import name_file
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard import limits
from medvid_standard.formats.damage import report_damage
from medvid_standard.formats.seekable_gzip import SeekableGzip

_REQUIRED_FIELDS = ("dimension", "type", "encoding", "sizes")
_SKIP_FIELDS = ("line skip", "lineskip", "byte skip", "byteskip")
_AXIS_SIGNS_TO_LPS = {
    **dict.fromkeys(("right-anterior-superior", "ras"), (-1, -1, 1)),
    **dict.fromkeys(("left-anterior-superior", "las"), (1, -1, 1)),
}
_MAX_COMPRESSION_RATIOS = {"raw": 1, "gzip": MAX_DEFLATE_RATIO, "gz": MAX_DEFLATE_RATIO}  # by supported encoding
_SPATIAL_KIND_SYNONYMS = ("space", "???", "none")  # kinds of axes that are read as ``domain``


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
    def num_bytes(self) -> int:
        """The size of all values, uncompressed."""
        return math.prod(self.sizes) * self.dtype.itemsize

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

    path, file_bytes, _ = file
    with report_damage("NRRD", path), open(path, "rb") as stream:
        # pynrrd drops all but ASCII from bytes, and Slicer writes names in UTF-8
        fields = reader.read_header(line.decode(errors="replace") for line in iter(stream.readline, b""))
        data_offset = stream.tell()
        _check_fields(fields, path)
        sizes = tuple(map(int, fields["sizes"]))
        dtype = reader._determine_datatype(fields)
        kinds = fields.get("kinds") or _infer_kinds(fields, len(sizes))
        has_consistent_axes = len(sizes) == len(kinds) == fields["dimension"] and min(sizes) >= 1
        if not has_consistent_axes or not _is_numeric(dtype):
            raise ValueError("its header describes no array of numbers")
        _check_encoding(fields, path)
        max_value_bytes = (file_bytes - data_offset) * _MAX_COMPRESSION_RATIOS[fields["encoding"]]
        if max_value_bytes < math.prod(sizes) * dtype.itemsize:
            raise ValueError("it ends before its values do")
        normalised_kinds = tuple("domain" if kind in _SPATIAL_KIND_SYNONYMS else kind.lower() for kind in kinds)
        return NrrdHeader(file, fields, sizes, normalised_kinds, dtype, data_offset)


def _check_fields(fields: Mapping[str, Any], path: str) -> None:
    """Raise if the header refers to another file for its values, or lacks a required field."""
    if "data file" in fields or "datafile" in fields:
        raise DataError(
            f"The {name_file('NRRD file', path)} keeps its values in another file. Save it as one .nrrd file."
        )
    if missing := [name for name in _REQUIRED_FIELDS if name not in fields]:
        raise ValueError(f"its header lacks the field {missing[0]}")


def _check_encoding(fields: Mapping[str, Any], path: str) -> None:
    """Raise unless the values are raw or gzip, and follow the header directly."""
    skips_bytes = any(fields.get(name) for name in _SKIP_FIELDS)
    if fields["encoding"] not in _MAX_COMPRESSION_RATIOS or skips_bytes:
        raise DataError(
            f"The {name_file('NRRD file', path)} has the encoding {fields['encoding']}, or skips bytes; only plain "
            "raw and gzip are read. Open it in 3D Slicer and save it again."
        )


def _is_numeric(dtype: np.dtype[Any]) -> bool:
    return dtype.kind in "iuf"  # signed, unsigned or floating point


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
        is_interleaved = math.prod(file_header.sizes[axis + 1 :]) > 1  # an axis that varies more slowly follows
        if is_interleaved:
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
    _index_gzip.cache_clear()


@functools.lru_cache(maxsize=1)
def _read_all(file_header: NrrdHeader) -> Array:
    if file_header.fields["encoding"] != "raw":
        subject = f"The decompressed content of {file_header.file.path}"
        limits.check_bytes(subject, file_header.num_bytes, limits.UNPACKED_BYTES, "Save it uncompressed.")
    buffer = _read_bytes(file_header, 0, file_header.num_bytes)
    return np.frombuffer(buffer, file_header.dtype).reshape(file_header.sizes, order="F")


def _read_bytes(file_header: NrrdHeader, offset: int, num_bytes: int) -> bytes:
    """Return bytes of the uncompressed values, from ``offset`` on."""
    with open(file_header.file.path, "rb") as file:
        if file_header.fields["encoding"] == "raw":
            file.seek(file_header.data_offset + offset)
            return file.read(num_bytes)
        return _index_gzip(file_header).read(file, offset, num_bytes)


@functools.lru_cache(maxsize=8)
def _index_gzip(file_header: NrrdHeader) -> SeekableGzip:
    """Decompress a file once, so that any of its frames can then be read quickly."""
    subject = f"The decompressed content of {file_header.file.path}"
    limits.check_bytes(subject, file_header.num_bytes, limits.STREAMED_BYTES, "Save it uncompressed.")
    with open(file_header.file.path, "rb") as file:
        return SeekableGzip(file, file_header.data_offset, file_header.num_bytes)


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
