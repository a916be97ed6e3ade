"""Image planes in patient coordinates, and the flips, transposition and padding that align a mask with its frame.

Positions are in mm in DICOM's axes (LPS): towards the patient's left, back and head.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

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

    def steps_of(self, other: Plane) -> Array:
        """Return the matrix [3,3] from (column, row, 1) of another image to what `to_pixels` gives."""
        steps: Array = self.to_pixels()[:3] @ np.array([[*other.right, 0], [*other.down, 0], [*other.origin, 1]]).T
        return steps

    def holds(self, other: Plane, size: tuple[int, int]) -> bool:
        """Whether another image, of this height and width, lies in this plane."""
        return max_distance_from_plane(self.steps_of(other)[2], size) <= SAME_SLICE_MM


def build_plane(position: Sequence[float], orientation: Sequence[float], spacing: Sequence[float]) -> Plane | None:
    """Return the plane that ImagePositionPatient, ImageOrientationPatient and PixelSpacing give; None if invalid."""
    if (len(position), len(orientation), len(spacing)) != (3, 6, 2) or min(spacing) <= 0:
        return None
    right = orientation[:3]
    down = orientation[3:]
    # For unit vectors this is 1 - |cos(angle)|: reject directions that are too short, or far from perpendicular.
    if math.hypot(*right) * math.hypot(*down) - abs(sum(a * b for a, b in zip(right, down, strict=True))) < 0.5:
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
        "the header places the third axis in space, so the file may be a volume and no video: its slices are taken for "
        "frames, and results are those of single slices"
    )
    advice = for_commands(". If that axis is time, give fps in a manifest")
    return [Remark("doubt", text + advice, code=CineInfo.VOLUME)]


def max_distance_from_plane(steps: Array, size: tuple[int, int]) -> float:
    """Return the largest distance of an image's corners from a plane, given the last row of `Plane.steps_of`."""
    return max(abs(float(steps @ (x, y, 1))) for x in (0, size[1] - 1) for y in (0, size[0] - 1))


@dataclass(frozen=True)
class Turn:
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
        masks = masks[..., :: -1 if self.upside_down else 1, :: -1 if self.mirrored else 1]
        if any(self.margins):
            return np.pad(masks, [*[(0, 0)] * (masks.ndim - 2), self.margins[:2], self.margins[2:]])
        return masks

    def size(self, size: tuple[int, int]) -> tuple[int, int]:
        """Return the height and width of a mask after the transform."""
        height, width = size[::-1] if self.swapped else size
        return height + sum(self.margins[:2]), width + sum(self.margins[2:])


def find_alignment(steps: Array, mask: tuple[int, int], frame: tuple[int, int], *, exact: bool = False) -> Turn | None:
    """Return the transform that aligns a mask with a frame; None if there is none.

    The mask must cover the whole frame, at any resolution, or be a crop on the frame's pixel grid.

    Args:
        steps: [2,3], from (column, row, 1) of the mask to column and row of the frame.
        mask: height and width of the mask.
        frame: those of the frame.
        exact: whether the mask's header can be trusted. If not, a mask of another size that begins in a corner may have
            been resized under a copied header: it keeps its size, which is then refused.
    """
    swapped = bool(abs(steps[0, 1]) > abs(steps[0, 0]))
    mask_axes = (1, 0) if swapped else (0, 1)  # the axis of the mask that runs along each axis of the frame
    mask_lengths = mask[::-1]
    frame_lengths = frame[::-1]
    shear_pixels = max(abs(steps[axis, mask_axes[1 - axis]]) * mask_lengths[mask_axes[1 - axis]] for axis in range(2))
    if shear_pixels >= 1:
        return None
    margins = []
    covers_frame = True
    is_on_grid = True
    starts_in_corner = True
    for axis in range(2):
        step = steps[axis, mask_axes[axis]]
        start = steps[axis, 2]
        length = mask_lengths[mask_axes[axis]]
        # The mask's outer edges along this axis, in pixels of the frame, whose own edges are at -0.5 and length - 0.5.
        # ``before`` and ``after`` are the margins of the frame that the mask leaves uncovered.
        low, high = sorted(start + step * end for end in (-0.5, length - 0.5))
        before = low + 0.5
        after = frame_lengths[axis] - 0.5 - high
        # The mask covers the frame if both margins are within half a pixel of the coarser grid. It is on the frame's
        # grid if its pixels have the same size and position, to within a quarter of a pixel.
        covers_frame &= max(abs(before), abs(after)) <= max(1.0, abs(step)) / 2 + 0.01
        is_on_grid &= abs(abs(step) - 1) * length < 0.25 and abs(before - round(before)) < 0.25
        starts_in_corner &= round(before if step > 0 else after) == 0
        margins.append((round(before), round(after)))
    mirrored, upside_down = (bool(steps[axis, mask_axes[axis]] < 0) for axis in range(2))
    if covers_frame or (is_on_grid and starts_in_corner and not exact):
        return Turn(swapped, mirrored, upside_down)
    if is_on_grid and min(*margins[0], *margins[1]) >= 0:
        return Turn(swapped, mirrored, upside_down, (*margins[1], *margins[0]))
    return None
