"""Anatomical augmentations that imitate diseases: deformations and effusions.

Each class holds the parameters of one augmentation, and follows the protocol `changes.ClipAugmentation`.

A "structure" is one class of the masks, such as the left ventricle. It is located in the union of its masks over the
clip, so all frames get the same deformation, and the motion between them is kept.

    Deformation, Contraction   shrink or enlarge a structure, in the frames and the masks
    Effusion                   darkens a band around the structures

Frames and masks have the axes [N,T,C,H,W]: clips, frames, channels, height and width. ``ops`` holds the image
operations of the CPU or the GPU, and ``ops.xp`` is its array library.
"""

from collections.abc import Sequence
from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.augmenting.changes import CLIP_AXES, ImageOperations, Pixels, Random, Values, sample_grid
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

_NO_LABEL = -1
"""The label of a deformation whose masks show no structure. Only its elastic deformation is applied."""


class Deformation(NamedTuple):
    """Shrinks or enlarges one structure of the masks among its surroundings, and adds a slight elastic deformation.

    A cavity that shrinks gets a thicker wall, as in hypertrophy, and one that grows gets a thinner wall.

    Attributes:
        elastic_grids: coarse random displacement fields for rows and for columns, [2,4,4].
        label: the class of the structure.
        strengths: how much it shrinks in height and in width, [2,1,1].
    """

    elastic_grids: Values
    label: Values
    strengths: Values

    @staticmethod
    def sample(labels: Sequence[int], random: Random) -> Deformation:
        """Sample the parameters for a structure chosen at random from ``labels``."""
        elastic_grids = sample_grid(4, random, num_grids=2)
        label = _sample_label(labels, random)
        if label == _NO_LABEL:
            return Deformation(elastic_grids, label, strengths=np.zeros((2, 1, 1)))
        shrinkage = random.uniform(-0.3, 0.9)  # a negative one enlarges
        axis_factors = random.uniform(0.5, 1.2, (2, 1, 1))
        return Deformation(elastic_grids, label, strengths=shrinkage * axis_factors)

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        rows, columns = _locate_structure(pixels, self.label, ops)
        # A Gaussian window around the centroid, a little wider than the structure, confines the change to it.
        row_weights = ops.xp.exp(-0.5 * (rows.offsets / (1 + 1.6 * rows.std)) ** 2)
        column_weights = ops.xp.exp(-0.5 * (columns.offsets / (1 + 1.6 * columns.std)) ** 2)
        radial_gains = self.strengths * (row_weights * column_weights)
        return _apply_deformation(pixels, self.elastic_grids, (rows, columns), radial_gains, ops)


class Contraction(NamedTuple):
    """A deformation that imitates a heartbeat: a cavity shrinks or grows, and the tissue around it follows.

    Attributes:
        elastic_grids: see `Deformation`.
        label: the class of the structure.
        width_factor: the fraction of its width that the structure keeps. Above 1, it grows.
        strengths: the fraction of that change that is applied in height and in width, [2,1,1].
    """

    elastic_grids: Values
    label: Values
    width_factor: Values
    strengths: Values

    @staticmethod
    def sample(labels: Sequence[int], max_width_loss: float, random: Random) -> Contraction:
        """Sample the parameters for a random one of ``labels``. It loses up to ``max_width_loss`` of its width."""
        elastic_grids = sample_grid(4, random, num_grids=2)
        label = _sample_label(labels, random)
        if label == _NO_LABEL:
            return Contraction(elastic_grids, label, width_factor=1.0, strengths=np.zeros((2, 1, 1)))
        width_factor = random.uniform(1 - max_width_loss, 1.2)
        return Contraction(elastic_grids, label, width_factor, strengths=random.uniform(0.7, 1.0, (2, 1, 1)))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips. The tissue next to the cavity keeps its area, as muscle does."""
        rows, columns = _locate_structure(pixels, self.label, ops)
        # Model the structure as an ellipse whose semi-axes are about two standard deviations. In these units, the
        # cavity has the radius 1 before the change, and ``new_radius`` after it. Areas are in units of π.
        new_radius = self.width_factor
        row_radii = rows.offsets / (0.5 + 2 * rows.std)
        column_radii = columns.offsets / (0.5 + 2 * columns.std)
        # All pixels inside the new cavity get the same radius, so that it is scaled uniformly.
        radii = ops.xp.maximum(ops.xp.sqrt(row_radii**2 + column_radii**2), new_radius)
        fade_with_distance = ops.xp.exp(-0.5 * (radii - new_radius) ** 2)
        lost_area = (1 - new_radius**2) * fade_with_distance
        # A pixel at radius r is sampled from radius sqrt(r² + lost area). That keeps the area between any two rings.
        stretch = ops.xp.sqrt(1 + lost_area / radii**2)
        return _apply_deformation(pixels, self.elastic_grids, (rows, columns), self.strengths * (stretch - 1), ops)


class _AxisStatistics(NamedTuple):
    """A structure's position along the rows or the columns of each clip.

    Attributes:
        indices: the pixel coordinates along this axis: [H,1] for rows, and [W] for columns.
        offsets: these coordinates minus that of the structure's centroid.
        std: the standard deviation of the structure's pixels along this axis.
        is_present: whether the clip shows the structure at all.
    """

    indices: Values
    offsets: Values
    std: Values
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
    row_indices = ops.arange(height, like=label)[:, None]
    column_indices = ops.arange(width, like=label)
    rows = _compute_statistics(row_indices, is_inside.sum(axis=4, keepdims=True), ops)
    columns = _compute_statistics(column_indices, is_inside.sum(axis=3, keepdims=True), ops)
    return rows, columns


def _compute_statistics(indices: Values, pixel_counts: Values, ops: ImageOperations) -> _AxisStatistics:
    """Return the statistics along one axis, given the number of the structure's pixels at each index."""
    area = pixel_counts.sum(axis=CLIP_AXES, keepdims=True)
    weights = pixel_counts / area.clip(1)
    centroid = (weights * indices).sum(axis=CLIP_AXES, keepdims=True)
    offsets = indices - centroid
    variance = (weights * offsets**2).sum(axis=CLIP_AXES, keepdims=True)
    return _AxisStatistics(indices, offsets, std=ops.xp.sqrt(variance), is_present=area > 0)


def _apply_deformation(
    pixels: Pixels,
    elastic_grids: Values,
    axes: tuple[_AxisStatistics, _AxisStatistics],
    radial_gains: Values,
    ops: ImageOperations,
) -> Pixels:
    """Apply the elastic field ``elastic_grids``, and pull pixels towards the structure.

    Each pixel is sampled from further away from the centroid, by the fraction ``radial_gains`` [N,1,2,H,W] of its
    offset. A positive gain therefore shrinks the structure.
    """
    fields = ops.enlarge(elastic_grids, pixels.size)
    source_coordinates = []
    for axis_index, (axis, side) in enumerate(zip(axes, pixels.size, strict=True)):
        channel = slice(axis_index, axis_index + 1)
        # The elastic field moves pixels by about 2 % of the side. A clip without the structure gets only that.
        elastic_shifts = 0.02 * side * fields[:, :, channel]
        radial_shifts = axis.offsets * axis.is_present * radial_gains[:, :, channel]
        shifts = elastic_shifts + radial_shifts
        # Limit the shift smoothly, so that nothing is sampled from outside the frame.
        distance_to_border = ops.xp.minimum(axis.indices, side - 1 - axis.indices)
        max_shift = 0.7 * (distance_to_border + 0.1)
        source_coordinates.append(axis.indices + max_shift * ops.xp.tanh(shifts / max_shift))
    return ops.remap(pixels, *source_coordinates)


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
        return Effusion(
            gap=random.uniform(0, 0.03), width_grid=sample_grid(3, random), darkness=random.uniform(0.5, 0.9)
        )

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        is_outside = ((pixels.masks == 0) | (pixels.masks == UNLABELLED)).all(axis=1, keepdims=True)
        distance = ops.measure_distance(is_outside) / max(pixels.size) - self.gap
        width = 0.06 * (1 + ops.enlarge(self.width_grid, pixels.size))
        # 1 where 0 < distance < width, with soft edges that are 1/60 of the longer side wide.
        band = (60 * ops.xp.minimum(distance, width - distance)).clip(0, 1)
        return pixels._replace(frames=ops.to_bytes(pixels.frames * (1 - self.darkness * band)))
