"""Basic sliding-window inference: run the network on each window of a video, and blend the overlapping predictions.

A network takes a *window* of a few frames, and windows may overlap. The prediction for a frame is the weighted mean
over the windows that hold it, with the weights of `SlidingWindows.weights`. There are two entry points:

- `segment_windows` is for masks. They are too large to keep for a whole video, so each frame is yielded as soon as its
  last window has been added (`WindowBlender`).
- `predict_windows` is for all other outputs. It returns those of single frames for the whole video (`FrameMeans`), and
  for an output that describes the whole video, the plain mean over the windows.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from medvid_core.data.cases import Case
from medvid_core.data.sampling import get_window_indices
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.inference.running import (
    INTERVAL_SUFFIX,
    Values,
    activate_masks,
    activate_outputs,
    run_windows,
    select_window,
)
from medvid_core.inference.sliding_windows import SlidingWindows, WindowBatch
from medvid_core.runtime.transfers import PendingCopy, look_ahead
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class WindowBlender:
    """A running weighted mean for each frame. Frames are removed once no later window overlaps them."""

    def __init__(self) -> None:
        self.sums: dict[int, Tensor] = {}
        self.weights: dict[int, float] = {}

    def add_window(self, start: int, values: Tensor, weights: Tensor, num_frames: int, stride: int) -> None:
        """Add the values [T,...] of a window; what lies outside the video is dropped."""
        for value, weight, frame in zip(values, weights.tolist(), itertools.count(start, stride), strict=False):
            if weight and 0 <= frame < num_frames:
                weighted = weight * value
                self.sums[frame] = self.sums[frame] + weighted if frame in self.sums else weighted
                self.weights[frame] = self.weights.get(frame, 0.0) + weight

    def pop_before(self, frame: int) -> tuple[list[int], Tensor | None]:
        """Remove and return the finished frames, those before ``frame``."""
        finished = sorted(index for index in self.sums if index < frame)
        if not finished:
            return [], None
        values = torch.stack([self.sums.pop(index) / self.weights.pop(index) for index in finished])
        return finished, values


class FrameMeans:
    """Weighted means for all frames of a video, in one tensor per output: many small ones would fragment the memory."""

    def __init__(self, num_frames: int) -> None:
        self.sums: Values = {}  # each [...,frames], so that the weights broadcast along the last axis
        self.weights = torch.zeros(num_frames)

    def add(self, frames: Tensor, values: Values, weights: Tensor) -> None:
        """Add the values [T,...] of some frames [T]."""
        has_weight = weights > 0
        frames = frames[has_weight]
        weights = weights[has_weight]
        self.weights[frames] += weights
        for name, value in values.items():
            if name not in self.sums:
                self.sums[name] = value.new_zeros(*value.shape[1:], len(self.weights))
            self.sums[name][..., frames] += value[has_weight].movedim(0, -1) * weights

    def compute(self) -> Values:
        """Return the means [T,...] by name."""
        return {name: (total / self.weights).movedim(-1, 0).contiguous() for name, total in self.sums.items()}


def segment_windows(model: nn.Module, output: OutputSpec, case: Case, windows: SlidingWindows) -> Iterator[MaskBlock]:
    """Yield the class probabilities of every frame, in order, on the CPU."""
    batches = run_windows(model, case, windows, partial(activate_masks, output, windows))
    blocks = blend_masks(batches, output, case, windows)
    return (replace(block, probabilities=block.probabilities.cpu()) for block in blocks)


def blend_masks(
    batches: Iterable[WindowBatch], output: OutputSpec, case: Case, windows: SlidingWindows
) -> Iterator[MaskBlock]:
    """Blend what `activate_masks` gave for the windows; yield frames as soon as no later window adds to them."""
    # `activate_masks` has dropped the frames without weight. The first that is left lies `offset` frames of the video
    # after its window's start: with clip.blend=centre, 5 frames and stride 3, that is 2 * 3.
    weights = windows.weights[windows.weighted_frames]
    stride = windows.clip.stride
    offset = windows.weighted_frames.start * stride
    blender = WindowBlender()
    for batch in batches:
        by_window = batch.outputs[output.name]  # [windows,T,K,H,W]
        first_frames = [start + offset for start in batch.starts]
        frames = [first + stride * step for first in first_frames for step in range(len(weights))]
        has_pending_frames = bool(blender.sums)
        holds_each_frame_once = frames[0] >= 0 and frames == list(range(frames[0], batch.next_start))
        if holds_each_frame_once and not has_pending_frames:  # the windows do not overlap: there is nothing to blend
            yield _make_block(batch, frames, by_window.flatten(0, 1).contiguous())
            continue
        for first_frame, probabilities in zip(first_frames, by_window, strict=True):
            blender.add_window(first_frame, probabilities, weights, case.frames, stride)
        finished_frames, blended = blender.pop_before(batch.next_start)
        if blended is not None:
            yield _make_block(batch, finished_frames, blended)


def _make_block(batch: WindowBatch, frames: list[int], probabilities: Tensor) -> MaskBlock:
    """Return the probabilities of some frames, with the size and affine of the batch's first window."""
    sample = batch.samples[0]
    height, width = sample["source_size"].tolist()
    return MaskBlock(frames, probabilities, affine=sample["affine"], source_size=(height, width))


def predict_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: SlidingWindows) -> Values:
    """Return video-level predictions, averaged over at most ``clip.windows`` windows, and blended frame-level ones."""
    is_limited = bool(windows.clip.windows)
    if not is_limited:  # a single pass over the windows serves all outputs
        return _average_windows(model, outputs, case, windows)
    video_outputs, frame_outputs = _split_by_level(outputs)
    video_predictions = _average_windows(model, video_outputs, case, replace(windows, is_video_level=True))
    return video_predictions | _average_windows(model, frame_outputs, case, windows)


def _split_by_level(outputs: Sequence[OutputSpec]) -> tuple[list[OutputSpec], list[OutputSpec]]:
    """Return the outputs that describe the whole video, and those that describe each frame."""
    frame_outputs = [output for output in outputs if task_of(output).belongs_to == "frame"]
    video_outputs = [output for output in outputs if output not in frame_outputs]
    return video_outputs, frame_outputs


def _average_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: SlidingWindows) -> Values:
    """Run the windows, and return the mean of each video-level output and the blend of each frame-level one."""
    if not outputs:
        return {}
    video_outputs, frame_outputs = _split_by_level(outputs)
    video_means = _VideoMeans(video_outputs)
    frame_means = FrameMeans(case.frames)
    for batch, predictions in _predict_batches(model, outputs, case, windows):
        video_means.add(predictions, num_windows=len(batch.starts))
        for index, start in enumerate(batch.starts):
            frames, is_real = get_window_indices(start, case.frames, windows.clip)
            weights = windows.weights * torch.from_numpy(is_real)  # 0 for the padding outside the video
            window_predictions = select_window(frame_outputs, predictions, index, batch.samples[index])
            frame_means.add(torch.from_numpy(frames), window_predictions, weights)
    return video_means.compute() | frame_means.compute()


def _predict_batches(
    model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: SlidingWindows
) -> Iterator[tuple[WindowBatch, Values]]:
    """Yield each batch of windows, with its activated outputs [windows,...] on the CPU."""
    batches = run_windows(model, case, windows, partial(activate_outputs, model, outputs))
    # The next batch is started before this one's copies to the host are read, so that a GPU stays busy.
    pending = ((batch, {name: PendingCopy(value) for name, value in batch.outputs.items()}) for batch in batches)
    for batch, copies in look_ahead(pending, windows.device):
        yield batch, {name: copy.read() for name, copy in copies.items()}


class _VideoMeans:
    """The plain mean over all windows of each video-level output, and of its prediction interval if it has one."""

    def __init__(self, outputs: Sequence[OutputSpec]) -> None:
        self.output_names = [output.name for output in outputs]
        self.sums: Values = {}
        self.num_windows = 0

    def add(self, predictions: Values, num_windows: int) -> None:
        """Add a batch of predictions [windows,...]; those of other outputs are ignored."""
        self.num_windows += num_windows
        for name, prediction in predictions.items():
            if name.removesuffix(INTERVAL_SUFFIX) in self.output_names:
                self.sums[name] = prediction.sum(0) + self.sums.get(name, 0)

    def compute(self) -> Values:
        """Return the means by name."""
        return {name: total / self.num_windows for name, total in self.sums.items()}
