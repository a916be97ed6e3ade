"""A 2D renderer of a dressed person: outlined limbs, shaded as cylinders, with clothes that move with the body.

Every body segment is a bone with an outline in front of and behind it (`BodySegment`). A pixel's position on its
segment determines its shading and texture. Segments are painted from far to near (painter's algorithm).
"""

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.appearance import TEXTURE_CELLS, PersonAppearance, make_cloth_textures
from medvid_standard.phantoms.body_segments import BodySegment, make_arm, make_leg, make_trunk
from medvid_standard.phantoms.gait_curves import Doubles, Joints

Floats = npt.NDArray[np.float32]
Real = npt.NDArray[np.floating[Any]]

_CELLS_PER_METRE = 100.0
_EDGE_BLUR_PX = 1.3  # width of the ramp at an outline: the blur of the lens


class _Bone(NamedTuple):
    """The straight line between two joints in the image: its start (column, row), its length, and its unit vector."""

    start: Doubles
    length_px: float
    unit_x: np.float32
    unit_y: np.float32

    @classmethod
    def between(cls, start: Doubles, end: Doubles) -> _Bone:
        length_px = max(float(np.hypot(*(end - start))), 1e-3)
        unit_x, unit_y = (end - start) / length_px
        return cls(start, length_px, np.float32(unit_x), np.float32(unit_y))

    def project_pixels(self, top: int, left: int, size: tuple[int, ...], direction: int) -> tuple[Real, Real]:
        """Return ``along`` and ``across_px`` (see `_BoneCoordinates`) of the pixel centres of a box."""
        height, width = size
        start_column, start_row = self.start
        dy = np.arange(height, dtype=np.float32)[:, None] + np.float32(top + 0.5 - start_row)
        dx = np.arange(width, dtype=np.float32) + np.float32(left + 0.5 - start_column)
        along = (dx * self.unit_x + dy * self.unit_y) / np.float32(self.length_px)
        across_px = np.float32(direction) * (dx * self.unit_y - dy * self.unit_x)
        return along, across_px


class _BoneCoordinates(NamedTuple):
    """The pixels of a box in the coordinates of a body segment; each array is [h, w].

    Attributes:
        along: the position along the bone, 0 at its start and 1 at its end.
        along_px: the same in pixels.
        across_px: the distance from the bone in pixels, positive to the front.
        frontness: the same relative to the outline, -1 at the back and 1 at the front.
        outside_px: the distance outside the outline in pixels, negative inside.
    """

    along: Real
    along_px: Real
    across_px: Real
    frontness: Real
    outside_px: Real


class Figure:
    """A person ready to be painted at one scale.

    Args:
        appearance: build and clothes.
        bulge: how far the thorax bulges backward, in body heights.
        scale: pixels per metre.
        direction: 1 walks to the right of the image, -1 to the left.
    """

    def __init__(self, appearance: PersonAppearance, bulge: float, scale: float, direction: int) -> None:
        self.appearance = appearance
        self.scale = scale
        self.direction = direction
        self.cloths = make_cloth_textures(appearance)
        near, far = ("right", "left") if direction > 0 else ("left", "right")
        neck, trunk, head = make_trunk(appearance, bulge)
        # Each segment with its brightness, from far to near: far limbs are in the shadow of the body.
        self.segments = (
            *((segment, 0.70) for segment in make_arm(appearance, far)),
            *((segment, 0.74) for segment in reversed(make_leg(appearance, far))),
            (neck, 0.9),
            *((segment, 1.0) for segment in reversed(make_leg(appearance, near))),
            (trunk, 1.0),
            (head, 1.0),
            *((segment, 1.04) for segment in make_arm(appearance, near)),
        )

    def paint(self, canvas: Floats, coverage: Floats, joints_px: Joints, frame: int) -> None:
        """Paint one frame over ``canvas`` [H, W, 3] in 0 to 1, and add its coverage to ``coverage`` [H, W].

        ``joints_px``: joints in pixels (column, row) [T, 2].
        """
        for segment, brightness in self.segments:
            self._paint_segment(
                canvas, coverage, segment, brightness, joints_px[segment.start][frame], joints_px[segment.end][frame]
            )

    def _paint_segment(
        self, canvas: Floats, coverage: Floats, segment: BodySegment, brightness: float, start: Doubles, end: Doubles
    ) -> None:
        """Alpha-blend one body segment, between two joints in pixels, into its bounding box on the canvas."""
        height_px = self.scale * self.appearance.height_m
        is_head = segment.detail == "head"
        is_foot = "heel" in segment.start
        widens_with_build = not is_head and not is_foot
        width_scale = height_px * (self.appearance.stout if widens_with_build else 1.0)
        row_slice, column_slice = _find_bounding_box(segment, width_scale, start, end)
        window = canvas[row_slice, column_slice]
        if window.size == 0:
            return

        bone = _Bone.between(start, end)
        along, across_px = bone.project_pixels(row_slice.start, column_slice.start, window.shape[:2], self.direction)
        pixels = _locate_on_segment(segment, along, across_px, bone.length_px, width_scale)

        alpha = np.clip(0.5 - pixels.outside_px / _EDGE_BLUR_PX, 0.0, 1.0).astype(np.float32)
        shade = brightness * _shade_cylinder(pixels.frontness, bone.unit_y)
        colour = self._look_up_colour(segment, pixels) * shade[..., None]
        window += (colour.astype(np.float32) - window) * alpha[..., None]
        window_coverage = coverage[row_slice, column_slice]
        window_coverage += (1.0 - window_coverage) * alpha

    def _look_up_colour(self, segment: BodySegment, pixels: _BoneCoordinates) -> Floats:
        """Return the unshaded colour of each pixel of a segment [..., 3], blending where two cloths meet."""
        cells_per_px = _CELLS_PER_METRE / self.scale
        row = np.floor(cells_per_px * pixels.along_px).astype(np.int64) % TEXTURE_CELLS
        column = np.floor(cells_per_px * pixels.across_px).astype(np.int64) % TEXTURE_CELLS
        # Cloths lie one after another along the bone, e.g. ((0.6, "shirt"), (9.0, "skin")): a sleeve that ends at 0.6.
        _, first_cloth = segment.cloths[0]
        colour: Floats = self.cloths[first_cloth][row, column]
        for (border, _), (_, next_cloth) in pairwise(segment.cloths):
            beyond_border = np.clip((pixels.along - border) * 24.0 + 0.5, 0.0, 1.0)[..., None]
            colour = colour + (self.cloths[next_cloth][row, column] - colour) * beyond_border
        if segment.detail == "head":
            return self._add_face(colour, pixels.along, pixels.frontness)
        return colour

    def _add_face(self, colour: Floats, along: Real, frontness: Real) -> Floats:
        """Add hair, ear, eye, brow and mouth to a head in profile. ``along`` is 0 at the crown and 1 at the chin."""
        appearance = self.appearance
        hairline = _compute_hairline(along, appearance.long_hair)
        hair = np.clip((hairline - frontness) * 5.0, 0.0, 1.0)

        def draw_blob(centre: tuple[float, float], radii: tuple[float, float]) -> Real:
            """Return a Gaussian blob; both arguments are (along, frontness)."""
            along_offset = (along - centre[0]) / radii[0]
            front_offset = (frontness - centre[1]) / radii[1]
            return np.asarray(np.exp(-(along_offset**2) - front_offset**2))

        ear = draw_blob(centre=(0.56, -0.02), radii=(0.08, 0.13)) * 1.3
        eye = draw_blob(centre=(0.5, 0.68), radii=(0.035, 0.11))
        brow = draw_blob(centre=(0.42, 0.7), radii=(0.025, 0.18))
        mouth = draw_blob(centre=(0.83, 0.85), radii=(0.025, 0.16))
        with_hair = colour + (np.asarray(appearance.hair) - colour) * hair[..., None]
        face = with_hair + (0.88 * np.asarray(appearance.skin) - with_hair) * np.clip(ear, 0.0, 1.0)[..., None]
        brightness = 1.0 - 0.8 * eye - 0.4 * brow - 0.45 * mouth
        return np.asarray(face * brightness[..., None], dtype=np.float32)


def _compute_hairline(along: Real, has_long_hair: bool) -> Real:
    """Return the frontness behind which hair covers the head. It recedes from the forehead to the neck."""
    at_forehead = 0.95 - 1.1 * np.maximum(along - 0.12, 0.0)
    below_temple = 0.12 - 1.1 * (along - 0.34)
    hairline = np.maximum(np.where(along < 0.34, at_forehead, below_temple), -0.22)
    hair_end = 1.2 if has_long_hair else 0.66
    behind_the_head = -2.0  # so no hair at all
    return np.where(along > hair_end, behind_the_head, hairline)


def _shade_cylinder(frontness: Real, bone_unit_y: np.float32) -> Real:
    """Return the brightness of a cylinder that is lit from above and ahead: darker towards its outline."""
    facing_camera = np.sqrt(1.0 - 0.92 * frontness**2)
    front_light = 0.06 * frontness * (bone_unit_y + 0.3)
    return np.asarray(0.66 + 0.34 * facing_camera + front_light)


def _find_bounding_box(segment: BodySegment, width_scale: float, start: Doubles, end: Doubles) -> tuple[slice, slice]:
    """Return the rows and columns that a segment may cover. ``width_scale`` converts its outline to pixels."""
    max_width = max(*segment.front, *segment.back) + max(map(abs, segment.bow), default=0.0)
    margin_px = width_scale * max_width + 2.0
    left, top = np.minimum(start, end) - margin_px
    right, bottom = np.maximum(start, end) + margin_px
    return slice(max(int(top), 0), int(bottom) + 1), slice(max(int(left), 0), int(right) + 1)


def _locate_on_segment(
    segment: BodySegment, along: Real, across_px: Real, length_px: float, width_scale: float
) -> _BoneCoordinates:
    """Relate pixels to a segment's outline, given their positions along and across the straight bone."""
    nearest_along = np.clip(along, segment.along[0], segment.along[-1])
    bow_px = np.interp(nearest_along, segment.along, segment.bow) * width_scale if segment.bow else 0.0
    across_px = across_px - bow_px
    width_px = width_scale * np.where(
        across_px > 0,
        np.interp(nearest_along, segment.along, segment.front),
        np.interp(nearest_along, segment.along, segment.back),
    )
    beyond_end_px = (along - nearest_along) * length_px
    return _BoneCoordinates(
        along=along,
        along_px=along * length_px,
        across_px=across_px,
        frontness=np.clip(across_px / np.maximum(width_px, 1e-3), -1.0, 1.0),
        outside_px=np.hypot(across_px, beyond_end_px) - width_px,
    )


def project_joints(
    joints: Joints, height_m: float, scale: float, direction: int, origin: tuple[float, float]
) -> Joints:
    """Turn joints in body heights [T, 2] into pixels (column, row); ``origin``: pixel of x = 0 on the ground.

    The far foot is a little higher in the image, as the camera looks down on the floor.
    """
    far = "left" if direction > 0 else "right"
    raised = {f"{far}_{name}": 0.014 for name in ("ankle", "heel", "ball", "toe")} | {f"{far}_knee": 0.006}
    height_px = scale * height_m
    origin_column, ground_row = origin
    projected = {}
    for name, position in joints.items():
        columns = origin_column + direction * height_px * position[:, 0]
        rows = ground_row - height_px * (position[:, 1] + raised.get(name, 0.0))
        projected[name] = np.stack([columns, rows], -1)
    return projected
