"""Estimate the time and memory of a network whose author declared none.

The planner (``preset=auto``) chooses a clip size and a training length that fit the time and memory available. It works
with `Candidate` objects: model configurations with their cost per megapixel. It starts from the estimates made here,
and corrects them with measured timings. It calls one of two functions, through `Candidate.refine`:

- `measure_candidate`, for a network that the user passed as a Python object;
- `derive_candidate`, for a model that declares no candidates.

Both build the network, and count its operations and its memory on a blank clip. Their argument ``draft`` holds the
run's settings before the plan is applied, which come from the model's *recipe* (its default training settings).
"""

import math
import os
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from medvid.own.layers import FrameByFrame
from medvid.own.network import build_network, make_trial_batch, set_to_evaluation
from medvid.own.probing import preserve_random_state
from medvid.settings.origins import DEFAULT
from medvid.settings.resolved import ResolvedConfig
from medvid.system.memory import measure_peak_bytes
from medvid.system.progress import Progress, announce_compiling
from medvid_core.contract import OutputHook
from medvid_core.models import build
from medvid_core.specs import Candidate, ClipSpec, ModelSpec, OutputSpec, resolve
from medvid_core.tasks import task_of

OPERATIONS_PER_S = 60e9
"""The floating-point operations per second of one CPU core in matrix products."""

SECONDS_PER_GB = 1.5
"""The time that a CPU core spends per gigabyte of activations saved for the backward pass."""

_RECIPE_KEYS = ("metrics", "loss.class_weights", "train.accumulate", "train.calibrate", "train.max_steps")
"""The plan keeps the recipe's values of these settings."""

_TRIAL_SIDE = 160
"""The approximate frame side, in pixels, at which a network that accepts any size is measured."""

_MIN_SIDE = 64
"""The smallest frame side that the planner is offered, in pixels."""

_SIDE_INTERVAL = 32
"""The distance between the sides that it is offered: 64, 96, 128 and so on, up to that of the recipe."""

# What is assumed for a model that cannot be measured.
_RESNET50_COST = 11.0  # seconds per megapixel
_RESNET50_MEMORY = 2.0  # gigabytes per megapixel


class _CostEstimate(NamedTuple):
    """A candidate with its cost, and whether the planner must keep the recipe's frame size and number of frames."""

    candidate: Candidate
    keeps_size: bool
    keeps_length: bool


def measure_candidate(candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> Candidate:
    """Return the candidate with the cost, memory and clip length of the custom network; see `Candidate.refine`."""
    clip = _get_draft_clip(draft)
    network = build_network(draft.model.name, None, outputs, clip)
    if isinstance(network.network, FrameByFrame) and all(task_of(output).belongs_to == "pixel" for output in outputs):
        # A 2D segmentation network treats each frame separately, so longer clips would give it no further context.
        candidate = replace(candidate, frames=1)
    try:
        return count_cost(candidate, network, clip)
    except KeyError:  # a blank batch may lack an entry that the network reads; the candidate keeps its default cost
        summary = f"{candidate.summary}, whose cost is unknown and assumed to be that of a ResNet-18"
        return replace(candidate, summary=summary)


def _get_draft_clip(draft: ResolvedConfig) -> ClipSpec:
    """Return the network's input with the length and the frame size of the unplanned settings."""
    return replace(draft.input_spec, frames=draft.config.clip.frames, size=draft.config.clip.size)


def count_cost(candidate: Candidate, network: nn.Module, clip: ClipSpec) -> Candidate:
    """Return the candidate with the seconds and gigabytes per megapixel that a network needs on a blank clip."""
    batch = make_trial_batch(network, clip, clip.frames)
    with set_to_evaluation(network), FlopCounterMode(display=False) as counter:
        gigabytes = measure_peak_bytes(lambda: network(batch), torch.device("cpu")) / 1e9
    megapixels = clip.frames * math.prod(clip.size) / 1e6
    operations = 3 * counter.get_total_flops()  # the backward pass has twice those of the forward pass
    seconds = operations / OPERATIONS_PER_S + SECONDS_PER_GB * gigabytes
    return replace(candidate, cost=seconds / megapixels, memory=gigabytes / megapixels)


def describe_layers(model: ModelSpec, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> str:
    """Return the layers of a model and the shapes of their weights; empty if it needs a plan's settings to be built."""
    clip = _get_draft_clip(draft)
    with suppress(Exception), preserve_random_state():
        config = draft.config.model.config if model.config == draft.model.config else resolve(model.config)()
        network = build.build_network(model, config, outputs, clip)
        network = _apply_change(model, network, config)
        return f"{network} {[weight.shape for weight in network.parameters()]}"
    return ""


def _apply_change(model: ModelSpec, network: nn.Module, config: object) -> nn.Module:
    """Modify a network with the user's function, if the model was made by `medvid.derive` with one."""
    added_settings = {name: getattr(config, name) for name in model.added_settings}
    return model.change(network, **added_settings) if model.change else network


def derive_candidate(candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> Candidate:
    """Complete the candidate of a model that declares none; see `Candidate.refine`.

    Its cost is measured, and the clip size and length of the model's recipe become the upper limits.
    """
    clip = _get_draft_clip(draft)
    estimate = _estimate_cost(candidate, draft, outputs, clip)
    non_default_keys = [key for key in _RECIPE_KEYS if draft.origins.get(key, DEFAULT) != DEFAULT]
    settings = {key: draft.settings[key] for key in non_default_keys}  # the plan cannot change a candidate's settings
    if estimate.keeps_size:
        settings["clip.size"] = clip.size
    if estimate.keeps_length:
        settings["clip.frames"] = clip.frames
    max_side = _compute_side(clip)
    sides = (*range(_MIN_SIDE, max_side, _SIDE_INTERVAL), max_side)
    return replace(estimate.candidate, settings=settings, sides=sides, frames=clip.frames)


def _estimate_cost(
    candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec
) -> _CostEstimate:
    """Measure the network's cost, and find out by trial whether it accepts other clip shapes than the recipe's.

    A network may need a certain frame size or clip length without declaring it.
    """
    measure = partial(_try_measuring, candidate, draft, outputs)
    has_fixed_size = _has_fixed_size(draft, clip)
    has_fixed_length = clip.fixed_frames or draft.config.clip.overlap > 0

    # 1. Try another frame size. If that fails, measure at the recipe's size, which the plan must then keep.
    resized_clip = _resize_for_trial(clip)
    resized_candidate = None if has_fixed_size else measure(resized_clip)
    measured_candidate = resized_candidate or measure(clip)
    if measured_candidate is None:
        summary = f"{candidate.summary}, whose cost is unknown and assumed to be that of a ResNet-50"
        assumed_candidate = replace(candidate, summary=summary, cost=_RESNET50_COST, memory=_RESNET50_MEMORY)
        return _CostEstimate(assumed_candidate, keeps_size=has_fixed_size, keeps_length=has_fixed_length)

    # 2. Try other lengths, at the size that has worked. If one fails, the plan must keep the recipe's length.
    accepted_clip = resized_clip if resized_candidate else clip
    short_clips = [replace(accepted_clip, frames=frames) for frames in (1, 3)]
    keeps_length = has_fixed_length or not all(map(measure, short_clips))
    return _CostEstimate(measured_candidate, keeps_size=resized_candidate is None, keeps_length=keeps_length)


def _compute_side(clip: ClipSpec) -> int:
    """Return the side of a square with the area of the clip's frames."""
    return math.isqrt(math.prod(clip.size))


def _has_fixed_size(draft: ResolvedConfig, clip: ClipSpec) -> bool:
    """Return whether the frame size is already minimal, or determined by the model, its patches or its preprocessor."""
    is_minimal = _compute_side(clip) <= _MIN_SIDE
    has_own_cropping = bool(draft.model.framing or draft.config.clip.patch)
    return is_minimal or clip.fixed_size or has_own_cropping or draft.config.prepares_videos


def _resize_for_trial(clip: ClipSpec) -> ClipSpec:
    """Return the clip at an awkward size: not square, with sides that are odd multiples of the size step.

    With a step of 16, a clip of 224 x 224 pixels becomes 176 x 208, which is 11 x 13 steps.
    """
    size_step = math.lcm(16, clip.multiple)
    side = min(_compute_side(clip), _TRIAL_SIDE)
    odd_factor = 1 + 2 * (side // (2 * size_step))
    return replace(clip, size=(odd_factor * size_step, (odd_factor + 2) * size_step))


def _try_measuring(
    candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec
) -> Candidate | None:
    """Build the network for this clip shape, and return the candidate with its cost. Return None if that fails."""
    model_config = draft.config.model.config
    with suppress(Exception), torch.random.fork_rng(devices=()):  # libraries reject a shape with any kind of error
        network = build.build_network(draft.model, model_config, outputs, clip)
        network = _apply_change(draft.model, network, model_config)
        network.register_forward_hook(OutputHook(draft.model.name, outputs))
        is_main_process = os.environ.get("RANK", "0") == "0"
        with announce_compiling(Progress(enabled=is_main_process)):
            return count_cost(candidate, network, clip)
    return None
