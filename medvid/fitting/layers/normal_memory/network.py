"""The network that scores frames by their distance to memory banks of normal examples.

Each frame is described by seven *cues*, which are smoothed over time and then weighted into its anomaly score:

    0      appearance: the distance of the frame's most unusual patches to the nearest normal patches
    1      the distance of the frame's motion to the nearest normal motions
    2-5    the speeds to the right, down, left and up
    6      how well the motion agrees with its recent direction

Time is measured in *ticks*: one tick is the typical interval between the frames of the training videos. Weights of
release 0.6.0 have no tick, and count frames. Axes are B clips, T frames, and P patches on a `GRID` x `GRID` grid.
"""

from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.normal_memory.cues import CUES, GRID, MemoryBank, PatchCues
from medvid.fitting.layers.normal_memory.motion import (
    HISTORY_FRAMES,
    NUM_HEADINGS,
    NUM_SPEEDS,
    SUMMARY_INDICES,
    describe_motion,
    weigh_motion_features,
)
from medvid.prediction.capabilities import LIVE_SUFFIX
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.metrics import LOCATION_SUFFIX
from medvid_core.specs import OutputSpec

_NUM_CUES = 7

_NUM_UNUSUAL_PATCHES = GRID
"""The appearance cue is the mean distance of this many patches."""

_SMOOTHING_RADIUS = 5
"""Scores are smoothed over this many frames to either side. A stream gives the same scores with this much delay."""


class MemoryState(NamedTuple):
    """The state of a stream. In the shapes, T is `HISTORY_FRAMES`: the latest frames, or zeros before the first.

    Attributes:
        previous_frame: the last grey image and its time, from `PatchCues.remember`; None before the first frame.
        flow: the optical flow of the patches, [B,T,2P].
        ticks: the time since the previous frame, [B,T,1].
        cues: before smoothing, [B,T,7].
        real: 1 for a frame of the stream, and 0 before its first, [B,T].
    """

    previous_frame: tuple[Tensor, Tensor] | None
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
        self.motions = MemoryBank(4096, width=len(SUMMARY_INDICES), neighbours=5)  # `set_tick` changes its width
        self.gains = nn.Parameter(torch.ones(_NUM_CUES))
        self.register_buffer("usual", torch.zeros(_NUM_CUES))
        self.register_buffer("is_fitted", torch.zeros(()))

    def set_tick(self, tick_s: Tensor | None) -> None:
        """Set `PatchCues.tick_s`. This clears the memory bank of motion, whose speeds are measured per tick."""
        self.frames.tick_s = None if tick_s is None else tick_s.to(self.usual, copy=True)
        self.counts_time = tick_s is not None
        num_headings = NUM_HEADINGS if self.counts_time else 1
        self.motions.entries = self.usual.new_zeros(len(self.motions.entries), NUM_SPEEDS + num_headings)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        """Give the memory bank of motion the width of the stored one, and then load the weights."""
        if prefix + "motions.entries" in state_dict:
            self.set_tick(state_dict.get(prefix + "frames.tick_s"))
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return the score [B,T]."""
        return {self.output: self.score(self.describe_frames(batch))}

    def describe_frames(self, batch: Batch) -> Tensor:
        """Return the smoothed `CUES` [B,T,7]."""
        patch_distances, flow, ticks = self.frames(batch)
        cues = self._measure_cues(patch_distances, flow, ticks, batch["frame_real"], num_past_frames=0)
        return _smooth(cues, batch["frame_real"])

    def _measure_cues(
        self, patch_distances: Tensor, flow: Tensor, ticks: Tensor, real: Tensor, num_past_frames: int
    ) -> Tensor:
        """Return the cues [B,T,7] before smoothing.

        In a stream, ``flow``, ``ticks`` and ``real`` begin with ``num_past_frames`` of history. ``patch_distances``
        [B,T,P] and the result cover only the frames after these.
        """
        has_previous = F.pad(real.to(flow), (1, 0))[:, :-1]  # if not, a frame has no motion that could be unusual
        if self.counts_time:
            ticks = ticks * (real * has_previous)[..., None]
            motion = describe_motion(flow, ticks)[:, num_past_frames:]
            motion_distance = self.motions(motion, weigh_motion_features(ticks, first_frame=num_past_frames))
        else:
            motion = describe_motion(flow, ticks * real[..., None])[:, num_past_frames:]
            motion_distance = self.motions(motion[..., SUMMARY_INDICES])
        appearance_distance = patch_distances.topk(_NUM_UNUSUAL_PATCHES).values.mean(2)
        distances = torch.stack([appearance_distance, motion_distance * has_previous[:, num_past_frames:]], 2)
        return torch.cat([distances, motion[..., SUMMARY_INDICES]], 2)

    def score(self, cues: Tensor) -> Tensor:
        """Return the scores [...] of cues [...,7]: the larger of appearance and motion, so neither hides the other."""
        appearance_score, motion_score = self._score_appearance_and_motion(cues)
        if not self.counts_time:  # the weights of release 0.6.0 use the sum
            return appearance_score + motion_score
        return torch.maximum(appearance_score, motion_score)

    def _score_appearance_and_motion(self, cues: Tensor) -> tuple[Tensor, Tensor]:
        weighted = self.gains * (cues.to(self.usual) - self.usual)
        return weighted[..., 0], weighted[..., 1:].sum(-1)

    def initial_state(self, batch: int) -> MemoryState:
        """Return the initial state of ``batch`` streams."""
        return MemoryState(
            previous_frame=None,
            flow=self.usual.new_zeros(batch, HISTORY_FRAMES, 2 * GRID**2),
            ticks=self.usual.new_zeros(batch, HISTORY_FRAMES, 1),
            cues=self.usual.new_zeros(batch, HISTORY_FRAMES, _NUM_CUES),
            real=self.usual.new_zeros(batch, HISTORY_FRAMES),
        )

    def step(self, frames: Batch, state: MemoryState) -> tuple[dict[str, Tensor], MemoryState]:
        """Continue a stream by one or more frames. The outputs are their cues, locations and delayed scores."""
        patch_distances, new_flow, new_ticks = self.frames(frames, state.previous_frame)

        # Append the new frames to the history.
        real = F.pad(state.real, (0, new_flow.shape[1]), value=1)
        flow = torch.cat([state.flow, new_flow], 1)
        ticks = torch.cat([state.ticks, new_ticks], 1)
        new_cues = self._measure_cues(patch_distances, flow, ticks, real, num_past_frames=HISTORY_FRAMES)
        cues = torch.cat([state.cues, new_cues], 1)

        outputs = {self.output + CUES: new_cues}
        if "affine" in frames:
            patch = self._find_anomalous_patch(patch_distances, flow[:, HISTORY_FRAMES:], new_cues)
            outputs[self.output + LOCATION_SUFFIX] = _locate_patch(patch, frames)
        outputs[self.output] = self.score(_smooth(cues, real, lookahead=0))[:, HISTORY_FRAMES:]
        next_state = MemoryState(
            previous_frame=self.frames.remember(frames),
            flow=flow[:, -HISTORY_FRAMES:],
            ticks=ticks[:, -HISTORY_FRAMES:],
            cues=cues[:, -HISTORY_FRAMES:],
            real=real[:, -HISTORY_FRAMES:],
        )
        return outputs, next_state

    def _find_anomalous_patch(self, patch_distances: Tensor, flow: Tensor, cues: Tensor) -> Tensor:
        """Return the index [B,T] of the most unusual patch or, if motion scores higher, of the fastest one."""
        appearance_score, motion_score = self._score_appearance_and_motion(cues)
        squared_speeds = torch.unflatten(flow, 2, (2, -1)).square().sum(2)
        return torch.where(appearance_score > motion_score, patch_distances.argmax(2), squared_speeds.argmax(2)).cpu()

    def revise_answers(self, values: dict[str, Tensor]) -> dict[str, Tensor]:
        """Score a whole recording again from its streamed cues [T,7], with centred smoothing and thus no delay."""
        cues = values[self.output + CUES][None]
        cues = _smooth(cues, torch.ones_like(cues[..., 0]))[0]
        return values | {
            self.output: self.score(cues).cpu(),
            self.output + CUES: cues,
            self.output + LIVE_SUFFIX: values[self.output],
        }


def _locate_patch(patch: Tensor, frames: Batch) -> Tensor:
    """Return the centres of the patches with the indices [B,T], as x and y [B,T,2] in the recording's pixels."""
    height, width = frames["video"].shape[-2:]
    x = (patch % GRID + 0.5) * width / GRID
    y = (patch // GRID + 0.5) * height / GRID
    homogeneous = torch.stack([x - 0.5, y - 0.5, torch.ones_like(x)], 2)  # pixel centres lie at whole numbers
    input_to_recording = frames["affine"].cpu().inverse().float()
    return homogeneous.matmul(input_to_recording.mT)[..., :2]


def _smooth(cues: Tensor, real: Tensor, lookahead: int = _SMOOTHING_RADIUS) -> Tensor:
    """Return the Gaussian moving mean of cues [B,T,7] over the frames that are ``real`` [B,T].

    The window ends ``lookahead`` frames after each frame. By default it is centred, and with 0 it is causal.
    """
    window_length = 2 * _SMOOTHING_RADIUS + 1
    gaussian = (-2 * torch.linspace(-1, 1, window_length, device=real.device).square()).exp()
    masked_cues = F.pad(cues, (0, 1), value=1) * real[..., None]  # the extra channel of ones sums the weights
    lookback = window_length - 1 - lookahead
    padded = F.pad(masked_cues, (0, 0, lookback, lookahead))
    sums = F.conv2d(padded[:, None], gaussian.view(1, 1, -1, 1))[:, 0]
    return sums[..., :-1] / sums[..., -1:].clamp(min=1e-6)
