"""Check that a network that is rebuilt and loaded from a ``state_dict`` computes the same as the original."""

import copy
import random
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor, nn

from medvid.own.network import set_to_evaluation
from medvid.own.probing import preserve_random_state
from medvid.own.schedules import read_attributes
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.models.build import get_model_info

_TOLERANCE = 1e-3
"""The allowed difference, as a fraction of the largest output. GPU kernels need not add in the same order twice."""


def compare_networks(network: nn.Module, rebuilt: nn.Module, batch: Batch) -> bool | None:
    """Return whether two models give the same outputs for a batch, or None if the first is not deterministic."""
    expected = _compute_outputs(network, batch)
    if _are_close(expected, _compute_outputs(rebuilt, batch)):
        return True
    return False if _are_close(expected, _compute_outputs(network, batch)) else None


def _compute_outputs(network: nn.Module, batch: Batch) -> dict[str, Tensor]:
    """Return a model's outputs in evaluation mode, with random numbers that are the same in every call."""
    with preserve_random_state(), set_to_evaluation(network), torch.no_grad():
        random.seed(0)
        np.random.seed(0)
        torch.default_generator.manual_seed(0)
        if batch["video"].is_cuda:
            torch.cuda.manual_seed(0)
        outputs = network(copy.deepcopy(batch))
    return {output.name: outputs[output.name].float() for output in get_model_info(network).outputs}


def _are_close(expected: dict[str, Tensor], actual: dict[str, Tensor]) -> bool:
    """Return whether two results of `_compute_outputs` differ only by rounding."""
    for name, output in expected.items():
        scale = output.nan_to_num(0, 0, 0).abs().max().item()
        if not torch.allclose(actual[name], output, rtol=0, atol=_TOLERANCE * scale + 1e-6, equal_nan=True):
            return False
    return True


def require_tensor_state(network: nn.Module) -> None:
    """Raise a `ConfigError` if a ``state_dict`` holds anything but tensors, which a model file cannot store."""
    if non_tensor_names := [name for name, value in network.state_dict().items() if not isinstance(value, Tensor)]:
        raise ConfigError(
            "A model file holds only tensors, "
            f"unlike {join_truncated(non_tensor_names)} in the state_dict of your network. "
            "Let get_extra_state return a tensor, or keep the values with self.register_buffer(NAME, TENSOR)."
        )


def summarise_unsaved_state(network: nn.Module) -> list[object]:
    """Return a cheap summary of the attributes outside the ``state_dict``, which changes when they are set."""
    summary: list[object] = [read_attributes(network)]
    for layer in network.modules():
        unsaved_buffers = [layer._buffers.get(name) for name in sorted(layer._non_persistent_buffers_set)]
        for value in (*vars(layer).values(), *unsaved_buffers):
            if isinstance(value, Tensor):
                summary.append((id(value), 0 if value.is_inference() else value._version))
            elif isinstance(value, list | tuple):
                summary.append([item if isinstance(item, int | float | str) else id(item) for item in value])
            elif callable(value):
                summary.append(id(value))
    return summary


def describe_unsaved_state(network: nn.Module, rebuilt: nn.Module) -> str:
    """Explain why two networks with the same weights compute different results, and what to change."""
    names = list(_list_differences(network, rebuilt))
    differences = f"They differ in {join_truncated(names)}. " if names else ""
    return (
        f"{differences}A model file holds only the state_dict. Keep each tensor or number that is drawn at random, "
        "or that changes in training, with self.register_buffer(NAME, TENSOR), and each layer in an attribute or an "
        "nn.ModuleList."
    )


def _list_differences(network: nn.Module, rebuilt: nn.Module) -> Iterator[str]:
    """Yield the names of the numbers and tensors that differ."""
    rebuilt_layers = dict(rebuilt.named_modules())
    for path, layer in network.named_modules():
        rebuilt_layer = rebuilt_layers.get(path)
        for name, value in {**vars(layer), **layer._buffers}.items():
            if name not in ("training", "_is_accelerate_prepared") and _differs(
                value, getattr(rebuilt_layer, name, None)
            ):
                yield f"{path}.{name}".lstrip(".")


def _differs(value: object, other: object) -> bool:
    if isinstance(value, Tensor):
        return not isinstance(other, Tensor) or not torch.equal(value.cpu(), other.cpu())
    return isinstance(value, int | float | str) and (type(value) is not type(other) or value != other)
