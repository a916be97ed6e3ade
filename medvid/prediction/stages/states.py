"""Run a causal (recurrent) network step by step. Recordings and live streams carry its state in the same way.

With a stride s, a video is covered by s interleaved *passes*. Pass p has the frames p, p + s, …, and a separate state.
With a stride of 2 and windows of 3 frames, the steps of a video of 12 frames are:

    pass 0:   0 2 4   →   6 8 10
    pass 1:   1 3 5   →   7 9 11

Some networks also *revise* their predictions once a recording has ended, when they can use the later frames.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.prediction.capabilities import LIVE_SUFFIX, Capabilities
from medvid.prediction.windows import Windows
from medvid_core.contract import OutputHook, describe_batch_on_error, require_type
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.inference.blending import FrameMeans
from medvid_core.inference.running import Values, activate_outputs, select_window
from medvid_core.inference.sliding_windows import WindowBatch
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec


@torch.inference_mode()
def stream_step(network: Any, batch: Batch, state: Any) -> tuple[dict[str, Tensor], Any]:
    """Return outputs and next state of a streaming model (`ModelSpec.streaming`) for the next frames of a video."""
    with describe_batch_on_error(batch):
        returned = network.step(batch, state)
    info = get_model_info(network)
    raw, next_state = require_type(
        returned, tuple | list, f"step of {info.name}", "a pair: a dict of outputs, and the state"
    )
    return OutputHook(info.name, info.outputs)(network, (batch,), raw), next_state


class PassStates:
    """The ``states`` of a network in one video: one for each of the interleaved passes of a stride."""

    def __init__(self, network: Any, device: torch.device) -> None:
        self._network = network
        self._device = device
        self.states: dict[int, Any] = {}

    def step(self, batch: Batch, pass_index: int) -> dict[str, Tensor]:
        """Return the raw outputs for the next frames of a pass."""
        state = self.states[pass_index] if pass_index in self.states else self._network.initial_state(1)
        raw, self.states[pass_index] = stream_step(self._network, to_device(batch, self._device), state)
        return raw


def step_through(
    capabilities: Capabilities, video: Case, windows: Windows, sorted_by_start: bool = False
) -> Iterator[WindowBatch]:
    """Run a causal network over the windows of `Windows.steps`, and yield the raw outputs of each.

    With ``sorted_by_start``, the windows come in temporal order, as the blending of masks requires. Otherwise
    one pass is completed before the next begins.
    """
    clip = windows.clip
    plan = windows.clips.adapt_to(capabilities.network)
    windows = replace(windows, clips=plan if capabilities.revises_predictions else replace(plan, pixels=True))
    passes = PassStates(capabilities.network, windows.device)
    for (start,), samples in windows.steps(video, sorted_by_start):
        pass_index = start % clip.stride
        raw = passes.step(windows.upload(samples), pass_index)
        # The start of the next window in rising order: one frame on, in the next pass; or, after the last pass, the
        # next window of pass 0. All frames before it are finished.
        next_start = start + 1 if pass_index + 1 < clip.stride else start - pass_index + clip.stride * clip.frames
        yield WindowBatch([start], samples, raw, min(next_start, video.frames))


def predict_steps(capabilities: Capabilities, outputs: Sequence[OutputSpec], video: Case, windows: Windows) -> Values:
    """Return the frame values of causal passes through the video, which the network may then revise."""
    frame_means = FrameMeans(video.frames)
    # A revising network also needs its extra raw outputs, named ``<output>:<suffix>``. For others, this tuple is empty.
    revision_prefixes = tuple(f"{output.name}:" for output in outputs if capabilities.revises_predictions)
    for batch in step_through(capabilities, video, windows):
        indices, real = map(torch.from_numpy, get_window_indices(batch.starts[0], video.frames, windows.clip))
        values = read_step(capabilities.network, outputs, batch.outputs, batch.samples[0])
        values |= {name: value[0].cpu() for name, value in batch.outputs.items() if name.startswith(revision_prefixes)}
        frame_means.add(indices[real], values, real[real].float())
    if not capabilities.revises_predictions:
        return frame_means.compute()
    return _revise_passes(capabilities.network, frame_means.compute(), video.frames, windows.clip.stride)


@torch.no_grad()
def _revise_passes(network: Any, values: Values, count: int, stride: int) -> Values:
    """Let the network revise each pass separately.

    A stream runs only the first pass, so `LIVE_SUFFIX` values come from it.
    """
    revised = FrameMeans(count)
    frames = torch.arange(count)
    for offset in range(min(stride, count)):
        pass_frames = frames[offset::stride]
        pass_values = network.revise_answers({name: value[pass_frames] for name, value in values.items()})
        revised.add(pass_frames, pass_values, torch.ones(len(pass_frames)))
    # For each frame, the latest frame of the first pass.
    first_pass_frames = frames - frames % stride
    return {
        name: value[first_pass_frames] if name.endswith(LIVE_SUFFIX) else value
        for name, value in revised.compute().items()
    }


def read_step(network: nn.Module, outputs: Sequence[OutputSpec], raw: Mapping[str, Tensor], sample: Sample) -> Values:
    """Turn one step's raw outputs, other than masks, into predictions on the CPU, without a batch axis."""
    values = {name: value.cpu() for name, value in activate_outputs(network, outputs, raw).items()}
    return select_window(outputs, values, 0, sample)
