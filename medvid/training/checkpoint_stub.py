"""Shrink the checkpoints of a finished run to a stub, and rebuild its best checkpoint from that stub.

During training, a run has a *best* and a *last* checkpoint. When it finishes, it writes its *model file*: the best
weights, as changed by post-training fits such as calibration. No step is left that would need the last weights or the
optimiser's state. So a small *stub* replaces both checkpoints, in the file of the last one. It holds only what
``--resume`` needs, beside the model file, to fit and score the run again::

    tensors   best/NAME     the tensors of the best checkpoint that the model file has changed or dropped
              loss/NAME     the parameters of the loss
              trainable     which parameters were unfrozen
    header    state         the training state
              best.header   the header of the best checkpoint
              best.lacks    the names of the tensors that the fits have added to the model file
              model_hash    a hash of the model file's tensors
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from medvid.runs.weights import hash_tensors
from medvid.training.run_setup import RunSetup
from medvid_core.errors import CheckpointError
from medvid_core.io.checkpoint import read, read_header, write
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import TrainingState


def is_stub(header: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint is the stub of a finished run, from which training cannot continue."""
    return "best" in header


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
    last_header = read_header(run / StoredRun.LAST)
    keeps_checkpoints = os.environ.get("MEDVID_KEEP_CHECKPOINTS", "").lower() not in ("", "0", "false", "no")
    were_kept = setup.resume_state is not None and setup.resume_state.has_finished and not is_stub(last_header)
    if keeps_checkpoints or were_kept:
        return
    tensors, header = _build_stub(run, last_header)
    try:
        write(run / StoredRun.LAST, tensors, header)
        (run / StoredRun.BEST).unlink()
    except (CheckpointError, OSError) as error:
        setup.progress.note(f"The run is complete, but its checkpoints could not be removed ({error}).")


def _build_stub(run: StoredRun, last_header: Mapping[str, Any]) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the tensors and the header of the stub."""
    best, best_header = read(run / StoredRun.BEST)
    final_weights, _ = read(run.model_file)
    tensors = {
        f"best/{name}": tensor for name, tensor in best.items() if not _are_equal(tensor, final_weights.get(name))
    }
    if last_header:  # a run without steps may have none
        with safe_open(run / StoredRun.LAST, "pt") as last:
            names = [name for name in list(last.keys()) if name.startswith("loss/") or name == "trainable"]
            tensors |= {name: last.get_tensor(name).clone() for name in names}  # a view would keep the file open
    header = {
        "kind": "training",
        "state": last_header.get("state", vars(TrainingState())),
        "best": {"header": best_header, "lacks": sorted(final_weights.keys() - best.keys())},
        "model_hash": hash_tensors(sorted(final_weights.items())),
    }
    return tensors, header


def restore_best(run: StoredRun) -> None:
    """Reconstruct the best checkpoint from the model file, if a stub has replaced it.

    Raises:
        CheckpointError: the model file is not the one with which the run has finished.
    """
    if (run / StoredRun.BEST).is_file() or not is_stub(read_header(run / StoredRun.LAST)):
        return
    stub_tensors, header = read(run / StoredRun.LAST)
    final_weights = read(run.model_file)[0] if run.model_file.exists() else {}
    if hash_tensors(sorted(final_weights.items())) != header["model_hash"]:
        raise CheckpointError(
            f"{run.model_file} is missing or replaced, and a finished run has no other copy of its weights. Restore "
            "the file, or train again in another folder."
        )
    added_names = header["best"]["lacks"]
    best = {name: tensor for name, tensor in final_weights.items() if name not in added_names}
    best |= select_by_prefix("best", stub_tensors)
    write(run / StoredRun.BEST, best, header["best"]["header"])


def _are_equal(tensor: Tensor, other: Tensor | None) -> bool:
    return other is not None and tensor.dtype == other.dtype and torch.equal(tensor, other)


def select_by_prefix(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors whose names begin with ``prefix/``, under their names without it."""
    key_prefix = f"{prefix}/"
    return {name.removeprefix(key_prefix): tensor for name, tensor in tensors.items() if name.startswith(key_prefix)}
