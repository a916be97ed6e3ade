"""The plain route of a video through a network: cut it into windows, run the network, and blend its answers."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from medvid_core.data.cases import Case
from medvid_core.data.sampling import window
from medvid_core.inference.cutting import PlainWindows, WindowBatch
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.inference.running import INTERVAL, Values, activate_masks, activate_outputs, run_windows, take_window
from medvid_core.runtime.transfers import PendingCopy, look_ahead
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class Blend:
    """Weighted sums of the frames that later windows may still add to."""

    def __init__(self) -> None:
        self.sums: dict[int, Tensor] = {}
        self.weights: dict[int, float] = {}

    def add_window(self, start: int, values: Tensor, weights: Tensor, frames: int, stride: int) -> None:
        """Add the values [T,...] of a window; what lies outside the video is dropped."""
        for value, weight, frame in zip(values, weights.tolist(), itertools.count(start, stride), strict=False):
            if weight and 0 <= frame < frames:
                self.sums[frame] = self.sums[frame] + weight * value if frame in self.sums else weight * value
                self.weights[frame] = self.weights.get(frame, 0.0) + weight

    def pop_before(self, frame: int) -> tuple[list[int], Tensor | None]:
        """Remove and return the finished frames, those before ``frame``."""
        done = sorted(number for number in self.sums if number < frame)
        if not done:
            return [], None
        values = torch.stack([self.sums.pop(number) / self.weights.pop(number) for number in done])
        return done, values


class FrameMeans:
    """Weighted means for all frames of a video. Each has one tensor: many small ones would fragment the memory."""

    def __init__(self, frames: int) -> None:
        self.sums = Values()
        self.weights = torch.zeros(frames)

    def add(self, frames: Tensor, values: Values, weights: Tensor) -> None:
        """Add the values [T,...] of some frames [T]."""
        used = weights > 0
        self.weights[frames[used]] += weights[used]
        for name, value in values.items():
            if name not in self.sums:
                self.sums[name] = value.new_zeros(*value.shape[1:], len(self.weights))
            self.sums[name][..., frames[used]] += value[used].movedim(0, -1) * weights[used]

    def compute(self) -> Values:
        """Return the means [T,...] by name."""
        return {name: (total / self.weights).movedim(-1, 0).contiguous() for name, total in self.sums.items()}


def segment_windows(model: nn.Module, output: OutputSpec, case: Case, windows: PlainWindows) -> Iterator[MaskBlock]:
    """Yield the class probabilities of every frame, in order, on the CPU."""
    batches = run_windows(model, case, windows, partial(activate_masks, output, windows))
    blocks = blend_masks(batches, output, case, windows)
    return (replace(block, probabilities=block.probabilities.cpu()) for block in blocks)


def blend_masks(
    batches: Iterable[WindowBatch], output: OutputSpec, case: Case, windows: PlainWindows
) -> Iterator[MaskBlock]:
    """Blend what `activate_masks` gave for the windows; yield frames as soon as no later window adds to them."""
    weights = windows.weights[windows.counted]
    stride = windows.clip.stride
    offset = windows.counted.start * stride
    blend = Blend()
    for batch in batches:
        values = batch.outputs[output.name]
        frames = [start + offset + stride * step for start in batch.starts for step in range(len(weights))]
        done: Tensor | None
        if not blend.sums and frames[0] >= 0 and frames == list(range(frames[0], batch.following)):
            done = values.flatten(0, 1).contiguous()  # each frame lies in one window alone
        else:
            for start, value in zip(batch.starts, values, strict=True):
                blend.add_window(start + offset, value, weights, case.frames, stride)
            frames, done = blend.pop_before(batch.following)
        if done is not None:
            height, width = batch.samples[0]["source_size"].tolist()
            yield MaskBlock(frames, done, batch.samples[0]["affine"], (height, width))


def predict_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: PlainWindows) -> Values:
    """Return clip values averaged over at most ``clip.windows`` windows, and frame values blended over all."""
    if not windows.clip.windows:  # the same windows serve all outputs
        return _average_windows(model, outputs, case, windows)
    of_frames = [output for output in outputs if task_of(output).belongs_to == "frame"]
    of_video = [output for output in outputs if output not in of_frames]
    found = _average_windows(model, of_video, case, replace(windows, whole_clip=True))
    return found | _average_windows(model, of_frames, case, windows)


def _average_windows(model: nn.Module, outputs: Sequence[OutputSpec], case: Case, windows: PlainWindows) -> Values:
    of_frames = [output for output in outputs if task_of(output).belongs_to == "frame"]
    of_video = [output.name for output in outputs if output not in of_frames]
    frames = FrameMeans(case.frames)
    sums = Values()
    count = 0
    batches = run_windows(model, case, windows, partial(activate_outputs, model, outputs)) if outputs else ()
    copying = ((batch, {name: PendingCopy(value) for name, value in batch.outputs.items()}) for batch in batches)
    for batch, copies in look_ahead(copying, windows.device):
        answers = {name: copy.read() for name, copy in copies.items()}
        count += len(batch.starts)
        for name in (each for each in answers if each.removesuffix(INTERVAL) in of_video):
            sums[name] = answers[name].sum(0) + sums.get(name, 0)
        for place, start in enumerate(batch.starts):
            indices, real = map(torch.from_numpy, window(start, case.frames, windows.clip))
            values = take_window(of_frames, answers, place, batch.samples[place])
            frames.add(indices, values, windows.weights * real)
    return {name: total / count for name, total in sums.items()} | frames.compute()
