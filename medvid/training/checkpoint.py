"""Load the checkpoint from which a run resumes. `medvid_core.training.checkpoint` writes it.

Its header holds the `TrainingState`, and its tensors are named like this::

    model/encoder.0.weight     the network
    average/encoder.0.weight   the moving average of its weights, if the run has one
    loss/…                     the parameters and buffers of the loss
    optimizer/3/exp_avg        the optimiser's state: the index of a parameter, and the name of a slot
    trainable                  a flag for each parameter: whether the current training phase has unfrozen it

A finished run has only a *stub*, without the network and the optimiser; see `medvid.training.checkpoint_stub`.
"""

import pickle
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from medvid.fitting.session import Session
from medvid.own.optimizers import STATE_ENTRY, unpack_state
from medvid.runs.records import truncate_log
from medvid.training.checkpoint_stub import is_stub, select_by_prefix
from medvid.training.pretrained.loading import read_weights
from medvid.training.pretrained.network import OWN_WEIGHTS
from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError, shell_quote
from medvid_core.io.checkpoint import read, read_header
from medvid_core.io.json import restore_dataclass
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import TrainingState


def restore_session(session: Session, earlier_processes: int | None) -> None:
    """Load the weights, the optimiser and the progress of a stopped run, in place."""
    run = session.run
    path = run.directory / StoredRun.LAST
    processes = session.accelerator.num_processes
    if earlier_processes not in (None, processes):
        session.progress.say(
            f"The run had {earlier_processes} process(es) and continues with {processes}. "
            "The result is the same, but not bit for bit."
        )
    if not path.exists():  # killed before its first checkpoint: it restarts, with the same result
        _require_same_initial_weights(session)
        truncate_log(run, 0)
        return
    values = load_training(path, session.network, session.optimizer, session.average, session.loss_module)
    try:
        stored_state = restore_dataclass(TrainingState, values)
    except TypeError as error:
        raise CheckpointError(f"{path} is damaged or of another version: {error}.") from error
    vars(session.state).update(vars(stored_state))
    if is_stub(read_header(path)) and _has_steps_left(session):
        raise CheckpointError(
            f"{run.directory} has finished after {session.state.step} steps, and has kept neither its last weights nor "
            "its optimiser for further ones. To train its model longer, start a new run: "
            f"medvid-run --weights {shell_quote(run.directory)} train.epochs=N"
        )
    truncate_log(run, session.state.step)


def _require_same_initial_weights(session: Session) -> None:
    """Raise a CheckpointError unless building the network has given it the weights with which the run began.

    That holds for random weights, those of the user's code, and those that the model's own settings name. It does not
    hold for the file of ``--weights``, which is not loaded again.
    """
    has_pretrained_weights = session.info.weights.get("name", OWN_WEIGHTS) != OWN_WEIGHTS
    if has_pretrained_weights and not session.info.config.get("weights"):
        raise CheckpointError(
            f"{session.run.directory} holds no checkpoint, so it would restart from random weights instead of "
            f"{session.info.weights['name']}. Start a new run with the command in its {StoredRun.RECORD}."
        )


def _has_steps_left(session: Session) -> bool:
    is_out_of_patience = 0 < session.config.train.patience <= session.state.without_improvement
    stopped_early = is_out_of_patience or session.state.is_ended_early
    return session.state.step < session.batches.last_step and not stopped_early


def load_training(
    path: Path,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    average: nn.Module | None,
    loss: nn.Module | None = None,
) -> dict[str, Any]:
    """Load a training checkpoint in place, and return the values of its `TrainingState` as a dictionary.

    Raises:
        CheckpointError: the file is damaged, or belongs to another model or configuration.
    """
    tensors, header = read(path)
    if header.get("kind") != "training":
        raise CheckpointError(
            f"{path} is not a training checkpoint; give the run directory to {spell_option('resume')}."
        )
    if is_stub(header):  # no step follows, so the best weights can replace the last
        run_directory = path.parent.parent
        best = read_weights(run_directory / StoredRun.BEST)
        tensors |= {f"{prefix}/{name}": tensor for prefix in ("model", "average") for name, tensor in best.items()}
    try:
        model.load_state_dict(select_by_prefix("model", tensors))
        if "trainable" in tensors:  # which parameters the training phase had unfrozen
            for weight, is_trained in zip(model.parameters(), tensors["trainable"].tolist(), strict=True):
                weight.requires_grad_(is_trained)
        if average is not None:
            average.load_state_dict(select_by_prefix("average", tensors))
        if loss is not None and (loss_state := select_by_prefix("loss", tensors)):  # earlier releases stored none
            loss.load_state_dict(loss_state)
        _load_optimizer(optimizer, tensors)
    except (RuntimeError, ValueError, KeyError, pickle.UnpicklingError) as error:
        raise CheckpointError(f"{path} does not fit this run's model and optimiser: {error}") from error
    state = header.get("state")
    if not isinstance(state, dict):
        raise CheckpointError(f"{path} is damaged: its header holds no state.")
    return state


def _load_optimizer(optimizer: torch.optim.Optimizer, tensors: Mapping[str, Tensor]) -> None:
    """Load the state of an optimiser from a checkpoint. Raises a ValueError if it belongs to other parameters."""
    is_custom_optimizer = STATE_ENTRY in tensors
    if is_custom_optimizer:
        optimizer.load_state_dict(unpack_state(tensors[STATE_ENTRY]))
    else:
        slots: dict[int, dict[str, Tensor]] = {}
        for name, tensor in select_by_prefix("optimizer", tensors).items():
            parameter_index, _, slot = name.partition("/")
            slots.setdefault(int(parameter_index), {})[slot] = tensor
        optimizer.load_state_dict({**optimizer.state_dict(), "state": slots})
    _match_state_to_parameters(optimizer, allows_other_shapes=is_custom_optimizer)


def _match_state_to_parameters(optimizer: torch.optim.Optimizer, allows_other_shapes: bool) -> None:
    """Give each state tensor the memory layout of its parameter, which fused optimisers need, and check its shape."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for parameter in parameters:
        state = optimizer.state.get(parameter, {})
        for slot, value in state.items():
            if not isinstance(value, Tensor) or value.ndim == 0:  # such as the step count
                continue
            if value.shape == parameter.shape:
                state[slot] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
            elif not allows_other_shapes:  # PyTorch matches states to parameters by position, and checks no shapes
                raise ValueError(f"{slot} of shape {tuple(value.shape)} for weights {tuple(parameter.shape)}")
