"""Anatomical augmentations that imitate other operators and diseases: deformations, probe movements and effusions.

Each class holds the parameters of one augmentation, and follows the protocol `changes.Change`.

A "structure" is one class of the masks, such as the left ventricle. It is located in the union of its masks over the
clip, so all frames get the same deformation, and the motion between them is kept.

    Deformation, Contraction   shrink or enlarge a structure, in the frames and the masks
    FindSector, RefillSector   run before and after a movement, so that the anatomy moves within a fixed sector
    MarkRegion                 prepares the search for that sector on a GPU
    Effusion                   darkens a band around the structures

Frames and masks have the axes [N,T,C,H,W]: clips, frames, channels, height and width. ``ops`` holds the image
operations of the CPU or the GPU, and ``ops.xp`` is its array library.
"""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.augmenting import on_host
from medvid.media.augmenting.changes import CLIP_AXES, ImageOperations, Pixels, Random, Values, sample_grid
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

_NO_LABEL = -1
"""The label of a deformation whose masks show no structure. Only its elastic deformation is applied."""


class Deformation(NamedTuple):
    """Shrinks or enlarges one structure of the masks among its surroundings, and adds a slight elastic deformation.

    A cavity that shrinks gets a thicker wall, as in hypertrophy, and one that grows gets a thinner wall.

    Attributes:
        grids: coarse random displacement fields for rows and for columns, [2,4,4].
        label: the class of the structure.
        strengths: how much it shrinks in height and in width, [2,1,1].
    """

    grids: Values
    label: Values
    strengths: Values

    @staticmethod
    def sample(labels: Sequence[int], random: Random) -> Deformation:
        """Sample the parameters for a structure chosen at random from ``labels``."""
        grids = sample_grid(4, random, 2)
        label = _sample_label(labels, random)
        if label == _NO_LABEL:
            return Deformation(grids, label, np.zeros((2, 1, 1)))
        shrinkage = random.uniform(-0.3, 0.9)  # a negative one enlarges
        axis_factors = random.uniform(0.5, 1.2, (2, 1, 1))
        return Deformation(grids, label, strengths=shrinkage * axis_factors)

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        rows, columns = _locate_structure(pixels, self.label, ops)
        # A Gaussian window around the centroid, a little wider than the structure, confines the change to it.
        row_weights, column_weights = (
            ops.xp.exp(-0.5 * (axis.offsets / (1 + 1.6 * axis.deviation)) ** 2) for axis in (rows, columns)
        )
        radial_gains = self.strengths * (row_weights * column_weights)
        return _apply_deformation(pixels, self.grids, (rows, columns), radial_gains, ops)


class Contraction(NamedTuple):
    """A deformation that imitates a heartbeat: a cavity shrinks or grows, and the tissue around it follows.

    Attributes:
        grids: see `Deformation`.
        label: the class of the structure.
        width: the fraction of its width that the structure keeps. Above 1, it grows.
        strengths: the fraction of that change that is applied in height and in width, [2,1,1].
    """

    grids: Values
    label: Values
    width: Values
    strengths: Values

    @staticmethod
    def sample(labels: Sequence[int], max_width_loss: float, random: Random) -> Contraction:
        """Sample the parameters for a random one of ``labels``. It loses up to ``max_width_loss`` of its width."""
        grids = sample_grid(4, random, 2)
        label = _sample_label(labels, random)
        if label == _NO_LABEL:
            return Contraction(grids, label, 1.0, np.zeros((2, 1, 1)))
        width = random.uniform(1 - max_width_loss, 1.2)
        return Contraction(grids, label, width, strengths=random.uniform(0.7, 1.0, (2, 1, 1)))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips. The tissue next to the cavity keeps its area, as muscle does."""
        rows, columns = _locate_structure(pixels, self.label, ops)
        # Model the structure as an ellipse of radius 1, whose semi-axes are about two standard deviations. The ring at
        # radius r is fetched from radius sqrt(r² + lost area), which keeps the area between rings. Inside the new
        # cavity, r is clamped to ``width``, so that the cavity is scaled uniformly.
        row_radii, column_radii = (axis.offsets / (0.5 + 2 * axis.deviation) for axis in (rows, columns))
        radii = ops.xp.maximum(ops.xp.sqrt(row_radii**2 + column_radii**2), self.width)
        lost_area = (1 - self.width**2) * ops.xp.exp(-0.5 * (radii - self.width) ** 2)  # further out, it fades
        stretch = ops.xp.sqrt(1 + lost_area / radii**2)
        return _apply_deformation(pixels, self.grids, (rows, columns), self.strengths * (stretch - 1), ops)


class _AxisStatistics(NamedTuple):
    """A structure's position along the rows or the columns of each clip.

    Attributes:
        indices: the pixel coordinates along this axis.
        offsets: these coordinates minus that of the structure's centroid.
        deviation: the standard deviation of the structure's pixels along this axis.
        is_present: whether the clip shows the structure at all.
    """

    indices: Values
    offsets: Values
    deviation: Values
    is_present: Values


def list_labels(masks: Array) -> list[int]:
    """Return the classes that uint8 masks [T,H,W] show, without the background."""
    image = masks.reshape(-1, masks.shape[-1])
    counts = cv2.calcHist([image], channels=[0], mask=None, histSize=[256], ranges=[0, 256]).ravel()
    labels: list[int] = (1 + np.flatnonzero(counts[1:UNLABELLED])).tolist()
    return labels


def _sample_label(labels: Sequence[int], random: Random) -> int:
    return labels[int(random.integers(len(labels)))] if labels else _NO_LABEL


def _locate_structure(pixels: Pixels, label: Values, ops: ImageOperations) -> tuple[_AxisStatistics, _AxisStatistics]:
    """Return the statistics of a class along rows and columns, over the union of its masks in each clip."""
    is_inside = ops.to_float((pixels.masks == label).any(axis=1, keepdims=True))
    height, width = pixels.size

    def describe(indices: Values, counts: Values) -> _AxisStatistics:
        area = counts.sum(axis=CLIP_AXES, keepdims=True)
        weights = counts / area.clip(1)
        offsets = indices - (weights * indices).sum(axis=CLIP_AXES, keepdims=True)
        variance = (weights * offsets**2).sum(axis=CLIP_AXES, keepdims=True)
        return _AxisStatistics(indices, offsets, ops.xp.sqrt(variance), area > 0)

    rows = describe(ops.count_to(height, label)[:, None], is_inside.sum(axis=4, keepdims=True))
    columns = describe(ops.count_to(width, label), is_inside.sum(axis=3, keepdims=True))
    return rows, columns


def _apply_deformation(
    pixels: Pixels,
    grids: Values,
    axes: tuple[_AxisStatistics, _AxisStatistics],
    radial_gains: Values,
    ops: ImageOperations,
) -> Pixels:
    """Apply the elastic field ``grids``, and pull pixels towards the structure.

    Each pixel is sampled from further away from the centroid, by the fraction ``radial_gains`` [N,1,2,H,W] of its
    offset. A positive gain therefore shrinks the structure.
    """
    fields = ops.enlarge(grids, pixels.size)
    source_coordinates = []
    for axis_index, (axis, side) in enumerate(zip(axes, pixels.size, strict=True)):
        channel = slice(axis_index, axis_index + 1)
        # The elastic field moves pixels by about 2 % of the side. A clip without the structure gets only that.
        elastic_shifts = 0.02 * side * fields[:, :, channel]
        radial_shifts = axis.offsets * axis.is_present * radial_gains[:, :, channel]
        shifts = elastic_shifts + radial_shifts
        # Limit the shift smoothly, so that nothing is sampled from outside the frame.
        max_shift = 0.7 * (ops.xp.minimum(axis.indices, side - 1 - axis.indices) + 0.1)
        source_coordinates.append(axis.indices + max_shift * ops.xp.tanh(shifts / max_shift))
    return ops.remap(pixels, *source_coordinates)


class MarkRegion(NamedTuple):
    """Carries the imaged area of a clip, its largest non-black connected component, from the CPU to the GPU.

    It changes no pixel. Connected components are slow to find on a GPU, so this is done beforehand.

    The region is transformed with the frames, and `ImageOperations.find_lit_pixels` looks only inside it.
    """

    region: Values

    @staticmethod
    def find(frames: Array) -> MarkRegion:
        """Return the region of frames [T,C,H,W], with a margin for what interpolation adds."""
        is_lit = on_host.find_lit_pixels(Pixels(frames[None]))[0, 0, 0]
        return MarkRegion(cv2.dilate(is_lit.view(np.uint8), np.ones((3, 3), np.uint8)))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the clips with the region."""
        return pixels._replace(region=self.region)


class FindSector(NamedTuple):
    """Stores the mask of the ultrasound sector before a movement, scaled horizontally by the factor ``width``."""

    width: Values

    @staticmethod
    def sample(random: Random) -> FindSector:
        """Sample the width."""
        return FindSector(random.uniform(0.75, 1.15))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the clips with their sector."""
        is_lit = ops.find_lit_pixels(pixels).view(ops.xp.uint8)
        return pixels._replace(sector=ops.squeeze_columns(is_lit, self.width))


class RefillSector(NamedTuple):
    """Masks the moved frames with the sector that `FindSector` has stored.

    This is what another depth or another tilt of the probe does: the anatomy moves, and the sector stays. Where the
    moved frames show nothing, the sector is filled with speckle, which is background.
    """

    coarse_grid: Values
    fine_grid: Values

    @staticmethod
    def sample(size: tuple[int, int], random: Random) -> RefillSector:
        """Sample the speckle."""
        return RefillSector(sample_grid(9, random), sample_grid(max(size) // 2, random))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        has_content = ops.erode(ops.find_lit_pixels(pixels))
        speckle = self._synthesise_speckle(pixels, has_content, ops)
        frames = ops.xp.where(has_content, pixels.frames, speckle) * pixels.sector

        # In annotated frames, the empty areas that the movement has marked as unlabelled become background.
        is_unlabelled = pixels.masks == UNLABELLED
        has_labels = ~is_unlabelled.all(axis=(3, 4), keepdims=True)
        masks = ops.xp.where(has_labels & is_unlabelled & ~has_content, 0, pixels.masks)
        # Some data sets outline structures beyond the sector. What the sector now hides becomes unlabelled.
        is_hidden = (pixels.sector == 0) & (masks > 0)
        return pixels._replace(frames=frames, masks=ops.xp.where(is_hidden, UNLABELLED, masks))

    def _synthesise_speckle(self, pixels: Pixels, has_content: Values, ops: ImageOperations) -> Values:
        """Return log-normal speckle with the brightness of the nearby content, as uint8 [N,1,1,H,W]."""
        frames = pixels.frames
        weights = ops.to_float(has_content)
        sigma = 0.04 * max(pixels.size)
        radius = round(8 * sigma + 1) // 2  # four standard deviations
        kernel = ops.make_gaussian(sigma, radius, frames)
        clip_mean = ops.to_float(frames).mean(axis=CLIP_AXES, keepdims=True)
        # A normalised convolution of the first frame, which falls back to the clip's mean far from any content.
        fallback_weight = 0.01
        weighted_sum = ops.blur(frames[:, :1, :1] * weights, kernel) + fallback_weight * clip_mean
        local_mean = weighted_sum / (ops.blur(weights, kernel) + fallback_weight)
        texture = ops.enlarge(0.35 * self.coarse_grid, pixels.size) + ops.enlarge(0.15 * self.fine_grid, pixels.size)
        return ops.to_bytes(local_mean * ops.xp.exp(texture))


class Effusion(NamedTuple):
    """Darkens parts of a band around the structures of the masks, as fluid does in ultrasound.

    Attributes:
        gap: the distance of the band from the structures, as a fraction of the longer side.
        width_grid: a coarse random field that varies the band's width.
        darkness: the fraction of the intensity that is removed.
    """

    gap: Values
    width_grid: Values
    darkness: Values

    @staticmethod
    def sample(random: Random) -> Effusion:
        """Sample the parameters."""
        return Effusion(random.uniform(0, 0.03), sample_grid(3, random), random.uniform(0.5, 0.9))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        is_outside = ((pixels.masks == 0) | (pixels.masks == UNLABELLED)).all(axis=1, keepdims=True)
        distance = ops.measure_distance(is_outside) / max(pixels.size) - self.gap
        width = 0.06 * (1 + ops.enlarge(self.width_grid, pixels.size))
        # 1 where 0 < distance < width, with soft edges that are 1/60 of the longer side wide.
        band = (60 * ops.xp.minimum(distance, width - distance)).clip(0, 1)
        return pixels._replace(frames=ops.to_bytes(pixels.frames * (1 - self.darkness * band)))
