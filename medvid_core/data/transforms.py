"""Resize frames, masks and points to a clip's size, and normalise the pixels as a model expects them."""

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.data.batches import normalised
from medvid_core.specs import ClipSpec

LUMA = (0.299, 0.587, 0.114)
"""Weights of red, green and blue in grey (ITU-R BT.601)."""


def positions(points: Array, box: Box, size: Sequence[int]) -> Tensor:
    """Return where points [T,K,2] of a recording lie in a clip that is cut out of it and resized to ``size``.

    In the recording 0 is the middle of the first pixel, as in `medvid_core.data.cases.Case`. In the result, x and y
    count from the middle of the picture.
    """
    corner = np.array([box.left, box.top])
    extent = np.array([box.width, box.height])
    found = ((points + 0.5 - corner) / extent - 0.5) * np.array([size[1], size[0]])
    return torch.from_numpy(found.astype(np.float32))


def fractions(points: Tensor, size: Sequence[int]) -> Tensor:
    """Return `positions` as fractions of width and height, from the top left corner; NaN outside of the picture."""
    found = points / points.new_tensor([size[1], size[0]]) + 0.5
    inside = ((found >= 0) & (found <= 1)).all(-1, keepdim=True)
    return torch.where(inside, found, torch.nan)


def resize_images(images: Tensor, size: Sequence[int]) -> Tensor:
    """Resize [T,C,H,W] without keeping the aspect ratio, bilinear with antialiasing."""
    if images.shape[-2:] == tuple(size):
        return images
    resized: Tensor = F.interpolate(images, tuple(size), mode="bilinear", antialias=True)
    return resized


def resize_masks(masks: Tensor, size: Sequence[int]) -> Tensor:
    """Resize [T,H,W]. Each pixel takes the source pixel nearest to its centre, so that masks lie on their images."""
    resized: Tensor = F.interpolate(masks[:, None], tuple(size), mode="nearest-exact")
    return resized[:, 0]


def resize_vectors(vectors: Tensor, size: Sequence[int]) -> Tensor:
    """Resize dx and dy in pixels, [T,2,H,W], and scale them to the new pixels."""
    factors = vectors.new_tensor([size[1] / vectors.shape[-1], size[0] / vectors.shape[-2]])
    return resize_images(vectors, size) * factors.view(2, 1, 1)


def resize_frames(frames: Array, size: Sequence[int]) -> Tensor:
    """Resize uint8 frames [T,H,W,3] to a video [T,3,h,w]."""
    return _resize_as_decoded(frames, size).contiguous()


def resize_each(
    pictures: Iterable[tuple[list[int], Array]],
    count: int,
    box: Box | None,
    size: Sequence[int],
    map_images: Callable[..., Iterable[tuple[int, int]]] = map,
) -> tuple[Tensor, tuple[int, int]]:
    """Crop and resize ``count`` frames, each as it comes from `medvid_core.data.readers.each_image`.

    Returns:
        The video, uint8 [T,3,h,w]; and height and width of the source.
    """
    video = torch.empty(count, 3, *size, dtype=torch.uint8)

    def resize(numbered: tuple[list[int], Array]) -> tuple[int, int]:
        places, picture = numbered
        part = picture if box is None else box.cut_image(picture)
        video.numpy()[places] = _resize_as_decoded(part[None], size).numpy()
        return picture.shape[0], picture.shape[1]

    return video, [(0, 0), *map_images(resize, pictures)][-1]


def _resize_as_decoded(frames: Array, size: Sequence[int]) -> Tensor:
    """Resize [T,H,W,3] to [T,3,h,w] with the channels last in memory: separating them takes longer than resizing."""
    values = np.require(frames, requirements=["C", "W"]).ravel()  # a single frame may have a stride that hides this
    return resize_images(torch.from_numpy(values).view(frames.shape).permute(0, 3, 1, 2), size)


def normalise(video: Tensor, spec: ClipSpec) -> Tensor:
    """Return a float video [T,C,H,W] scaled to [0, 1], then normalised with the model's mean and std."""
    if video.dtype == torch.uint8 and video.shape[1] == spec.channels == 3 and video.is_cpu:
        return normalised(video, spec)
    scaled = to_float(video)
    if spec.channels == 1:
        scaled = (scaled * scaled.new_tensor(LUMA).view(1, 3, 1, 1)).sum(1, keepdim=True)
    mean = scaled.new_tensor(spec.mean).view(1, -1, 1, 1)
    std = scaled.new_tensor(spec.std).view(1, -1, 1, 1)
    return (scaled - mean) / std


def to_float(images: Tensor) -> Tensor:
    """Return uint8 values scaled to [0, 1], and floats as they are."""
    return images if images.is_floating_point() else images.float() / 255
