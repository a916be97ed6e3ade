"""Geometric augmentations: flips, crops and affine warps. A clip's mask, other streams and points move with it.

Each augmentation here has two implementations. ``move`` changes one `Clip` on the CPU, with its points and other
streams. ``apply`` changes a batch of tensors on a device, which has only frames and masks.

A stream's "kind" decides how it is moved. ``classes``, such as the annotated mask, are resampled by nearest neighbour.
``points`` are mapped as coordinates. A ``vector`` field, such as optical flow, is resampled and its vectors are turned
too. All other kinds are interpolated linearly.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

import cv2
import numpy as np
import torch
from torch import Tensor

from medvid.media.augmenting import on_device
from medvid.media.augmenting.changes import ImageOperations, Pixels, Values
from medvid_core.arrays import Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip

_PLANES_PER_WARP = 4
"""OpenCV warps planes fastest in groups of this many, as the channels of one image."""


class AffineMap(NamedTuple):
    """An affine map from p to ``matrix @ p + shift``. Points are (x, y) in pixels from the centre of the image."""

    matrix: Floats
    shift: Floats


class Mirroring(NamedTuple):
    """Whether to swap left and right, and top and bottom."""

    horizontal: Values
    vertical: Values

    def move(self, clip: Clip) -> None:
        """Change a clip in place."""
        if self.horizontal:
            mirror(clip, axis=-1)
        if self.vertical:
            mirror(clip, axis=-2)

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""

        def flip(images: Tensor) -> Tensor:
            images = torch.where(self.horizontal > 0, images.flip(-1), images)
            return torch.where(self.vertical > 0, images.flip(-2), images)

        return pixels._replace(frames=flip(pixels.frames), masks=flip(pixels.masks), region=flip(pixels.region))


class ResizedCrop(NamedTuple):
    """A resized crop: the `AffineMap` that makes a rectangle inside the frames fill them."""

    matrix: Values
    shift: Values

    @staticmethod
    def from_box(box: Box, size: tuple[int, int]) -> ResizedCrop:
        """Return the change for a rectangle in frames of a height and width."""
        zoom = np.diag([size[1] / box.width, size[0] / box.height])
        return ResizedCrop(zoom, -zoom @ _find_centre(box, size))

    def move(self, clip: Clip) -> None:
        """Change a clip in place."""
        warp(clip, AffineMap(self.matrix, self.shift), border_repeating_kinds=("image", "mask", "vector"))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        return on_device.warp(pixels, self.matrix, self.shift, torch.ones_like(self.shift[..., :1]))


class AffineWarp(NamedTuple):
    """An arbitrary `AffineMap`. Areas from outside the frames repeat the border, or are black."""

    matrix: Values
    shift: Values
    repeats_border: Values

    def move(self, clip: Clip) -> None:
        """Change a clip in place."""
        warp(clip, AffineMap(self.matrix, self.shift), border_repeating_kinds=("image",) if self.repeats_border else ())

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        return on_device.warp(pixels, self.matrix, self.shift, self.repeats_border)


def mirror(clip: Clip, axis: int) -> None:
    """Swap left and right (``axis`` -1), or top and bottom (-2)."""
    signs = (-1.0, 1.0) if axis == -1 else (1.0, -1.0)
    _transform_clip(clip, AffineMap(np.diag(signs), np.zeros(2)), lambda images, kind: images.flip(axis))


def crop_clip(clip: Clip, box: Box) -> None:
    """Keep a rectangle. Where it reaches beyond the frames, masks are unlabelled, and everything else is 0."""
    rows = slice(max(0, box.top), max(0, box.top + box.height))
    columns = slice(max(0, box.left), max(0, box.left + box.width))

    def resample(images: Tensor, kind: str) -> Tensor:
        visible = images[..., rows, columns]
        cropped = images.new_full((*visible.shape[:-2], box.height, box.width), UNLABELLED if kind == "classes" else 0)
        visible_box = Box(rows.start - box.top, columns.start - box.left, *visible.shape[-2:])  # within the crop
        visible_box.cut(cropped).copy_(visible)
        return cropped

    _transform_clip(clip, AffineMap(np.eye(2), -_find_centre(box, clip.size)), resample)


def warp(clip: Clip, movement: AffineMap, border_repeating_kinds: Collection[str] = ()) -> None:
    """Apply any movement. From outside the frames, masks get `UNLABELLED`, and everything else gets 0.

    Streams of the ``border_repeating_kinds`` repeat their border instead. The video is of the kind ``image``.
    """
    centre = (np.array(clip.size[::-1]) - 1) / 2
    # OpenCV counts from the top left pixel, and an `AffineMap` from the centre.
    affine = np.column_stack([movement.matrix, movement.shift + centre - movement.matrix @ centre])

    def resample(images: Tensor, kind: str) -> Tensor:
        if kind != "classes":
            border = cv2.BORDER_REPLICATE if kind in border_repeating_kinds else cv2.BORDER_CONSTANT
            return _warp_planes(images, affine, cv2.INTER_LINEAR, border, fill=0)
        if (images.numpy() == UNLABELLED).all():  # warping would not change it
            return images
        return _warp_planes(images, affine, cv2.INTER_NEAREST, cv2.BORDER_CONSTANT, fill=UNLABELLED)

    _transform_clip(clip, movement, resample)


def _transform_clip(clip: Clip, movement: AffineMap, resample: Callable[[Tensor, str], Tensor]) -> None:
    """Transform a clip's points and vectors, and call ``resample(images, kind)`` for every stream with pixels."""
    matrix, shift = (torch.from_numpy(array).float() for array in movement)
    clip.video = resample(clip.video, "image")
    clip.mask = resample(clip.mask, "classes")
    clip.points = {name: points @ matrix.T + shift for name, points in clip.points.items()}
    for name, kind in clip.kinds.items():
        stream = clip.streams[name]
        if kind == "vector":
            stream = (matrix @ stream.flatten(2)).view(stream.shape)
        clip.streams[name] = stream @ matrix.T + shift if kind == "points" else resample(stream, kind)


def _find_centre(box: Box, size: tuple[int, int]) -> Floats:
    """Return the centre (x, y) of a rectangle, relative to the centre of an image of a height and width."""
    return np.array([box.left + (box.width - size[1]) / 2, box.top + (box.height - size[0]) / 2])


def _warp_planes(images: Tensor, affine: Floats, interpolation: int, border: int, fill: int) -> Tensor:
    """Apply one map [2,3] between pixel coordinates to all planes of a tensor [...,H,W]."""
    height, width = images.shape[-2:]
    planes = images.reshape(-1, height, width).numpy()
    warped = np.empty(planes.shape, planes.dtype)
    # OpenCV would round a smaller group differently. So the last group is a full one, which overlaps the one before.
    last = max(0, len(planes) - _PLANES_PER_WARP)
    for first in (*range(0, last, _PLANES_PER_WARP), last):
        merged = cv2.merge(list(planes[first : first + _PLANES_PER_WARP]))
        fill_values = (fill,) * _PLANES_PER_WARP
        merged = cv2.warpAffine(
            merged, affine, (width, height), flags=interpolation, borderMode=border, borderValue=fill_values
        )
        cv2.split(merged, list(warped[first : first + _PLANES_PER_WARP]))
    return torch.from_numpy(warped).view(images.shape)
