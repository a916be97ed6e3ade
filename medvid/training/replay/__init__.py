"""Replay the training step on one GPU as two CUDA graphs: one for a micro-batch, and one for the update.

A CUDA graph records the kernels of a call once (*capture*), and then launches them all at once (*replay*), which saves
the Python and launch overhead that dominates the steps of small networks. A replay runs no Python code, and uses the
same memory addresses each time. `open_step_replay` yields two callables that the `Trainer` uses in place of direct
calls. Each receives the ordinary function, and either calls it or replays its graph.

A call is captured once it has come several times in a row with the same *signature*: the shapes of the batch, and the
addresses and modes of the weights. The graph of a micro-batch is kept only if it gives the loss and the gradients of
the ordinary (eager) call, and is faster. Calls with another signature, such as a batch that has lost a damaged clip,
stay eager. So a run computes the same with graphs as without them.
"""

import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor

from medvid.fitting.session import Session
from medvid.system.current_gpu import is_experimental_enabled
from medvid.training.replay.graph_slot import EAGER_CALLS
from medvid.training.replay.micro_batch import MicroBatchReplay
from medvid.training.replay.update import UpdateReplay
from medvid_core.training.trainer import Trainer

STEPS_UNTIL_REPLAY = 2 * EAGER_CALLS + 1
"""After this many steps with the same signature, both graphs exist if they ever will."""


class StepRunners(NamedTuple):
    """The values of `Trainer.run_micro_batch` and `Trainer.run_update`."""

    run_micro_batch: Callable[..., dict[str, Tensor]]
    run_update: Callable[..., Tensor]


EAGER = StepRunners(operator.call, operator.call)
"""The runners of steps that are not replayed."""


@contextmanager
def open_step_replay(session: Session, trainer: Trainer) -> Iterator[StepRunners]:
    """Yield runners that replay a trainer's steps as CUDA graphs, or else `EAGER`. Free the graphs afterwards."""
    if not _may_capture(session, trainer):
        yield EAGER
        return

    def report(message: str) -> None:
        trainer.progress.say(message, "detail")

    micro_batches = MicroBatchReplay(trainer, report)
    updates = UpdateReplay(micro_batches.slot, report)
    try:
        # A graph would skip whatever a user-defined optimiser does in Python.
        run_update = EAGER.run_update if session.config.optimizer.is_custom else updates
        yield StepRunners(micro_batches, run_update)
    finally:
        micro_batches.slot.release()
        updates.slot.release()


def _may_capture(session: Session, trainer: Trainer) -> bool:
    """Return whether one process trains on a GPU, with a network and a loss that are capturable and unmodified."""
    model = session.composed.model
    # The specs of the model and the loss must both declare that they can be captured. A derived model's change is
    # arbitrary user code, and wrappers around the network or the loss are not covered by these declarations either.
    is_declared = model.capturable and model.change is None and session.composed.loss.capturable
    is_wrapped = trainer.model is not session.network or trainer.loss is not session.loss
    is_single_process = session.accelerator.num_processes == 1
    is_possible = is_declared and is_single_process and not is_wrapped and session.accelerator.device.type == "cuda"
    return is_possible and is_experimental_enabled()
