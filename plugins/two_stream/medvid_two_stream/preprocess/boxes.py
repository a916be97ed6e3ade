"""Geometry of people's bounding boxes, and a square crop window that follows one person smoothly.

A box is x1, y1, x2, y2: the positions of its edges in pixels.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from PIL import Image

from medvid_core.arrays import Array

Boxes = npt.NDArray[np.float64]

MIN_MATCH_IOU = 0.3
"""The smallest intersection over union at which a network's detection matches the tracked person's box."""

_MARGIN = 0.08  # on either side of the person, as a fraction of the person's height
_POSITION_SIGMA_S = 0.2  # the body and its box sway, and the crop window must not
_SIZE_SIGMA_S = 0.8


def compute_iou(a: Boxes, b: Boxes) -> Boxes:
    """Return the intersection over union of boxes [N,4] and [M,4], [N,M]."""
    intersection = _compute_intersection(a, b)
    iou: Boxes = intersection / np.maximum(compute_areas(a)[:, None] + compute_areas(b)[None] - intersection, 1e-9)
    return iou


def compute_containment(a: Boxes, b: Boxes) -> Boxes:
    """Return the fraction of each box [N,4] that lies within each box [M,4], as [N,M]."""
    fractions: Boxes = _compute_intersection(a, b) / np.maximum(compute_areas(a)[:, None], 1e-9)
    return fractions


def _compute_intersection(a: Boxes, b: Boxes) -> Boxes:
    low = np.maximum(a[:, None, :2], b[None, :, :2])
    high = np.minimum(a[:, None, 2:], b[None, :, 2:])
    intersection: Boxes = np.prod(np.clip(high - low, 0, None), axis=-1)
    return intersection


def compute_areas(boxes: Boxes) -> Boxes:
    """Return the areas [N] of boxes [N,4]."""
    box_areas: Boxes = np.prod(boxes[:, 2:] - boxes[:, :2], axis=-1)
    return box_areas


def compute_centres(boxes: Boxes) -> Boxes:
    """Return the centres [N,2], x and y, of boxes [N,4]."""
    box_centres: Boxes = (boxes[:, :2] + boxes[:, 2:]) / 2
    return box_centres


def map_boxes_to_crops(person_details: Mapping[str, Any], size: int) -> Boxes:
    """Return the tracked boxes [N,4] in pixels of the square crops, given the details of the step ``person``."""
    boxes = np.array(person_details["boxes"])
    squares = np.array(person_details["squares"])
    scale = size / (squares[:, 2:3] - squares[:, :1])
    cropped_boxes: Boxes = (boxes - np.tile(squares[:, :2], 2)) * scale
    return cropped_boxes


def smooth_squares(boxes: Boxes, step_s: float) -> Boxes:
    """Return squares [N,4] that follow boxes [N,4] without jitter.

    After a median over five frames, which removes single wrong boxes, centre and size are smoothed symmetrically in
    time, so without delay. Steady motion is preserved up to both ends.

    Args:
        boxes: boxes of one person in successive frames.
        step_s: time between them in seconds.
    """
    sides = np.maximum(boxes[:, 3] - boxes[:, 1], boxes[:, 2] - boxes[:, 0]) * (1 + 2 * _MARGIN)
    box_centres = compute_centres(boxes)
    x = _smooth(_filter_median(box_centres[:, 0]), _POSITION_SIGMA_S / step_s)
    y = _smooth(_filter_median(box_centres[:, 1]), _POSITION_SIGMA_S / step_s)
    half = _smooth(_filter_median(sides), _SIZE_SIGMA_S / step_s) / 2
    return np.stack([x - half, y - half, x + half, y + half], axis=1)


def _filter_median(values: Boxes) -> Boxes:
    """Median over five values; the two values at either end stay unchanged."""
    filtered = values.copy()
    if len(values) >= 5:
        filtered[2:-2] = np.median(np.lib.stride_tricks.sliding_window_view(values, 5), axis=-1)
    return filtered


def _smooth(values: Boxes, sigma: float) -> Boxes:
    """Smooth values by local linear regression with Gaussian weights. ``sigma`` is in samples."""
    radius = int(np.ceil(4 * sigma))
    smoothed = np.empty_like(values)
    for index in range(len(values)):
        start = max(0, index - radius)
        stop = min(len(values), index + radius + 1)
        offsets = np.arange(start, stop) - index
        weights = np.exp(-0.5 * (offsets / sigma) ** 2)
        weights /= weights.sum()
        mean_offset = weights @ offsets
        mean_value = weights @ values[start:stop]
        variance = weights @ (offsets - mean_offset) ** 2
        slope = weights @ ((offsets - mean_offset) * values[start:stop]) / variance if variance > 0 else 0.0
        smoothed[index] = mean_value - slope * mean_offset
    return smoothed


def crop(image: Array, square: Boxes, size: int) -> Array:
    """Cut a square out of an image, uint8 [size,size] or [size,size,3], black outside the image.

    The square need not lie on whole pixels: rounding would make the person jitter.
    """
    # Copy only the region that the resampling filter reads.
    filter_radius = (square[2] - square[0]) / size + 2
    start = np.clip(square[:2] - filter_radius, 0, np.subtract(image.shape[1::-1], 1)).astype(int)
    stop = np.maximum(square[2:] + filter_radius + 1, start + 1).astype(int)
    image = image[start[1] : stop[1], start[0] : stop[0]]
    square = square - np.tile(start, 2)
    # Pad with black where the square extends beyond the image.
    height, width = image.shape[:2]
    left = int(np.floor(min(0.0, square[0])))
    top = int(np.floor(min(0.0, square[1])))
    right = int(np.ceil(max(width, square[2])))
    bottom = int(np.ceil(max(height, square[3])))
    channel_padding = [(0, 0)] * (image.ndim - 2)
    padding = [(-top, bottom - height), (-left, right - width), *channel_padding]
    padded = np.pad(image, padding) if any(sum(pair) for pair in padding) else image
    x1, y1, x2, y2 = (float(edge) for edge in square)
    return np.asarray(
        Image.fromarray(padded).resize(
            (size, size), Image.Resampling.BILINEAR, box=(x1 - left, y1 - top, x2 - left, y2 - top)
        )
    )
