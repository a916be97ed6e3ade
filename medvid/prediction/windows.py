"""Read the windows of a video: adapted, each frame as seldom as possible, and while the network computes."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

import numpy as np
import torch
from torch import nn

from medvid.cohort.steps import LOADED_STREAMS
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.groups import run_network
from medvid.prediction.batching.running import Computed, NetworkCall, upload
from medvid.prediction.batching.sizes import count_filling_windows
from medvid.system.background import Reads, has_frame_readers, has_safe_readers, read_ahead, thread_safe, while_wanted
from medvid.system.helpers import map_on_cores
from medvid_core.arrays import Array
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.inference.cutting import Chunk, Keep, PlainWindows

_OF_FRAMES = ("video", "frame_real", "mask", "mask_labelled", "frame_index", "time_s")
_TARGETS = ("frame_targets", "frame_targets_present")
"""The entries of a sample whose first axis is time, and those that hold such a tensor for each output."""

_FRAMES_AT_ONCE = 16
"""Short windows are read together, up to so many frames. A reader may hold all of them at the size of the video."""


@dataclass(frozen=True)
class Windows(PlainWindows):
    """How a video is cut into windows and read for a model.

    Attributes:
        watch: told how far a video has been read: a frame, and the number of frames.
    """

    watch: Callable[[int, int], None] = lambda frame, frames: None

    @property
    def adaptation(self) -> Adaptation | None:
        """What `with_adaptation` has set; None if the choice is open."""
        return cast(Adaptation | None, self.clips.adaptation)

    def with_adaptation(self, adaptation: Adaptation | None) -> Windows:
        """Return the windows of the one video for which an adaptation was chosen. None leaves the choice open."""
        if adaptation is None:
            return self
        clip = replace(self.clip, **adaptation.clip, fan_crop="none" if adaptation.matrix else self.clip.fan_crop)
        return replace(self, clips=replace(self.clips, config=clip, adaptation=adaptation))

    @property
    def has_safe_code(self) -> bool:
        """Whether any thread may make the clips. Features that are not cached yet come from the network."""
        code = filter(None, [self.clips.framing, *(getattr(step, "run", step) for step in self.clips.steps)])
        return self.clips.features is None and all(map(thread_safe, code))

    def group_starts(self, frames: int) -> list[list[int]]:
        """Return the `starts` in groups that are computed together. After the first, they fill a GPU.

        The first is the same on every device, since its masks decide whether another adaptation is tried.
        """
        starts = self.starts(frames)
        size = max(self.batch_size, count_filling_windows(self.clip, self.device))
        borders = [0, *range(self.batch_size, len(starts), size), len(starts)]
        return [starts[first:end] for first, end in itertools.pairwise(borders)]

    def upload(self, samples: Sequence[Sample]) -> Batch:
        """Return the samples of `batches` or `steps` as the batch that a network gets, on its device."""
        return upload(samples, self.clips, self.device)

    def run(self, model: nn.Module, samples: list[Sample], keep: Keep) -> Computed:
        """Compute a chunk, in smaller batches if the memory runs out; in a group of videos, together with theirs."""
        return run_network(NetworkCall(model, self, samples, keep))

    def batches(self, case: Case) -> Iterator[Chunk]:
        """Yield first frames and compact samples of the windows that are computed together, in order.

        The next ones are read meanwhile. If clips contain only the video, windows that overlap share their frames.
        """
        return self._ahead(case, self._batch_reads)

    def steps(self, case: Case, rising: bool = False) -> Iterator[Chunk]:
        """Yield single windows without overlap or padding, for a network that carries its state from one to the next.

        With a stride, they come pass after pass, which decodes fastest, or else with ``rising`` first frames.
        """
        return self._ahead(case, self._rising_reads if rising else self._step_reads)

    def _ahead(self, case: Case, reads: Reads[Chunk]) -> Iterator[Chunk]:
        if self.adaptation:  # as another case, it keeps the next video from being read ahead in the same way
            case = self.adaptation.apply(case)
        ahead = self.has_safe_code and has_safe_readers(case)
        for chunk in read_ahead(case, (self, reads.__name__), reads) if ahead else (read() for read in reads(case)):
            self.watch(max(0, chunk[0][0]), case.frames)
            yield chunk

    def _batch_reads(self, case: Case) -> Iterator[Callable[[], Chunk]]:
        on_gpu = self.device.type == "cuda"  # a network on the CPU has a use for all cores
        spread = replace(self, clips=replace(self.clips, map_images=map_on_cores)) if on_gpu else self
        shared = _SharedFrames(case, spread.clips)
        span = self.clip.stride * (self.clip.frames - 1)
        together = max(self.batch_size, _FRAMES_AT_ONCE // self.clip.frames)

        def read(starts: list[int]) -> Chunk:
            overlap = self.clip.blend == "centre" or any(b - a <= span for a, b in itertools.pairwise(starts))
            are_short = self.clip.frames * len(starts[:together]) <= _FRAMES_AT_ONCE and has_frame_readers(case)
            if (overlap or are_short) and _consist_of_frames(self.clips):
                parts = while_wanted(itertools.batched(starts, together, strict=False))
                return starts, [sample for part in parts for sample in shared.read_windows(part)]
            return starts, [spread.read(case, start, compact=True) for start in while_wanted(starts)]

        for starts in self.group_starts(case.frames):
            yield partial(read, starts)

    def _rising_reads(self, case: Case) -> Iterator[Callable[[], Chunk]]:
        return iter(sorted(self._step_reads(case), key=lambda read: read.args))

    def _step_reads(self, case: Case) -> Iterator[partial[Chunk]]:
        def read(start: int) -> Chunk:
            return [start], [self.read(case, start, real_only=True, compact=True)]

        for phase in range(min(self.clip.stride, case.frames)):
            for start in range(phase, case.frames, self.clip.stride * self.clip.frames):
                yield partial(read, start)


def _consist_of_frames(clips: ClipPlan) -> bool:
    """Whether windows can be put together from frames: they hold only the video; other streams depend on the window."""
    alone = all(name in LOADED_STREAMS for name in clips.spec.streams)
    return alone and not (clips.steps or clips.framing or clips.features)


class _SharedFrames:
    """Reads windows that overlap or interleave, and each of their frames once, since a decoder cannot go back.

    A frame's key is twice its number, plus 1 unless it stands for padding.
    """

    def __init__(self, case: Case, clips: ClipPlan) -> None:
        self._case = case
        self._clips = clips
        self._keys = np.zeros(0, np.int64)
        self._held: Sample = {}

    def read_windows(self, starts: Sequence[int]) -> list[Sample]:
        """Return windows without annotation, and forget the frames before them. DataError: a frame cannot be read."""
        clips = self._clips
        wanted = np.stack([2 * indices + real for indices, real in (clips.window(self._case, each) for each in starts)])
        is_kept = self._keys >= wanted.min()
        self._keys = self._keys[is_kept]
        self._held = _cut(self._held, is_kept)
        if len(new := np.setdiff1d(wanted, self._keys)):
            read = load_sample(self._case, new // 2, new % 2 == 1, clips, masks=False, compact=True)
            self._held = _join(self._held, read) if len(self._keys) else read
            self._keys = np.append(self._keys, new)
        places = (wanted[..., None] == self._keys).argmax(-1)
        return [_cut(self._held, own) for own in places]


def _cut(sample: Sample, part: Array) -> Sample:
    """Return some frames of a sample."""
    cut = sample | {key: torch.from_numpy(sample[key].numpy()[part]) for key in _OF_FRAMES if key in sample}
    return cut | {key: {name: each[part] for name, each in sample[key].items()} for key in _TARGETS if key in sample}


def _join(first: Sample, second: Sample) -> Sample:
    """Return the frames of one sample, and then those of another."""
    joined = first | {key: torch.cat([first[key], second[key]]) for key in _OF_FRAMES}
    for key in _TARGETS:
        joined[key] = {name: torch.cat([value, second[key][name]]) for name, value in first[key].items()}
    return joined
