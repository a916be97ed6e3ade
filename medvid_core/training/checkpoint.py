"""Training checkpoints: everything from which a run resumes.

A checkpoint holds the weights, the optimiser's state, the moving average and, in its header, the plain values of
`medvid_core.training.trainer.TrainingState`. The order of samples and every random draw are functions of (seed, step),
so on the same cases a run resumes bit for bit.

The tensors are named ``model/…``, ``optimizer/…``, ``average/…`` and ``loss/…``. The package ``medvid`` reads them.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.io.checkpoint import write
from medvid_core.optional_methods import find_optional_methods


def _add_prefix(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {f"{prefix}/{name}": tensor for name, tensor in tensors.items()}


def flatten_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, Tensor]:
    """Return the state of an optimiser as tensors named ``optimizer/<parameter index>/<name>``."""
    return {
        f"optimizer/{index}/{name}": torch.as_tensor(value)
        for index, parameter_state in optimizer.state_dict()["state"].items()
        for name, value in parameter_state.items()
    }


def save_training(
    path: Path,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    average: nn.Module | None,
    state: Mapping[str, Any],
    loss: nn.Module | None = None,
    pack_optimizer: Callable[[torch.optim.Optimizer], dict[str, Tensor]] = flatten_optimizer,
) -> None:
    """Write everything a run needs to resume.

    Args:
        path: the checkpoint file.
        model: the network, unwrapped.
        optimizer: the optimiser.
        average: the moving average of the network, if any.
        state: step number and other plain values, stored in the header.
        loss: the module that holds the loss's parameters and buffers, if any.
        pack_optimizer: returns the entries that hold the state of the optimiser.
    """
    tensors = _add_prefix("model", model.state_dict()) | pack_optimizer(optimizer)
    for prefix, module in (("average", average), ("loss", loss)):
        if module is not None:
            tensors |= _add_prefix(prefix, module.state_dict())
    # A network with `before_step` or `after_step` may have frozen or unfrozen parameters. Store which are trained now.
    if find_optional_methods(model).has_step_hooks:
        tensors["trainable"] = torch.tensor([weight.requires_grad for weight in model.parameters()])
    write(path, tensors, {"kind": "training", "state": dict(state)})
