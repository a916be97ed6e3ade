"""The image operations of `changes.ImageOperations` for one clip on the CPU, in NumPy and OpenCV.

Arrays have the axes [N,T,C,H,W] with N = 1. OpenCV is called plane by plane, so that it starts no threads.
"""

import sys
from collections.abc import Callable
from typing import cast

import cv2
import numpy as np

from medvid.media.augmenting.changes import (
    MAX_BLACK_LEVEL,
    ClipAugmentation,
    ImageOperations,
    Pixels,
    choose_dtype,
    pad_shape,
)
from medvid_core.arrays import Array, Bools

xp = np


def apply_change(change: ClipAugmentation, pixels: Pixels) -> Pixels:
    """Apply an augmentation to the pixels of one clip. This module itself serves as its `ImageOperations`."""
    stacked = [np.asarray(value, choose_dtype(value)).reshape(1, *pad_shape(value)) for value in change]
    return type(change)(*stacked).apply(pixels, cast(ImageOperations, sys.modules[__name__]))


def to_float(values: Array) -> Array:
    """Return the values as float32."""
    return values.astype(np.float32)


def to_bytes(values: Array) -> Array:
    """Round the values, and clip them to uint8."""
    return np.asarray(np.clip(values + 0.5, 0, 255), np.uint8)


def arange(end: int, like: Array) -> Array:
    """Return 0 to ``end - 1`` as float32, on the device of another array."""
    return np.arange(end, dtype=np.float32)


def enlarge(grids: Array, size: tuple[int, int]) -> Array:
    """Resize float planes bicubically."""
    return map_planes(lambda grid: cv2.resize(grid, size[::-1], interpolation=cv2.INTER_CUBIC), grids)


def look_up(frames: Array, tables: Array) -> Array:
    """Replace each level by its entry in the table of its clip or frame, [N,1 or T,1,1,256]."""
    changed = np.empty(frames.shape, tables.dtype)
    width = frames.shape[-1]
    for frame, table, result in zip(frames[0], _repeat_for_frames(tables, frames), changed[0], strict=True):
        cv2.LUT(frame.reshape(-1, width), table, result.reshape(-1, width))
    return changed


def mix_channels(frames: Array, matrices: Array) -> Array:
    """Multiply the colour of each pixel by the matrix of its clip or frame, [N,1 or T,1,3,3]."""
    changed = np.empty(frames.shape, frames.dtype)
    for frame, matrix, result in zip(frames[0], _repeat_for_frames(matrices, frames), changed[0], strict=True):
        cv2.split(cv2.transform(cv2.merge(list(frame)), matrix), list(result))
    return changed


def convolve(frames: Array, kernels: Array) -> Array:
    """Filter frames with the kernel of their clip or their own, [N,1 or T,1,3,3]. The border is mirrored."""
    changed = np.empty(frames.shape, frames.dtype)
    for frame, kernel, results in zip(frames[0], _repeat_for_frames(kernels, frames), changed[0], strict=True):
        for plane, result in zip(frame, results, strict=True):
            cv2.filter2D(plane, -1, kernel, result)
    return changed


def blur(planes: Array, kernels: Array) -> Array:
    """Filter rows and columns with the kernel of their clip, [N or 1,1,1,1,K]. The border is mirrored."""
    kernel = kernels[kernels > 0]  # without the zeros that pad all kernels to one length, see `make_blur_kernel`
    return map_planes(lambda plane: cv2.sepFilter2D(plane, -1, kernel, kernel), planes)


def make_gaussian(sigma: float, radius: int, like: Array) -> Array:
    """Return a kernel for `blur` that all clips share, on the device of another array."""
    return cv2.getGaussianKernel(2 * radius + 1, sigma, cv2.CV_32F).reshape(1, 1, 1, 1, -1)


def erode(planes: Bools) -> Bools:
    """Return where a pixel and its eight neighbours are all true."""
    return map_planes(lambda plane: cv2.erode(plane, np.ones((3, 3), np.uint8)), planes.view(np.uint8)).view(bool)


def measure_distance(is_outside: Bools) -> Array:
    """Return the chamfer distance to the nearest false pixel, in pixels."""
    return map_planes(lambda plane: cv2.distanceTransform(plane, cv2.DIST_L2, 3), is_outside.view(np.uint8))


def find_lit_pixels(pixels: Pixels) -> Bools:
    """Return the imaged area, [N,1,1,H,W]: the convex hull of the largest connected component that is not black."""
    lit: Array = (pixels.frames.max((0, 1, 2)) > MAX_BLACK_LEVEL).view(np.uint8)
    contours = cv2.findContours(lit, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0]
    if contours:
        lit = cv2.fillConvexPoly(np.zeros_like(lit), cv2.convexHull(max(contours, key=cv2.contourArea)), (1,))
    return lit.view(bool)[None, None, None]


def squeeze_columns(planes: Array, factors: Array) -> Array:
    """Scale the width of uint8 planes about their centre, by the factor of their clip. Empty areas become 0."""
    height, width = planes.shape[-2:]
    factor = factors.item()
    affine = np.array([[factor, 0, (1 - factor) * width / 2], [0, 1, 0]])
    return map_planes(lambda plane: cv2.warpAffine(plane, affine, (width, height), flags=cv2.INTER_NEAREST), planes)


def remap(pixels: Pixels, rows: Array, columns: Array) -> Pixels:
    """Resample frames and masks at the source coordinates ``rows`` and ``columns``, each [N,1,1,H,W]."""

    def resample(planes: Array, interpolation: int) -> Array:
        maps = columns[0, 0, 0], rows[0, 0, 0]
        return map_planes(lambda plane: cv2.remap(plane, *maps, interpolation, borderMode=cv2.BORDER_REPLICATE), planes)

    return pixels._replace(
        frames=resample(pixels.frames, cv2.INTER_LINEAR), masks=resample(pixels.masks, cv2.INTER_NEAREST)
    )


def map_planes(function: Callable[[Array], Array], images: Array) -> Array:
    """Apply a function to each plane [H,W] of an array [...,H,W]."""
    results = [function(plane) for plane in images.reshape(-1, *images.shape[-2:])]
    stacked = results[0] if len(results) == 1 else np.stack(results)
    return stacked.reshape(*images.shape[:-2], *results[0].shape)


def _repeat_for_frames(parameters: Array, frames: Array) -> list[Array]:
    """Return the parameter of each frame, from those of a clip [1,1 or T,1,…]."""
    per_frame: list[Array] = list(parameters[0, :, 0])
    repeats: int = frames.shape[1] // parameters.shape[1]
    return per_frame * repeats
