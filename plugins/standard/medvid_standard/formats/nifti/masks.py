"""Read NIfTI masks as integer labels.

The parameter ``cine`` is the path of the NIfTI video that a mask belongs to. If the two headers say that their axes run
in different directions, as some annotation programs write them, the mask is reoriented to the cine. With an empty
``cine``, a file is read as stored.

The functions raise a `DataError` if a value is no integer, or if a mask does not lie where its cine does.
"""

import functools
from collections.abc import Sequence

import numpy as np

from medvid.media.files import FileVersion, check_range
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats.damage import report_damage, require_integers
from medvid_standard.formats.nifti.opening import (
    MAX_CACHED_HEADERS,
    Volume,
    copy_frames,
    load_header,
    open_volume,
    stat_nifti,
)
from medvid_standard.formats.nifti.summary import probe
from medvid_standard.formats.nifti_header import (
    read_cine_shape,
)
from medvid_standard.formats.nifti_orientation import MaskOrientation, find_orientation


def size(path: str, cine: str = "") -> tuple[int, int]:
    """Return the height and width of a cine or a mask; for a mask, after reorientation to its ``cine``."""
    with report_damage("NIfTI", path):
        stored_size = read_cine_shape(load_header(stat_nifti(path)), path).image_size
    return _find_mask_orientation(path, cine).transform.size(stored_size)


def require_matching_mask(path: str, cine: str, num_frames: int) -> None:
    """Raise a `DataError` if a mask differs from its cine in size, position or number of frames."""
    expected_shape = (*size(cine), num_frames)
    mask_shape = (*size(path, cine), probe(path).frames)
    if mask_shape != expected_shape:
        raise DataError(
            f"{path} has (rows, columns, frames) {mask_shape}, but its video has {expected_shape}: they do not belong "
            "together"
        )


def read_raw(path: str, frames: Sequence[int], cine: str = "") -> Array:
    """Read the requested frames as integers, [T,H,W]; a mask is reoriented to its ``cine``."""
    transform, is_reversed = _find_mask_orientation(path, cine)
    with report_damage("NIfTI", path):
        check_range(path, sorted(frames), probe(path).frames)
        volume = open_volume(stat_nifti(path))
        stored = volume.frames[..., ::-1] if is_reversed else volume.frames
        labels = _to_labels(copy_frames(stored, frames), volume, path)
        return transform.apply(labels)


def list_annotated_frames(path: str, cine: str = "") -> tuple[int, ...]:
    """Return the numbers of the frames of a mask with any value other than 0; the whole file is read."""
    _, is_reversed = _find_mask_orientation(path, cine)
    with report_damage("NIfTI", path):
        num_frames = probe(path).frames
        volume = open_volume(stat_nifti(path))
        stored = volume.frames[..., ::-1] if is_reversed else volume.frames
        stored_zero = -volume.intercept / volume.slope  # the stored value that stands for the label 0
        return tuple(frame for frame in range(num_frames) if (stored[:, :, frame] != stored_zero).any())


def read_slices(path: str, slice_axis: int, positions: Sequence[tuple[int, int]]) -> Array:
    """Read images from a volume as integers, [T,H,W]; of the two axes in an image, the first runs to the right.

    Args:
        path: the file.
        slice_axis: the axis that counts slices.
        positions: slice and time of each image.
    """
    with report_damage("NIfTI", path):
        volume = open_volume(stat_nifti(path))
        slices = np.moveaxis(volume.stored, slice_axis, 2)
        images = np.stack([slices[:, :, slice_index, time].T for slice_index, time in positions])
        return _to_labels(images, volume, path)


def _to_labels(values: Array, volume: Volume, path: str) -> Array:
    """Apply the header's slope and intercept to stored values, and return the resulting integers."""
    if volume.slope != 1 or volume.intercept != 0:
        values = values * volume.slope + volume.intercept
    return require_integers(values, path)


def _find_mask_orientation(path: str, cine: str) -> MaskOrientation:
    """Return the orientation of a mask relative to its cine; the identity if no cine is given."""
    if not cine:
        return MaskOrientation()
    cine_file = stat_nifti(cine)
    with report_damage("NIfTI", path):
        return _compare_orientations(stat_nifti(path), cine_file)


@functools.lru_cache(maxsize=MAX_CACHED_HEADERS)
def _compare_orientations(mask: FileVersion, cine: FileVersion) -> MaskOrientation:
    return find_orientation(mask.path, load_header(mask), cine.path, load_header(cine))
