"""Blocks of predicted masks. The pipeline yields a few frames at a time, so that memory does not grow with a video.

A `FrameBlock` holds class probabilities at the network's resolution [n,K,h,w], and the affine map from the video's
pixels to those. Label maps at the video's own resolution are much larger, so they are computed only on request.

The exported script uses this module without PyTorch, so the methods that need it import their helpers themselves.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from medvid.measuring.mask_quality import Quality
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.summary import FrameSummary, is_on_gpu, reduce_maps, summarise_frame
from medvid.system.helper_threads import map_on_cores
from medvid_core.arrays import Array, Integers
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.metrics.pixels import count_values


@dataclass(frozen=True)
class FrameBlock(MaskBlock):
    """The class probabilities of a few consecutive frames, with the results of post-processing.

    Attributes:
        adaptation: the test-time normalisation of the video. The probabilities are already mapped back from it.
        quality: in the last block of a video, the estimated quality of all its masks; None if there is no estimate.
        detections: by frame, a map [K,h,w] with its ``affine``. For each connected component of a lesion, it holds the
            highest threshold at which the component is kept. The value lies in each pixel's most probable lesion class,
            and is -1 in the low-probability pixels that connect fragments.
        tracks: a `Track` for each lesion in the masks. They are complete only after the last block.
    """

    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)
    quality: Quality | None = field(default=None, kw_only=True)
    tracks: Sequence[Any] = field(default=(), kw_only=True)

    def classes(self, index: int) -> Array:
        """Return the label map of the frame at an index in this block, uint8 [H,W], at the source resolution."""
        from medvid.prediction.batching.masks import upsample_masks
        from medvid.prediction.upsampling import classes_at_source

        if is_on_gpu(self.probabilities):
            ((masks, _),) = upsample_masks(replace(self, probabilities=self.probabilities[index, None]))
            return np.array(masks[0])
        return classes_at_source(self.probabilities[index], self.affine, self.source_size)

    def masks(self) -> Iterator[tuple[int, Array]]:
        """Yield each frame's number and label map [H,W]. Few are resampled at a time, so that large videos fit."""
        for frame, mask, _ in self.count_masks():
            yield frame, np.array(mask) if is_on_gpu(self.probabilities) else mask

    def count_masks(self) -> Iterator[tuple[int, Array, Integers]]:
        """Yield each frame's number, label map and class pixel counts [K].

        Label maps from a GPU lie in pinned (page-locked) memory, so a caller that keeps them should copy them.
        """
        from medvid.prediction.batching.masks import upsample_masks

        if is_on_gpu(self.probabilities):
            masks_with_counts = (
                pair for masks, pixels in upsample_masks(self) for pair in zip(masks, pixels, strict=True)
            )
        else:
            masks = map(self.classes, range(len(self.frames)))
            masks_with_counts = ((mask, count_values(mask, max(2, self.probabilities.shape[1]))) for mask in masks)
        for frame, (mask, pixels) in zip(self.frames, masks_with_counts, strict=True):
            yield frame, mask, pixels

    @cached_property
    def summary(self) -> list[FrameSummary]:
        """Per-frame statistics of the masks, at the network's resolution."""
        if is_on_gpu(self.probabilities):
            return list(map_on_cores(summarise_frame, self._read_reduced()))
        return [summarise_frame(reduce_maps(maps)) for maps in np.asarray(self.probabilities)]

    @cached_property
    def _read_reduced(self) -> Callable[[], Iterator[tuple[Array, Array]]]:
        """A function that waits for the GPU's part of `summary`. The first access to this property queues that work."""
        from medvid.prediction.batching.masks import begin_reducing

        return begin_reducing(self.probabilities)

    def begin_summary(self) -> FrameBlock:
        """Queue the GPU work for `summary` now, so that reading it does not wait for later kernels. Return self."""
        if is_on_gpu(self.probabilities):
            _ = self._read_reduced
        return self


@dataclass
class TrackedBlocks:
    """Iterates over a video's blocks, and keeps the adaptation, quality and tracks of the latest one."""

    blocks: Iterable[FrameBlock]
    adaptation: Adaptation = field(default_factory=Adaptation)
    quality: Quality | None = None
    tracks: Sequence[Any] = ()

    def __iter__(self) -> Iterator[FrameBlock]:
        for block in self.blocks:
            self.adaptation = block.adaptation
            self.quality = block.quality
            self.tracks = block.tracks
            yield block
