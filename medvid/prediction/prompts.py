"""What a user points at in a video, and networks that follow objects through a whole video with one memory."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from medvid.audience import for_commands
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case, Sample
from medvid_core.errors import DataError
from medvid_core.inference.cutting import WindowBatch
from medvid_core.specs import OutputSpec

_TOGETHER = 8
"""Frames that are read at once: a network may walk backwards, and a decoder cannot."""


class Prompts(Protocol):
    """What a user points at in one video, and how a model follows it."""

    @property
    def notes(self) -> tuple[str, ...]:
        """What is doubtful about them."""

    @property
    def frames(self) -> Collection[int]:
        """The frames pointed at: prompts may reveal their masks."""

    def batches(self, model: nn.Module, output: OutputSpec, case: Case, windows: Windows) -> Iterator[WindowBatch]:
        """Run the model over all windows of the video."""

    def for_video(self, sample: Sample) -> Sequence[Any]:
        """Return all prompts for a `Tracking` network: in the pixels of a sample, with the video's frame numbers."""


class Pointing(Protocol):
    """The interface of the module that `ModelSpec.prompts` names."""

    def read(self, path: Path, cases: Sequence[Case], output: OutputSpec) -> Mapping[str, Prompts]:
        """Read a file of prompts for the masks of an output; return them by case id, for the cases that have any.

        Raises:
            DataError: it is not a file of prompts, or names something that does not exist.
        """

    def annotated(self, case: Case, kind: str) -> Prompts | None:
        """Return what an annotator would point at where each class first shows; None for a case without masks.

        ``kind`` is ``point``, ``box`` or ``mask``. DataError: the frame cannot be read.
        """


class Tracking(Protocol):
    """A network with a memory of its own. It is given whole videos, whatever the ``clip`` settings say of windows."""

    def track_video(
        self, frame: Callable[[int], Tensor], length: int, size: Sequence[int], prompts: Sequence[Any] | None
    ) -> Iterator[Tensor]:
        """Yield the logits [K,H,W] of every frame, in order.

        Args:
            frame: returns the frame of a number as it would be in a clip, [C,H,W] on the CPU.
            length: the number of frames.
            size: their height and width.
            prompts: with the frame numbers of the video. Empty: its annotation shows no object. None: none are given.
        """


@torch.inference_mode()
def track_frames(
    network: Tracking, output: OutputSpec, case: Case, windows: Windows, prompts: Prompts | None
) -> Iterator[WindowBatch]:
    """Yield the logits of every frame as a window of its own. All have one sample, which only gives their geometry.

    Raises:
        DataError: a frame cannot be read, or the prompts cannot be used.
    """

    @lru_cache(2)
    def read(block: int) -> Sample:
        frames = np.arange(block * _TOGETHER, min(case.frames, (block + 1) * _TOGETHER))
        return windows.clips.read(case, frames, np.ones(len(frames), bool), masks=False)

    seen = np.zeros(case.frames, bool)

    def frame(number: int) -> Tensor:
        windows.watch(int(np.count_nonzero(seen)), case.frames)
        seen[number] = True
        video: Tensor = read(number // _TOGETHER)["video"]
        return video[number % _TOGETHER]

    sample = read(min(prompts.frames if prompts else (), default=0) // _TOGETHER)
    given = None if prompts is None else prompts.for_video(sample)
    try:
        found = network.track_video(frame, case.frames, sample["video"].shape[-2:], given)
    except DataError as error:
        subject = for_commands(f"Clip {case.case_id}: ")
        advice = for_commands(" For predict, use --prompts FILE.") if prompts is None else ""
        raise DataError(f"{subject}{error}{advice}") from error
    for number, logits in zip(range(case.frames), found, strict=True):
        yield WindowBatch([number], [sample], {output.name: logits[None, None]}, number + 1)
