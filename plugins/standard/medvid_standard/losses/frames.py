"""Select the frames of a batch that a loss is computed on."""

from typing import NamedTuple

import torch
from torch import Tensor

from medvid_core.data.cases import UNLABELLED


class FrameSelection(NamedTuple):
    """A selection of M of the B·T frames of a batch, possibly padded to a constant size.

    Attributes:
        indices: their indices among all frames, long [M].
        is_selected: false for the frames that are only padding, bool [M]; None if there is no padding.
        clip_length: T.
    """

    indices: Tensor
    is_selected: Tensor | None
    clip_length: int

    @property
    def clips(self) -> Tensor:
        """The clip of each frame, long [M]."""
        return self.indices // self.clip_length

    def take(self, values: Tensor, fill: float = 0) -> Tensor:
        """Return the frames' values, [B,T,...] -> [M,...]. Not even a NaN of another frame gets into the result."""
        selected = values.flatten(0, 1).index_select(0, self.indices)
        if self.is_selected is None:
            return selected
        return selected.masked_fill(~self.is_selected.view(-1, *[1] * (selected.ndim - 1)), fill)

    def take_masks(self, masks: Tensor) -> Tensor:
        """Return the frames' masks, [B,T,H,W] -> [M,H,W]. Those of padding frames are unlabelled."""
        return self.take(masks, fill=UNLABELLED)


def select_frames(is_wanted: Tensor, most: int | None = None) -> FrameSelection:
    """Select the wanted frames, bool [B,T], of which there are at most ``most``, or B·T.

    On a CPU, exactly these frames are selected, which saves time. On a GPU, a shape that depends on the labels would
    force a host synchronisation and prevent a CUDA graph, so the selection is padded to its maximum size.
    """
    if is_wanted.is_cpu:
        return FrameSelection(is_wanted.flatten().nonzero()[:, 0], None, is_wanted.shape[1])
    return pad_selection(is_wanted, most)


def pad_selection(is_wanted: Tensor, most: int | None = None) -> FrameSelection:
    """Return a selection of constant size, in which the wanted frames come first."""
    flags = is_wanted.flatten()
    indices = torch.argsort((~flags).to(torch.uint8), stable=True)[:most]
    return FrameSelection(indices, flags[indices], is_wanted.shape[1])
