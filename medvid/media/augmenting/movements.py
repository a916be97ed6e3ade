"""Mirror, cut and warp a clip. Its mask, its other streams and its points follow the video.

A change that is a movement has two methods: ``move`` for a clip on the CPU, and ``apply`` for clips on a device.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

import cv2
import numpy as np
import torch
from torch import Tensor

from medvid.media.augmenting import on_device
from medvid.media.augmenting.changes import Operations, Pixels, Values
from medvid_core.arrays import Floats
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.loader import Clip

_PLANES = 4
"""OpenCV moves this many planes fastest, as the channels of one picture."""


class Movement(NamedTuple):
    """Takes the place p to ``matrix @ p + shift``. Places are x and y in pixels from the middle of the picture."""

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

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""

        def flip(images: Tensor) -> Tensor:
            images = torch.where(self.horizontal > 0, images.flip(-1), images)
            return torch.where(self.vertical > 0, images.flip(-2), images)

        return pixels._replace(frames=flip(pixels.frames), masks=flip(pixels.masks), region=flip(pixels.region))


class Enlargement(NamedTuple):
    """The `Movement` that lets a rectangle inside the frames fill them."""

    matrix: Values
    shift: Values

    @staticmethod
    def of_box(box: Box, size: tuple[int, int]) -> Enlargement:
        """Return the change for a rectangle in frames of a height and width."""
        zoom = np.diag([size[1] / box.width, size[0] / box.height])
        return Enlargement(zoom, -zoom @ _find_middle(box, size))

    def move(self, clip: Clip) -> None:
        """Change a clip in place."""
        warp(clip, Movement(self.matrix, self.shift), repeated=("image", "mask", "vector"))

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        return on_device.warp(pixels, self.matrix, self.shift, torch.ones_like(self.shift[..., :1]))


class Warp(NamedTuple):
    """Any `Movement`. What comes into the frames from outside repeats their border, or is black."""

    matrix: Values
    shift: Values
    repeats_border: Values

    def move(self, clip: Clip) -> None:
        """Change a clip in place."""
        warp(clip, Movement(self.matrix, self.shift), repeated=("image",) if self.repeats_border else ())

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        return on_device.warp(pixels, self.matrix, self.shift, self.repeats_border)


def mirror(clip: Clip, axis: int) -> None:
    """Swap left and right (``axis`` -1), or top and bottom (-2)."""
    signs = (-1.0, 1.0) if axis == -1 else (1.0, -1.0)
    _apply(clip, Movement(np.diag(signs), np.zeros(2)), lambda pictures, kind: pictures.flip(axis))


def cut(clip: Clip, box: Box) -> None:
    """Keep a rectangle. Where it reaches beyond the frames, masks are unlabelled, and everything else is 0."""
    rows = slice(max(0, box.top), max(0, box.top + box.height))
    columns = slice(max(0, box.left), max(0, box.left + box.width))

    def resample(pictures: Tensor, kind: str) -> Tensor:
        shown = pictures[..., rows, columns]
        part = pictures.new_full((*shown.shape[:-2], box.height, box.width), UNLABELLED if kind == "classes" else 0)
        Box(rows.start - box.top, columns.start - box.left, *shown.shape[-2:]).cut(part).copy_(shown)
        return part

    _apply(clip, Movement(np.eye(2), -_find_middle(box, clip.size)), resample)


def warp(clip: Clip, movement: Movement, repeated: Collection[str] = ()) -> None:
    """Apply any movement. From outside the frames, masks get `UNLABELLED`, and everything else gets 0.

    Streams of the kinds ``repeated`` repeat their border instead. The video is of the kind ``image``.
    """
    middle = (np.array(clip.size[::-1]) - 1) / 2
    affine = np.column_stack([movement.matrix, movement.shift + middle - movement.matrix @ middle])

    def resample(pictures: Tensor, kind: str) -> Tensor:
        if kind != "classes":
            border = cv2.BORDER_REPLICATE if kind in repeated else cv2.BORDER_CONSTANT
            return _warp_planes(pictures, affine, cv2.INTER_LINEAR, border, 0)
        if (pictures.numpy() == UNLABELLED).all():
            return pictures
        return _warp_planes(pictures, affine, cv2.INTER_NEAREST, cv2.BORDER_CONSTANT, UNLABELLED)

    _apply(clip, movement, resample)


def _apply(clip: Clip, movement: Movement, resample: Callable[[Tensor, str], Tensor]) -> None:
    """Move the points, turn and scale the vectors, and call ``resample(pictures, kind)`` for all that has pixels."""
    matrix, shift = (torch.from_numpy(part).float() for part in movement)
    clip.video = resample(clip.video, "image")
    clip.mask = resample(clip.mask, "classes")
    clip.points = {name: points @ matrix.T + shift for name, points in clip.points.items()}
    for name, kind in clip.kinds.items():
        stream = clip.streams[name]
        if kind == "vector":
            stream = (matrix @ stream.flatten(2)).view(stream.shape)
        clip.streams[name] = stream @ matrix.T + shift if kind == "points" else resample(stream, kind)


def _find_middle(box: Box, size: tuple[int, int]) -> Floats:
    """Return the place of a rectangle's middle in pictures of a height and width."""
    return np.array([box.left + (box.width - size[1]) / 2, box.top + (box.height - size[0]) / 2])


def _warp_planes(pictures: Tensor, affine: Floats, interpolation: int, border: int, fill: int) -> Tensor:
    """Apply one map [2,3] between pixel coordinates to all planes of a tensor [...,H,W]."""
    height, width = pictures.shape[-2:]
    planes = pictures.reshape(-1, height, width).numpy()
    moved = np.empty(planes.shape, planes.dtype)
    last = max(0, len(planes) - _PLANES)  # the last group overlaps: a smaller one would be rounded differently
    for first in (*range(0, last, _PLANES), last):
        picture = cv2.merge(list(planes[first : first + _PLANES]))
        picture = cv2.warpAffine(picture, affine, (width, height), None, interpolation, border, (fill,) * _PLANES)
        cv2.split(picture, list(moved[first : first + _PLANES]))
    return torch.from_numpy(moved).view(pictures.shape)
