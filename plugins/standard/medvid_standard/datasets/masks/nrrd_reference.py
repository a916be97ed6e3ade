"""Locate an NRRD segmentation in its *reference volume*: the uncropped image as 3D Slicer loaded it.

Slicer may crop a segmentation to the extent of its segments. The header then describes the reference volume, or gives
only the offset of the crop in voxels, such as ``12 30 0`` (the field `OFFSET`). An affine maps voxel indices to
patient coordinates in mm, unless said otherwise; its last column is the origin.
"""

from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_standard.formats.nrrd_segments import (
    OFFSET,
    make_damage_error,
    read_reference_geometry,
)
from medvid_standard.formats.nrrd_storage import NrrdHeader


class ReferenceGrid(NamedTuple):
    """The position of a segmentation within its reference volume, the one on which it was annotated.

    Attributes:
        to_reference: the affine [3,4] from the file's voxel indices to those of the reference volume.
        reference_shape: the shape of the reference volume; None if unknown.
        has_position: whether it has a real position, and not the default origin that a converter writes.
    """

    to_reference: Array
    reference_shape: tuple[int, ...] | None
    has_position: bool


def find_reference_grid(mask_header: NrrdHeader) -> ReferenceGrid:
    """Return the position of a segmentation in its reference volume. Raises `DataError` if its header is damaged."""
    if len(mask_header.spatial_axes) != 3:
        raise make_damage_error(mask_header, f"it has {len(mask_header.spatial_axes)} axes in space, not 3")
    reference_volume = read_reference_geometry(mask_header)
    affine = mask_header.affine
    if reference_volume and affine is not None:
        reference_affine, lengths = reference_volume
        reference_affine = _undo_slice_reversal(reference_affine, num_slices=lengths[2])
        to_reference = (np.linalg.inv(reference_affine) @ affine)[:3]
        return ReferenceGrid(
            to_reference, reference_shape=lengths, has_position=not has_default_origin(reference_affine)
        )
    # Without a reference volume, the header may still give the offset of the cropped region, in voxels.
    try:
        offset = np.array([int(value) for value in mask_header.fields.get(OFFSET, "0 0 0").split()]).reshape(3)
    except ValueError:
        raise make_damage_error(mask_header, "its offset is not three integers") from None
    has_position = False
    if affine is not None:
        reference_origin = affine[:3, 3] - affine[:3, :3] @ offset
        has_position = not _is_zero(reference_origin)
    is_cropped = OFFSET in mask_header.fields
    reference_shape = None if is_cropped else tuple(mask_header.sizes[axis] for axis in mask_header.spatial_axes)
    shift_by_offset = np.column_stack([np.eye(3), offset])
    return ReferenceGrid(shift_by_offset, reference_shape, has_position)


def _undo_slice_reversal(affine: Array, num_slices: int) -> Array:
    """Slicer reverses the slices of a left-handed volume on loading. Undo that if it brings the origin back to zero."""
    flip = np.eye(4)
    flip[2] = 0, 0, -1, num_slices - 1  # slice k becomes slice num_slices - 1 - k
    flipped: Array = affine @ flip
    return flipped if num_slices > 1 and has_default_origin(flipped) else affine


def has_default_origin(affine: Array) -> bool:
    """Return whether an affine has its origin at zero, as converters write when the position is unknown."""
    return _is_zero(affine[:3, 3])


def _is_zero(position_mm: Array) -> bool:
    return not position_mm.round(3).any()
