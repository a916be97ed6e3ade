"""Geometry and morphology of binary masks [H,W]. Costly steps are restricted to the mask's bounding box."""

import cv2
import numpy as np

from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.box import Box

CROSS = cv2.getStructuringElement(cv2.MORPH_CROSS, (3, 3))
"""A pixel with its four neighbours."""


def find_box(mask: Bools, margin: int = 0) -> Box:
    """Return the bounding box of a mask, with a margin that is clipped to the frame."""
    left, top, width, height = cv2.boundingRect(mask.view(np.uint8))
    bottom = min(mask.shape[0], top + height + margin)
    right = min(mask.shape[1], left + width + margin)
    top = max(0, top - margin)
    left = max(0, left - margin)
    return Box(top, left, bottom - top, right - left)


def keep_largest_component(mask: Bools) -> Bools:
    """Return the largest 8-connected component of a mask."""
    box = find_box(mask, margin=1)
    inside = box.cut(mask)
    count, components = cv2.connectedComponents(inside.view(np.uint8))
    if count <= 2:  # the background is one of them
        return mask
    labels = components[inside].astype(int)
    areas = np.bincount(labels)
    largest = np.zeros(mask.shape, bool)
    box.cut(largest)[:] = components == labels[areas[labels].argmax()]  # on a tie, the one that begins highest
    return largest


def fill_holes(mask: Bools) -> Bools:
    """Return a mask with its holes filled."""
    box = find_box(mask, margin=1)
    flooded = cv2.copyMakeBorder(box.cut(mask).view(np.uint8), 1, 1, 1, 1, cv2.BORDER_CONSTANT)
    cv2.floodFill(flooded, None, (0, 0), (2,))
    filled = np.zeros(mask.shape, bool)
    box.cut(filled)[:] = flooded[1:-1, 1:-1] != 2
    return filled


def dilate_mask(mask: Bools, steps: int) -> Bools:
    """Dilate a mask by ``steps`` pixels in city-block distance."""
    return cv2.dilate(mask.view(np.uint8), CROSS, iterations=steps).view(bool)


def list_pixels(mask: Bools) -> Integers:
    """Return the rows and columns [N,2] of a structure, row by row, as ``np.argwhere`` does more slowly."""
    return np.column_stack(np.divmod(np.flatnonzero(mask), mask.shape[1]))


def list_rim(mask: Bools) -> Integers:
    """Return those of `list_pixels` that border on the background or on the edge of the frame."""
    box = find_box(mask, margin=1)
    inside = box.cut(mask)
    core = cv2.erode(inside.view(np.uint8), CROSS, borderType=cv2.BORDER_CONSTANT, borderValue=(0,)).view(bool)
    return list_pixels(inside & ~core) + box[:2]


def measure_moments(mask: Bools, pixel: tuple[float, float]) -> tuple[Floats, Floats]:
    """Return the mean [2] and the covariance [2,2] of a structure's pixels, in the unit of their height and width."""
    box = find_box(mask)
    moments = cv2.moments(box.cut(mask).view(np.uint8))
    area = moments["m00"]
    centre = (np.array([moments["m01"], moments["m10"]]) + np.multiply(box[:2], area)) / area
    covariance = np.array([[moments["mu02"], moments["mu11"]], [moments["mu11"], moments["mu20"]]]) / area
    return centre * pixel, covariance * np.outer(pixel, pixel)
