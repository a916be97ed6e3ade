"""Probes: run a copy of a network, a loss or a metric on fixed inputs, on the CPU, and yield named results.

``fingerprints/`` stores a summary of these results, and repeats the probes later to detect that the code was edited.
Each probe yields pairs of a name and a value, for example:

    "layout"                        the names and shapes of the parameters, as text
    "evaluation: 8x64x64"           the outputs for a clip of 8 frames of 64 by 64 pixels
    "training: 8x64x64, step 0"     the outputs, gradients and updated buffers in training mode

The argument ``perturbation`` is the relative noise that is added to inputs and weights. It is 0, except in a second
pass, which measures how much the rounding errors of another processor could change each result.

`medvid.own.sketches` reduces the results to a fingerprint. Stored fingerprints depend on the inputs and on the results'
names, so any change to them needs a new ``PROBE_VERSION``.
"""

import inspect
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from medvid.own.changes import is_changed
from medvid.own.copying import copy_module
from medvid.own.loss_sum import copy_loss
from medvid.own.probe_inputs import draw_blobs, make_batch, make_edge_cases, make_examples
from medvid.own.sketches import LayerGradient, ProbeResults, draw_noise, perturb, sum_buckets
from medvid.own.stored_fingerprints import EVALUATION, INITIAL, LAYOUT, TRAINING, VALUES
from medvid.system.devices import choose_backends
from medvid_core.contract import call_reference
from medvid_core.losses.base import Loss
from medvid_core.models.build import get_model_info
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec, MetricSpec, OutputSpec
from medvid_core.tasks import find_mask_output

_PROBE_STEPS = (0, 30, 300, 3000, 9999)
"""Code with a ``before_step`` is probed at these steps of 10,000. Any usual warm-up includes one of them."""

# A network gets a long clip of small frames, and a short clip of full-size frames. Both together cost little.
_SMALL_SIDE = 64
_MAX_FRAMES = 32

_SCORED_CLIP = ClipSpec(frames=4, size=(32, 32))
"""The clip shape on which losses and metrics are probed."""

_NUM_TRAINING_CLIPS = 2
"""The batch size with which a network is run in training mode."""


class ClipOutputs(NamedTuple):
    """The shape of a clip, and a network's outputs by name for a batch of such clips."""

    clip: ClipSpec
    outputs: dict[str, Any]


def probe_initial_weights(module: nn.Module) -> ProbeResults:
    """Yield the values of a module's parameters and buffers."""
    tensors = {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
    yield INITIAL, sum_buckets((strip_compiled(name), tensor.cpu()) for name, tensor in tensors.items())


def probe_layout(module: nn.Module) -> ProbeResults:
    """Yield the names and shapes of a module's parameters."""
    shapes = [(strip_compiled(name), tuple(weight.shape)) for name, weight in module.named_parameters()]
    yield LAYOUT, repr(sorted(shapes))


def strip_compiled(name: str) -> str:
    """Return the name that a weight has without ``torch.compile``."""
    return name.replace("_orig_mod.", "")


def probe_trained_network(network: nn.Module, perturbation: float) -> ProbeResults:
    """Yield what a network predicts with its own weights."""
    network_copy = _copy_to_cpu(network)
    _perturb_parameters(network_copy, perturbation)
    yield from _probe_evaluation(network_copy, perturbation)


def probe_architecture(network: nn.Module, perturbation: float, with_training: bool = True) -> ProbeResults:
    """Yield what a network computes with fixed noise as its weights, so that zero-initialised branches count too."""
    yield from probe_layout(network)
    network_copy = _copy_to_cpu(network)
    _fill_with_noise(network_copy.state_dict(keep_vars=True))
    _perturb_parameters(network_copy, perturbation)
    yield from _probe_evaluation(network_copy, perturbation)
    if with_training:
        for step in _announce_steps(network_copy):
            yield from _probe_training(network_copy, step, perturbation)


def _copy_to_cpu(network: nn.Module) -> nn.Module:
    network_copy = copy_module(network).cpu()
    choose_backends(network_copy, torch.device("cpu"), trained=True)
    return network_copy


@torch.no_grad()
def _fill_with_noise(tensors: Mapping[str, Any]) -> None:
    """Fill weights with noise that lets a signal pass: matrices keep its variance; scales and variances are near 1."""
    for name, tensor in tensors.items():
        if not isinstance(tensor, Tensor) or not tensor.is_floating_point() or not tensor.numel():
            continue
        noise = draw_noise(strip_compiled(name), tensor.shape)
        if tensor.ndim > 1:
            tensor.copy_(noise * math.sqrt(1.5 / tensor[0].numel()))
        elif name.endswith(("bias", "mean")):
            tensor.copy_(0.2 * noise)
        else:
            tensor.copy_(1 + 0.1 * noise)


@torch.no_grad()
def _perturb_parameters(module: nn.Module, perturbation: float) -> None:
    for weight in module.parameters():
        if perturbation and weight.is_floating_point():
            weight.copy_(perturb(weight, perturbation))


def _announce_steps(listener: object) -> Iterator[int]:
    """Yield each probe step after calling ``before_step`` of a network or loss, or one step if it has none.

    ``after_step`` is never called, since it may log or save files.
    """
    methods = find_optional_methods(listener)
    steps = _PROBE_STEPS if methods.before_step else _PROBE_STEPS[:1]
    for step in steps:
        methods.call_before_step(step, _PROBE_STEPS[-1] + 1)
        yield step


def _run_on_clips(network: nn.Module, num_clips: int, perturbation: float) -> Iterator[ClipOutputs]:
    """Run a network on cheaper versions of its training clip, and yield each clip that it accepts with its outputs.

    These are a long clip of small frames and a short clip of full-size frames. If it accepts neither, the training
    clip itself is used.
    """
    info = get_model_info(network)
    full_clip = info.trained_clip
    small_side = math.ceil(_SMALL_SIDE / full_clip.multiple) * full_clip.multiple
    small_size = (min(full_clip.size[0], small_side), min(full_clip.size[1], small_side))
    long_clip = replace(full_clip, frames=min(full_clip.frames, _MAX_FRAMES), size=small_size)
    short_clip = replace(full_clip, frames=min(full_clip.frames, 2))

    def run(clip: ClipSpec) -> dict[str, Any]:
        batch = make_batch(num_clips, clip, info.outputs)
        return dict(network({**batch, "video": perturb(batch["video"], perturbation)}))

    has_run = False
    reduced_clips = [long_clip] if small_size == full_clip.size else [long_clip, short_clip]
    for clip in reduced_clips:
        try:
            outputs = run(clip)
        except Exception:  # libraries reject a shape with any kind of error
            continue
        has_run = True
        yield ClipOutputs(clip, outputs)
    if not has_run:
        yield ClipOutputs(full_clip, run(full_clip))


def _format_clip_shape(clip: ClipSpec) -> str:
    return "x".join(map(str, (clip.frames, *clip.size)))


def _name_float_tensors(outputs: Mapping[str, Any]) -> Iterator[tuple[str, Tensor]]:
    for name, value in outputs.items():
        for index, leaf in enumerate(tree_leaves(value)):
            if isinstance(leaf, Tensor) and leaf.is_floating_point():
                yield f"{name} {index}", leaf


@torch.no_grad()
def _probe_evaluation(network: nn.Module, perturbation: float) -> ProbeResults:
    info = get_model_info(network)
    for clip, outputs in _run_on_clips(network.eval(), num_clips=1, perturbation=perturbation):
        yield f"{EVALUATION}: {_format_clip_shape(clip)}", tuple(outputs[output.name] for output in info.outputs)
    stage = getattr(network, "temporal_stage", None)
    if isinstance(stage, nn.Module) and is_changed(stage):
        yield from _probe_temporal_refinement(stage, info.outputs, perturbation)


def _probe_temporal_refinement(stage: nn.Module, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    """Yield the correction that a temporal refinement module makes to a still mask with a little flicker.

    It acts only on masks that are steady from frame to frame, so running the whole network may not show an edit to it.
    """
    clip = replace(_SCORED_CLIP, frames=8)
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
    clip, outputs = next(_run_on_clips(network.train(), _NUM_TRAINING_CLIPS, perturbation))
    tensors = list(_name_float_tensors(outputs))
    network.zero_grad()
    # A random linear function of the outputs takes the place of a loss, so that every output contributes a gradient.
    objective = torch.stack([(tensor * draw_noise(name, tensor.shape)).sum() for name, tensor in tensors]).sum()
    if objective.requires_grad:
        objective.backward()  # type: ignore[no-untyped-call]
    parameters = network.named_parameters()
    gradients = {strip_compiled(name): weight.grad for name, weight in parameters if weight.grad is not None}
    details = f"{_format_clip_shape(clip)}, step {step}"
    dense_gradients = ((name, gradient.to_dense()) for name, gradient in gradients.items())
    state = network.state_dict(keep_vars=True).items()
    buffers = ((strip_compiled(name), value) for name, value in state if _is_float_buffer(value))
    gradient = LayerGradient(sum_buckets(dense_gradients))
    yield f"{TRAINING}: {details}", (sum_buckets(tensors), gradient, sum_buckets(buffers))
    yield f"{TRAINING}: learning parameters, step {step}", repr(sorted(gradients))


def _is_float_buffer(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and not isinstance(value, nn.Parameter)


def run_training_steps(
    network: nn.Module, loss: Loss, streams: tuple[str, ...]
) -> Iterator[tuple[nn.Module, dict[str, Any], dict[str, Any]]]:
    """Yield a copy of a network, its training outputs and their batch, at each probe step; see `_announce_steps`."""
    network_copy = _copy_to_cpu(network).train()
    listeners = [find_optional_methods(network_copy), find_optional_methods(inspect.unwrap(loss))]
    steps = _PROBE_STEPS if any(methods.before_step for methods in listeners) else _PROBE_STEPS[:1]
    for step in steps:
        for methods in listeners:
            methods.call_before_step(step, _PROBE_STEPS[-1] + 1)
        clip, outputs = next(_run_on_clips(network_copy, _NUM_TRAINING_CLIPS, perturbation=0.0))
        clip_with_streams = replace(clip, streams=(*clip.streams, *streams))
        batch = make_batch(_NUM_TRAINING_CLIPS, clip_with_streams, get_model_info(network_copy).outputs)
        yield network_copy, outputs, batch


def find_training_outputs(network: nn.Module) -> ClipOutputs:
    """Run a copy of a network in training mode, and return all its outputs, including any auxiliary heads."""
    with torch.no_grad():
        network_copy = _copy_to_cpu(network).train()
        return next(_run_on_clips(network_copy, _NUM_TRAINING_CLIPS, perturbation=0.0))


@torch.enable_grad()
def probe_loss(
    loss: Loss,
    outputs: tuple[OutputSpec, ...],
    streams: tuple[str, ...],
    reference: ClipOutputs | None,
    perturbation: float,
) -> ProbeResults:
    """Yield the values of a loss, and its gradients.

    Args:
        loss: the built loss.
        outputs: the outputs for which it was built.
        streams: the names of the inputs beside the video that the loss reads from the batch.
        reference: the result of `find_training_outputs`, for a loss that may read extra outputs. Only their shapes
            are used.
        perturbation: the relative noise that is added to the inputs.
    """
    loss_copy = copy_loss(loss)
    module = getattr(loss_copy, "__wrapped__", loss_copy)
    if isinstance(module, nn.Module):
        _fill_with_noise({name: weight for name, weight in module.cpu().named_parameters() if weight.requires_grad})
    has_layers = isinstance(module, nn.Module) and any(weight.ndim > 1 for weight in module.parameters())
    num_clips = _NUM_TRAINING_CLIPS if reference else _count_clips(outputs)
    clip = reference.clip if reference else _SCORED_CLIP
    examples = list(make_examples(num_clips, replace(clip, streams=(*clip.streams, *streams)), outputs))
    listener = module if find_optional_methods(module).has_step_hooks else loss_copy
    for step in _announce_steps(listener):
        results = [
            _differentiate_loss(loss_copy, predictions, batch, reference, perturbation)
            for predictions, batch in examples
        ]
        values = torch.stack([result.value for result in results])
        gradient = sum_buckets(
            [
                (f"{index} {name}", input_gradient)
                for index, result in enumerate(results)
                for name, input_gradient in result.gradients
            ]
        )
        details = f"{num_clips}x{_format_clip_shape(clip)}, {results[-1].num_inputs} outputs, step {step}"
        yield f"{VALUES}: {details}", (values, LayerGradient(gradient) if has_layers else gradient)


class _LossResult(NamedTuple):
    """A loss's value on one example, the gradients of its inputs by name, and the number of those inputs."""

    value: Tensor
    gradients: list[tuple[str, Tensor]]
    num_inputs: int


def _differentiate_loss(
    loss: Loss, predictions: Mapping[str, Tensor], batch: Any, reference: ClipOutputs | None, perturbation: float
) -> _LossResult:
    """Run a loss forward and backward on one example; see `probe_loss` for the arguments."""
    outputs = _complete_outputs(predictions, reference.outputs) if reference else predictions
    inputs = tree_map_only(Tensor, lambda tensor: _make_leaf(tensor, perturbation), outputs)
    value = _compute_mean_loss(loss, inputs, batch)
    if value.requires_grad:
        value.backward()  # type: ignore[no-untyped-call]
    gradients = [(name, leaf.grad) for name, leaf in _name_float_tensors(inputs) if leaf.grad is not None]
    return _LossResult(value, gradients, num_inputs=len(tree_leaves(inputs)))


def _count_clips(outputs: tuple[OutputSpec, ...]) -> int:
    """Return how many clips are needed to cover every class and reveal a threshold. For masks, a few are enough."""
    return 3 if find_mask_output(outputs) else max(64, *(2 * len(output.classes) for output in outputs))


def _complete_outputs(predictions: Mapping[str, Tensor], reference_outputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return outputs shaped like the reference: the predictions where their shapes match, and otherwise noise."""
    indices = iter(range(len(tree_leaves(reference_outputs))))

    def imitate(tensor: Tensor) -> Tensor:
        return draw_noise(f"output {next(indices)}", tensor.shape) if tensor.is_floating_point() else tensor

    outputs = {name: tree_map_only(Tensor, imitate, reference_outputs[name]) for name in sorted(reference_outputs)}
    return outputs | {
        name: tensor for name, tensor in predictions.items() if tensor.shape == reference_outputs[name].shape
    }


def _make_leaf(tensor: Tensor, perturbation: float) -> Tensor:
    return perturb(tensor, perturbation).clone().requires_grad_() if tensor.is_floating_point() else tensor


def _compute_mean_loss(loss: Loss, outputs: Mapping[str, Any], batch: Any) -> Tensor:
    counts = loss.counts(batch)
    # The outputs are leaf tensors that require a gradient. Clone them, since autograd forbids changing those in place.
    results = tree_map_only(Tensor, torch.clone, dict(outputs))
    means = [total / torch.as_tensor(counts[term]).clamp(min=1) for term, total in loss(results, batch).items()]
    return torch.stack([mean.reshape(()) for mean in means]).sum()


def probe_metric(spec: MetricSpec, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    """Yield the columns of a metric, with their values."""
    scored_outputs = tuple(output for output in outputs if output.task in spec.tasks)
    metric = call_reference(spec.build, "outputs", scored_outputs)
    metric.name = spec.name
    num_clips = _count_clips(scored_outputs)
    examples = [
        *make_examples(num_clips, _SCORED_CLIP, scored_outputs),
        *make_edge_cases(num_clips, _SCORED_CLIP, scored_outputs),
    ]
    for index, (predictions, batch) in enumerate(examples):
        with suppress(Exception):  # a metric may reject labels of only one class
            summary = metric({name: perturb(values, perturbation) for name, values in predictions.items()}, batch)
            finite_values = {column: value for column, value in summary.items() if math.isfinite(value)}
            yield f"{VALUES}: columns, example {index}", repr(sorted(finite_values))
            for column, value in finite_values.items():
                yield f"{VALUES}: {column}, example {index}", torch.tensor(value)
