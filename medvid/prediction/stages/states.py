"""Run a causal network step by step. A recording and a stream carry its state in the same way."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.prediction.abilities import LIVE, Abilities
from medvid.prediction.windows import Windows
from medvid_core.contract import Outputs, describe_batch_on_error, require
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.sampling import window
from medvid_core.inference.blending import FrameMeans
from medvid_core.inference.cutting import WindowBatch
from medvid_core.inference.running import Values, activate_outputs, take_window
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec


@torch.inference_mode()
def stream_step(network: Any, batch: Batch, state: Any) -> tuple[dict[str, Tensor], Any]:
    """Return outputs and next state of a streaming model (`ModelSpec.streaming`) for the next frames of a video."""
    with describe_batch_on_error(batch):
        returned = network.step(batch, state)
    info = describe(network)
    raw, after = require(returned, tuple | list, f"step of {info.name}", "a pair: a dict of outputs, and the state")
    return Outputs(info.name, info.outputs)(network, (batch,), raw), after


class Passes:
    """The ``states`` of a network in one video: one for each of the interleaved passes of a stride."""

    def __init__(self, network: Any, device: torch.device) -> None:
        self._network = network
        self._device = device
        self.states: dict[int, Any] = {}

    def step(self, batch: Batch, number: int) -> dict[str, Tensor]:
        """Return the raw outputs for the next frames of a pass."""
        state = self.states[number] if number in self.states else self._network.initial_state(1)
        raw, self.states[number] = stream_step(self._network, to_device(batch, self._device), state)
        return raw


def step_through(abilities: Abilities, video: Case, windows: Windows, rising: bool = False) -> Iterator[WindowBatch]:
    """Run a network over `Windows.steps`. Only with ``rising`` are frames finished in order."""
    clip = windows.clip
    plan = windows.clips.adapt_to(abilities.network)
    windows = replace(windows, clips=plan if abilities.revises_answers else replace(plan, pixels=True))
    passes = Passes(abilities.network, windows.device)
    for (start,), samples in windows.steps(video, rising):
        number = start % clip.stride
        raw = passes.step(windows.upload(samples), number)
        following = start + 1 if number + 1 < clip.stride else start - number + clip.stride * clip.frames
        yield WindowBatch([start], samples, raw, min(following, video.frames))


def predict_steps(abilities: Abilities, outputs: Sequence[OutputSpec], video: Case, windows: Windows) -> Values:
    """Return the frame values of causal passes through the video, which the network may then revise."""
    frames = FrameMeans(video.frames)
    for_revision = tuple(f"{output.name}:" for output in outputs if abilities.revises_answers)
    for batch in step_through(abilities, video, windows):
        indices, real = map(torch.from_numpy, window(batch.starts[0], video.frames, windows.clip))
        values = read_step(abilities.network, outputs, batch.outputs, batch.samples[0])
        values |= {name: value[0].cpu() for name, value in batch.outputs.items() if name.startswith(for_revision)}
        frames.add(indices[real], values, real[real].float())
    if not abilities.revises_answers:
        return frames.compute()
    return _revise_passes(abilities.network, frames.compute(), video.frames, windows.clip.stride)


@torch.no_grad()
def _revise_passes(network: Any, values: Values, count: int, stride: int) -> Values:
    """Let the network revise each pass of a stride by itself. A stream makes only the first, so that is live."""
    revised = FrameMeans(count)
    frames = torch.arange(count)
    for own in (frames[offset::stride] for offset in range(min(stride, count))):
        answers = network.revise_answers({name: each[own] for name, each in values.items()})
        revised.add(own, answers, torch.ones(len(own)))
    latest = frames - frames % stride
    return {name: each[latest] if name.endswith(LIVE) else each for name, each in revised.compute().items()}


def read_step(network: nn.Module, outputs: Sequence[OutputSpec], raw: Mapping[str, Tensor], sample: Sample) -> Values:
    """Turn the raw outputs of a step of one stream, other than masks, into answers on the CPU without a batch axis."""
    values = {name: value.cpu() for name, value in activate_outputs(network, outputs, raw).items()}
    return take_window(outputs, values, 0, sample)
