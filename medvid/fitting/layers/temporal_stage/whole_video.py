"""Apply a `TemporalStage` to a video of any length, with bounded memory.

The segmentation network yields the video in batches of N consecutive frames, each of which is a window of length 1. A
causal stage corrects each batch as it arrives. Any other stage needs later frames too, so the batches are collected
into *sections*, and each section is corrected once the margin after it has arrived::

    ... | margin |     section     | margin | ...
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.blending import blend_logits, clamp_logits
from medvid.fitting.layers.temporal_stage.neighbours import MARGIN, REACH, StageState
from medvid.fitting.layers.temporal_stage.views import VIEW, alternate_signs
from medvid.prediction.batching.groups import call_in_network_thread
from medvid_core.inference.sliding_windows import WindowBatch

SECTION_FRAMES = 64
"""A section has at least this many frames, unless it is the last one."""

_MAX_VALUES_ON_DEVICE = 2**20
"""Frames with more logits than this wait on the CPU for their section. A section on the device takes up to 1 GB."""

Frames = tuple[list[int], list[dict[str, Any]]]
"""The input for one batch: the indices of its frames, and the sample of each frame."""

SegmentFunction = Callable[[Iterable[Frames]], Iterator[WindowBatch]]
"""Runs the segmentation network."""


class _Stage(Protocol):
    """What this module uses of a `TemporalStage`."""

    offsets: tuple[int, ...]  # of a frame's neighbours, in frames
    times: Tensor  # the same offsets, with the stage's device and dtype
    is_lesion: Tensor | None

    def __call__(self, video: Tensor, logits: Tensor, *, state: StageState) -> Tensor: ...

    def to_grey_images(self, frames: Tensor) -> Tensor: ...

    def compute_blend_weights(
        self, images: Tensor, logits: Tensor, is_real: Tensor, state: StageState
    ) -> tuple[Tensor, Tensor]: ...


@dataclass(frozen=True)
class VideoCorrector:
    """Yields the batches of a video again, with corrected logits.

    Attributes:
        stage: the fitted stage.
        output: the name of the network's output that holds the logits of the masks, [N,1,K,H,W].
    """

    stage: _Stage
    output: str

    def correct_causally(self, batches: Iterable[WindowBatch]) -> Iterator[WindowBatch]:
        """Correct each batch as it arrives, from the state that the earlier ones have left."""
        state: StageState = {}
        for batch in batches:
            frames, logits = self._unpack(batch)
            corrected = _call_layers(partial(self.stage, frames[None], logits[None], state=state))  # as one clip
            yield replace(batch, outputs={self.output: corrected.transpose(0, 1)})

    def correct_in_sections(self, batches: Iterable[WindowBatch]) -> Iterator[WindowBatch]:
        """Correct the batches section by section. A batch is never split: it ends before its frame ``next_start``."""
        held: list[WindowBatch] = []  # the section so far, with its margins
        start = 0  # the first frame of the section
        for batch in map(self._reduce, batches):
            held.append(batch)
            latest_end = batch.next_start - MARGIN  # later frames do not have their whole margin yet
            end = max((each.next_start for each in held if each.next_start <= latest_end), default=start)
            if end - start >= SECTION_FRAMES:
                yield from self._correct_section(held, start, end)
                start = end
                held = [each for each in held if each.next_start > start - MARGIN]
        yield from self._correct_section(held, start, end=math.inf)

    def _unpack(self, batch: WindowBatch) -> tuple[Tensor, Tensor]:
        """Return a batch's frames [N,C,H,W] and logits [N,K,H,W]."""
        assert batch.video is not None
        return self._match_stage(batch.video[:, 0]), self._match_stage(batch.outputs[self.output][:, 0])

    def _match_stage(self, tensor: Tensor) -> Tensor:
        """Return a tensor with the stage's device and dtype."""
        return tensor.to(self.stage.times)

    def _reduce(self, batch: WindowBatch) -> WindowBatch:
        """Reduce a batch to what its section needs: small copies and the logits. Very large logits move to the CPU."""
        frames, logits = self._unpack(batch)
        stays_on_device = logits[0].numel() <= _MAX_VALUES_ON_DEVICE
        outputs = {
            "small_images": self.stage.to_grey_images(frames),
            "small_logits": cues.resize(logits, cues.MASK_SIDE),
            "logits": logits if stays_on_device else logits.cpu(),
        }
        return replace(batch, outputs=outputs, video=None)

    def _correct_section(self, held: list[WindowBatch], start: int, end: float) -> Iterator[WindowBatch]:
        """Correct the batches from frame ``start`` up to ``end``. The other ``held`` batches are their margins."""
        # Compute the weights of all held frames at once, at low resolution.
        small_images = torch.cat([batch.outputs["small_images"] for batch in held])
        small_logits = torch.cat([batch.outputs["small_logits"] for batch in held])
        is_real = small_images.new_ones(1, len(small_logits), dtype=torch.bool)
        weights, _ = _call_layers(
            partial(self.stage.compute_blend_weights, small_images, small_logits, is_real, state={})
        )

        # Blend at full resolution, one batch at a time.
        logits_by_frame = [logits for batch in held for logits in batch.outputs["logits"]]
        first_held_frame = held[0].starts[0]
        section = [batch for batch in held if start < batch.next_start <= end]
        for batch in section:
            first = batch.starts[0] - first_held_frame
            blended = self._blend_frames(logits_by_frame, weights, first, num_frames=len(batch.starts))
            yield replace(batch, outputs={self.output: blended[:, None]})

    def _blend_frames(self, logits_by_frame: list[Tensor], weights: Tensor, first: int, num_frames: int) -> Tensor:
        """Return the blended logits of ``num_frames`` held frames, from the index ``first`` on."""
        end = first + num_frames
        # Add the `REACH` neighbours on either side. At the ends of the video, its first or last frame is repeated.
        padded_indices = np.arange(first - REACH, end + REACH).clip(0, len(logits_by_frame) - 1)
        padded_logits = self._match_stage(torch.stack([logits_by_frame[index] for index in padded_indices]))
        clamped = clamp_logits(padded_logits)
        neighbour_logits = [clamped.narrow(0, REACH + offset, num_frames) for offset in self.stage.offsets]
        return blend_logits(padded_logits[REACH:-REACH], neighbour_logits, weights[first:end], self.stage.is_lesion)


def _call_layers[T](function: Callable[[], T]) -> T:
    """Call the mixer and the other layers in the network's thread, to which a plugin's kernels may be bound."""
    result: T = call_in_network_thread(torch.no_grad()(function))
    return result


def assign_views(frames: Frames) -> Frames:
    """Mark the samples so that the network warps even and odd frames in opposite directions; see `Views`."""
    indices, samples = frames
    signs = alternate_signs(torch.tensor(indices)[:, None])
    return indices, [{**sample, VIEW: sign} for sample, sign in zip(samples, signs, strict=True)]
