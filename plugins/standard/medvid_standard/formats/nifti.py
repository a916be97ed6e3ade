"""Reader of NIfTI cines and their masks. nibabel is imported only when such a file is read.

A *cine* is a video of one slice, with the axes (x, y, t) or (x, y, 1, t). A *stack* has the axes (x, y, slice, t), and
holds a cine for each slice.

| content | header                 | pixels                                            |
| ------- | ---------------------- | ------------------------------------------------- |
| cine    | `probe`, `size`        | `read` (8-bit RGB), `read_values` (floats)        |
| stack   | `probe_slice`          | `read_slice`, `read_values` with ``slice_index``  |
| mask    | `size`                 | `read_raw`, `read_slices` (integers)              |

For a mask, the parameter ``cine`` is the path of the NIfTI video that it belongs to.

- Images are transposed, x to columns and y to rows; the orientation in the header is not applied.
- uint8 values are used unchanged. All other types are min-max scaled to 0..255 over the whole file, so that frames stay
  comparable; NaN becomes black. The prediction for frame t then depends on later frames: for strictly causal use, store
  uint8. (Test-time normalisation reads the original values instead; see `medvid.prediction.adapting.reading`.)
- Masks keep their integer labels. If the headers say that the axes of a mask and its cine run in different directions,
  the mask is reoriented to the cine: some annotation programs write such files.
- A compressed file (.nii.gz) has no random access: it is decompressed completely, and the last two files are kept in
  memory. An uncompressed file is memory-mapped, whatever its length.

A function that takes a path raises a `DataError` if the file is missing, damaged or no NIfTI file; for a mask, also if
a value is no integer, or if it does not lie where its ``cine`` does.
"""

import functools
import gzip
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.audience import name_file
from medvid.media.files import FileVersion, check_range, hash_sampled_blocks
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard import limits
from medvid_standard.formats.damage import REMEDY, find_extremes, report_damage, require_integers, scale_to_bytes
from medvid_standard.formats.nifti_header import (
    MAX_FRAME_INTERVAL_S,
    find_data_end,
    has_default_spacing,
    is_default_affine,
    is_truncated,
    move_slice_axis,
    read_affine,
    read_cine_shape,
    read_frame_rate,
    read_lps_affines,
    read_spacing_mm,
    read_valid_affines,
    read_volume_shape,
)
from medvid_standard.formats.nifti_orientation import MaskOrientation, find_orientation
from medvid_standard.formats.planes import describe_volume

__all__ = ["count_cines", "unpacked_bytes"]

SLICE_READER = f"{__name__}:read_slice"
"""Reads one slice of a stack as a cine; the ``options`` of its source are a `SliceOptions`."""

_HEADER_BYTES = 352
_GZIP_TRAILER_BYTES = 8  # the checksum and size with which a gzip file ends

_CACHED_FILES = 4096
_COMMENT_EXTENSION_CODE = 6  # the code of such an extension of the header


class SliceOptions(tuple[int, ...]):
    """The ``options`` of a source: the number of its slice, from 0."""

    __slots__ = ()
    file_format = "nifti"  # see `medvid.cohort.recordings.video_fingerprint`


@dataclass(frozen=True)
class _Volume:
    """The stored values [x,y,z,t] and the linear map to the intended values."""

    stored: Array
    slope: float
    intercept: float

    @property
    def frames(self) -> Array:
        """The stored values of a cine, [x,y,t]."""
        frames: Array = self.stored[:, :, 0] if self.stored.shape[2] == 1 else self.stored[..., 0]
        return frames


@dataclass(frozen=True)
class NiftiGeometry:
    """The voxel grid of a NIfTI file, and its position in the patient.

    Attributes:
        shape: the number of voxels along x, y, z and time.
        affines: from a voxel index to its position in LPS coordinates. A header can hold two, the sform and the qform;
            the qform is listed only if it differs. Empty if the header gives no position.
        is_default: whether the affine is the identity (up to signs), as written by programs that ignore positions.
    """

    shape: tuple[int, ...]
    affines: tuple[Array, ...]
    is_default: bool


def probe(path: str) -> CineInfo:
    """Read the header. DataError: also if the file holds several slices."""
    return _probe(FileVersion.require(path, "NIfTI file"), is_stack=False)


def probe_slice(path: str) -> CineInfo:
    """Read the header of a stack (x, y, slice, time), and describe one of its slices as a cine."""
    return _probe(FileVersion.require(path, "NIfTI file"), is_stack=True)


def count_cines(path: str) -> int:
    """Return the number of slices in a stack of cines; 1 for any other file, such as volumes taken seconds apart."""
    with suppress(DataError):
        num_slices, num_frames = read_geometry(path).shape[2:]
        if num_slices > 1 and num_frames > 1:
            fps = probe_slice(path).fps
            is_too_slow_for_cine = fps and fps * MAX_FRAME_INTERVAL_S <= 1
            if not is_too_slow_for_cine:
                return num_slices
    return 1


@functools.lru_cache(maxsize=_CACHED_FILES)
def _probe(file: FileVersion, is_stack: bool) -> CineInfo:
    """Return the frame count, frame rate and pixel spacing, with notes on header values that are implausible."""
    path = file.path
    with report_damage("NIfTI", path):
        header = _cached_header(file)
        _, _, num_slices, num_volumes = read_volume_shape(header, path)
        num_frames = num_volumes if is_stack else read_cine_shape(header, path).frames
        if is_truncated(file, header):
            raise DataError(
                f"The {name_file('NIfTI file', path)} ends before its {num_frames} frames do: it is truncated. {REMEDY}"
            )
        spacing, spacing_notes = read_spacing_mm(header)
        fps, timing_notes = read_frame_rate(header, num_frames)
        notes: list[Note] = []
        if has_default_spacing(header):
            notes += [*spacing_notes, *timing_notes]
        else:
            notes += [*timing_notes, *spacing_notes]

        # By the standard the third axis is z, so a file with its frames along that axis may really be a 3D volume.
        has_frames_along_z = not is_stack and num_slices > 1
        if has_frames_along_z:
            notes += describe_volume(read_affine(header))
        return CineInfo(num_frames, fps, spacing, notes=tuple(notes))


def read_geometry(path: str) -> NiftiGeometry:
    """Return the voxel grid and the position of a cine, or of a volume with slices."""
    with report_damage("NIfTI", path):
        header = _load_header(path)
        lps_affines = read_lps_affines(header)
        is_default = is_default_affine(read_valid_affines(header))
        return NiftiGeometry(read_volume_shape(header, path), lps_affines, is_default)


def size(path: str, cine: str = "") -> tuple[int, int]:
    """Return height and width; for a mask, after reorientation to its ``cine``."""
    with report_damage("NIfTI", path):
        width, height, _ = read_cine_shape(_load_header(path), path)
    return _mask_orientation(path, cine).transform.size((height, width))


def require_matching_mask(path: str, cine: str, num_frames: int) -> None:
    """Raise a `DataError` if a mask differs from its cine in size, position or number of frames."""
    expected_shape = (*size(cine), num_frames)
    mask_shape = (*size(path, cine), probe(path).frames)
    if mask_shape != expected_shape:
        raise DataError(
            f"{path} has (rows, columns, frames) {mask_shape}, but its video has {expected_shape}: they do not belong "
            "together"
        )


def unpacked_bytes(path: str) -> int:
    """Return the size of the uncompressed file according to its header."""
    with report_damage("NIfTI", path):
        return find_data_end(_load_header(path))


def release() -> None:
    """Clear the cache of volumes, which are memory-mapped or held in memory."""
    _open_volume.cache_clear()


def recording(path: str) -> bytes:
    """Return a hash of the voxels as stored; for a compressed file, the checksum of its whole content."""
    with open(path, "rb") as file:
        file.seek(os.path.getsize(path) - _GZIP_TRAILER_BYTES if path.endswith(".gz") else _HEADER_BYTES)
        return hash_sampled_blocks(file)


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]."""
    return _read(path, frames, slice_index=None)


def read_slice(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of a source with the reader `SLICE_READER`, as `read` does; all slices are scaled alike."""
    (slice_index,) = source.options
    return _read(source.paths[0], frames, slice_index)


def has_high_bit_depth(path: str) -> bool:
    """Whether a file holds anything but unscaled uint8."""
    with report_damage("NIfTI", path):
        header = _load_header(path)
        return bool(header.get_data_dtype() != np.uint8 or header.get_slope_inter() not in ((1, 0), (None, None)))


def read_values(path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Read frames of a cine, or of a slice of a stack, with their original values, float [T,H,W]."""
    with report_damage("NIfTI", path):
        volume = _open_volume(FileVersion.require(path, "NIfTI file"))
        stored: Array = _pick_frames(volume, path, frames, slice_index).astype(float)
        return stored * volume.slope + volume.intercept


def _pick_frames(volume: _Volume, path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Return the stored values of some frames, [T,H,W]. DataError: a frame does not exist, or has no finite value."""
    info = probe(path) if slice_index is None else probe_slice(path)
    check_range(path, sorted(frames), info.frames)
    grey = _copy_frames(volume.frames if slice_index is None else volume.stored[:, :, slice_index], frames)
    for frame, image in zip(frames, grey, strict=True):
        if grey.dtype.kind == "f" and not np.isfinite(image).any():
            raise DataError(
                f"The {name_file('NIfTI file', path)} shows nothing: frame {frame} holds only NaN. {REMEDY}"
            )
    return grey


def _read(path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Read frames as uint8 [T,H,W,3]. With a negative slope, the largest stored value is the darkest."""
    version = FileVersion.require(path, "NIfTI file")
    with report_damage("NIfTI", path):
        volume = _open_volume(version)
        grey = _pick_frames(volume, path, frames, slice_index)
        if grey.dtype != np.uint8:
            low, high = _value_range(version)
            grey = scale_to_bytes(grey, high, low) if volume.slope < 0 else scale_to_bytes(grey, low, high)
    return np.stack([grey] * 3, axis=-1)


def read_raw(path: str, frames: Sequence[int], cine: str = "") -> Array:
    """Read the requested frames as integers, [T,H,W]; a mask is reoriented to its ``cine``."""
    transform, is_reversed = _mask_orientation(path, cine)
    with report_damage("NIfTI", path):
        check_range(path, sorted(frames), probe(path).frames)
        volume = _open_volume(FileVersion.require(path, "NIfTI file"))
        stored = volume.frames[..., ::-1] if is_reversed else volume.frames
        labels = _to_labels(_copy_frames(stored, frames), volume, path)
        return transform.apply(labels)


def read_slices(path: str, slice_axis: int, positions: Sequence[tuple[int, int]]) -> Array:
    """Read images from a volume as integers, [T,H,W]; of the two axes in an image, the first runs to the right.

    Args:
        path: the file.
        slice_axis: the axis that counts slices.
        positions: slice and time of each image.
    """
    with report_damage("NIfTI", path):
        volume = _open_volume(FileVersion.require(path, "NIfTI file"))
        slices = np.moveaxis(volume.stored, slice_axis, 2)
        images = np.stack([slices[:, :, slice_index, time].T for slice_index, time in positions])
        return _to_labels(images, volume, path)


def _to_labels(values: Array, volume: _Volume, path: str) -> Array:
    """The class numbers that stored values stand for."""
    if volume.slope != 1 or volume.intercept != 0:
        values = values * volume.slope + volume.intercept
    return require_integers(values, path)


def list_annotated_frames(path: str, cine: str = "") -> tuple[int, ...]:
    """Return the numbers of the frames of a mask with any value other than 0; the whole file is read."""
    _, is_reversed = _mask_orientation(path, cine)
    with report_damage("NIfTI", path):
        num_frames = probe(path).frames
        volume = _open_volume(FileVersion.require(path, "NIfTI file"))
        stored = volume.frames[..., ::-1] if is_reversed else volume.frames
        stored_zero = -volume.intercept / volume.slope
        return tuple(frame for frame in range(num_frames) if (stored[:, :, frame] != stored_zero).any())


def _mask_orientation(path: str, cine: str) -> MaskOrientation:
    """Return the orientation of a mask relative to its cine; the identity if no cine is given."""
    if not cine:
        return MaskOrientation()
    cine_file = FileVersion.require(cine, "NIfTI file")
    with report_damage("NIfTI", path):
        return _compare_orientations(FileVersion.require(path, "NIfTI file"), cine_file)


@functools.lru_cache(maxsize=_CACHED_FILES)
def _compare_orientations(mask: FileVersion, cine: FileVersion) -> MaskOrientation:
    return find_orientation(mask.path, _cached_header(mask), cine.path, _cached_header(cine))


def _copy_frames(stored: Array, frames: Sequence[int]) -> Array:
    """Copy the requested frames of [x,y,t] to [T,H,W]."""
    return np.ascontiguousarray(np.moveaxis(stored[:, :, list(frames)], (2, 1, 0), (0, 1, 2)))


@functools.lru_cache(maxsize=2)
def _open_volume(version: FileVersion) -> _Volume:
    """Open the values: mapped from the file if it is uncompressed, else in memory."""
    path = version.path
    header = _cached_header(version)
    shape = read_volume_shape(header, path)
    if is_truncated(version, header):
        raise DataError(f"The {name_file('NIfTI file', path)} cannot be read: it is truncated. {REMEDY}")
    if not path.lower().endswith(".gz"):
        return _read_volume(path, header, shape)
    advice = "Unpack it: a .nii file has no such limit."
    subject = f"The decompressed content of {path}"
    limits.check_bytes(subject, find_data_end(header), limits.UNPACKED_BYTES, advice)
    with gzip.open(path) as file:
        volume = _read_volume(file, header, shape)
        end = file.seek(limits.UNPACKED_BYTES + 1)  # to the checksum at the end, which nibabel does not reach
    limits.check_bytes(subject, end, limits.UNPACKED_BYTES, advice)
    return volume


def _read_volume(file: str | gzip.GzipFile, header: Any, shape: tuple[int, ...]) -> _Volume:
    from nibabel.arrayproxy import ArrayProxy

    proxy: Any = ArrayProxy(file, header)
    return _Volume(proxy.get_unscaled().reshape(shape, order="F"), float(proxy.slope), float(proxy.inter))


@functools.lru_cache(maxsize=_CACHED_FILES)
def _value_range(version: FileVersion) -> tuple[float, float]:
    """The smallest and the largest number in a file, as stored."""
    stored = _open_volume(version).stored
    images = (stored[:, :, plane, time] for time, plane in np.ndindex(stored.shape[3], stored.shape[2]))
    return find_extremes(images, f"The {name_file('NIfTI file', version.path)}")


class _HeaderFile(gzip.GzipFile):
    """A gzip file that refuses to read past the header size limit: nibabel trusts any size that an extension claims."""

    def read(self, size: int | None = -1) -> bytes:
        if size is None or not 0 <= size <= limits.HEADER_BYTES - self.tell():
            raise DataError(f"The header of {self.name} is past the limit of {limits.HEADER_BYTES:,} bytes. {REMEDY}")
        return super().read(size)


def read_texts(path: str) -> tuple[bytes, list[bytes]]:
    """Return the description in a header, and the comments in its extensions."""
    with report_damage("NIfTI", path):
        header = _load_header(path)
        has_extensions = header.get_data_offset() != header.single_vox_offset
        extensions = _read_header(path).extensions if has_extensions else ()
        comments = [
            bytes(extension.get_content())
            for extension in extensions
            if extension.get_code() == _COMMENT_EXTENSION_CODE
        ]
        return header["descrip"].item(), comments


def _read_header(path: str) -> Any:
    import nibabel

    with _HeaderFile(path) if path.lower().endswith(".gz") else open(path, "rb") as file:
        start = file.read(nibabel.Nifti2Header.sizeof_hdr)
        file.seek(0)
        header_classes: tuple[Any, ...] = (nibabel.Nifti1Header, nibabel.Nifti2Header)
        for header_class in header_classes:
            if header_class.may_contain_header(start):
                return header_class.from_fileobj(file)
    raise ValueError("it does not begin with a header")


def _load_header(path: str) -> Any:
    return _cached_header(FileVersion.require(path, "NIfTI file"))


@functools.lru_cache(maxsize=_CACHED_FILES)
def _cached_header(file: FileVersion) -> Any:
    """Return a header without its extensions, and with a cine's single slice as the third axis."""
    header = _read_header(file.path)
    header.extensions.clear()
    return move_slice_axis(header)
