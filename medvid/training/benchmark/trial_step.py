"""`TrialStep`: a training step that is taken only to measure its time or its memory."""

import inspect
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from medvid.fitting.session import Session
from medvid.own.loss_sum import copy_loss
from medvid.own.probing import copy_for_trial
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import measure_peak_bytes
from medvid.system.progress import Progress
from medvid.system.signals.stop_request import StopRequest
from medvid.training.benchmark.timing import autocast_bfloat16
from medvid.training.epoch import plan_batches
from medvid.training.replay import EAGER, STEPS_UNTIL_REPLAY, open_step_replay
from medvid.training.trainer import build_trial_trainer, choose_method
from medvid_core.cases import Batch
from medvid_core.optional_methods import find_optional_methods
from medvid_core.runs.record import Run
from medvid_core.runtime.processes import Accelerator
from medvid_core.training.method import TrainingMethod
from medvid_core.training.step import compute_gradients, train_step
from medvid_core.training.trainer import TrainingState
from medvid_core.training.values import StepValues

PLACEHOLDER_STEP_COUNT = 10**6
"""A placeholder for a run's number of steps, which is not yet known. A plugin may allocate an array of this length."""

_OPTIMIZER_STATE_COPIES = {"sgd": 1, "madgrad": 3}
"""The size of an optimiser's state, in copies of the weights; Adam keeps two."""

type LoadBatch = Callable[[], Batch]
"""Returns a micro-batch on the device."""


class TrialStep:
    """A training step in this process alone, at a learning rate of 0, to measure time or memory.

    Besides the benchmark, ``train.batch_size=auto`` uses it to find the largest batch that fits.

    Attributes:
        session: the session of the run, or of the plan that is benchmarked.
        local_session: has the same network, loss and optimiser, but no other processes, record or display.
        trainer: takes the step. It uses the run's training method only if ``with_method`` is true.
    """

    def __init__(self, session: Session, with_method: bool = False) -> None:
        self.session = session
        self.local_session = _make_local_session(session)
        method = choose_method(self.local_session) if with_method else TrainingMethod()
        self.trainer = build_trial_trainer(self.local_session, method)
        self._pending_values: StepValues | None = None  # on a GPU: the previous step's loss, which is not yet read

    @property
    def held_bytes(self) -> float:
        """The memory held between steps: the weights, their average, the optimiser's state, and DDP's buckets."""
        config = self.session.config
        frozen_copies = 2 if config.train.ema else 1
        trained_copies = frozen_copies + _OPTIMIZER_STATE_COPIES.get(config.optimizer.name, 2)
        if self.session.accelerator.num_processes > 1:
            trained_copies += 1
        weights = self.session.network.parameters()
        return sum(weight.nbytes * (trained_copies if weight.requires_grad else frozen_copies) for weight in weights)

    def copy(self) -> TrialStep:
        """Return a step for measuring memory. It has a copy of the loss, and of a network that trains in phases."""
        network = self.session.network
        network = copy_for_trial(network) if find_optional_methods(network).has_step_hooks else network
        return TrialStep(replace(self.session, network=network, loss=copy_loss(self.session.loss)))

    def enter_last_phase(self) -> None:
        """Put the network and the loss into the training phase of the last step, which usually costs most."""
        for component in (self.session.network, inspect.unwrap(self.session.loss)):
            find_optional_methods(component).call_before_step(PLACEHOLDER_STEP_COUNT - 1, PLACEHOLDER_STEP_COUNT)

    def measure_bytes(self, load: LoadBatch) -> float:
        """Return the peak memory of a micro-batch and its gradients; infinite if the GPU runs out of memory."""
        try:
            return measure_peak_bytes(lambda: self.compute_gradients(load()), self.session.accelerator.device)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return math.inf
        finally:
            self.session.network.zero_grad()

    def compute_gradients(self, batch: Batch) -> None:
        """Pass a micro-batch forward and backward."""
        self.trainer.run_passes(partial(compute_gradients, self.trainer), [batch])

    def take(self, batch: Batch) -> None:
        """Take a whole step, with the same clips in each of its micro-batches.

        On a GPU, the loss of a step is read only during the next call, because reading it at once would make the CPU
        wait for the GPU.

        Raises:
            MedvidError: the loss is not finite.
        """
        values, _ = train_step(self.trainer, [batch] * self.session.config.train.accumulate, lr=0.0, stop=False)
        if self.session.accelerator.device.type == "cpu":
            values.read()
            return
        previous_values = self._pending_values
        self._pending_values = values
        if previous_values is not None:
            previous_values.read()

    @contextmanager
    def replaying(self, load: LoadBatch) -> Iterator[None]:
        """Replay the block's steps as CUDA graphs, if the run will. The steps before the capture are taken first."""
        eager_trainer = self.trainer
        with open_step_replay(self.session, eager_trainer) as runners:
            self.trainer = replace(
                eager_trainer, run_micro_batch=runners.run_micro_batch, run_update=runners.run_update
            )
            try:
                uses_cuda_graphs = runners is not EAGER
                if uses_cuda_graphs:
                    for _ in range(STEPS_UNTIL_REPLAY):
                        self.take(load())
                yield
            finally:
                self.trainer = eager_trainer

    def take_in_bfloat16(self, batch: Batch) -> None:
        """Take a step as ``train.precision=bf16`` does on a CPU."""
        # Accelerate allows only one precision per process, so its method is shadowed for the duration of this step.
        self.trainer.accelerator.autocast = partial(autocast_bfloat16, "cpu")
        try:
            self.take(batch)
        finally:
            del self.trainer.accelerator.autocast


def _make_local_session(session: Session) -> Session:
    """Return a session with the same network, loss and optimiser, but no other processes, record or display."""
    process_batch_size = session.batches.batch_size // session.accelerator.num_processes
    batches = plan_batches(session.config, session.data.splits["train"], session.items, process_batch_size)
    uses_cpu = session.accelerator.device.type == "cpu"
    local_session = replace(
        session,
        accelerator=_SingleProcessAccelerator(uses_cpu, session.config.train.precision),
        run=Run(Path(), main=False),
        progress=Progress(enabled=False),
        batches=replace(batches, last_step=PLACEHOLDER_STEP_COUNT),
        stop=StopRequest(),
        # Pretend to be halfway through a run: past the checks of the first step, and a training method's warm-up.
        state=TrainingState(step=PLACEHOLDER_STEP_COUNT // 2),
    )
    local_session.accelerator.scaler = None  # the optimiser is not prepared for scaled gradients
    return local_session


class _SingleProcessAccelerator(Accelerator):
    """The device and the precision of a run, without its other processes."""

    num_processes = 1
    process_index = 0
