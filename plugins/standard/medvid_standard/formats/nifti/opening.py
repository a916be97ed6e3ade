"""Open the header and the voxels of a NIfTI file.

Both are cached by `FileVersion` (path, size and modification time), so a file that has changed is read again.

An uncompressed file is memory-mapped, whatever its length. A compressed file (.nii.gz) has no random access: it is
decompressed completely, and the last two files are kept in memory.
"""

import functools
import gzip
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.audience import name_file
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard import limits
from medvid_standard.formats.damage import REMEDY
from medvid_standard.formats.nifti_header import (
    find_data_end,
    is_truncated,
    move_slice_axis,
    read_volume_shape,
)

MAX_CACHED_HEADERS = 4096


@dataclass(frozen=True)
class Volume:
    """The voxels [x,y,z,t] as stored in the file. The value of a voxel is ``stored * slope + intercept``."""

    stored: Array
    slope: float
    intercept: float

    @property
    def frames(self) -> Array:
        """The stored values of a cine, [x,y,t]. The file has the frames along either its fourth or its third axis."""
        has_one_slice = self.stored.shape[2] == 1
        frames: Array = self.stored[:, :, 0, :] if has_one_slice else self.stored[:, :, :, 0]
        return frames


def copy_frames(stored: Array, frames: Sequence[int]) -> Array:
    """Copy the requested frames of [x,y,t] to [T,H,W]."""
    return np.ascontiguousarray(stored[:, :, list(frames)].transpose(2, 1, 0))


def stat_nifti(path: str) -> FileVersion:
    """Return the current version of a file. DataError: the file is missing."""
    return FileVersion.require(path, "NIfTI file")


@functools.lru_cache(maxsize=MAX_CACHED_HEADERS)
def load_header(file: FileVersion) -> Any:
    """Return a header without its extensions, and with a cine's single slice as the third axis."""
    header = read_header(file.path)
    header.extensions.clear()
    return move_slice_axis(header)


def read_header(path: str) -> Any:
    """Parse a NIfTI-1 or NIfTI-2 header with its extensions, without caching it."""
    import nibabel

    with _HeaderFile(path) if path.lower().endswith(".gz") else open(path, "rb") as file:
        first_bytes = file.read(nibabel.Nifti2Header.sizeof_hdr)
        file.seek(0)
        header_classes: tuple[Any, ...] = (nibabel.Nifti1Header, nibabel.Nifti2Header)
        for header_class in header_classes:
            if header_class.may_contain_header(first_bytes):
                return header_class.from_fileobj(file)
    raise ValueError("it does not begin with a header")


class _HeaderFile(gzip.GzipFile):
    """A gzip file that refuses to read past the header size limit: nibabel trusts any size that an extension claims."""

    def read(self, size: int | None = -1) -> bytes:
        if size is None or not 0 <= size <= limits.HEADER_BYTES - self.tell():
            raise DataError(f"The header of {self.name} is past the limit of {limits.HEADER_BYTES:,} bytes. {REMEDY}")
        return super().read(size)


@functools.lru_cache(maxsize=2)
def open_volume(version: FileVersion) -> Volume:
    """Open the voxels: mapped from the file if it is uncompressed, else in memory."""
    path = version.path
    header = load_header(version)
    shape = read_volume_shape(header, path)
    if is_truncated(version, header):
        raise DataError(f"The {name_file('NIfTI file', path)} cannot be read: it is truncated. {REMEDY}")
    if path.lower().endswith(".gz"):
        return _decompress_volume(path, header, shape)
    return _read_volume(path, header, shape)


def _decompress_volume(path: str, header: Any, shape: tuple[int, ...]) -> Volume:
    """Read a .nii.gz file. Both its declared and its actual size must be within the limit."""
    subject = f"The decompressed content of {path}"
    advice = "Unpack it: a .nii file has no such limit."
    declared_bytes = find_data_end(header)
    limits.check_bytes(subject, declared_bytes, limits.UNPACKED_BYTES, advice)
    with gzip.open(path) as file:
        volume = _read_volume(file, header, shape)
        # nibabel stops after the voxels. Seeking on to the end of the stream makes gzip verify the checksum.
        actual_bytes = file.seek(limits.UNPACKED_BYTES + 1)
    limits.check_bytes(subject, actual_bytes, limits.UNPACKED_BYTES, advice)
    return volume


def _read_volume(file: str | gzip.GzipFile, header: Any, shape: tuple[int, ...]) -> Volume:
    from nibabel.arrayproxy import ArrayProxy

    proxy: Any = ArrayProxy(file, header)
    return Volume(proxy.get_unscaled().reshape(shape, order="F"), float(proxy.slope), float(proxy.inter))


def release() -> None:
    """Clear the cache of volumes, which are memory-mapped or held in memory."""
    open_volume.cache_clear()
