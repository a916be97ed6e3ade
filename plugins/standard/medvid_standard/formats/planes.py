"""Image planes in patient coordinates, and the flips, transposition and padding that align a mask with its frame.

Positions are in mm in DICOM's axes (LPS): towards the patient's left, back and head.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.audience import for_commands
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark

Vector = tuple[float, ...]

SAME_SLICE_MM = 0.5
"""Planes that are at most this many mm apart are the same slice."""


@dataclass(frozen=True)
class Plane:
    """An image plane: the centre of its first pixel, and the displacements to the next column and the next row."""

    origin: Vector
    right: Vector
    down: Vector

    def to_pixels(self) -> Array:
        """Return the matrix [4,4] from a position to column, row, and distance from the plane in mm."""
        normal = np.cross(self.right, self.down)
        affine = np.eye(4)
        affine[:3] = np.column_stack([self.right, self.down, normal / np.linalg.norm(normal), self.origin])
        return np.linalg.inv(affine)

    def map_pixels_of(self, other: Plane) -> Array:
        """Return the matrix [3,3] from (column, row, 1) of another image to (column, row, distance in mm) here."""
        steps: Array = self.to_pixels()[:3] @ np.array([[*other.right, 0], [*other.down, 0], [*other.origin, 1]]).T
        return steps

    def contains_image(self, other: Plane, size: tuple[int, int]) -> bool:
        """Whether another image, of this height and width, lies in this plane."""
        return max_distance_from_plane(self.map_pixels_of(other)[2], size) <= SAME_SLICE_MM


def build_plane(position: Sequence[float], orientation: Sequence[float], spacing: Sequence[float]) -> Plane | None:
    """Return the plane that ImagePositionPatient, ImageOrientationPatient and PixelSpacing give; None if invalid."""
    if (len(position), len(orientation), len(spacing)) != (3, 6, 2) or min(spacing) <= 0:
        return None
    right = orientation[:3]
    down = orientation[3:]
    # For unit vectors this is 1 - |cos(angle)|: reject directions that are too short, or far from perpendicular.
    dot_product = sum(a * b for a, b in zip(right, down, strict=True))
    if math.hypot(*right) * math.hypot(*down) - abs(dot_product) < 0.5:
        return None
    return Plane(tuple(position), tuple(a * spacing[1] for a in right), tuple(a * spacing[0] for a in down))


def describe_volume(affine: Array) -> list[Remark]:
    """Return a remark if an affine [4,4] gives the third axis a step or a position in space.

    Programs that store a video as a volume leave that axis at its default: steps of 1, from 0.
    """
    step = affine[:3, 2]
    length = float(np.linalg.norm(step))
    is_default = math.isclose(length, 1, abs_tol=1e-4) and math.isclose(step @ affine[:3, 3], 0, abs_tol=1e-4)
    if is_default or not length > 0:
        return []
    text = (
        "The header places the third axis in space, so the file may be a volume and no video: its slices are taken for "
        "frames, and results are those of single slices."
    )
    advice = for_commands(" If that axis is time, give fps in a manifest.")
    return [Remark("doubt", text + advice, code=CineInfo.VOLUME)]


def max_distance_from_plane(pixel_to_distance: Array, size: tuple[int, int]) -> float:
    """Return the largest distance of an image's corners from a plane, given the last row of `Plane.map_pixels_of`."""
    return max(abs(float(pixel_to_distance @ (x, y, 1))) for x in (0, size[1] - 1) for y in (0, size[0] - 1))


@dataclass(frozen=True)
class InPlaneTransform:
    """The transform that aligns a mask with its frame: transposition, flips and padding, in this order.

    Attributes:
        swapped: rows become columns.
        mirrored: the columns are reversed.
        upside_down: the rows are reversed.
        margins: rows above and below, and columns to the left and right, that were cropped off the mask.
    """

    swapped: bool = False
    mirrored: bool = False
    upside_down: bool = False
    margins: tuple[int, int, int, int] = (0, 0, 0, 0)

    def apply(self, masks: Array) -> Array:
        """Return masks [...,H,W] aligned with their frames; margins are padded with 0."""
        masks = masks.swapaxes(-1, -2) if self.swapped else masks
        if self.upside_down:
            masks = masks[..., ::-1, :]
        if self.mirrored:
            masks = masks[..., ::-1]
        if any(self.margins):
            top, bottom, left, right = self.margins
            unpadded_axes = [(0, 0)] * (masks.ndim - 2)
            return np.pad(masks, [*unpadded_axes, (top, bottom), (left, right)])
        return masks

    def size(self, size: tuple[int, int]) -> tuple[int, int]:
        """Return the height and width of a mask after the transform."""
        height, width = size[::-1] if self.swapped else size
        top, bottom, left, right = self.margins
        return height + top + bottom, width + left + right


class _AxisFit(NamedTuple):
    """How a mask lies along one axis of its frame.

    Attributes:
        is_flipped: the mask runs in the opposite direction.
        margins: the pixels of the frame that the mask leaves uncovered, before and after it.
        covers_frame: both margins are within half a pixel of the coarser grid.
        is_on_grid: the pixels of mask and frame have the same size and position, to within a quarter of a pixel.
        starts_at_edge: the mask's first pixel lies at an edge of the frame.
    """

    is_flipped: bool
    margins: tuple[int, int]
    covers_frame: bool
    is_on_grid: bool
    starts_at_edge: bool


def _fit_axis(start: float, step: float, mask_length: int, frame_length: int) -> _AxisFit:
    """Compare a mask with its frame along one axis, on which mask pixel i lies at frame pixel ``start + step * i``."""
    # The outer edges of an image of n pixels are at -0.5 and n - 0.5.
    low_edge, high_edge = sorted(start + step * edge for edge in (-0.5, mask_length - 0.5))
    margin_before = low_edge + 0.5
    margin_after = frame_length - 0.5 - high_edge
    has_same_pixel_size = abs(abs(step) - 1) * mask_length < 0.25
    return _AxisFit(
        is_flipped=bool(step < 0),
        margins=(round(margin_before), round(margin_after)),
        covers_frame=max(abs(margin_before), abs(margin_after)) <= max(1.0, abs(step)) / 2 + 0.01,
        is_on_grid=has_same_pixel_size and abs(margin_before - round(margin_before)) < 0.25,
        starts_at_edge=round(margin_before if step > 0 else margin_after) == 0,
    )


def find_alignment(
    mask_to_frame: Array, mask_size: tuple[int, int], frame_size: tuple[int, int], *, trust_header: bool = False
) -> InPlaneTransform | None:
    """Return the transform that aligns a mask with a frame; None if there is none.

    The mask must cover the whole frame, at any resolution, or be a crop on the frame's pixel grid.

    Args:
        mask_to_frame: [2,3], from (column, row, 1) of the mask to column and row of the frame.
        mask_size: height and width of the mask.
        frame_size: those of the frame.
        trust_header: whether the mask's header can be trusted. If not, a mask of another size that begins in a corner
            may have been resized under a copied header: it keeps its size, which is then refused.
    """
    swapped = bool(abs(mask_to_frame[0, 1]) > abs(mask_to_frame[0, 0]))
    # From here on, the mask is transposed if necessary, so that its x runs along the frame's x.
    transform = mask_to_frame[:, [1, 0, 2]] if swapped else mask_to_frame
    mask_height, mask_width = mask_size[::-1] if swapped else mask_size
    frame_height, frame_width = frame_size
    (x_step, x_shear, x_start), (y_shear, y_step, y_start) = transform
    shear_pixels = max(abs(x_shear) * mask_height, abs(y_shear) * mask_width)
    if shear_pixels >= 1:
        return None

    x_fit = _fit_axis(x_start, x_step, mask_width, frame_width)
    y_fit = _fit_axis(y_start, y_step, mask_height, frame_height)
    covers_frame = x_fit.covers_frame and y_fit.covers_frame
    is_on_grid = x_fit.is_on_grid and y_fit.is_on_grid
    may_be_resized = is_on_grid and x_fit.starts_at_edge and y_fit.starts_at_edge and not trust_header
    if covers_frame or may_be_resized:
        return InPlaneTransform(swapped, mirrored=x_fit.is_flipped, upside_down=y_fit.is_flipped)
    margins = (*y_fit.margins, *x_fit.margins)
    if is_on_grid and min(margins) >= 0:
        return InPlaneTransform(swapped, mirrored=x_fit.is_flipped, upside_down=y_fit.is_flipped, margins=margins)
    return None
