"""How a video is cut into windows."""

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
from medvid_core.data.sampling import centred_starts, covering_starts, spread_starts, window

Chunk = tuple[list[int], list[Sample]]
"""First frames and samples of the windows that are computed together."""

RunNetwork = Callable[[nn.Module, Batch], Any]
"""Returns the outputs of a network for a batch."""

Keep = Callable[[Mapping[str, Tensor]], Mapping[str, Tensor]]
"""Returns what is needed of these outputs."""


@dataclass(frozen=True)
class PlainWindows:
    """How a video is cut into windows, which are read one after the other.

    Attributes:
        clips: how a window is made, how many frames neighbours share, and how they are blended.
        batch_size: windows computed together, whatever the number of processes.
        device: where they are computed.
        whole_clip: whether they are for answers about the whole clip, so that ``clip.windows`` limits their number.
        only: the first frames, rising, of the only windows to read; empty for all.
        run_network: calls the network, or knows its outputs from an earlier call.
    """

    clips: ClipPlan
    batch_size: int
    device: torch.device
    whole_clip: bool = field(default=False, kw_only=True)
    only: tuple[int, ...] = field(default=(), kw_only=True)
    run_network: RunNetwork = field(default=operator.call, kw_only=True)

    @property
    def clip(self) -> ClipConfig:
        """Length, stride and size of a window."""
        return self.clips.config

    @property
    def limited(self) -> bool:
        """Whether there are only a few windows, which need not hold every frame."""
        return self.whole_clip and self.clip.windows > 0

    def starts(self, frames: int) -> list[int]:
        """Return the first frames, rising, of the windows of a video with this many frames."""
        if self.only:
            return list(self.only)
        if self.limited:
            return spread_starts(frames, self.clip, self.clip.overlap)
        if self.clip.blend == "centre":
            return centred_starts(frames, self.clip)
        return covering_starts(frames, self.clip, self.clip.overlap)

    @property
    def weights(self) -> Tensor:
        """How much each frame of a window counts, [T]: less near its ends, which have less context; 0 if unused."""
        if self.clip.blend == "centre" and not self.limited:
            return (torch.arange(self.clip.frames) == (self.clip.frames - 1) // 2).float()
        rising = torch.arange(1, self.clip.frames + 1, dtype=torch.float32)
        return torch.minimum(rising, rising.flip(0))

    @property
    def counted(self) -> slice:
        """The frames of a window that have a weight: with ``clip.blend=centre``, a single one."""
        places = self.weights.nonzero().flatten().tolist()
        return slice(places[0], places[-1] + 1)

    def group_starts(self, frames: int) -> list[list[int]]:
        """Return the `starts` in groups that are computed together."""
        starts = self.starts(frames)
        return [starts[first : first + self.batch_size] for first in range(0, len(starts), self.batch_size)]

    def batches(self, case: Case) -> Iterator[Chunk]:
        """Yield first frames and samples of the windows that are computed together, in order."""
        for starts in self.group_starts(case.frames):
            yield starts, [self.read(case, start) for start in starts]

    def read(self, case: Case, start: int, real_only: bool = False, compact: bool = False) -> Sample:
        """Return the window that begins at a frame, without annotation; ``real_only``: cut off where the video ends."""
        indices, real = window(start, case.frames, self.clip)
        if real_only:
            indices, real = indices[real], real[real]
        return load_sample(case, indices, real, self.clips, masks=False, compact=compact)

    def run(self, model: nn.Module, samples: list[Sample], keep: Keep) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return the frames that a network gets for a chunk, and what is kept of its outputs; both on the device."""
        batch = to_device(collate(samples), self.device)
        with torch.inference_mode(), describe_batch_on_error(batch):
            return batch["video"], keep(self.run_network(model, batch))


@dataclass(frozen=True)
class WindowBatch:
    """Some windows of a case and the model's outputs for them.

    Attributes:
        starts: first frame of each.
        samples: what was read; their frames may still be bytes.
        outputs: of the model; the first axis is the windows.
        following: first frame of the next batch's first window; the number of frames after the last.
        video: the frames as the model got them, on its device; None if they were not kept.
    """

    starts: list[int]
    samples: list[Sample]
    outputs: Mapping[str, Tensor]
    following: int
    video: Tensor | None = None
