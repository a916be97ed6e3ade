"""Mask post-processing on the GPU: argmax, upsampling and pixel counts. Only masks and sums are copied to the CPU."""

import math
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from medvid.system.gpu_errors import is_out_of_memory
from medvid_core.arrays import Array, Integers
from medvid_core.data.geometry import resample_to_source
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.runtime.transfers import PendingCopy, send

MAX_UPSAMPLED_VALUES = 2**26
"""The number of probabilities that are upsampled together (256 MB), unless a single frame has more."""

PixelIndices = tuple[Array, Array, Array]
"""The frame, the row and the column of each of N pixels."""


def compute_within_memory[T](function: Callable[[Tensor], T], maps: Tensor) -> T:
    """Apply a function to maps on a GPU. If the GPU runs out of memory, this one call is repeated on the CPU."""
    try:
        return function(maps)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return function(maps.cpu())


def decide_classes(maps: Tensor) -> Tensor:
    """Return the class of each pixel, uint8 [n,H,W], of probabilities [n,K,H,W]; see `argmax_classes`."""
    return (maps[:, 0] > 0.5 if maps.shape[1] == 1 else maps.argmax(1)).to(torch.uint8)


def begin_reducing(maps: Tensor) -> Callable[[], Iterator[tuple[Array, Array]]]:
    """Queue for probabilities [n,K,h,w] what `reduce_maps` does for each frame. The returned function waits for it."""
    return compute_within_memory(_begin_reducing, maps)


def _begin_reducing(maps: Tensor) -> Callable[[], Iterator[tuple[Array, Array]]]:
    is_finite = maps.sum((1, 2, 3), keepdim=True).isfinite()
    maps = torch.where(is_finite, maps, 0.5)
    classes = decide_classes(maps)
    foreground = maps[:, 1:] if maps.shape[1] > 1 else maps
    labels = torch.arange(1, foreground.shape[1] + 1, dtype=torch.uint8, device=maps.device).view(-1, 1, 1)
    inside = foreground * (classes[:, None] == labels)
    sums = torch.stack([inside.sum((2, 3)), foreground.sum((2, 3)), foreground.amax((2, 3))], 2)
    copies = PendingCopy(classes), PendingCopy(sums)
    return lambda: zip(*(copy.read().numpy() for copy in copies), strict=True)


def read_pixels(maps: Tensor, pixels: PixelIndices) -> Array:
    """Return the probabilities [N,K] of some pixels of maps [n,K,h,w]."""
    frames, rows, columns = (send(torch.from_numpy(axis), maps.device) for axis in pixels)
    return maps[frames, :, rows, columns].cpu().numpy()


def write_pixels(maps: Tensor, pixels: PixelIndices, values: Array) -> None:
    """Set the probabilities [N,K] of some pixels of maps [n,K,h,w]."""
    frames, rows, columns = (send(torch.from_numpy(axis), maps.device) for axis in pixels)
    maps[frames, :, rows, columns] = send(torch.from_numpy(values), maps.device)


def upsample_masks(block: MaskBlock) -> Iterator[tuple[Array, Integers]]:
    """Yield label maps at source resolution, uint8 [n,H,W], and class pixel counts [n,K], a few frames at a time."""
    channels = block.probabilities.shape[1]
    frames_per_chunk = max(1, MAX_UPSAMPLED_VALUES // (channels * math.prod(block.source_size)))

    def upsample(maps: Tensor) -> tuple[Array, Integers]:
        classes = decide_classes(resample_to_source(maps, block.affine, block.source_size))
        pixels = torch.stack([(classes == label).sum((1, 2)) for label in range(max(2, channels))], 1)
        classes_copy = PendingCopy(classes)
        pixels_copy = PendingCopy(pixels)
        return classes_copy.read().numpy(), pixels_copy.read().numpy().copy()

    for maps in torch.split(block.probabilities, frames_per_chunk):
        yield compute_within_memory(upsample, maps)
