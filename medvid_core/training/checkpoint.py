"""Training checkpoints: everything from which a run resumes.

A checkpoint holds the weights, the optimiser's state, the moving average and, in its header, the plain values of
`medvid_core.training.session.State`. The order of samples and every random draw are functions of (seed, step). Together
with the parts that the run recorded (`medvid.training.resume`), it therefore resumes bit for bit.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.errors import CheckpointError, quoted
from medvid_core.io.checkpoint import read, write
from medvid_core.runs.stored import StoredRun


def _prefixed(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {f"{prefix}/{name}": tensor for name, tensor in tensors.items()}


def _unprefixed(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    start = f"{prefix}/"
    return {name.removeprefix(start): tensor for name, tensor in tensors.items() if name.startswith(start)}


def save_training(
    path: Path,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    average: nn.Module | None,
    state: Mapping[str, Any],
    loss: nn.Module | None = None,
) -> None:
    """Write everything a run needs to resume.

    Args:
        path: the checkpoint file.
        model: the network, unwrapped.
        optimizer: its state is flattened to tensors ``optimizer/<parameter number>/<name>``.
        average: the moving average of the network, if any.
        state: step number and other plain values, stored in the header.
        loss: the module that holds the loss's parameters and buffers, if any.
    """
    tensors = _prefixed("model", model.state_dict())
    for number, slots in optimizer.state_dict()["state"].items():
        tensors |= {f"optimizer/{number}/{name}": torch.as_tensor(value) for name, value in slots.items()}
    for prefix, module in (("average", average), ("loss", loss)):
        tensors |= {} if module is None else _prefixed(prefix, module.state_dict())
    write(path, tensors, {"kind": "training", "state": dict(state)})


def load_training(
    path: Path,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    average: nn.Module | None,
    loss: nn.Module | None = None,
) -> dict[str, Any]:
    """Load a training checkpoint in place and return its plain state.

    Raises:
        CheckpointError: the file is damaged, or belongs to another model or configuration.
    """
    tensors, header = read(path)
    if header.get("kind") != "training":
        raise CheckpointError(f"{path} is not a training checkpoint; give the run directory to --resume.")
    try:
        model.load_state_dict(_unprefixed("model", tensors))
        if average is not None:
            average.load_state_dict(_unprefixed("average", tensors))
        if loss is not None and (of_loss := _unprefixed("loss", tensors)):  # earlier releases stored none
            loss.load_state_dict(of_loss)
        slots: dict[int, dict[str, Tensor]] = {}
        for name, tensor in _unprefixed("optimizer", tensors).items():
            number, _, slot = name.partition("/")
            slots.setdefault(int(number), {})[slot] = tensor
        optimizer.load_state_dict({**optimizer.state_dict(), "state": slots})
        for parameter, state in optimizer.state.items():  # PyTorch accepts any state for a parameter number
            for slot, value in state.items():
                if value.ndim and value.shape != parameter.shape:
                    raise ValueError(f"{slot} of shape {tuple(value.shape)} for weights {tuple(parameter.shape)}")
                if value.ndim:  # in the order of the weights in memory, which fused optimisers take for granted
                    state[slot] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
    except (RuntimeError, ValueError, KeyError) as error:
        raise CheckpointError(f"{path} does not fit this run's model and optimiser: {error}") from error
    state = header.get("state")
    if not isinstance(state, dict):
        raise CheckpointError(f"{path} is damaged: its header holds no state.")
    return state


def suggest_weights_option(directory: Path) -> str:
    """Return the option ``--weights FILE`` that starts a new run from a run's best weights; empty if there are none."""
    best = directory / StoredRun.BEST
    return f"--weights {quoted(best)}" if best.is_file() else ""
