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
import itertools
import math
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from medvid.audience import for_commands, name_file
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion, check_limits, check_range, hash_sampled_blocks
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard import limits
from medvid_standard.formats.damage import REMEDY, find_extremes, report_damage, require_integers, scale_to_bytes
from medvid_standard.formats.planes import (
    SAME_SLICE_MM,
    InPlaneTransform,
    describe_volume,
    find_alignment,
    max_distance_from_plane,
)

__all__ = ["count_cines", "unpacked_bytes"]

SLICE_READER = f"{__name__}:read_slice"
"""Reads one slice of a stack as a cine; the ``options`` of its source are a `SliceOptions`."""

_HEADER_BYTES = 352
_GZIP_TRAILER_BYTES = 8  # the checksum and size with which a gzip file ends

_CACHED_FILES = 4096
_COMMENT_EXTENSION_CODE = 6  # the code of such an extension of the header

_MM_PER_UNIT = {"mm": 1.0, "meter": 1000.0, "micron": 0.001, "unknown": 1.0}
_SECONDS_PER_UNIT = {"sec": 1.0, "msec": 1e-3, "usec": 1e-6, "unknown": 1.0}
_DEFAULT_SPACING_NOTE = (
    "the pixel size is unknown: the NIfTI header has 1 mm and no position, which converters write by default"
)
_MAX_SPACING_MM = 20
"""A larger pixel spacing, in mm, indicates a wrong unit."""

_MAX_FRAME_INTERVAL_S = 2
"""A frame interval of at least this many seconds indicates a wrong or missing unit."""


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


class _CineShape(NamedTuple):
    """The number of columns, rows and frames of a cine."""

    width: int
    height: int
    frames: int

    @property
    def image_size(self) -> tuple[int, int]:
        """Height and width."""
        return self.height, self.width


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


class _MaskOrientation(NamedTuple):
    """How a mask is aligned with its cine: the in-plane transform, and whether its frames are in reverse order."""

    transform: InPlaneTransform = InPlaneTransform()
    is_reversed: bool = False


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
            is_too_slow_for_cine = fps and fps * _MAX_FRAME_INTERVAL_S <= 1
            if not is_too_slow_for_cine:
                return num_slices
    return 1


@functools.lru_cache(maxsize=_CACHED_FILES)
def _probe(file: FileVersion, is_stack: bool) -> CineInfo:
    """Return the frame count, frame rate and pixel spacing, with notes on header values that are implausible."""
    path = file.path
    with report_damage("NIfTI", path):
        header = _cached_header(file)
        _, _, num_slices, num_volumes = _volume_shape(header, path)
        num_frames = num_volumes if is_stack else _cine_shape(header, path).frames
        if _is_truncated(file, header):
            raise DataError(
                f"The {name_file('NIfTI file', path)} ends before its {num_frames} frames do: it is truncated. {REMEDY}"
            )
        spacing, spacing_notes = _read_spacing_mm(header)
        fps, timing_notes = _read_frame_rate(header, num_frames)
        notes: list[Note] = []
        if _has_default_spacing(header):
            notes += [*spacing_notes, *timing_notes]
        else:
            notes += [*timing_notes, *spacing_notes]

        # By the standard the third axis is z, so a file with its frames along that axis may really be a 3D volume.
        has_frames_along_z = not is_stack and num_slices > 1
        if has_frames_along_z:
            notes += describe_volume(_read_affine(header))
        return CineInfo(num_frames, fps, spacing, notes=tuple(notes))


def _read_spacing_mm(header: Any) -> tuple[tuple[float, float] | None, list[Note]]:
    """Return the pixel spacing (between rows, between columns); or None, with a note if the header's is implausible."""
    advice = for_commands(". For lengths and volumes, give spacing_mm in a manifest")
    if _has_default_spacing(header):
        return None, [Remark("note", _DEFAULT_SPACING_NOTE + advice, code=CineInfo.UNSCALED)]
    spacing = _read_stated_spacing_mm(header)
    if spacing and max(spacing) > _MAX_SPACING_MM:
        text = (
            f"the pixel size is unknown: the NIfTI header gives pixels of more than {_MAX_SPACING_MM} mm, so its "
            f"unit is probably wrong{advice}"
        )
        return None, [Remark("doubt", text, code=CineInfo.UNSCALED)]
    return spacing, []


def _has_default_spacing(header: Any) -> bool:
    """Whether pixels are exactly 1 mm and the origin is at 0, as converters write if they know no geometry."""
    return _read_stated_spacing_mm(header) == (1, 1) and not header.get_best_affine()[:3, 3].any()


def _read_stated_spacing_mm(header: Any) -> tuple[float, float] | None:
    unit, _ = header.get_xyzt_units()
    x_mm, y_mm = (_convert_zoom(float(zoom), _MM_PER_UNIT[unit], unit) for zoom in header.get_zooms()[:2])
    return (y_mm, x_mm) if x_mm and y_mm else None


def _read_frame_rate(header: Any, num_frames: int) -> tuple[float | None, list[Note]]:
    """Return the frame rate (None if unknown), and a note if the frame interval is implausibly long."""
    _, unit = header.get_xyzt_units()
    zooms = header.get_zooms()
    if len(zooms) < 4 or unit not in _SECONDS_PER_UNIT:
        return None, []
    interval_s = _convert_zoom(float(zooms[3]), _SECONDS_PER_UNIT[unit], unit)
    if not interval_s:
        return None, []
    if num_frames <= 1 or interval_s < _MAX_FRAME_INTERVAL_S:
        return 1 / interval_s, []
    if unit == "unknown":
        note = (
            "the NIfTI header gives the time between frames without a unit, and it may be ms: the frame rate "
            f"counts as unknown{for_commands('. Give fps in a manifest')}"
        )
        return None, [note]
    note = (
        f"the NIfTI header gives {_MAX_FRAME_INTERVAL_S} s or more between frames, which is used; if it means "
        f"ms, correct its unit{for_commands(' or give fps in a manifest')}"
    )
    return 1 / interval_s, [note]


def _read_affine(header: Any) -> Array:
    """Return the first valid affine of a header; without one, an affine that only scales by the voxel size."""
    if affines := _valid_affines(header):
        return affines[0]
    voxel_size = [float(zoom) for zoom in header.get_zooms()[:3]]
    return np.diag([*voxel_size, 1])


def _is_truncated(file: FileVersion, header: Any) -> bool:
    """Whether a file is too small for the voxels that it declares, even at the best possible compression."""
    max_compression_ratio = MAX_DEFLATE_RATIO if file.path.lower().endswith(".gz") else 1
    return file.size * max_compression_ratio < _data_end(header)


def read_geometry(path: str) -> NiftiGeometry:
    """Return the voxel grid and the position of a cine, or of a volume with slices."""
    with report_damage("NIfTI", path):
        header = _load_header(path)
        ras_affines = _valid_affines(header)
        return NiftiGeometry(_volume_shape(header, path), read_lps_affines(header), _is_default_affine(ras_affines))


def read_lps_affines(header: Any) -> tuple[Array, ...]:
    """Return the valid affines of a header, from a voxel index to DICOM's patient coordinates (LPS) in mm."""
    ras_to_lps_mm = np.diag([-1.0, -1, 1, 1])  # NIfTI's axes are RAS
    space_unit, _ = header.get_xyzt_units()
    ras_to_lps_mm[:3] *= _MM_PER_UNIT[space_unit]
    return tuple(ras_to_lps_mm @ affine for affine in _valid_affines(header))


def _data_end(header: Any) -> int:
    """Where the values of an uncompressed file end, in bytes."""
    num_voxels: int = math.prod(header.get_data_shape())
    return int(header.get_data_offset()) + num_voxels * int(header.get_data_dtype().itemsize)


def _convert_zoom(zoom: float, factor: float, unit_name: str) -> float | None:
    """Convert a zoom (pixdim) to mm or s; None if it is invalid, or is the default of 1 without a unit.

    ``factor`` converts from the header's unit, which nibabel calls ``unit_name``.
    """
    is_valid = np.isfinite(zoom) and zoom > 0
    is_default = unit_name == "unknown" and zoom == 1
    return zoom * factor if is_valid and not is_default else None


def size(path: str, cine: str = "") -> tuple[int, int]:
    """Return height and width; for a mask, after reorientation to its ``cine``."""
    with report_damage("NIfTI", path):
        width, height, _ = _cine_shape(_load_header(path), path)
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
        return _data_end(_load_header(path))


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


def _mask_orientation(path: str, cine: str) -> _MaskOrientation:
    """Return the orientation of a mask relative to its cine; the identity if no cine is given."""
    if not cine:
        return _MaskOrientation()
    cine_file = FileVersion.require(cine, "NIfTI file")
    with report_damage("NIfTI", path):
        return _compare_orientations(FileVersion.require(path, "NIfTI file"), cine_file)


@functools.lru_cache(maxsize=_CACHED_FILES)
def _compare_orientations(mask: FileVersion, cine: FileVersion) -> _MaskOrientation:
    return find_orientation(mask.path, _cached_header(mask), cine.path, _cached_header(cine))


def find_orientation(mask_path: str, mask_header: Any, cine_path: str, cine_header: Any) -> _MaskOrientation:
    """Return the orientation of a mask relative to its cine, from the affines in their headers.

    Programs differ in whether they follow the sform or the qform, so each affine of the mask is tried with each affine
    of the cine. All pairs that fit must give the same result. If no pair fits, but the mask has only a default affine,
    it is taken pixel for pixel.

    Raises:
        DataError: their affines place them in different positions, or are ambiguous.
    """
    mask_affines = _valid_affines(mask_header)
    cine_affines = _valid_affines(cine_header)
    if not mask_affines or not cine_affines or np.allclose(mask_affines[0], cine_affines[0], atol=1e-4):
        return _MaskOrientation()
    mask_shape = _cine_shape(mask_header, mask_path)
    cine_shape = _cine_shape(cine_header, cine_path)
    is_time_along_z = len(mask_header.get_data_shape()) == 3 and mask_shape.frames > 1
    orientations: set[_MaskOrientation] = set()
    is_aligned_in_plane = False
    for mask_affine, cine_affine in itertools.product(read_lps_affines(mask_header), read_lps_affines(cine_header)):
        mask_to_cine = np.linalg.solve(cine_affine, mask_affine)  # from voxel index to voxel index
        # Only the mask's first image (z = 0) is mapped, so the z column is dropped.
        transform = find_alignment(mask_to_cine[:2, [0, 1, 3]], mask_shape.image_size, cine_shape.image_size)
        if transform is None:
            continue
        is_aligned_in_plane = True
        is_on_first_frame, is_flipped_along_z = _locate_along_z(mask_to_cine, cine_affine, mask_shape, cine_shape)
        # If time is stored along z, a program that reorients the mask like a volume may reverse it.
        is_reversed = is_time_along_z and is_flipped_along_z
        # The position along z is checked only if mask and cine have the same number of frames.
        if is_on_first_frame or is_reversed or mask_shape.frames != cine_shape.frames:
            orientations.add(_MaskOrientation(transform, is_reversed))
    if len(orientations) > 1:
        raise DataError(
            f"The orientation of the mask {mask_path} on its cine {cine_path} is ambiguous: qform and sform contradict "
            "each other, and programs differ in which they follow. Save both files with one affine in both forms."
        )
    if orientations:
        return orientations.pop()
    if _is_default_affine(mask_affines):
        return _MaskOrientation()
    mismatch = "is on another slice: it does not lie where" if is_aligned_in_plane else "does not lie where"
    raise DataError(
        f"The mask {mask_path} {mismatch} its cine {cine_path} does, by the affines in their headers. If it was "
        "annotated on the cine's pixel grid, save it with the affine of the cine; otherwise resample it to the cine."
    )


def _locate_along_z(
    mask_to_cine: Array, cine_affine: Array, mask_shape: _CineShape, cine_shape: _CineShape
) -> tuple[bool, bool]:
    """Return whether the mask's first image lies on the cine's first frame, and whether its z axis is flipped.

    With a flipped z axis, the first image lies on the cine's last frame. Distances are in voxels along the cine's z.
    """
    voxel_depth_mm = float(np.linalg.norm(cine_affine[:3, 2]))
    tolerance = max(0.5, SAME_SLICE_MM / voxel_depth_mm)
    pixel_to_z = mask_to_cine[2, [0, 1, 3]]  # from (x, y, 1) in the mask's first image
    distance_to_first = max_distance_from_plane(pixel_to_z, mask_shape.image_size)
    distance_to_last = max_distance_from_plane(pixel_to_z - (0, 0, cine_shape.frames - 1), mask_shape.image_size)
    is_flipped = bool(mask_to_cine[2, 2] < 0) and distance_to_last < min(tolerance, distance_to_first)
    return distance_to_first <= tolerance, is_flipped


def _valid_affines(header: Any) -> list[Array]:
    """The valid affines of a header: the sform, and the qform if it differs."""
    affines: list[Array] = []
    for read in (header.get_sform, header.get_qform):
        with suppress(ValueError):  # a quaternion that is no rotation
            affine, _ = read(coded=True)
            is_valid = affine is not None and np.isfinite(affine).all() and np.linalg.matrix_rank(affine) == 4
            if not is_valid:
                continue
            repeats_sform = bool(affines) and np.allclose(affine, affines[0], atol=1e-3)
            if not repeats_sform:
                affines.append(affine)
    return affines


def _is_default_affine(affines: Sequence[Array]) -> bool:
    """Whether there is no affine, or the first is the identity up to signs."""
    return not affines or np.array_equal(np.abs(affines[0]), np.eye(4))


def _copy_frames(stored: Array, frames: Sequence[int]) -> Array:
    """Copy the requested frames of [x,y,t] to [T,H,W]."""
    return np.ascontiguousarray(np.moveaxis(stored[:, :, list(frames)], (2, 1, 0), (0, 1, 2)))


@functools.lru_cache(maxsize=2)
def _open_volume(version: FileVersion) -> _Volume:
    """Open the values: mapped from the file if it is uncompressed, else in memory."""
    path = version.path
    header = _cached_header(version)
    shape = _volume_shape(header, path)
    if _is_truncated(version, header):
        raise DataError(f"The {name_file('NIfTI file', path)} cannot be read: it is truncated. {REMEDY}")
    if not path.lower().endswith(".gz"):
        return _read_volume(path, header, shape)
    advice = "Unpack it: a .nii file has no such limit."
    subject = f"The decompressed content of {path}"
    limits.check_bytes(subject, _data_end(header), limits.UNPACKED_BYTES, advice)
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


def move_slice_axis(header: Any) -> Any:
    """Return a header in which a cine's single slice is the third axis: (1, a, b, t) becomes (a, b, 1, t)."""
    shape = header.get_data_shape()
    has_misplaced_slice_axis = len(shape) == 4 and shape[2] != 1 and 1 in shape[:2]
    if not has_misplaced_slice_axis:
        return header
    # The shape is (1, a, b, t) or (a, 1, b, t). Moving an axis of length 1 leaves the order of the stored bytes valid.
    order = [1, 2, 0, 3] if shape[0] == 1 else [0, 2, 1, 3]
    moved = header.copy()
    moved.set_data_shape(np.take(shape, order).tolist())
    for get_form, set_form in ((header.get_qform, moved.set_qform), (header.get_sform, moved.set_sform)):
        affine, code = get_form(coded=True)
        if code:
            set_form(affine[:, order], code)
    moved.set_zooms(np.take(header.get_zooms(), order))
    return moved


def _cine_shape(header: Any, path: str) -> _CineShape:
    """Return the number of columns, rows and frames.

    Raises:
        DataError: the file holds several slices at each time.
    """
    shape = _volume_shape(header, path)
    width, height, num_slices, num_volumes = shape
    if len(header.get_data_shape()) > 3 and num_slices != 1:
        alternative = for_commands(
            " In predict, a manifest or class folders, each slice is a cine if the header gives less than "
            f"{_MAX_FRAME_INTERVAL_S} s between volumes."
        )
        raise DataError(
            f"The {name_file('NIfTI file', path)} holds {num_slices} slices in each of {num_volumes} volumes (axes "
            f"{shape}): it is not a video of one plane. Save each slice as a file of axes (x, y, time).{alternative}"
        )
    return _CineShape(width, height, frames=num_slices * num_volumes)  # one of the two factors is 1


def _volume_shape(header: Any, path: str) -> tuple[int, ...]:
    """Return the number of voxels along x, y, z and time.

    Raises:
        DataError: if there are other axes, the values are not grey, or the file exceeds the limits.
    """
    shape = tuple(int(side) for side in header.get_data_shape())
    while len(shape) > 4 and shape[-1] == 1:
        shape = shape[:-1]
    if not 2 <= len(shape) <= 4 or min(shape) < 1:
        raise DataError(
            f"The {name_file('NIfTI file', path)} has the axes {shape}; a video has (x, y, time) or (x, y, 1, time)."
        )
    if header.get_data_dtype().kind not in "iuf":
        raise DataError(
            f"The {name_file('NIfTI file', path)} holds {header.get_data_dtype()} values; only grey values are "
            "supported. Convert it to uint8."
        )
    check_limits(f"The {name_file('NIfTI file', path)}", shape[1], shape[0], math.prod(shape[2:]))
    return (*shape, 1, 1)[:4]
