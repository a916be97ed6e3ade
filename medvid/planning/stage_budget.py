"""Budget the two components that may be trained after the network; see `medvid.fitting`.

The *temporal stage* refines the network's masks over time. It is trained on clips that the network has segmented. The
*decoder* turns per-frame classes into a sequence for the whole recording, with a Markov chain and a Mamba layer.

Names that end in ``_s`` are seconds. Times of "a core" refer to a reference core, and ``machine.slowness`` converts
them to this machine. ``workload.fixed`` holds the settings that the plan must not change.
"""

import math
from typing import NamedTuple

from medvid.fitting.layers.decoding.memory import FRAMES_PER_STEP
from medvid.fitting.layers.temporal_stage import CLIP_FRAMES, VALIDATION_CLIP_RATIO
from medvid.planning.allowances import count_allowed
from medvid.planning.workload import Workload

_STAGE_STEP_S = 0.05
"""The seconds in which a core trains the temporal stage for one step. More cores hardly help."""

_STAGE_SPEEDUPS = {"eager": 2, "replayed": 8}
"""The assumed speed-up of a CUDA GPU for that. If it replays CUDA graphs, the core only samples the examples."""

_DECODER_FRAME_S = 4e-5
"""The seconds that a core spends on one frame, to train a decoder's Mamba layer or to run its Markov chain."""

_DECODER_TRAININGS = 3
"""A decoder's Mamba layer is trained up to this often: twice to validate it, and once for the final model."""

_DECODER_COMPARISON_PASSES = 10
"""The assumed number of passes over the videos that it takes to compare the decoder's alternatives."""


class StageBudget(NamedTuple):
    """The budget of a component that is trained after the network: the temporal stage or the decoder.

    Attributes:
        steps: its training steps, ``train.temporal_steps``.
        clips: the clips that it is trained on, ``train.temporal_clips``; 0 for a decoder.
        seconds: the estimated time of the whole fit.
    """

    steps: int
    clips: int
    seconds: float


def plan_temporal_stage(workload: Workload) -> StageBudget:
    """Return the budget of the temporal refinement stage; all zero if the network has none."""
    if not workload.has_temporal_stage:
        return StageBudget(steps=0, clips=0, seconds=0.0)
    step_s = _estimate_stage_step_s(workload)
    clip_s = _estimate_stage_clip_s(workload)
    steps = count_allowed(workload, "train.temporal_steps", step_s)
    clips = count_allowed(workload, "train.temporal_clips", clip_s)
    max_steps = workload.fixed.get("train.max_steps")
    if isinstance(max_steps, int) and "train.temporal_steps" not in workload.fixed:
        steps = min(steps, max_steps)
    return StageBudget(steps=steps, clips=clips, seconds=steps * step_s + min(steps, clips) * clip_s)


def _estimate_stage_step_s(workload: Workload) -> float:
    """Return the seconds of one training step of the temporal stage."""
    step_s = _STAGE_STEP_S * workload.machine.slowness
    if workload.machine.device == "cuda":
        step_s /= _STAGE_SPEEDUPS["replayed" if workload.machine.is_experimental else "eager"]
    return step_s


def _estimate_stage_clip_s(workload: Workload) -> float:
    """Return the seconds to segment one training clip of the temporal stage, with its share of validation clips.

    A frozen encoder has cached only the labelled frames that training has used, and must encode the others.
    """
    max_clips = workload.get_fixed_count("train.max_clips_per_case", math.ceil(workload.data.labelled_frames))
    cached_frames = min(workload.data.labelled_frames, max_clips)
    uncached_fraction = max(0.0, 1 - cached_frames / workload.data.mean_length)
    encoding_s = workload.window_encoding_s / workload.encoding_speedup * uncached_fraction
    frame_s = (workload.costs["forward_s"] + workload.costs["reading_s"] + encoding_s) / workload.frames
    return (1 + VALIDATION_CLIP_RATIO) * CLIP_FRAMES * frame_s


def plan_decoder(workload: Workload) -> StageBudget:
    """Return the budget of the network's temporal decoder; all zero if it has none."""
    if not workload.has_decoder:
        return StageBudget(steps=0, clips=0, seconds=0.0)
    frame_s = _DECODER_FRAME_S * workload.machine.slowness
    step_s = _DECODER_TRAININGS * frame_s * max(FRAMES_PER_STEP, workload.data.mean_length)
    allowed_steps = count_allowed(workload, "decoder", step_s)
    steps = workload.fixed.get("train.temporal_steps", allowed_steps) or 0

    fractions = workload.read_fractions
    # The alternatives are compared on all videos, or only on the validation videos if the encoder is trained.
    evaluated_fraction = sum(fractions.values()) if workload.frozen else fractions["val"]
    comparing_s = (
        _DECODER_COMPARISON_PASSES * frame_s * evaluated_fraction * workload.data.videos * workload.data.mean_length
    )
    return StageBudget(steps=steps, clips=0, seconds=steps * step_s + comparing_s)
