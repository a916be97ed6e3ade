"""Resize frames, masks and points to a clip's size, and normalise the pixels as a model expects them."""

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.data.batches import normalise_uint8
from medvid_core.specs import ClipSpec

LUMA = (0.299, 0.587, 0.114)
"""Weights of red, green and blue in grey (ITU-R BT.601)."""


def to_centred_pixels(points: Array, box: Box, size: Sequence[int]) -> Tensor:
    """Map points [T,K,2] from a recording to a clip that is cropped to ``box`` and resized to ``size``.

    In the recording, 0 is the centre of the first pixel, as in `medvid_core.data.cases.Case`. In the result, x and y
    are in pixels from the centre of the frame.
    """
    corner = np.array([box.left, box.top])
    extent = np.array([box.width, box.height])
    centred = ((points + 0.5 - corner) / extent - 0.5) * np.array([size[1], size[0]])
    return torch.from_numpy(centred.astype(np.float32))


def to_unit_coordinates(points: Tensor, size: Sequence[int]) -> Tensor:
    """Convert the result of `to_centred_pixels` to fractions of width and height, counted from the top left corner.

    Points outside the frame become NaN.
    """
    coordinates = points / points.new_tensor([size[1], size[0]]) + 0.5
    is_inside = ((coordinates >= 0) & (coordinates <= 1)).all(-1, keepdim=True)
    return torch.where(is_inside, coordinates, torch.nan)


def resize_images(images: Tensor, size: Sequence[int]) -> Tensor:
    """Resize [T,C,H,W] without keeping the aspect ratio, bilinear with antialiasing."""
    if images.shape[-2:] == tuple(size):
        return images
    resized: Tensor = F.interpolate(images, tuple(size), mode="bilinear", antialias=True)
    return resized


def resize_masks(masks: Tensor, size: Sequence[int]) -> Tensor:
    """Resize masks [T,H,W] by nearest neighbour of the pixel centres, so that they stay aligned with their images."""
    resized: Tensor = F.interpolate(masks[:, None], tuple(size), mode="nearest-exact")
    return resized[:, 0]


def resize_vectors(vectors: Tensor, size: Sequence[int]) -> Tensor:
    """Resize dx and dy in pixels, [T,2,H,W], and scale them to the new pixels."""
    factors = vectors.new_tensor([size[1] / vectors.shape[-1], size[0] / vectors.shape[-2]])
    return resize_images(vectors, size) * factors.view(2, 1, 1)


def resize_frames(frames: Array, size: Sequence[int]) -> Tensor:
    """Resize uint8 frames [T,H,W,3] to a video [T,3,h,w]."""
    return _resize_channels_last(frames, size).contiguous()


def resize_each(
    images: Iterable[tuple[list[int], Array]],
    num_frames: int,
    box: Box | None,
    size: Sequence[int],
    map_images: Callable[..., Iterable[tuple[int, int]]] = map,
) -> tuple[Tensor, tuple[int, int]]:
    """Crop and resize frames one by one, as `medvid_core.data.readers.iterate_images` yields them.

    Returns:
        The video, uint8 [T,3,h,w]; and height and width of the source.
    """
    video = torch.empty(num_frames, 3, *size, dtype=torch.uint8)

    def resize_into_video(item: tuple[list[int], Array]) -> tuple[int, int]:
        clip_positions, image = item
        cropped = image if box is None else box.cut_image(image)
        video.numpy()[clip_positions] = _resize_channels_last(cropped[None], size).numpy()
        return image.shape[0], image.shape[1]

    source_sizes = list(map_images(resize_into_video, images))
    return video, source_sizes[-1] if source_sizes else (0, 0)


def _resize_channels_last(frames: Array, size: Sequence[int]) -> Tensor:
    """Resize [T,H,W,3] to [T,3,h,w] with the channels last in memory: separating them takes longer than resizing."""
    # Flatten and reshape, to get standard strides. With a single frame, the stride of the first axis is arbitrary, and
    # may keep PyTorch from recognising the channels-last layout.
    values = np.require(frames, requirements=["C", "W"]).ravel()
    return resize_images(torch.from_numpy(values).view(frames.shape).permute(0, 3, 1, 2), size)


def normalise(video: Tensor, spec: ClipSpec) -> Tensor:
    """Return a float video [T,C,H,W] scaled to [0, 1], then normalised with the model's mean and std."""
    if video.dtype == torch.uint8 and video.shape[1] == spec.channels == 3 and video.is_cpu:
        return normalise_uint8(video, spec)
    scaled = to_float(video)
    if spec.channels == 1:
        scaled = (scaled * scaled.new_tensor(LUMA).view(1, 3, 1, 1)).sum(1, keepdim=True)
    mean = scaled.new_tensor(spec.mean).view(1, -1, 1, 1)
    std = scaled.new_tensor(spec.std).view(1, -1, 1, 1)
    return (scaled - mean) / std


def to_float(images: Tensor) -> Tensor:
    """Return uint8 values scaled to [0, 1], and floats as they are."""
    return images if images.is_floating_point() else images.float() / 255
