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
        self.sums = Values()
        self.weights = torch.zeros(num_frames)

    def add(self, frames: Tensor, values: Values, weights: Tensor) -> None:
        """Add the values [T,...] of some frames [T]."""
        has_weight = weights > 0
        self.weights[frames[has_weight]] += weights[has_weight]
        for name, value in values.items():
            if name not in self.sums:  # the frames lie on the last axis, along which the weights broadcast
                self.sums[name] = value.new_zeros(*value.shape[1:], len(self.weights))
            self.sums[name][..., frames[has_weight]] += value[has_weight].movedim(0, -1) * weights[has_weight]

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
    # `activate_masks` has dropped the frames without weight, so the values begin `offset` frames into a window.
    weights = windows.weights[windows.weighted_frames]
    stride = windows.clip.stride
    offset = windows.weighted_frames.start * stride
    blender = WindowBlender()
    for batch in batches:
        values = batch.outputs[output.name]
        frames = [start + offset + stride * step for start in batch.starts for step in range(len(weights))]
        probabilities: Tensor | None
        has_pending_frames = bool(blender.sums)
        holds_each_frame_once = frames[0] >= 0 and frames == list(range(frames[0], batch.next_start))
        if holds_each_frame_once and not has_pending_frames:  # the windows do not overlap: there is nothing to blend
            probabilities = values.flatten(0, 1).contiguous()
        else:
            for start, value in zip(batch.starts, values, strict=True):
                blender.add_window(start + offset, value, weights, case.frames, stride)
            frames, probabilities = blender.pop_before(batch.next_start)
        if probabilities is not None:
            height, width = batch.samples[0]["source_size"].tolist()
            yield MaskBlock(frames, probabilities, batch.samples[0]["affine"], (height, width))


def predict_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: SlidingWindows) -> Values:
    """Return video-level predictions, averaged over at most ``clip.windows`` windows, and blended frame-level ones."""
    if not windows.clip.windows:  # there is no limit, so a single pass over the windows serves all outputs
        return _average_windows(model, outputs, case, windows)
    frame_outputs = [output for output in outputs if task_of(output).belongs_to == "frame"]
    video_outputs = [output for output in outputs if output not in frame_outputs]
    video_predictions = _average_windows(model, video_outputs, case, replace(windows, is_video_level=True))
    return video_predictions | _average_windows(model, frame_outputs, case, windows)


def _average_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: SlidingWindows) -> Values:
    """Run the windows, and return the mean of each video-level output and the blend of each frame-level one."""
    frame_outputs = [output for output in outputs if task_of(output).belongs_to == "frame"]
    video_output_names = [output.name for output in outputs if output not in frame_outputs]
    frame_means = FrameMeans(case.frames)
    video_sums = Values()
    num_windows = 0
    batches = run_windows(model, case, windows, partial(activate_outputs, model, outputs)) if outputs else ()
    # The next batch is started before this one's copies to the host are read, so that a GPU stays busy.
    pending = ((batch, {name: PendingCopy(value) for name, value in batch.outputs.items()}) for batch in batches)
    for batch, copies in look_ahead(pending, windows.device):
        predictions = {name: copy.read() for name, copy in copies.items()}
        num_windows += len(batch.starts)
        for name, prediction in predictions.items():
            if name.removesuffix(INTERVAL_SUFFIX) in video_output_names:  # a prediction interval is averaged likewise
                video_sums[name] = prediction.sum(0) + video_sums.get(name, 0)
        for index, start in enumerate(batch.starts):
            indices, real = map(torch.from_numpy, get_window_indices(start, case.frames, windows.clip))
            values = select_window(frame_outputs, predictions, index, batch.samples[index])
            frame_means.add(indices, values, windows.weights * real)
    return {name: total / num_windows for name, total in video_sums.items()} | frame_means.compute()
