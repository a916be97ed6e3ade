"""The masks of a video, which come in blocks of a few frames, and what is known once all have come."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from medvid.measuring.mask_quality import Quality
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.masks import begin_reducing, enlarge_masks
from medvid.prediction.batching.summary import FrameSummary, is_on_gpu, reduce_maps, summarise_frame
from medvid.prediction.enlarging import classes_at_source
from medvid.system.helpers import map_on_cores
from medvid_core.arrays import Array, Integers
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.metrics.pixels import count_values


@dataclass(frozen=True)
class FrameBlock(MaskBlock):
    """Some finished frames of a case, with what was done to them and found in them.

    Attributes:
        adaptation: what was done to the video for the network. It is already undone in the probabilities.
        quality: in the last block of a video, the estimate for all its masks; None if there is none.
        detections: by frame, the highest threshold [K,h,w] at which each piece of a lesion stays, with an ``affine``.
            It lies in each pixel's likeliest class of lesions, and is -1 in the faint pixels that connect fragments.
        tracks: a `Track` for each lesion that the masks show. They are complete once the last block has come.
    """

    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)
    quality: Quality | None = field(default=None, kw_only=True)
    tracks: Sequence[Any] = field(default=(), kw_only=True)

    def classes(self, place: int) -> Array:
        """Return the class of each pixel of one of these frames, uint8 [H,W], in source pixels."""
        if is_on_gpu(self.probabilities):
            ((masks, _),) = enlarge_masks(replace(self, probabilities=self.probabilities[place, None]))
            return np.array(masks[0])
        return classes_at_source(self.probabilities[place], self.affine, self.source_size)

    def masks(self) -> Iterator[tuple[int, Array]]:
        """Yield number and `classes` [H,W] of each frame; few are resampled at a time, so that large videos fit."""
        for frame, mask, _ in self.count_masks():
            yield frame, np.array(mask) if is_on_gpu(self.probabilities) else mask

    def count_masks(self) -> Iterator[tuple[int, Array, Integers]]:
        """Yield number, `classes`, and the pixels of each class [K]. A GPU's masks hold pinned memory: keep copies."""
        if is_on_gpu(self.probabilities):
            counted = (pair for masks, pixels in enlarge_masks(self) for pair in zip(masks, pixels, strict=True))
        else:
            masks = map(self.classes, range(len(self.frames)))
            counted = ((mask, count_values(mask, max(2, self.probabilities.shape[1]))) for mask in masks)
        for frame, (mask, pixels) in zip(self.frames, counted, strict=True):
            yield frame, mask, pixels

    @cached_property
    def summary(self) -> list[FrameSummary]:
        """What each frame shows, in the pixels of the network."""
        if is_on_gpu(self.probabilities):
            return list(map_on_cores(summarise_frame, self._read_reduced()))
        return [summarise_frame(reduce_maps(maps)) for maps in np.asarray(self.probabilities)]

    @cached_property
    def _read_reduced(self) -> Callable[[], Iterator[tuple[Array, Array]]]:
        return begin_reducing(self.probabilities)

    def begin_summary(self) -> FrameBlock:
        """Queue a GPU's part of the `summary`, so that reading it will not wait for later kernels. Return the block."""
        if is_on_gpu(self.probabilities):
            _ = self._read_reduced
        return self


@dataclass
class TrackedBlocks:
    """Passes the blocks of a video on, and keeps the adaptation, the quality and the tracks that the last one has."""

    blocks: Iterable[FrameBlock]
    adaptation: Adaptation = field(default_factory=Adaptation)
    quality: Quality | None = None
    tracks: Sequence[Any] = ()

    def __iter__(self) -> Iterator[FrameBlock]:
        for block in self.blocks:
            self.adaptation, self.quality, self.tracks = block.adaptation, block.quality, block.tracks
            yield block
