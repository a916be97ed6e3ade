"""Protocols for prompted segmentation (points, boxes or masks), and for networks that track through a whole video.

Models that take prompts come from plugins, which implement these protocols:

- `PromptReader` is the module that a model's spec names. It reads a user's prompt file, or simulates prompts from
  masks.
- `Prompts` is what that module returns for one video. It can run a network of windows with these prompts.
- `TrackerNetwork` is a network that follows objects through a whole video by itself. `track_frames` runs it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from medvid.audience import for_commands
from medvid.prediction.windows import Windows
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Sample
from medvid_core.errors import DataError
from medvid_core.inference.sliding_windows import WindowBatch
from medvid_core.specs import OutputSpec

_FRAMES_PER_READ = 8
"""Frames are read in blocks, because a tracker may go backwards, and a video decoder cannot."""


class Prompts(Protocol):
    """A user's prompts for one video, and the way in which a model propagates them."""

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings about the prompts."""

    @property
    def frames(self) -> Collection[int]:
        """The prompted frames. Their prompts may leak the ground truth."""

    def batches(self, model: nn.Module, output: OutputSpec, case: Case, windows: Windows) -> Iterator[WindowBatch]:
        """Run the model over all windows of the video."""

    def for_video(self, sample: Sample) -> Sequence[Any]:
        """Return all prompts for a `TrackerNetwork`: in the pixels of a sample, with the video's frame numbers."""


class PromptReader(Protocol):
    """The interface of the module that `ModelSpec.prompts` names."""

    def read(self, path: Path, cases: Sequence[Case], output: OutputSpec) -> Mapping[str, Prompts]:
        """Read a file of prompts for the masks of an output; return them by case id, for the cases that have any.

        Raises:
            DataError: it is not a file of prompts, or names something that does not exist.
        """

    def annotated(self, case: Case, kind: str) -> Prompts | None:
        """Simulate prompts from the annotation, in the first frame of each class; None for a case without masks.

        ``kind`` is ``point``, ``box`` or ``mask``. DataError: the frame cannot be read.
        """


class TrackerNetwork(Protocol):
    """A tracker with an internal memory. It gets whole videos, regardless of the window settings in ``clip``."""

    def track_video(
        self, frame: Callable[[int], Tensor], length: int, size: Sequence[int], prompts: Sequence[Any] | None
    ) -> Iterator[Tensor]:
        """Yield the logits [K,H,W] of every frame, in order.

        Args:
            frame: returns the frame at an index, preprocessed as in a clip, [C,H,W] on the CPU.
            length: the number of frames.
            size: their height and width.
            prompts: with the frame numbers of the video. Empty: its annotation shows no object. None: none are given.
        """


@torch.inference_mode()
def track_frames(
    network: TrackerNetwork, output: OutputSpec, case: Case, windows: Windows, prompts: Prompts | None
) -> Iterator[WindowBatch]:
    """Run a tracker, and yield the logits of every frame as a window of one frame.

    All these windows carry the same sample, which serves only to give their geometry.

    Raises:
        DataError: a frame cannot be read, or the prompts cannot be used.
    """

    @lru_cache(2)
    def read_block(block: int) -> Sample:
        frames = np.arange(block * _FRAMES_PER_READ, min(case.frames, (block + 1) * _FRAMES_PER_READ))
        return windows.clips.read(case, frames, np.ones(len(frames), bool), masks=False)

    # A tracker may read frames in any order, so progress is the number of distinct frames that it has read.
    is_visited = np.zeros(case.frames, bool)

    def read_frame(index: int) -> Tensor:
        windows.report_progress(int(np.count_nonzero(is_visited)), case.frames)
        is_visited[index] = True
        video: Tensor = read_block(index // _FRAMES_PER_READ)["video"]
        return video[index % _FRAMES_PER_READ]

    # The block of the first prompted frame, which gives the geometry for the prompts and the results.
    sample = read_block(min(prompts.frames if prompts else (), default=0) // _FRAMES_PER_READ)
    video_prompts = None if prompts is None else prompts.for_video(sample)
    try:
        frame_logits = network.track_video(read_frame, case.frames, sample["video"].shape[-2:], video_prompts)
    except DataError as error:
        subject = for_commands(f"Clip {case.case_id}: ")
        option = spell_option("prompts", "FILE")
        advice = for_commands(f" To predict, give them with {option}.") if prompts is None else ""
        raise DataError(f"{subject}{error}{advice}") from error
    for index, logits in zip(range(case.frames), frame_logits, strict=True):
        yield WindowBatch([index], [sample], {output.name: logits[None, None]}, index + 1)
