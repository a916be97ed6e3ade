"""The probe of a loss: its values and gradients for fixed synthetic predictions, on the CPU.

It yields one named result per probed step, such as ``"values: 3x4x32x32, 1 outputs, step 0"`` for 3 clips of 4 frames.
The results are stored in a fingerprint, to detect later edits to the code. So any change to the inputs or the names
needs a new ``PROBE_VERSION``.
"""

import itertools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from medvid.own.loss_sum import copy_loss
from medvid.own.probe_inputs import make_examples
from medvid.own.probes.common import (
    NUM_TRAINING_CLIPS,
    SCORED_CLIP,
    ClipOutputs,
    announce_steps,
    count_scored_clips,
    fill_with_noise,
    format_clip_shape,
    name_float_tensors,
)
from medvid.own.sketches import LayerGradient, ProbeResults, draw_noise, perturb, sum_buckets
from medvid.own.stored_fingerprints import VALUES
from medvid_core.losses.base import Loss
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import OutputSpec


class _LossResult(NamedTuple):
    """A loss's value on one example, the gradients of its inputs by name, and the number of those inputs."""

    value: Tensor
    gradients: list[tuple[str, Tensor]]
    num_inputs: int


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
    user_loss = getattr(loss_copy, "__wrapped__", loss_copy)  # the user's own object, if medvid has wrapped one
    has_layers = False
    if isinstance(user_loss, nn.Module):
        user_loss.cpu()
        fill_with_noise({name: weight for name, weight in user_loss.named_parameters() if weight.requires_grad})
        has_layers = any(weight.ndim > 1 for weight in user_loss.parameters())

    if reference:
        num_clips = NUM_TRAINING_CLIPS
        clip = reference.clip
    else:
        num_clips = count_scored_clips(outputs)
        clip = SCORED_CLIP
    examples = list(make_examples(num_clips, replace(clip, streams=(*clip.streams, *streams)), outputs))

    listener = user_loss if find_optional_methods(user_loss).has_step_hooks else loss_copy
    for step in announce_steps(listener):
        results = [
            _differentiate_loss(loss_copy, predictions, batch, reference, perturbation)
            for predictions, batch in examples
        ]
        values = torch.stack([result.value for result in results])
        gradient = _sketch_gradients(results)
        details = f"{num_clips}x{format_clip_shape(clip)}, {results[-1].num_inputs} outputs, step {step}"
        # A `LayerGradient` is compared with a wider tolerance, since rounding can flip a ReLU.
        yield f"{VALUES}: {details}", (values, LayerGradient(gradient) if has_layers else gradient)


def _sketch_gradients(results: list[_LossResult]) -> Tensor:
    """Reduce the gradients of all examples to a few numbers."""
    return sum_buckets(
        (f"{index} {name}", gradient) for index, result in enumerate(results) for name, gradient in result.gradients
    )


def _differentiate_loss(
    loss: Loss, predictions: Mapping[str, Tensor], batch: Any, reference: ClipOutputs | None, perturbation: float
) -> _LossResult:
    """Run a loss forward and backward on one example; see `probe_loss` for the arguments."""
    outputs = _complete_outputs(predictions, reference.outputs) if reference else predictions
    inputs = tree_map_only(Tensor, lambda tensor: _make_leaf(tensor, perturbation), outputs)
    value = _compute_mean_loss(loss, inputs, batch)
    if value.requires_grad:
        value.backward()  # type: ignore[no-untyped-call]
    gradients = [(name, leaf.grad) for name, leaf in name_float_tensors(inputs) if leaf.grad is not None]
    return _LossResult(value, gradients, num_inputs=len(tree_leaves(inputs)))


def _complete_outputs(predictions: Mapping[str, Tensor], reference_outputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return outputs shaped like the reference: the predictions where their shapes match, and otherwise noise."""
    indices = itertools.count()  # each tensor gets other noise

    def imitate(tensor: Tensor) -> Tensor:
        return draw_noise(f"output {next(indices)}", tensor.shape) if tensor.is_floating_point() else tensor

    outputs = {name: tree_map_only(Tensor, imitate, reference_outputs[name]) for name in sorted(reference_outputs)}
    for name, prediction in predictions.items():
        if prediction.shape == reference_outputs[name].shape:
            outputs[name] = prediction
    return outputs


def _make_leaf(tensor: Tensor, perturbation: float) -> Tensor:
    return perturb(tensor, perturbation).clone().requires_grad_() if tensor.is_floating_point() else tensor


def _compute_mean_loss(loss: Loss, outputs: Mapping[str, Any], batch: Any) -> Tensor:
    counts = loss.counts(batch)
    # The outputs are leaf tensors that require a gradient. Clone them, since autograd forbids changing those in place.
    results = tree_map_only(Tensor, torch.clone, dict(outputs))
    means = [total / torch.as_tensor(counts[term]).clamp(min=1) for term, total in loss(results, batch).items()]
    return torch.stack([mean.reshape(()) for mean in means]).sum()
