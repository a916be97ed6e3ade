"""Probes of a network: run a copy on fixed synthetic clips, on the CPU, in evaluation and in training mode.

Each probe yields pairs of a name and a result, which are stored in a fingerprint to detect later edits to the code.
``perturbation`` is the relative noise on inputs and weights that simulates the rounding of another processor. Any
change to the inputs or the names needs a new ``PROBE_VERSION``.

    "layout"                        the names and shapes of the parameters, as text
    "evaluation: 8x64x64"           the outputs for a clip of 8 frames of 64 by 64 pixels
    "training: 8x64x64, step 0"     the outputs, gradients and updated buffers in training mode

`sum_buckets` reduces any number of named tensors to a *sketch* of 16 numbers.
"""

import inspect
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.changes import is_changed
from medvid.own.copying import copy_module
from medvid.own.probe_inputs import draw_blobs, make_batch
from medvid.own.probes.common import (
    NUM_TRAINING_CLIPS,
    SCORED_CLIP,
    ClipOutputs,
    announce_steps,
    fill_with_noise,
    format_clip_shape,
    name_float_tensors,
    strip_compiled,
)
from medvid.own.sketches import LayerGradient, ProbeResults, draw_noise, perturb, sum_buckets
from medvid.own.stored_fingerprints import EVALUATION, INITIAL, LAYOUT, TRAINING
from medvid.system.devices import choose_backends
from medvid_core.losses.base import Loss
from medvid_core.models.build import get_model_info
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import find_mask_output

# The limits of the cheap clips; see `_list_cheap_clips`.
_SMALL_SIDE = 64
_MAX_FRAMES = 32


def probe_initial_weights(module: nn.Module) -> ProbeResults:
    """Yield the values of a module's parameters and buffers."""
    tensors = {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
    yield INITIAL, sum_buckets((strip_compiled(name), tensor.cpu()) for name, tensor in tensors.items())


def probe_layout(module: nn.Module) -> ProbeResults:
    """Yield the names and shapes of a module's parameters."""
    shapes = [(strip_compiled(name), tuple(weight.shape)) for name, weight in module.named_parameters()]
    yield LAYOUT, repr(sorted(shapes))


def probe_trained_network(network: nn.Module, perturbation: float) -> ProbeResults:
    """Yield what a network predicts with its own weights."""
    network_copy = _copy_to_cpu(network)
    _perturb_parameters(network_copy, perturbation)
    yield from _probe_evaluation(network_copy, perturbation)


def probe_architecture(network: nn.Module, perturbation: float, with_training: bool = True) -> ProbeResults:
    """Yield what a network computes with fixed noise as its weights, so that zero-initialised branches count too."""
    yield from probe_layout(network)
    network_copy = _copy_to_cpu(network)
    fill_with_noise(network_copy.state_dict(keep_vars=True))
    _perturb_parameters(network_copy, perturbation)
    yield from _probe_evaluation(network_copy, perturbation)
    if with_training:
        for step in announce_steps(network_copy):
            yield from _probe_training(network_copy, step, perturbation)


@torch.no_grad()
def _probe_evaluation(network: nn.Module, perturbation: float) -> ProbeResults:
    info = get_model_info(network)
    for clip, outputs in _run_on_clips(network.eval(), num_clips=1, perturbation=perturbation):
        yield f"{EVALUATION}: {format_clip_shape(clip)}", tuple(outputs[output.name] for output in info.outputs)
    stage = getattr(network, "temporal_stage", None)
    if isinstance(stage, nn.Module) and is_changed(stage):  # a user has modified this submodule
        yield from _probe_temporal_refinement(stage, info.outputs, perturbation)


def _probe_temporal_refinement(stage: nn.Module, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    """Yield the correction that a temporal refinement module makes to a still mask with a little flicker.

    It acts only on masks that are steady from frame to frame, so running the whole network may not show an edit to it.
    """
    clip = replace(SCORED_CLIP, frames=8)
    mask_output = find_mask_output(outputs)
    num_classes = len(mask_output.classes) if mask_output else 1
    still_logits = 4 * draw_blobs("stage", 1, replace(clip, frames=1), num_classes)
    flicker = 0.3 * draw_blobs("flicker", 1, clip, still_logits.shape[2])
    logits = perturb(still_logits + flicker, perturbation)
    with suppress(Exception):  # a plugin's module may take other arguments
        video = make_batch(1, clip, ())["video"]
        yield f"{EVALUATION}: temporal stage", stage(video, logits) - logits


@torch.enable_grad()
def _probe_training(network: nn.Module, step: int, perturbation: float) -> ProbeResults:
    """Yield the outputs, the updated buffers, and the gradients, which reveal a frozen layer or a ``detach``."""
    clip, outputs = next(_run_on_clips(network.train(), NUM_TRAINING_CLIPS, perturbation))
    tensors = list(name_float_tensors(outputs))
    network.zero_grad()
    # A random linear function of the outputs takes the place of a loss, so that every output contributes a gradient.
    objective = torch.stack([(tensor * draw_noise(name, tensor.shape)).sum() for name, tensor in tensors]).sum()
    if objective.requires_grad:
        objective.backward()  # type: ignore[no-untyped-call]
    gradients = {
        strip_compiled(name): weight.grad for name, weight in network.named_parameters() if weight.grad is not None
    }
    state = network.state_dict(keep_vars=True)

    gradient_sketch = sum_buckets((name, gradient.to_dense()) for name, gradient in gradients.items())
    output_sketch = sum_buckets(tensors)
    buffer_sketch = sum_buckets(
        (strip_compiled(name), value) for name, value in state.items() if _is_float_buffer(value)
    )
    details = f"{format_clip_shape(clip)}, step {step}"
    yield f"{TRAINING}: {details}", (output_sketch, LayerGradient(gradient_sketch), buffer_sketch)
    yield f"{TRAINING}: learning parameters, step {step}", repr(sorted(gradients))


def _is_float_buffer(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and not isinstance(value, nn.Parameter)


# Running a copy of the network.


def run_training_steps(
    network: nn.Module, loss: Loss, streams: tuple[str, ...]
) -> Iterator[tuple[nn.Module, dict[str, Any], dict[str, Any]]]:
    """Yield a copy of a network, its training outputs and their batch, at each probe step; see `announce_steps`."""
    network_copy = _copy_to_cpu(network).train()
    for _ in announce_steps(network_copy, inspect.unwrap(loss)):
        clip, outputs = next(_run_on_clips(network_copy, NUM_TRAINING_CLIPS, perturbation=0.0))
        clip_with_streams = replace(clip, streams=(*clip.streams, *streams))
        batch = make_batch(NUM_TRAINING_CLIPS, clip_with_streams, get_model_info(network_copy).outputs)
        yield network_copy, outputs, batch


def find_training_outputs(network: nn.Module) -> ClipOutputs:
    """Run a copy of a network in training mode, and return all its outputs, including any auxiliary heads."""
    with torch.no_grad():
        network_copy = _copy_to_cpu(network).train()
        return next(_run_on_clips(network_copy, NUM_TRAINING_CLIPS, perturbation=0.0))


def _copy_to_cpu(network: nn.Module) -> nn.Module:
    network_copy = copy_module(network).cpu()
    choose_backends(network_copy, torch.device("cpu"), trained=True)
    return network_copy


@torch.no_grad()
def _perturb_parameters(module: nn.Module, perturbation: float) -> None:
    for weight in module.parameters():
        if perturbation and weight.is_floating_point():
            weight.copy_(perturb(weight, perturbation))


def _run_on_clips(network: nn.Module, num_clips: int, perturbation: float) -> Iterator[ClipOutputs]:
    """Run a network on cheaper versions of its training clip, and yield each clip that it accepts with its outputs.

    If it accepts none, the training clip itself is used.
    """
    info = get_model_info(network)
    full_clip = info.trained_clip

    def run(clip: ClipSpec) -> dict[str, Any]:
        batch = make_batch(num_clips, clip, info.outputs)
        return dict(network({**batch, "video": perturb(batch["video"], perturbation)}))

    has_run = False
    for clip in _list_cheap_clips(full_clip):
        try:
            outputs = run(clip)
        except Exception:  # libraries reject a shape with any kind of error
            continue
        has_run = True
        yield ClipOutputs(clip, outputs)
    if not has_run:
        yield ClipOutputs(full_clip, run(full_clip))


def _list_cheap_clips(full_clip: ClipSpec) -> list[ClipSpec]:
    """Return a long clip of small frames and, if its frames had to shrink, a short clip of full-size frames."""
    small_side = math.ceil(_SMALL_SIDE / full_clip.multiple) * full_clip.multiple
    small_size = (min(full_clip.size[0], small_side), min(full_clip.size[1], small_side))
    long_clip = replace(full_clip, frames=min(full_clip.frames, _MAX_FRAMES), size=small_size)
    short_clip = replace(full_clip, frames=min(full_clip.frames, 2))
    return [long_clip] if small_size == full_clip.size else [long_clip, short_clip]
