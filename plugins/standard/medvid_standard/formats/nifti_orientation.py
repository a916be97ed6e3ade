"""Find how a NIfTI mask must be flipped or rotated to lie on its cine, from the affines in their headers.

Some annotation programs save a mask with other axis directions than the cine's. For example, a mask whose x axis runs
the other way must be mirrored. If the cine stores time along z, even the order of the frames may be reversed.
"""

import itertools
from typing import Any, NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats.damage import report_damage
from medvid_standard.formats.nifti_header import (
    CineShape,
    is_default_affine,
    read_cine_shape,
    read_lps_affines,
    read_valid_affines,
)
from medvid_standard.formats.planes import SAME_SLICE_MM, InPlaneTransform, find_alignment, max_distance_from_plane

_XY_AND_OFFSET = [0, 1, 3]
"""The columns of an affine [4,4] that map (x, y, 1) of the first image, where z = 0."""


class MaskOrientation(NamedTuple):
    """How a mask is aligned with its cine: the in-plane transform, and whether its frames are in reverse order."""

    transform: InPlaneTransform = InPlaneTransform()
    is_reversed: bool = False


class _ZPosition(NamedTuple):
    """Where the mask's first image lies along the cine's z axis.

    Attributes:
        is_on_first_frame: it lies on the cine's first frame.
        is_flipped: it lies on the cine's last frame, and the mask's z axis runs the other way.
    """

    is_on_first_frame: bool
    is_flipped: bool


def find_orientation(mask_path: str, mask_header: Any, cine_path: str, cine_header: Any) -> MaskOrientation:
    """Return the orientation of a mask relative to its cine, from the affines in their headers.

    Programs differ in whether they follow the sform or the qform, so each affine of the mask is tried with each affine
    of the cine. All pairs that fit must give the same result. If no pair fits, but the mask has only a default affine,
    it is taken pixel for pixel.

    Raises:
        DataError: their affines place them in different positions, or are ambiguous.
    """
    mask_affines = read_valid_affines(mask_header)
    cine_affines = read_valid_affines(cine_header)
    if not mask_affines or not cine_affines or np.allclose(mask_affines[0], cine_affines[0], atol=1e-4):
        return MaskOrientation()
    orientations, is_aligned_in_plane = _try_affine_pairs(mask_path, mask_header, cine_path, cine_header)
    if len(orientations) > 1:
        raise DataError(
            f"The orientation of the mask {mask_path} on its cine {cine_path} is ambiguous: qform and sform contradict "
            "each other, and programs differ in which they follow. Save both files with one affine in both forms."
        )
    if orientations:
        return orientations.pop()
    if is_default_affine(mask_affines):
        return MaskOrientation()
    mismatch = "is on another slice: it does not lie where" if is_aligned_in_plane else "does not lie where"
    raise DataError(
        f"The mask {mask_path} {mismatch} its cine {cine_path} does, by the affines in their headers. If it was "
        "annotated on the cine's pixel grid, save it with the affine of the cine; otherwise resample it to the cine."
    )


def _try_affine_pairs(
    mask_path: str, mask_header: Any, cine_path: str, cine_header: Any
) -> tuple[set[MaskOrientation], bool]:
    """Try each affine of the mask with each affine of the cine.

    Returns:
        The orientations from the pairs that fit, both in the image plane and along z; and whether any pair fits at
        least in the image plane.
    """
    mask_shape = read_cine_shape(mask_header, mask_path)
    cine_shape = read_cine_shape(cine_header, cine_path)
    is_time_along_z = len(mask_header.get_data_shape()) == 3 and mask_shape.frames > 1
    is_z_checked = mask_shape.frames == cine_shape.frames
    mask_affines = read_lps_affines(mask_header)
    with report_damage("NIfTI", cine_path):
        cine_affines = read_lps_affines(cine_header)

    orientations: set[MaskOrientation] = set()
    is_aligned_in_plane = False
    for mask_affine, cine_affine in itertools.product(mask_affines, cine_affines):
        mask_to_cine = np.linalg.solve(cine_affine, mask_affine)  # from voxel index to voxel index
        transform = find_alignment(mask_to_cine[:2, _XY_AND_OFFSET], mask_shape.image_size, cine_shape.image_size)
        if transform is None:
            continue
        is_aligned_in_plane = True
        z_position = _locate_along_z(mask_to_cine, cine_affine, mask_shape, cine_shape)
        if is_time_along_z and z_position.is_flipped:  # a program has reoriented the mask like a volume
            orientations.add(MaskOrientation(transform, is_reversed=True))
        elif z_position.is_on_first_frame or not is_z_checked:
            orientations.add(MaskOrientation(transform, is_reversed=False))
    return orientations, is_aligned_in_plane


def _locate_along_z(
    mask_to_cine: Array, cine_affine: Array, mask_shape: CineShape, cine_shape: CineShape
) -> _ZPosition:
    """Locate the mask's first image. Distances are in voxels along the cine's z axis."""
    voxel_depth_mm = float(np.linalg.norm(cine_affine[:3, 2]))
    tolerance = max(0.5, SAME_SLICE_MM / voxel_depth_mm)
    # Each of these maps (x, y, 1) of a pixel in the mask's first image to its signed distance from a frame of the cine.
    pixel_to_first_frame = mask_to_cine[2, _XY_AND_OFFSET]
    pixel_to_last_frame = pixel_to_first_frame - (0, 0, cine_shape.frames - 1)
    distance_to_first = max_distance_from_plane(pixel_to_first_frame, mask_shape.image_size)
    distance_to_last = max_distance_from_plane(pixel_to_last_frame, mask_shape.image_size)
    runs_backwards = bool(mask_to_cine[2, 2] < 0)
    is_on_last_frame = distance_to_last < min(tolerance, distance_to_first)
    return _ZPosition(is_on_first_frame=distance_to_first <= tolerance, is_flipped=runs_backwards and is_on_last_frame)
