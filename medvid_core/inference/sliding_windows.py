"""The sliding windows of a video: where they start, how their frames are weighted, and how they are read.

A network takes a fixed number of frames, so inference cuts a video into *windows* of that length. There are three ways
to place them. For a window of 5 frames:

    setting                 windows                                   weights of a window's frames
    clip.blend=mean         cover the video, with ``clip.overlap``    1 2 3 2 1
    clip.blend=centre       one centred on each frame                 0 0 1 0 0
    clip.windows=N          at most N, spread over the video          (only for predictions about the whole video)
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.config.settings import ClipConfig
from medvid_core.contract import describe_batch_on_error
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices, list_centred_starts, list_covering_starts, list_spread_starts

Chunk = tuple[list[int], list[Sample]]
"""The first frames and the samples of the windows in one batch."""

RunNetwork = Callable[[nn.Module, Batch], Any]
"""Returns the outputs of a network for a batch."""

OutputSelector = Callable[[Mapping[str, Tensor]], Mapping[str, Tensor]]
"""Selects and postprocesses those of a network's outputs that are needed."""


@dataclass(frozen=True)
class SlidingWindows:
    """Cuts a video into windows, and reads them in order.

    Attributes:
        clips: the clip plan, whose settings give the length, overlap and blending of the windows.
        batch_size: the number of windows in a batch, independent of the number of processes.
        device: the device of the network.
        is_video_level: whether the windows serve a prediction about the whole video, rather than about each frame. Only
            then does ``clip.windows`` limit their number.
        only_starts: the sorted first frames of the only windows to read; empty for all.
        run_network: calls the network, or returns its cached outputs from an earlier call.
    """

    clips: ClipPlan
    batch_size: int
    device: torch.device
    is_video_level: bool = field(default=False, kw_only=True)
    only_starts: tuple[int, ...] = field(default=(), kw_only=True)
    run_network: RunNetwork = field(default=operator.call, kw_only=True)

    @property
    def clip(self) -> ClipConfig:
        """Length, stride and size of a window."""
        return self.clips.config

    @property
    def is_limited(self) -> bool:
        """Whether ``clip.windows`` limits the number of windows, so that some frames may lie in none."""
        return self.is_video_level and self.clip.windows > 0

    def starts(self, frames: int) -> list[int]:
        """Return the sorted first frames of the windows of a video with this many frames."""
        if self.only_starts:
            return list(self.only_starts)
        if self.is_limited:
            return list_spread_starts(frames, self.clip, self.clip.overlap)
        if self.clip.blend == "centre":
            return list_centred_starts(frames, self.clip)
        return list_covering_starts(frames, self.clip, self.clip.overlap)

    @property
    def weights(self) -> Tensor:
        """The blending weight of each frame of a window, [T]. It falls towards the ends, which have less context."""
        if self.clip.blend == "centre" and not self.is_limited:
            return (torch.arange(self.clip.frames) == (self.clip.frames - 1) // 2).float()
        rising = torch.arange(1, self.clip.frames + 1, dtype=torch.float32)
        return torch.minimum(rising, rising.flip(0))

    @property
    def weighted_frames(self) -> slice:
        """The frames of a window that have a weight: with ``clip.blend=centre``, a single one."""
        positions = self.weights.nonzero().flatten().tolist()
        return slice(positions[0], positions[-1] + 1)

    def group_starts(self, frames: int) -> list[list[int]]:
        """Return the `starts`, grouped into batches."""
        starts = self.starts(frames)
        return [starts[first : first + self.batch_size] for first in range(0, len(starts), self.batch_size)]

    def batches(self, case: Case) -> Iterator[Chunk]:
        """Yield the first frames and the samples of each batch of windows, in order."""
        for starts in self.group_starts(case.frames):
            yield starts, [self.read(case, start) for start in starts]

    def read(self, case: Case, start: int, real_only: bool = False, compact: bool = False) -> Sample:
        """Read the window that begins at a frame, without masks. With ``real_only``, its padding is dropped."""
        indices, real = get_window_indices(start, case.frames, self.clip)
        if real_only:
            indices = indices[real]
            real = real[real]
        return load_sample(case, indices, real, self.clips, masks=False, compact=compact)

    def run(self, model: nn.Module, samples: list[Sample], keep: OutputSelector) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Run the network on a batch of windows. Return its input video and the selected outputs, on the device."""
        batch = to_device(collate(samples), self.device)
        with torch.inference_mode(), describe_batch_on_error(batch):
            return batch["video"], keep(self.run_network(model, batch))


@dataclass(frozen=True)
class WindowBatch:
    """A batch of windows from one case, with the model's outputs.

    Attributes:
        starts: the first frame of each window.
        samples: the windows as they were read; their frames may still be uint8.
        outputs: the model's outputs, with the windows along the first axis.
        next_start: the first frame of the next batch; for the last batch, the video's number of frames.
        video: the frames as the model got them, on its device; None if they were not kept.
    """

    starts: list[int]
    samples: list[Sample]
    outputs: Mapping[str, Tensor]
    next_start: int
    video: Tensor | None = None
