"""Helpers to test-run a user's code without side effects, and to inspect the autograd graph that it builds."""

import copy
import random
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.own.copying import copy_module
from medvid_core.errors import join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


@contextmanager
def preserve_random_state() -> Iterator[None]:
    """Hide warnings, and restore the random generators of PyTorch, NumPy and Python when the block ends."""
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
    with ExitStack() as stack, torch.random.fork_rng(gpus), warnings.catch_warnings(action="ignore"):
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        yield


def copy_for_trial[T](function: T) -> T:
    """Copy a loss, which may count or log its calls. The copy is shallow if the loss holds, say, an open file."""
    with suppress(Exception):
        return copy_module(function) if isinstance(function, nn.Module) else copy.deepcopy(function)
    return copy.copy(function)


def find_leaves(result: Tensor, barriers: tuple[str, ...] = ()) -> set[Tensor]:
    """Return the leaf tensors that a result's gradient reaches without passing an operation named in ``barriers``."""
    leaves: set[Tensor] = set()
    visited = set()
    pending: list[Any] = [result.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in visited and not node.name().startswith(barriers):
            visited.add(node)
            pending += [parent for parent, _ in node.next_functions]
            if hasattr(node, "variable"):
                leaves.add(node.variable)
    return leaves


def describe_probabilities(specs: Sequence[OutputSpec], outputs: Mapping[str, Tensor]) -> str:
    """Return advice if a network ends in a sigmoid or softmax where logits are expected, and otherwise "".

    The range of the values is not enough evidence: the logits of an untrained network often lie between 0 and 1.
    """
    for spec in specs:
        task = task_of(spec)
        value = outputs[spec.name]
        if task.numeric or task.located or value.grad_fn is None or value.abs().max() > 1:
            continue
        is_activated_later = task.activate(value) is not value
        if is_activated_later and not find_leaves(value, ("Sigmoid", "Softmax")):
            return (
                f"Your network returns probabilities for {spec.name!r}, but medvid needs logits and applies the "
                "sigmoid or softmax itself. Write `return x` instead of `return torch.sigmoid(x)`, or put "
                "nn.Identity() in place of the last nn.Sigmoid() or nn.Softmax()."
            )
    return ""


def describe_foreign_parameters(network: nn.Module, outputs: Mapping[str, object]) -> str:
    """Return advice if a network's outputs depend on parameters that are not registered in it, and otherwise ""."""
    leaves = {leaf for output in outputs.values() if isinstance(output, Tensor) for leaf in find_leaves(output)}
    foreign_parameters = [leaf for leaf in leaves - set(network.parameters()) if isinstance(leaf, nn.Parameter)]
    if not foreign_parameters:
        return ""
    shapes = join_truncated(sorted({str(list(weight.shape)) for weight in foreign_parameters}))
    return (
        f"Your network computes with parameters (of shape {shapes}) that medvid's copy of it does not hold, so they "
        "would be neither trained nor saved. Assign each layer to the network, use nn.ModuleList in place of a list, "
        "and let `forward` call self.layer, not a global variable or a closure. If they are meant to stay as they "
        "are, call .requires_grad_(False) on them."
    )


def quote_error(error: Exception) -> str:
    """Return the first line of an error, for use within a sentence."""
    return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
