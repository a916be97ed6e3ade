"""Load the checkpoint from which a run resumes, and shrink the checkpoints of a finished run.

`medvid_core.training.checkpoint` writes them. Once a run has finished, its model file holds the best weights, and no
step is left that would need the last weights or the optimiser's state. A small *stub checkpoint* then replaces the best
and the last one. It holds the training state, the parameters of the loss, and those tensors of the best checkpoint that
post-training fits have changed in the model file, so that ``--resume`` can still fit and score the run again.

A stub is stored in the file of the last checkpoint, and is recognised by the key ``best`` in its header. The tensors of
a checkpoint are named by prefix: ``model/``, ``average/``, ``loss/`` and ``optimizer/``, and in a stub ``best/``.
"""

import os
import pickle
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor, nn

from medvid.fitting.session import Session
from medvid.own.optimizers import STATE_ENTRY, unpack_state
from medvid.runs.records import truncate_log
from medvid.runs.weights import hash_tensors
from medvid.training.pretrained.loading import read_weights
from medvid.training.pretrained.network import OWN_WEIGHTS
from medvid.training.run_setup import RunSetup
from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError, shell_quote
from medvid_core.io.checkpoint import read, read_header, write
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
    if not path.exists():
        # Restarting is safe only if building the network gives the same initial weights again: random ones, those of
        # the user's code, or those that the model's own settings name. The file of `--weights` is not loaded again.
        has_pretrained_weights = session.info.weights.get("name", OWN_WEIGHTS) != OWN_WEIGHTS
        if has_pretrained_weights and not session.info.config.get("weights"):
            raise CheckpointError(
                f"{run.directory} holds no checkpoint, so it would restart from random weights instead of "
                f"{session.info.weights['name']}. Start a new run with the command in its {StoredRun.RECORD}."
            )
        truncate_log(run, 0)
        return  # killed before its first checkpoint: it restarts, with the same result
    values = load_training(path, session.network, session.optimizer, session.average, session.loss_module)
    try:
        vars(session.state).update(vars(restore_dataclass(TrainingState, values)))
    except TypeError as error:
        raise CheckpointError(f"{path} is damaged or of another version: {error}.") from error
    is_out_of_patience = 0 < session.config.train.patience <= session.state.without_improvement
    stopped_early = is_out_of_patience or session.state.is_ended_early
    has_steps_left = session.state.step < session.batches.last_step and not stopped_early
    if _is_stub(read_header(path)) and has_steps_left:
        raise CheckpointError(
            f"{run.directory} has finished after {session.state.step} steps, and has kept neither its last weights nor "
            "its optimiser for further ones. To train its model longer, start a new run: "
            f"medvid-run --weights {shell_quote(run.directory)} train.epochs=N"
        )
    truncate_log(run, session.state.step)


def _is_stub(header: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint is the stub of a finished run, from which training cannot continue."""
    return "best" in header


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
    if _is_stub(header):  # no step follows, so the best weights can replace the last
        best = read_weights(path.parent.parent / StoredRun.BEST)
        tensors |= {f"{prefix}/{name}": tensor for prefix in ("model", "average") for name, tensor in best.items()}
    try:
        model.load_state_dict(_select_by_prefix("model", tensors))
        if "trainable" in tensors:  # which parameters the training phase had unfrozen
            for weight, is_trained in zip(model.parameters(), tensors["trainable"].tolist(), strict=True):
                weight.requires_grad_(is_trained)
        if average is not None:
            average.load_state_dict(_select_by_prefix("average", tensors))
        if loss is not None and (loss_state := _select_by_prefix("loss", tensors)):  # earlier releases stored none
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
        for name, tensor in _select_by_prefix("optimizer", tensors).items():
            parameter_index, _, slot = name.partition("/")
            slots.setdefault(int(parameter_index), {})[slot] = tensor
        optimizer.load_state_dict({**optimizer.state_dict(), "state": slots})
    for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
        state = optimizer.state.get(parameter, {})
        for slot, value in state.items():
            if not isinstance(value, Tensor) or not value.ndim:
                continue
            if value.shape == parameter.shape:  # fused optimisers need the memory layout of the parameter
                state[slot] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
            elif not is_custom_optimizer:  # PyTorch matches states to parameters by position, and checks no shapes
                raise ValueError(f"{slot} of shape {tuple(value.shape)} for weights {tuple(parameter.shape)}")


@contextmanager
def shrink_checkpoints_when_done(setup: RunSetup) -> Iterator[None]:
    """After the block, shrink the checkpoints if the run's record says that it is done.

    This also happens if the block raises an error, as a failed attempt to resume a finished run does.
    """
    try:
        yield
    finally:
        if setup.accelerator.is_main_process and setup.run.stored.training_record.get("status") == "done":
            _shrink_checkpoints(setup)


def _shrink_checkpoints(setup: RunSetup) -> None:
    """Replace the checkpoints of a finished run by a stub, unless the user keeps them, or had kept them before."""
    run = setup.run.stored
    last_header = read_header(run / run.LAST)
    keeps_checkpoints = os.environ.get("MEDVID_KEEP_CHECKPOINTS", "").lower() not in ("", "0", "false", "no")
    were_kept = setup.resume_state is not None and setup.resume_state.has_finished and not _is_stub(last_header)
    if keeps_checkpoints or were_kept:
        return
    best, best_header = read(run / run.BEST)
    final_weights, _ = read(run.model_file)
    tensors = {
        f"best/{name}": tensor for name, tensor in best.items() if not _are_equal(tensor, final_weights.get(name))
    }
    if last_header:  # a run without steps may have none
        with safe_open(run / run.LAST, "pt") as last:
            names = [name for name in list(last.keys()) if name.startswith("loss/") or name == "trainable"]
            tensors |= {name: last.get_tensor(name).clone() for name in names}  # a view would keep the file open
    header = {
        "kind": "training",
        "state": last_header.get("state", vars(TrainingState())),
        # "lacks": the tensors that post-training fits have added, which `restore_best` must leave out.
        "best": {"header": best_header, "lacks": sorted(final_weights.keys() - best.keys())},
        "model_hash": hash_tensors(sorted(final_weights.items())),
    }
    try:
        write(run / run.LAST, tensors, header)
        (run / run.BEST).unlink()
    except (CheckpointError, OSError) as error:
        setup.progress.note(f"The run is complete, but its checkpoints could not be removed ({error}).")


def restore_best(run: StoredRun) -> None:
    """Reconstruct the best checkpoint from the model file, if a stub has replaced it.

    Raises:
        CheckpointError: the model file is not the one with which the run has finished.
    """
    if (run / run.BEST).is_file() or not _is_stub(read_header(run / run.LAST)):
        return
    tensors, header = read(run / run.LAST)
    final_weights = read(run.model_file)[0] if run.model_file.exists() else {}
    if hash_tensors(sorted(final_weights.items())) != header["model_hash"]:
        raise CheckpointError(
            f"{run.model_file} is missing or replaced, and a finished run has no other copy of its weights. Restore "
            "the file, or train again in another folder."
        )
    shared = {name: tensor for name, tensor in final_weights.items() if name not in header["best"]["lacks"]}
    write(run / run.BEST, shared | _select_by_prefix("best", tensors), header["best"]["header"])


def _are_equal(tensor: Tensor, other: Tensor | None) -> bool:
    return other is not None and tensor.dtype == other.dtype and torch.equal(tensor, other)


def _select_by_prefix(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors whose names begin with ``prefix/``, under their names without it."""
    key_prefix = f"{prefix}/"
    return {name.removeprefix(key_prefix): tensor for name, tensor in tensors.items() if name.startswith(key_prefix)}
