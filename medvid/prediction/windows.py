"""Sliding-window reading for inference: windows are normalised and prefetched, and share their decoded frames.

A network takes short clips (*windows*), so a video is cut into many. The base class `SlidingWindows` decides where they
start and how they are blended. `Windows` adds what makes inference fast, and applies test-time normalisation.

There are two ways to read a video. With 8 frames, windows of 4 frames and a stride of 1:

- `Windows.batches` yields batches of windows, which may overlap: 0-3, 2-5 and 4-7 with an overlap of 2.
- `Windows.steps` yields one window at a time without overlap, 0-3 and 4-7, for a network that carries a state.

Both yield *chunks*: pairs of the windows' start frames and their samples. A *sample* is the dictionary of one window's
tensors, and a *case* is a video. A chunk is made in three stages:

    ``_plan_…_reads``    yields a *read*: a function without arguments that loads one chunk
    ``_prefetch``        calls the reads, in a background thread that runs ahead of the network
    `Windows.upload`     moves the samples to the device and normalises them; until then they are *compact* (uint8)

These members are inherited:

    clip                the settings of a window: ``frames``, ``stride``, ``size``, ``overlap`` and ``blend``
    clips               the `ClipPlan`: these settings (``config``), with all that is needed to load a window
    starts(frames)      the start frames of all windows of a video
    read(case, start)   loads the sample of one window
    batch_size, device  of the network
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

import numpy as np
import torch
from torch import nn

from medvid.cohort.steps import LOADED_STREAMS
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.batching.groups import run_network
from medvid.prediction.batching.running import NetworkCall, NetworkResult, upload
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.system.background.jobs import iterate_until_cancelled
from medvid.system.background.prefetch import ChunkReads, read_ahead
from medvid.system.background.readers import has_frame_readers, has_safe_readers, thread_safe
from medvid.system.helper_threads import map_on_cores
from medvid_core.arrays import Array
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.inference.sliding_windows import Chunk, OutputSelector, SlidingWindows

_PER_FRAME_KEYS = ("video", "frame_real", "mask", "mask_labelled", "frame_index", "time_s")
"""The entries of a sample whose first axis is time."""

_PER_FRAME_TARGET_KEYS = ("frame_targets", "frame_targets_present")
"""The entries of a sample that hold one such tensor for each output."""

_MAX_FRAMES_PER_READ = 16
"""Short windows are read together, up to this many frames. A reader may hold all of them at full resolution."""


@dataclass(frozen=True)
class Windows(SlidingWindows):
    """How a video is cut into windows and read for a model.

    Attributes:
        report_progress: a progress callback, called with the frame that has been reached and the number of frames.
    """

    report_progress: Callable[[int, int], None] = lambda frame, frames: None

    @property
    def adaptation(self) -> Adaptation | None:
        """The video's test-time normalisation, which makes it resemble the training videos; None if none is set."""
        return cast(Adaptation | None, self.clips.adaptation)

    def with_adaptation(self, adaptation: Adaptation | None) -> Windows:
        """Return windows that read one particular video with its normalisation. None changes nothing."""
        if adaptation is None:
            return self
        fan_crop = "none" if adaptation.matrix else self.clip.fan_crop  # a warp replaces the crop to the sector
        config = replace(self.clip, **adaptation.clip, fan_crop=fan_crop)  # it may override the stride and the size
        return replace(self, clips=replace(self.clips, config=config, adaptation=adaptation))

    @property
    def is_thread_safe(self) -> bool:
        """Whether all code that turns frames into windows is thread-safe, so that it may run in a background thread.

        That code is the model's custom framing and the per-clip preprocessors. A plan with cached features is never
        safe, because a feature that is missing from the cache is computed by running the network.
        """
        clip_plan = self.clips
        if clip_plan.features is not None:
            return False
        preprocessors = [getattr(step, "run", step) for step in clip_plan.steps]  # a step may wrap its function
        return all(thread_safe(function) for function in [clip_plan.framing, *preprocessors] if function)

    def group_starts(self, frames: int) -> list[list[int]]:
        """Split the window `starts` into batches. All batches after the first are large enough to fill a GPU.

        The first batch has the same size on every device, because its masks decide whether `adaptation` is changed.
        """
        starts = self.starts(frames)
        gpu_batch_size = max(self.batch_size, choose_gpu_batch_size(self.clip, self.device))
        borders = [0, *range(self.batch_size, len(starts), gpu_batch_size), len(starts)]
        return [starts[first:end] for first, end in itertools.pairwise(borders)]

    def upload(self, samples: Sequence[Sample]) -> Batch:
        """Return the samples of `batches` or `steps` as the batch that a network gets, on its device."""
        return upload(samples, self.clips, self.device)

    def run(self, model: nn.Module, samples: list[Sample], keep: OutputSelector) -> NetworkResult:
        """Run the model on a chunk. The batch is split if memory runs out, and merged across a group of videos."""
        return run_network(NetworkCall(model, self, samples, keep))

    def batches(self, case: Case) -> Iterator[Chunk]:
        """Yield the start frames and the compact samples of each batch of windows, in order.

        The next batch is prefetched. If clips contain only the video, overlapping windows share their frames.
        """
        return self._prefetch(case, self._plan_batch_reads)

    def steps(self, case: Case, sorted_by_start: bool = False) -> Iterator[Chunk]:
        """Yield single windows without overlap or padding, for a network that carries its state from one to the next.

        With a stride s, the video is covered by s interleaved passes. They come one after the other, which decodes
        fastest. With ``sorted_by_start``, the windows of all passes are sorted by their start frame instead.
        """
        return self._prefetch(case, self._plan_sorted_step_reads if sorted_by_start else self._plan_step_reads)

    def _prefetch(self, case: Case, plan_reads: ChunkReads[Chunk]) -> Iterator[Chunk]:
        """Execute the planned reads, in a background thread if that is safe, and report progress."""
        if self.adaptation:
            # Prefetching continues into the next queued video, which must not get this video's normalisation.
            # If `apply` changes the frames, it returns a new case. That case is not queued, so prefetching stops there.
            case = self.adaptation.apply(case)
        chunks: Iterable[Chunk]
        if self.is_thread_safe and has_safe_readers(case):
            read_key = (self, plan_reads.__name__)  # a prefetched chunk is used only if it was read in the same way
            chunks = read_ahead(case, read_key, plan_reads)
        else:
            chunks = (read() for read in plan_reads(case))
        for starts, samples in chunks:
            self.report_progress(max(0, starts[0]), case.frames)  # padding can make the first start negative
            yield starts, samples

    def _plan_batch_reads(self, case: Case) -> Iterator[Callable[[], Chunk]]:
        """Yield, for each batch of windows, a function that reads it."""
        # Frames are resized on several cores only if the network runs on a GPU. Otherwise it needs those cores itself.
        on_gpu = self.device.type == "cuda"
        windows = replace(self, clips=replace(self.clips, map_images=map_on_cores)) if on_gpu else self
        frame_cache = _FrameCache(case, windows.clips)  # shared by all batches, which are read in order

        def read(starts: list[int]) -> Chunk:
            samples = []
            if self._benefits_from_cache(case, starts) and _can_cache_frames(self.clips):
                groups = itertools.batched(starts, self._windows_per_read, strict=False)
                for group in iterate_until_cancelled(groups):
                    samples += frame_cache.read_windows(group)
            else:
                samples = [windows.read(case, start, compact=True) for start in iterate_until_cancelled(starts)]
            return starts, samples

        for starts in self.group_starts(case.frames):
            yield partial(read, starts)

    @property
    def _windows_per_read(self) -> int:
        """The number of windows whose frames the cache loads in one call."""
        return max(self.batch_size, _MAX_FRAMES_PER_READ // self.clip.frames)

    def _benefits_from_cache(self, case: Case, starts: Sequence[int]) -> bool:
        """Return whether a batch is read faster through a frame cache.

        That is so in two cases. Windows that overlap or interleave would otherwise decode their shared frames twice.
        And several short windows can be loaded in one call, if the video's readers return each frame independently.
        """
        window_span = self.clip.stride * (self.clip.frames - 1)  # from the first frame of a window to its last
        gaps = (later - earlier for earlier, later in itertools.pairwise(starts))
        share_frames = self.clip.blend == "centre" or any(gap <= window_span for gap in gaps)
        frames_per_read = self.clip.frames * min(len(starts), self._windows_per_read)
        fit_one_read = frames_per_read <= _MAX_FRAMES_PER_READ and has_frame_readers(case)
        return share_frames or fit_one_read

    def _plan_step_reads(self, case: Case) -> Iterator[Callable[[], Chunk]]:
        """Yield a function that reads one window, for all windows of the first pass, then of the second, and so on."""
        for start in self._iterate_step_starts(case):
            yield partial(self._read_step, case, start)

    def _plan_sorted_step_reads(self, case: Case) -> Iterator[Callable[[], Chunk]]:
        """Return the same reads as `_plan_step_reads`, in the order of their start frames."""
        return (partial(self._read_step, case, start) for start in sorted(self._iterate_step_starts(case)))

    def _iterate_step_starts(self, case: Case) -> Iterator[int]:
        """Yield the start frames pass by pass: 0, 8, 1, 9 for 16 frames, windows of 4 frames and a stride of 2."""
        frames_between_starts = self.clip.stride * self.clip.frames
        for first_start in range(min(self.clip.stride, case.frames)):
            yield from range(first_start, case.frames, frames_between_starts)

    def _read_step(self, case: Case, start: int) -> Chunk:
        return [start], [self.read(case, start, real_only=True, compact=True)]


def _can_cache_frames(clip_plan: ClipPlan) -> bool:
    """Return whether windows can be assembled from cached frames. Derived streams depend on the window, and cannot."""
    has_only_loaded_streams = all(name in LOADED_STREAMS for name in clip_plan.spec.streams)
    return has_only_loaded_streams and not (clip_plan.steps or clip_plan.framing or clip_plan.features)


class _FrameCache:
    """A frame cache for overlapping or interleaved windows. Each frame is read once, as a decoder cannot go back.

    A frame's key is ``2 * index + is_real``, where ``is_real`` is 0 for padding. So a frame and the padding that
    repeats it are cached separately, and the keys still sort by time. For example, a window of the frames 6 and 7 that
    is padded with frame 7 has the keys 13, 15 and 14.

    Attributes:
        _keys: the key of each cached frame.
        _cached: one sample that holds these frames, in the same order.
    """

    def __init__(self, case: Case, clip_plan: ClipPlan) -> None:
        self._case = case
        self._clip_plan = clip_plan
        self._keys = np.zeros(0, np.int64)
        self._cached: Sample = {}

    def read_windows(self, starts: Sequence[int]) -> list[Sample]:
        """Return windows without annotation, and evict the frames before them. Raises `DataError` if unreadable."""
        windows = (self._clip_plan.window(self._case, start) for start in starts)
        window_keys = np.stack([2 * indices + is_real for indices, is_real in windows])  # [windows, frames]
        self._evict_before(int(window_keys.min()))  # windows are requested in order
        missing_keys = np.setdiff1d(window_keys, self._keys)
        if len(missing_keys):
            self._load(missing_keys)
        # For each frame of each window, find the position of its key in the cache.
        cache_indices = (window_keys[..., None] == self._keys).argmax(-1)
        return [_select_frames(self._cached, indices) for indices in cache_indices]

    def _evict_before(self, first_key: int) -> None:
        is_kept = self._keys >= first_key
        self._keys = self._keys[is_kept]
        self._cached = _select_frames(self._cached, is_kept)

    def _load(self, keys: Array) -> None:
        """Read the frames with these keys, and append them to the cache."""
        frame_indices = keys // 2
        is_real = keys % 2 == 1
        loaded = load_sample(self._case, frame_indices, is_real, self._clip_plan, masks=False, compact=True)
        self._cached = _concatenate_frames(self._cached, loaded) if len(self._keys) else loaded
        self._keys = np.append(self._keys, keys)


def _select_frames(sample: Sample, indices: Array) -> Sample:
    """Select frames of a sample, by their indices or by a boolean mask."""
    selected = sample | {
        key: torch.from_numpy(sample[key].numpy()[indices]) for key in _PER_FRAME_KEYS if key in sample
    }
    for key in _PER_FRAME_TARGET_KEYS:
        if key in sample:
            selected[key] = {name: values[indices] for name, values in sample[key].items()}
    return selected


def _concatenate_frames(first: Sample, second: Sample) -> Sample:
    """Concatenate two samples along time."""
    joined = first | {key: torch.cat([first[key], second[key]]) for key in _PER_FRAME_KEYS}
    for key in _PER_FRAME_TARGET_KEYS:
        joined[key] = {name: torch.cat([value, second[key][name]]) for name, value in first[key].items()}
    return joined
