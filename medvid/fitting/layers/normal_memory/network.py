"""The network that scores frames by their distance to the memory bank of normal examples."""

from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.normal_memory.cues import CUES, GRID, MemoryBank, PatchCues
from medvid.prediction.capabilities import LIVE_SUFFIX
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.metrics import LOCATION_SUFFIX
from medvid_core.specs import OutputSpec

_CUE_COUNT = 7

_HISTORY_TICKS = 24
"""The heading is the mean direction of motion over this many ticks, or over fewer at the start of a recording."""

_SPEED_FRAMES = 4
"""A speed is the mean over the last tick, if that has no more frames than this."""

_STATE_FRAMES = _HISTORY_TICKS + _SPEED_FRAMES

_NUM_SPEEDS = 4
"""`describe_motion` begins with the speeds to the right, down, left and up."""

_SUMMARY_INDICES = [*range(_NUM_SPEEDS), _NUM_SPEEDS + _HISTORY_TICKS - 1]
"""Indices into the result of `describe_motion`: the four speeds, and the agreement with the longest heading."""

_SMOOTHING_RADIUS = 5
"""Scores are smoothed over this many frames to either side. A stream gives the same scores with this much delay."""


class MemoryState(NamedTuple):
    """The state of a stream: `PatchCues.remember`, and the flow, ticks, cues and padding mask of the last frames."""

    before: tuple[Tensor, Tensor] | None
    flow: Tensor
    ticks: Tensor
    cues: Tensor
    real: Tensor


class NormalMemory(FittedLayer):
    """Scores each frame by how unusual its appearance or its motion is; see `CUES`.

    Args:
        encoder: a frozen module with a timm network ``net``, its ``name``, and a ``width``, which is 0 for no network.
        outputs: one anomaly score.

    Attributes:
        frames: measures each frame's optical flow, and the distance of its appearance to the bank of normal patches.
        motions: the memory bank of normal motion.
        usual: the median of each cue in normal frames, [7].
        gains: the weight of each cue's deviation from that median, [7].
        counts_time: whether motion is measured per tick. If not, as in weights of release 0.6.0, it is per frame.
    """

    scores_error = True
    remembers_patients = True
    counts_time = False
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

    def set_tick(self, tick_s: Tensor | None) -> None:
        """Set `PatchCues.tick_s`. This clears the memory bank of motion, whose speeds are measured per tick."""
        self.frames.tick_s = None if tick_s is None else tick_s.to(self.usual, copy=True)
        self.counts_time = tick_s is not None
        num_headings = _HISTORY_TICKS if self.counts_time else 1
        self.motions.entries = self.usual.new_zeros(len(self.motions.entries), _NUM_SPEEDS + num_headings)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        if prefix + "motions.entries" in state_dict:
            self.set_tick(state_dict.get(prefix + "frames.tick_s"))
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return the score [B,T]."""
        return {self.output: self.score(self.describe_frames(batch))}

    def describe_frames(self, batch: Batch) -> Tensor:
        """Return the smoothed `CUES` [B,T,7]."""
        appearance, flow, ticks = self.frames(batch)
        cues = self._measure_cues(appearance, flow, ticks, batch["frame_real"], new_frames=slice(None))
        return _smooth(cues, batch["frame_real"])

    def _measure_cues(self, appearance: Tensor, flow: Tensor, ticks: Tensor, real: Tensor, new_frames: slice) -> Tensor:
        """Return the `CUES` of the new frames. The first frame of a video has no motion that could be unusual.

        Early in a recording, the heading is a mean over few ticks. It is compared with normal headings of that length.
        """
        has_previous = F.pad(real.to(flow), (1, 0))[:, :-1]
        if not self.counts_time:
            motion = describe_motion(flow, ticks * real[..., None])[:, new_frames]
            motion_distance = self.motions(motion[..., _SUMMARY_INDICES])
        else:
            ticks = ticks * (real * has_previous)[..., None]
            motion = describe_motion(flow, ticks)[:, new_frames]
            motion_distance = self.motions(motion, _weigh_motion_features(ticks, new_frames))
        appearance_distance = appearance.topk(GRID).values.mean(2)  # over the most unusual patches
        distances = torch.stack([appearance_distance, motion_distance * has_previous[:, new_frames]], 2)
        return torch.cat([distances, motion[..., _SUMMARY_INDICES]], 2)

    def score(self, cues: Tensor) -> Tensor:
        """Return the scores [...] of cues [...,7]: the larger of appearance and motion, so neither hides the other."""
        appearance_score, motion_score = self._score_parts(cues)
        return torch.maximum(appearance_score, motion_score) if self.counts_time else appearance_score + motion_score

    def _score_parts(self, cues: Tensor) -> tuple[Tensor, Tensor]:
        weighted = self.gains * (cues.to(self.usual) - self.usual)
        return weighted[..., 0], weighted[..., 1:].sum(-1)  # appearance, motion

    def initial_state(self, batch: int) -> MemoryState:
        """Return the initial state of ``batch`` streams."""
        zeros = partial(self.usual.new_zeros, batch, _STATE_FRAMES)
        return MemoryState(before=None, flow=zeros(2 * GRID**2), ticks=zeros(1), cues=zeros(_CUE_COUNT), real=zeros())

    def step(self, frames: Batch, state: MemoryState) -> tuple[dict[str, Tensor], MemoryState]:
        """Continue a stream by one or more frames."""
        new_frames = slice(_STATE_FRAMES, None)
        appearance, flow, ticks = self.frames(frames, state.before)
        real = F.pad(state.real, (0, flow.shape[1]), value=1)
        flow = torch.cat([state.flow, flow], 1)
        ticks = torch.cat([state.ticks, ticks], 1)
        cues = self._measure_cues(appearance, flow, ticks, real, new_frames)
        outputs = {self.output + CUES: cues}
        if "affine" in frames:
            outputs[self.output + LOCATION_SUFFIX] = self._locate(frames, appearance, flow[:, new_frames], cues)
        cues = torch.cat([state.cues, cues], 1)
        outputs[self.output] = self.score(_smooth(cues, real, ahead=0))[:, new_frames]
        next_state = MemoryState(
            before=self.frames.remember(frames),
            flow=flow[:, -_STATE_FRAMES:],
            ticks=ticks[:, -_STATE_FRAMES:],
            cues=cues[:, -_STATE_FRAMES:],
            real=real[:, -_STATE_FRAMES:],
        )
        return outputs, next_state

    def _locate(self, frames: Batch, appearance: Tensor, flow: Tensor, cues: Tensor) -> Tensor:
        """Return the position (`LOCATION_SUFFIX`) of the most unusual patch or, if motion scores higher, of the fastest
        one.
        """
        appearance_score, motion_score = self._score_parts(cues)
        speeds = torch.unflatten(flow, 2, (2, -1)).square().sum(2)
        patch = torch.where(appearance_score > motion_score, appearance.argmax(2), speeds.argmax(2)).cpu()
        height, width = frames["video"].shape[-2:]
        x = (patch % GRID + 0.5) * width / GRID
        y = (patch // GRID + 0.5) * height / GRID
        to_recording = frames["affine"].cpu().inverse().float()
        return torch.stack([x - 0.5, y - 0.5, torch.ones_like(x)], 2).matmul(to_recording.mT)[..., :2]

    def revise_answers(self, values: dict[str, Tensor]) -> dict[str, Tensor]:
        """Score a recording again without the delay of a stream."""
        cues = values[self.output + CUES][None]
        cues = _smooth(cues, torch.ones_like(cues[..., 0]))[0]
        return values | {
            self.output: self.score(cues).cpu(),
            self.output + CUES: cues,
            self.output + LIVE_SUFFIX: values[self.output],
        }


def _weigh_motion_features(ticks: Tensor, new_frames: slice) -> Tensor:
    """Return the weights [B,T,28] of `describe_motion` in a distance: all speeds, and the longest heading so far."""
    elapsed_ticks = _stack_recent(ticks)[:, new_frames].sum(2).clamp(max=_HISTORY_TICKS)
    heading_lengths = torch.arange(1, _HISTORY_TICKS + 1).to(elapsed_ticks)
    heading_weights = (1 - (elapsed_ticks - heading_lengths).abs()).relu()  # interpolates between two lengths
    return F.pad(heading_weights, (_NUM_SPEEDS, 0), value=1)


def describe_motion(flow: Tensor, ticks: Tensor) -> Tensor:
    """Return motion features [B,T,28] in pixels per tick, from the flow [B,T,2P] and its ticks [B,T,1] (0: no flow).

    The highest speeds to the right, down, left and up come first. The rest say how well the motion agrees with its
    heading, which is its mean over the last 1 to 24 ticks.
    """
    velocities = _average_recent(flow / ticks.clamp(min=1e-3), ticks, longest=1, frames=_SPEED_FRAMES)
    velocities = torch.unflatten(velocities[:, :, 0], 2, (2, -1))
    # A speed is the mean of the three fastest patches, [B,T,2]: along x and along y.
    forwards = velocities.topk(3).values.mean(3)
    backwards = (-velocities).topk(3).values.mean(3)
    velocity = forwards - backwards
    headings = _average_recent(velocity, ticks, longest=_HISTORY_TICKS, frames=_HISTORY_TICKS)
    agreement = (velocity[:, :, None] * headings).sum(3)
    signed_root = agreement / (agreement.abs() + 1e-4).sqrt()  # which has the unit of a speed
    return torch.cat([forwards, backwards, signed_root], 2)


def _stack_recent(values: Tensor, frames: int = _HISTORY_TICKS) -> Tensor:
    """For values [B,T,D], return those of each frame and of the frames before it, or zeros: [B,T,frames,D]."""
    padded = F.pad(values, (0, 0, frames, 0))
    return torch.stack([padded.narrow(1, frames - back, values.shape[1]) for back in range(frames)], 2)


def _average_recent(values: Tensor, ticks: Tensor, longest: int, frames: int) -> Tensor:
    """Return the means [B,T,longest,D] of values [B,T,D] over the last 1 to ``longest`` ticks, within ``frames``."""
    durations = _stack_recent(ticks, frames).mT  # [B,T,1,frames]
    spans = torch.arange(1, longest + 1).to(ticks)[:, None]
    weights = torch.minimum(spans - (durations.cumsum(3) - durations), durations).relu()
    return weights @ _stack_recent(values, frames) / weights.sum(3, keepdim=True).clamp(min=1e-6)


def _smooth(cues: Tensor, real: Tensor, ahead: int = _SMOOTHING_RADIUS) -> Tensor:
    """Return the weighted moving mean of cues [B,T,D] over the frames that are ``real`` [B,T]."""
    gaussian = (-2 * torch.linspace(-1, 1, 2 * _SMOOTHING_RADIUS + 1, device=real.device).square()).exp()
    masked_cues = F.pad(cues, (0, 1), value=1) * real[..., None]  # the extra channel sums the weights
    padded = F.pad(masked_cues, (0, 0, 2 * _SMOOTHING_RADIUS - ahead, ahead))
    sums = F.conv2d(padded[:, None], gaussian.view(1, 1, -1, 1))[:, 0]
    return sums[..., :-1] / sums[..., -1:].clamp(min=1e-6)
