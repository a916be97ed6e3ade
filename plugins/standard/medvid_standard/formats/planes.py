"""Where pictures lie in the patient, and how a mask is turned to lie on its frame.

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

NEAR = 0.5
"""Planes that are at most this many mm apart are the same slice."""


@dataclass(frozen=True)
class Plane:
    """The place of a picture: the centre of its first pixel, and the steps to the next column and the next row."""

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
        """Return the matrix [3,3] from (column, row, 1) of another picture to what `to_pixels` gives."""
        steps: Array = self.to_pixels()[:3] @ np.array([[*other.right, 0], [*other.down, 0], [*other.origin, 1]]).T
        return steps

    def holds(self, other: Plane, size: tuple[int, int]) -> bool:
        """Whether another picture, of this height and width, lies in this plane."""
        return distance(self.steps_of(other)[2], size) <= NEAR


def plane_of(position: Sequence[float], orientation: Sequence[float], spacing: Sequence[float]) -> Plane | None:
    """Return the plane that ImagePositionPatient, ImageOrientationPatient and PixelSpacing give; None if invalid."""
    if (len(position), len(orientation), len(spacing)) != (3, 6, 2) or min(spacing) <= 0:
        return None
    right, down = orientation[:3], orientation[3:]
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


def distance(steps: Array, size: tuple[int, int]) -> float:
    """Return how far a picture is from a plane at most, given the last row of `Plane.steps_of` and its size."""
    return max(abs(float(steps @ (x, y, 1))) for x in (0, size[1] - 1) for y in (0, size[0] - 1))


@dataclass(frozen=True)
class Turn:
    """What lays a mask on its frame, in this order.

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

    def of(self, masks: Array) -> Array:
        """Return masks [...,H,W] as they lie on their frames; margins are 0."""
        masks = masks.swapaxes(-1, -2) if self.swapped else masks
        masks = masks[..., :: -1 if self.upside_down else 1, :: -1 if self.mirrored else 1]
        if any(self.margins):
            return np.pad(masks, [*[(0, 0)] * (masks.ndim - 2), self.margins[:2], self.margins[2:]])
        return masks

    def size(self, size: tuple[int, int]) -> tuple[int, int]:
        """Return what becomes of a mask's height and width."""
        height, width = size[::-1] if self.swapped else size
        return height + sum(self.margins[:2]), width + sum(self.margins[2:])


def turn_between(steps: Array, mask: tuple[int, int], frame: tuple[int, int], *, exact: bool = False) -> Turn | None:
    """Return how a mask lies on a frame: over all of it at any resolution, or on some of its pixels. Else None.

    Args:
        steps: [2,3], from (column, row, 1) of the mask to column and row of the frame.
        mask: height and width of the mask.
        frame: those of the frame.
        exact: whether the mask's header can be trusted. If not, a mask of another size that begins in a corner may have
            been resized under a copied header: it keeps its size, which is then refused.
    """
    swapped = bool(abs(steps[0, 1]) > abs(steps[0, 0]))
    own = (1, 0) if swapped else (0, 1)  # the axis of the mask that runs along each axis of the frame
    lengths, wanted = mask[::-1], frame[::-1]
    if max(abs(steps[axis, own[1 - axis]]) * lengths[own[1 - axis]] for axis in range(2)) >= 1:
        return None
    margins, covers, on_pixels, cornered = [], True, True, True
    for axis in range(2):
        step, start, length = steps[axis, own[axis]], steps[axis, 2], lengths[own[axis]]
        low, high = sorted(start + step * end for end in (-0.5, length - 0.5))
        before, after = low + 0.5, wanted[axis] - 0.5 - high
        covers &= max(abs(before), abs(after)) <= max(1.0, abs(step)) / 2 + 0.01
        on_pixels &= abs(abs(step) - 1) * length < 0.25 and abs(before - round(before)) < 0.25
        cornered &= round(before if step > 0 else after) == 0
        margins.append((round(before), round(after)))
    mirrored, upside_down = (bool(steps[axis, own[axis]] < 0) for axis in range(2))
    if covers or (on_pixels and cornered and not exact):
        return Turn(swapped, mirrored, upside_down)
    if on_pixels and min(*margins[0], *margins[1]) >= 0:
        return Turn(swapped, mirrored, upside_down, (*margins[1], *margins[0]))
    return None
