"""Estimate the time and memory of a network whose author declared none.

The planner (``preset=auto``) chooses a clip size and a training length that fit the time and memory available. It works
with `Candidate` objects: model configurations with their cost per megapixel. It starts from the estimates made here,
and corrects them with measured timings. It calls one of two functions, through `Candidate.refine`:

- `measure_candidate`, for a network that the user passed as a Python object;
- `derive_candidate`, for a model that declares no candidates.

Both build the network, and count its operations and its memory on a blank clip. Their argument ``draft`` holds the
run's settings before the plan is applied.
"""

import math
import os
from contextlib import suppress
from dataclasses import replace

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


def measure_candidate(candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> Candidate:
    """Return the candidate with the cost, memory and clip length of the custom network; see `Candidate.refine`."""
    clip = replace(draft.input_spec, frames=draft.config.clip.frames, size=draft.config.clip.size)
    network = build_network(draft.model.name, None, outputs, clip)
    if isinstance(network.network, FrameByFrame) and all(task_of(output).belongs_to == "pixel" for output in outputs):
        # A 2D segmentation network treats each frame separately, so longer clips would give it no further context.
        candidate = replace(candidate, frames=1)
    with suppress(KeyError):  # a blank batch may lack an entry that the network reads
        return count_cost(candidate, network, clip)
    return replace(candidate, summary=f"{candidate.summary}, whose cost is unknown and taken for that of a ResNet-18")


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
    clip = replace(draft.input_spec, frames=draft.config.clip.frames, size=draft.config.clip.size)
    with suppress(Exception), preserve_random_state():
        config = draft.config.model.config if model.config == draft.model.config else resolve(model.config)()
        network = build.build_network(model, config, outputs, clip)
        network = _apply_change(model, network, config)
        return f"{network} {[weight.shape for weight in network.parameters()]}"
    return ""


def _apply_change(model: ModelSpec, network: nn.Module, config: object) -> nn.Module:
    added_settings = {name: getattr(config, name) for name in model.added_settings}
    return model.change(network, **added_settings) if model.change else network


def derive_candidate(candidate: Candidate, draft: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> Candidate:
    """Complete the candidate of a model that declares none; see `Candidate.refine`.

    Its cost is measured, and the clip size and length of the model's recipe become the upper limits.
    """
    config = draft.config
    clip_config = config.clip
    clip = replace(draft.input_spec, frames=clip_config.frames, size=clip_config.size)

    def try_measuring(clip: ClipSpec) -> Candidate | None:
        """Build and measure the network for this clip shape. Return None if it fails."""
        with suppress(Exception), torch.random.fork_rng(devices=()):  # libraries reject a shape with any kind of error
            network = build.build_network(draft.model, config.model.config, outputs, clip)
            network = _apply_change(draft.model, network, config.model.config)
            network.register_forward_hook(OutputHook(draft.model.name, outputs))
            with announce_compiling(Progress(enabled=os.environ.get("RANK", "0") == "0")):
                return count_cost(candidate, network, clip)
        return None

    size_step = math.lcm(16, clip.multiple)
    side = math.isqrt(math.prod(clip.size))
    # `keeps_size` and `keeps_length` forbid the planner to change the frame size and the number of frames. The size is
    # kept if it is already the smallest on offer, or if the model, its patches or its preprocessor determine it.
    keeps_size = (
        side <= 64 or clip.fixed_size or bool(draft.model.framing or clip_config.patch) or config.prepares_videos
    )
    keeps_length = clip.fixed_frames or clip_config.overlap > 0
    # A network may need a certain size or length without declaring it. To find out, try a frame that is not square and
    # whose sides are odd multiples of the step, and then clips of 1 and 3 frames. What fails there is kept fixed.
    height = size_step * (1 + 2 * (min(side, _TRIAL_SIDE) // (2 * size_step)))
    odd_clip = replace(clip, size=(height, height + 2 * size_step))
    resized_candidate = None if keeps_size else try_measuring(odd_clip)
    measured_candidate = resized_candidate or try_measuring(clip)
    if measured_candidate:
        keeps_size = resized_candidate is None
        if not keeps_length:
            accepted_clip = odd_clip if resized_candidate else clip
            keeps_length = not all(try_measuring(replace(accepted_clip, frames=frames)) for frames in (1, 3))
    else:
        summary = f"{candidate.summary}, whose cost is unknown and taken for that of a ResNet-50"
        measured_candidate = replace(candidate, summary=summary, cost=11.0, memory=2.0)
    settings = {key: draft.settings[key] for key in _RECIPE_KEYS if draft.origins.get(key, DEFAULT) != DEFAULT}
    if keeps_size:
        settings["clip.size"] = clip.size
    if keeps_length:
        settings["clip.frames"] = clip.frames
    return replace(measured_candidate, settings=settings, sides=(*range(64, side, 32), side), frames=clip.frames)
