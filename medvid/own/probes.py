"""Run a network, a loss or a metric on fixed inputs, on the CPU. Only copies are touched."""

import inspect
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from medvid.own.changes import is_changed
from medvid.own.copying import copy_module
from medvid.own.loss_sum import copy_loss
from medvid.own.probe_inputs import draw_blobs, make_batch, make_edge_cases, make_examples
from medvid.own.sketches import LayerGradient, Results, draw_noise, perturb, sum_buckets
from medvid.own.stored_fingerprints import EVALUATION, INITIAL, LAYOUT, TRAINING, VALUES
from medvid.system.devices import choose_backends
from medvid_core.contract import call
from medvid_core.losses.base import Loss
from medvid_core.models.build import describe
from medvid_core.optional_methods import find_methods
from medvid_core.specs import ClipSpec, MetricSpec, OutputSpec
from medvid_core.tasks import masks_of

_STEPS = (0, 30, 300, 3000, 9999)
"""Code that is told the step is tried at these, of 10,000. A warm-up of any usual length includes one of them."""

_SMALL_SIDE, _MOST_FRAMES = 64, 32
"""A network gets a long clip of small frames, and a short clip of whole frames. Both together cost little."""

_SCORED_CLIP = ClipSpec(frames=4, size=(32, 32))


def probe_initial_weights(module: nn.Module) -> Results:
    """Yield the values of a module's parameters and buffers."""
    tensors = {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
    yield INITIAL, sum_buckets((strip_compiled(name), tensor.cpu()) for name, tensor in tensors.items())


def probe_layout(module: nn.Module) -> Results:
    """Yield the names and shapes of a module's parameters."""
    shapes = [(strip_compiled(name), tuple(weight.shape)) for name, weight in module.named_parameters()]
    yield LAYOUT, repr(sorted(shapes))


def strip_compiled(name: str) -> str:
    """Return the name that a weight has without ``torch.compile``."""
    return name.replace("_orig_mod.", "")


def probe_trained_network(network: nn.Module, perturbation: float) -> Results:
    """Yield what a network predicts with its own weights."""
    copied = _copy_to_cpu(network)
    _perturb_parameters(copied, perturbation)
    yield from _probe_evaluation(copied, perturbation)


def probe_architecture(network: nn.Module, perturbation: float, with_training: bool = True) -> Results:
    """Yield what a network computes with fixed noise as its weights, so that branches that start at zero show."""
    yield from probe_layout(network)
    copied = _copy_to_cpu(network)
    _fill_with_noise(copied.state_dict(keep_vars=True))
    _perturb_parameters(copied, perturbation)
    yield from _probe_evaluation(copied, perturbation)
    if with_training:
        for step in _announce_steps(copied):
            yield from _probe_training(copied, step, perturbation)


def _copy_to_cpu(network: nn.Module) -> nn.Module:
    copied = copy_module(network).cpu()
    choose_backends(copied, torch.device("cpu"), trained=True)
    return copied


@torch.no_grad()
def _fill_with_noise(tensors: Mapping[str, Any]) -> None:
    """Give weights values that let a signal pass: matrices keep its variance, and factors and variances are near 1."""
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
    """Yield steps, after telling a network or a loss of each. One that does not listen needs only one.

    Like any trial, this calls no ``after_step``, which may log or save.
    """
    methods = find_methods(listener)
    for step in _STEPS if methods.before_step else _STEPS[:1]:
        methods.announce_step(step, _STEPS[-1] + 1)
        yield step


def _run_on_clips(network: nn.Module, clips: int, perturbation: float) -> Iterator[tuple[ClipSpec, dict[str, Any]]]:
    """Yield the cheap clips that a network takes, with its outputs. If it takes none, it gets its own clip."""
    info = describe(network)
    whole = info.trained_clip
    small_side = math.ceil(_SMALL_SIDE / whole.multiple) * whole.multiple
    small_size = (min(whole.size[0], small_side), min(whole.size[1], small_side))
    long = replace(whole, frames=min(whole.frames, _MOST_FRAMES), size=small_size)
    short = replace(whole, frames=min(whole.frames, 2))

    def run(clip: ClipSpec) -> dict[str, Any]:
        batch = make_batch(clips, clip, info.outputs)
        return dict(network({**batch, "video": perturb(batch["video"], perturbation)}))

    has_run = False
    for clip in (long,) if small_size == whole.size else (long, short):
        try:
            outputs = run(clip)
        except Exception:  # libraries refuse a shape with any kind of error
            continue
        has_run = True
        yield clip, outputs
    if not has_run:
        yield whole, run(whole)


def _name_clip(clip: ClipSpec) -> str:
    return "x".join(map(str, (clip.frames, *clip.size)))


def _name_float_tensors(outputs: Mapping[str, Any]) -> Iterator[tuple[str, Tensor]]:
    for name, value in outputs.items():
        for index, leaf in enumerate(tree_leaves(value)):
            if isinstance(leaf, Tensor) and leaf.is_floating_point():
                yield f"{name} {index}", leaf


@torch.no_grad()
def _probe_evaluation(network: nn.Module, perturbation: float) -> Results:
    info = describe(network)
    for clip, outputs in _run_on_clips(network.eval(), 1, perturbation):
        yield f"{EVALUATION}: {_name_clip(clip)}", tuple(outputs[output.name] for output in info.outputs)
    stage = getattr(network, "temporal_stage", None)
    if isinstance(stage, nn.Module) and is_changed(stage):  # it corrects only masks that are steady
        clip = replace(_SCORED_CLIP, frames=8)
        masks = masks_of(info.outputs)
        logits = 4 * draw_blobs("stage", 1, replace(clip, frames=1), len(masks.classes) if masks else 1)
        logits = perturb(logits + 0.3 * draw_blobs("flicker", 1, clip, logits.shape[2]), perturbation)
        with suppress(Exception):  # a plugin's stage may take other arguments
            yield f"{EVALUATION}: temporal stage", stage(make_batch(1, clip, ())["video"], logits) - logits


@torch.enable_grad()
def _probe_training(network: nn.Module, step: int, perturbation: float) -> Results:
    """Yield the outputs, their gradient, in which a frozen layer or a ``detach`` shows, and the updated buffers."""
    clip, outputs = next(_run_on_clips(network.train(), 2, perturbation))
    tensors = list(_name_float_tensors(outputs))
    network.zero_grad()
    objective = torch.stack([(tensor * draw_noise(name, tensor.shape)).sum() for name, tensor in tensors]).sum()
    if objective.requires_grad:
        objective.backward()  # type: ignore[no-untyped-call]
    parameters = network.named_parameters()
    gradients = {strip_compiled(name): weight.grad for name, weight in parameters if weight.grad is not None}
    details = f"{_name_clip(clip)}, step {step}"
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
    """Yield a copy of a network, its outputs in training and their batch, after telling it and a loss of each step."""
    copied = _copy_to_cpu(network).train()
    listeners = [find_methods(copied), find_methods(inspect.unwrap(loss))]
    for step in _STEPS if any(methods.before_step for methods in listeners) else _STEPS[:1]:
        for methods in listeners:
            methods.announce_step(step, _STEPS[-1] + 1)
        clip, outputs = next(_run_on_clips(copied, 2, 0.0))
        yield copied, outputs, make_batch(2, replace(clip, streams=(*clip.streams, *streams)), describe(copied).outputs)


def find_training_outputs(network: nn.Module) -> tuple[ClipSpec, dict[str, Any]]:
    """Return a clip, and all that a network returns in training for a batch of two such clips."""
    with torch.no_grad():
        return next(_run_on_clips(_copy_to_cpu(network).train(), 2, 0.0))


@torch.enable_grad()
def probe_loss(
    loss: Loss,
    outputs: tuple[OutputSpec, ...],
    streams: tuple[str, ...],
    like: tuple[ClipSpec, dict[str, Any]] | None,
    perturbation: float,
) -> Results:
    """Yield the values of a loss, and its gradients.

    Args:
        loss: as it was built.
        outputs: those for which it was built.
        streams: see `LossSpec.streams`.
        like: from `find_training_outputs`, for a loss that may read further outputs. Only their shapes count.
        perturbation: see `Probe`.
    """
    copied = copy_loss(loss)
    module = getattr(copied, "__wrapped__", copied)
    if isinstance(module, nn.Module):
        _fill_with_noise({name: weight for name, weight in module.cpu().named_parameters() if weight.requires_grad})
    has_layers = isinstance(module, nn.Module) and any(weight.ndim > 1 for weight in module.parameters())
    clips, clip = (2, like[0]) if like else (_count_clips(outputs), _SCORED_CLIP)
    examples = list(make_examples(clips, replace(clip, streams=(*clip.streams, *streams)), outputs))
    for step in _announce_steps(module if find_methods(module).has_stages else copied):
        values = []
        gradients: list[tuple[str, Tensor]] = []
        for index, (predictions, batch) in enumerate(examples):
            if like:
                predictions = _complete_outputs(predictions, like[1])
            inputs = tree_map_only(Tensor, lambda tensor: _make_leaf(tensor, perturbation), predictions)
            value = _compute_mean_loss(copied, inputs, batch)
            if value.requires_grad:
                value.backward()  # type: ignore[no-untyped-call]
            values.append(value)
            leaves = _name_float_tensors(inputs)
            gradients += [(f"{index} {name}", leaf.grad) for name, leaf in leaves if leaf.grad is not None]
        details = f"{clips}x{_name_clip(clip)}, {len(tree_leaves(inputs))} outputs, step {step}"
        gradient = sum_buckets(gradients)
        yield f"{VALUES}: {details}", (torch.stack(values), LayerGradient(gradient) if has_layers else gradient)


def _count_clips(outputs: tuple[OutputSpec, ...]) -> int:
    """Return how many clips show every class, and place a threshold. Masks have enough pixels in a few."""
    return 3 if masks_of(outputs) else max(64, *(2 * len(output.classes) for output in outputs))


def _complete_outputs(predictions: Mapping[str, Tensor], like: Mapping[str, Any]) -> dict[str, Any]:
    """Return outputs like a network's: the predictions where they have its shapes, and otherwise noise."""
    count = iter(range(len(tree_leaves(like))))

    def imitate(tensor: Tensor) -> Tensor:
        return draw_noise(f"output {next(count)}", tensor.shape) if tensor.is_floating_point() else tensor

    outputs = {name: tree_map_only(Tensor, imitate, like[name]) for name in sorted(like)}
    return outputs | {name: tensor for name, tensor in predictions.items() if tensor.shape == like[name].shape}


def _make_leaf(tensor: Tensor, perturbation: float) -> Tensor:
    return perturb(tensor, perturbation).clone().requires_grad_() if tensor.is_floating_point() else tensor


def _compute_mean_loss(loss: Loss, outputs: Mapping[str, Any], batch: Any) -> Tensor:
    counts = loss.counts(batch)
    results = tree_map_only(Tensor, torch.clone, dict(outputs))  # a loss may work in place, which no leaf allows
    means = [total / torch.as_tensor(counts[term]).clamp(min=1) for term, total in loss(results, batch).items()]
    return torch.stack([mean.reshape(()) for mean in means]).sum()


def probe_metric(spec: MetricSpec, outputs: tuple[OutputSpec, ...], perturbation: float) -> Results:
    """Yield the columns of a metric, with their values."""
    scored = tuple(output for output in outputs if output.task in spec.tasks)
    metric = call(spec.build, "outputs", scored)
    metric.name = spec.name
    clips = _count_clips(scored)
    examples = [*make_examples(clips, _SCORED_CLIP, scored), *make_edge_cases(clips, _SCORED_CLIP, scored)]
    for index, (predictions, batch) in enumerate(examples):
        with suppress(Exception):  # a metric may refuse labels of only one class
            summary = metric({name: perturb(values, perturbation) for name, values in predictions.items()}, batch)
            defined = {column: value for column, value in summary.items() if math.isfinite(value)}
            yield f"{VALUES}: columns, example {index}", repr(sorted(defined))
            for column, value in defined.items():
                yield f"{VALUES}: {column}, example {index}", torch.tensor(value)
