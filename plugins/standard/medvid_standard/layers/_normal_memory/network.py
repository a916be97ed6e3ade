"""The network that scores frames by their distance from the memory."""

from __future__ import annotations

from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data import Batch
from medvid_core.errors import ConfigError
from medvid_core.inference import LIVE
from medvid_core.metrics import PLACE
from medvid_core.specs import OutputSpec
from medvid_standard.layers._fitted import FittedLayer
from medvid_standard.layers._normal_memory.cues import CUES, GRID, MemoryBank, PatchCues

_CUE_COUNT = 7

_HEADING_FRAMES = 24
"""The recent direction of motion is the mean over so many frames."""

_RADIUS = 5
"""Scores are smoothed over so many frames to either side. A stream gives the same scores, that much later."""


class MemoryState(NamedTuple):
    """The last grey picture of a stream; and the flow and the cues of its last frames, and which of them exist."""

    grey: Tensor | None
    flow: Tensor
    cues: Tensor
    real: Tensor


class NormalMemory(FittedLayer):
    """Scores each frame by a weighted sum of its `CUES`, each counted from its usual value.

    Args:
        encoder: a frozen module with a timm network ``net``, its ``name``, and a ``width``, which is 0 for no network.
        outputs: one anomaly score.
    """

    scores_error = remembers_patients = True
    usual: Tensor
    is_fitted: Tensor

    def __init__(self, encoder: nn.Module, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        if [output.task for output in outputs] != ["anomaly"]:
            raise ConfigError("model.anomaly=memory gives one anomaly score and nothing else. Choose outputs=[…].")
        self.output = outputs[0].name
        self.frames = PatchCues(encoder)
        self.motions = MemoryBank(4096, width=5, neighbours=5)
        self.gains = nn.Parameter(torch.ones(_CUE_COUNT))
        self.register_buffer("usual", torch.zeros(_CUE_COUNT))
        self.register_buffer("is_fitted", torch.zeros(()))

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return the score [B,T]."""
        looks, flow = self.frames(batch)
        real = batch["frame_real"]
        cues = self._measure_cues(looks, flow, real, slice(None))
        return {self.output: self.score(_smooth(cues, real))}

    def _measure_cues(self, looks: Tensor, flow: Tensor, real: Tensor, new: slice) -> Tensor:
        """Return the `CUES` of the new frames. The first frame of a video has no motion that could be unusual."""
        has_previous = F.pad(real.to(flow), (1, 0))[:, :-1]
        motion = describe_motion(flow, real)[:, new]
        distances = [looks.topk(GRID).values.mean(2), self.motions(motion) * has_previous[:, new]]
        return torch.cat([torch.stack(distances, 2), motion], 2)

    def score(self, cues: Tensor) -> Tensor:
        """Sum cues [...,7] up to scores [...]."""
        return (self.gains * (cues.to(self.usual) - self.usual)).sum(-1)

    def initial_state(self, batch: int) -> MemoryState:
        """Return what ``batch`` streams start from."""
        flow, cues = (self.usual.new_zeros(batch, _HEADING_FRAMES, width) for width in (2 * GRID**2, _CUE_COUNT))
        return MemoryState(None, flow, cues, self.usual.new_zeros(batch, _HEADING_FRAMES))

    def step(self, frames: Batch, state: MemoryState) -> tuple[dict[str, Tensor], MemoryState]:
        """Continue a stream by one or more frames."""
        new, kept = slice(_HEADING_FRAMES, None), slice(-_HEADING_FRAMES, None)
        looks, flow = self.frames(frames, state.grey)
        real = F.pad(state.real, (0, flow.shape[1]), value=1)
        flow = torch.cat([state.flow, flow], 1)
        cues = self._measure_cues(looks, flow, real, new)
        found = {self.output + CUES: cues}
        if "affine" in frames:
            found[self.output + PLACE] = self._locate(frames, looks, flow[:, new], cues)
        cues = torch.cat([state.cues, cues], 1)
        found[self.output] = self.score(_smooth(cues, real, ahead=0))[:, new]
        return found, MemoryState(self.frames.remember(frames), flow[:, kept], cues[:, kept], real[:, kept])

    def _locate(self, frames: Batch, looks: Tensor, flow: Tensor, cues: Tensor) -> Tensor:
        """Return the `PLACE` of the patch that looks strangest or, if motion scores higher, that moves fastest."""
        parts = self.gains * (cues - self.usual)
        of_looks, of_motion = parts[..., 0], parts[..., 1:].sum(2)
        speeds = torch.unflatten(flow, 2, (2, -1)).square().sum(2)
        patch = torch.where(of_looks > of_motion, looks.argmax(2), speeds.argmax(2)).cpu()
        height, width = frames["video"].shape[-2:]
        x, y = (patch % GRID + 0.5) * width / GRID, (patch // GRID + 0.5) * height / GRID
        to_recording = frames["affine"].cpu().inverse().float()
        return torch.stack([x - 0.5, y - 0.5, torch.ones_like(x)], 2).matmul(to_recording.mT)[..., :2]

    def revise_answers(self, values: dict[str, Tensor]) -> dict[str, Tensor]:
        """Score a recording again without the delay of a stream."""
        cues = values[self.output + CUES][None]
        cues = _smooth(cues, torch.ones_like(cues[..., 0]))[0]
        revised = {"": self.score(cues).cpu(), CUES: cues, LIVE: values[self.output]}
        return values | {self.output + suffix: value for suffix, value in revised.items()}


def describe_motion(flow: Tensor, real: Tensor) -> Tensor:
    """Return the highest speeds to the right, down, left and up, and how well motion keeps its direction: [B,T,5]."""
    flow = torch.unflatten(flow, 2, (2, -1))
    forwards, backwards = flow.topk(3).values.mean(3), (-flow).topk(3).values.mean(3)
    velocity = forwards - backwards
    heading = _average_in_time(velocity, real, flow.new_ones(_HEADING_FRAMES), ahead=0)
    agreement = (velocity * heading).sum(2, keepdim=True)
    return torch.cat([forwards, backwards, agreement / (agreement.abs() + 1e-4).sqrt()], 2)  # all in pixels a frame


def _smooth(cues: Tensor, real: Tensor, ahead: int = _RADIUS) -> Tensor:
    bell = (-2 * torch.linspace(-1, 1, 2 * _RADIUS + 1, device=real.device).square()).exp()
    return _average_in_time(cues, real, bell, ahead)


def _average_in_time(values: Tensor, real: Tensor, weights: Tensor, ahead: int) -> Tensor:
    """Return the weighted moving mean of values [B,T,D] over the frames that are ``real`` [B,T]."""
    counted = F.pad(values, (0, 1), value=1) * real[..., None]
    padded = F.pad(counted, (0, 0, len(weights) - 1 - ahead, ahead))
    sums = F.conv2d(padded[:, None], weights.view(1, 1, -1, 1))[:, 0]
    return sums[..., :-1] / sums[..., -1:].clamp(min=1e-6)
