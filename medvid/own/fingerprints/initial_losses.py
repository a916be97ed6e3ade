"""Keep a copy of each custom loss as it was before training, so that its fingerprint stays the same.

Training and callbacks may modify a loss, for example a running mean in one of its buffers. Later folds and calls would
otherwise mistake that for an edit of its code.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch import nn

from medvid.own.probing import copy_for_trial
from medvid.own.specs import (
    register_temporarily,
)
from medvid_core.config.sections import build_section
from medvid_core.losses.base import Loss, build_loss
from medvid_core.models.info import ModelInfo
from medvid_core.specs import LossSpec

_initial_losses: dict[str, Any] = {}
"""A copy of each registered custom loss in its initial state, by name."""


class _SavedBuffer(NamedTuple):
    """The buffer ``name`` of a layer: the tensor object itself, and a clone of its initial value."""

    layer: nn.Module
    name: str
    buffer: torch.Tensor
    initial_value: torch.Tensor

    def restore(self) -> None:
        """Put the buffer back with its initial value, on the current device. Training may have replaced or moved it."""
        self.buffer.data = self.initial_value
        current_device = getattr(getattr(self.layer, self.name), "device", None)
        setattr(self.layer, self.name, self.buffer.to(current_device))


@contextmanager
def keep_initial_loss(name: str, function: Any) -> Iterator[None]:
    """Context manager that keeps a copy of a custom loss for fingerprinting, and restores its buffers on exit."""
    saved_buffers = _save_buffers(function) if isinstance(function, nn.Module) else []
    _initial_losses[name] = copy_for_trial(function)
    try:
        yield
    finally:
        _initial_losses.pop(name, None)
        for saved_buffer in saved_buffers:
            saved_buffer.restore()


def _save_buffers(loss: nn.Module) -> list[_SavedBuffer]:
    return [
        _SavedBuffer(layer, name, buffer, initial_value=buffer.detach().clone())
        for layer in loss.modules()
        for name, buffer in layer.named_buffers(recurse=False)
        if not nn.parameter.is_lazy(buffer)
    ]


def build_initial_loss(spec: LossSpec, name: str, config: Mapping[str, Any], info: ModelInfo) -> Loss:
    """Build a loss from the copy that `keep_initial_loss` made, since training may have changed the user's object."""
    outputs = tuple(output for output in info.outputs if output.task in spec.tasks)
    has_copy = name in _initial_losses
    with register_temporarily("loss", name, _initial_losses[name]) if has_copy else nullcontext():
        return build_loss(spec, build_section(spec.config, "loss", config), outputs)
