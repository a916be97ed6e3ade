"""Test that a loss is finite on a real batch, and that its gradient reaches the network.

A loss returns a value for each of its terms, such as ``{"dice": 0.9, "ce": 1.4}``. A `FunctionLoss` wraps a function
of the user. It is either the whole loss, or one term of a `LossSum`.
"""

import copy
import inspect
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from medvid.fitting.session import Session
from medvid.own.copying import copy_module
from medvid.own.functions import NO_GRADIENT, FunctionLoss
from medvid.own.loss_sum import LossSum, copy_loss, list_function_losses, split_loss
from medvid.own.probing import (
    find_leaves,
)
from medvid.own.specs import shorten_name
from medvid.training.loss_module import UNTRAINED_PARAMETERS
from medvid_core.cases import Batch
from medvid_core.errors import ConfigError, join_truncated


def try_loss(session: Session, network: nn.Module, outputs: Mapping[str, Tensor], batch: Batch) -> list[str]:
    """Pass a copy of the loss backward, which leaves gradients in ``network``, and return warnings.

    Raises:
        ConfigError: the loss is not finite, or it or one of its terms is detached from the network.
    """
    loss = copy_loss(session.loss) if list_function_losses(session.loss) else copy_module(copy.copy(session.loss))
    function_losses = list_function_losses(loss)
    notes = []
    for function_loss in function_losses:
        notes += function_loss.check(outputs, batch, is_alone=function_loss is loss)
    if isinstance(loss, LossSum):
        for function_loss in function_losses:
            _require_gradient(function_loss, outputs, batch)

    term_values = loss(outputs, batch)
    total = torch.stack(list(term_values.values())).sum()
    if not total.isfinite():
        raise ConfigError(_explain_non_finite_loss(term_values, total, batch))
    leaves = find_leaves(total)  # the tensors that will receive a gradient
    if leaves:
        total.backward()  # type: ignore[no-untyped-call]

    notes += _check_network_gradients(network, loss, outputs, batch)
    if _has_untrained_parameters(network, loss, leaves) and function_losses:
        notes.append(UNTRAINED_PARAMETERS)
    return notes


def _require_gradient(term: FunctionLoss, outputs: Mapping[str, Tensor], batch: Batch) -> None:
    """Reject a loss term that is detached from the network. In a sum, the other terms' gradients would hide that."""
    is_attached = any(value.requires_grad for value in term(outputs, batch).values())
    if not is_attached and not term.has_gradient(outputs, batch):
        raise ConfigError(f"The term {shorten_name(term.name)} has no effect on the sum. {NO_GRADIENT}")


def _explain_non_finite_loss(term_values: Mapping[str, Tensor], total: Tensor, batch: Batch) -> str:
    failed_terms = [term for term, value in term_values.items() if not value.isfinite()]
    subject = "The loss"
    if failed_terms and len(term_values) > 1:
        subject = f"The term {join_truncated(failed_terms)} of the loss"
    message = (
        f"{subject} is {total.item()} before the first step. It gets logits, which may be negative: write "
        "`F.logsigmoid(logits)` or `logits.log_softmax(1)` for their logarithm, and add 1e-6 to a divisor."
    )
    num_frames = batch["video"].shape[1]
    if num_frames == 1:
        message += " The clips have one frame: to compare frames, set clip.frames=2 or more."
    return message


def _check_network_gradients(
    network: nn.Module, loss: object, outputs: Mapping[str, Tensor], batch: Batch
) -> list[str]:
    """Return a warning if all gradients are zero. Raises a ConfigError if the loss is detached from the network.

    Zero gradients alone are no error, since a loss may legitimately be constant on a batch without any foreground.
    """
    gradients = [weight.grad for weight in network.parameters() if weight.grad is not None]
    if any(gradient.any() for gradient in gradients):
        return []
    is_attached = loss.has_gradient(outputs, batch) if isinstance(loss, FunctionLoss) else None
    if is_attached is None:  # the loss cannot tell
        is_attached = bool(gradients)
    if not is_attached:
        raise ConfigError(NO_GRADIENT)
    return ["The gradient of the loss is 0 on a trial batch. If that is so on all, the network learns nothing."]


def _has_untrained_parameters(network: nn.Module, loss: Any, leaves: set[Tensor]) -> bool:
    """Return whether the loss uses a parameter that nothing updates: one of neither the network nor a loss module."""
    loss_modules = [term for term in map(inspect.unwrap, split_loss(loss)) if isinstance(term, nn.Module)]
    trained_weights = {weight for module in (network, *loss_modules) for weight in module.parameters()}
    return any(isinstance(leaf, nn.Parameter) for leaf in leaves - trained_weights)
