"""The masks of a video, which come in blocks of a few frames, and what is known once all have come."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from medvid.measuring.mask_quality import Quality
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.enlarging import classes_at_source
from medvid_core.arrays import Array
from medvid_core.inference.mask_block import MaskBlock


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
        return classes_at_source(self.probabilities[place], self.affine, self.source_size)

    def masks(self) -> Iterator[tuple[int, Array]]:
        """Yield number and `classes` [H,W] of each frame; one is resampled at a time, so that large videos fit."""
        for place, frame in enumerate(self.frames):
            yield frame, self.classes(place)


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
