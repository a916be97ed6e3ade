"""The training loop.

`train_loop` repeats the following until the last step, an early stop or a request to stop:

1. Take the clips of the step from the loader (`medvid_core.training.feeder`).
2. Compute the loss and update the weights (`medvid_core.training.step`).
3. Log the step, validate if that is due (`medvid_core.training.validate`), and save a checkpoint if that is due.

On a GPU, the host queues the next steps before it reads the loss of the last one, so that the GPU never waits. All
steps are read and logged before any weights are scored or stored.

A step's batch holds ``train.batch_size`` clips. It is divided among the processes (one for each GPU), and each process
divides its portion into ``train.accumulate`` micro-batches, whose gradients are accumulated.

The order of clips, their augmentation and dropout all follow from the seed and the step number. With the same
processes and deterministic kernels, a killed run therefore resumes bit for bit from its last checkpoint. The result
never depends on the number of loader workers.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, NoReturn

from medvid_core.data.sampling import count_steps_per_epoch
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.step import train_step
from medvid_core.training.trainer import Trainer
from medvid_core.training.validate import save_best_weights, validate
from medvid_core.training.values import StepValues

_MAX_UNREAD_STEPS = 2
"""The number of steps that the host may have queued on a GPU without having read their loss."""


def train_loop(trainer: Trainer, build_feeder: Callable[[Trainer], BatchFeeder] = BatchFeeder) -> None:
    """Train until the last step, an early stop, or a request to stop.

    Raises:
        KeyboardInterrupt: a process was asked to stop, by Ctrl-C or SIGTERM. The run can be resumed.
    """
    if trainer.batches.last_step == 0:  # train.max_steps=0: the initial weights are the result
        save_best_weights(trainer, trainer.strategy.gather_weights(trainer.scored_network))
        return
    state = trainer.state
    last_step = trainer.batches.last_step
    feeder = build_feeder(trainer)
    if state.validation_due:  # the run was stopped before it finished a validation
        validate(trainer)
        trainer.save()
    feeder.start()
    schedule = _StepScheduler(trainer)
    trainer.model.train()
    try:
        trainer.between_steps(trainer, schedule.log_steps)
        while state.step < last_step and not (state.is_ended_early or _should_stop_early(trainer)):
            lr = trainer.learning_rate(state.step)
            micro_batches = feeder.load_next_step()
            values, stop_requested = train_step(trainer, micro_batches, lr, trainer.stop.is_requested)
            schedule.finish_step(values, lr)
            schedule.validate_if_due(stop_requested)
            schedule.save_if_due(stop_requested)
            if stop_requested:
                _stop_together(trainer)
            trainer.between_steps(trainer, schedule.log_steps)
    except KeyboardInterrupt, RuntimeError:
        # If the loop was interrupted while it waited, the caller saves the last complete step. Read the queued losses
        # first: that raises an error if training has diverged, so that such weights are not saved.
        if trainer.stop.interrupted:
            schedule.log_steps()
        raise
    if state.step < last_step and not state.is_ended_early:
        trainer.progress.say(f"Early stop: {trainer.train.patience} evaluations without improvement.")


def _should_stop_early(trainer: Trainer) -> bool:
    """Whether the last ``train.patience`` validations brought no improvement. A patience of 0 never stops."""
    return 0 < trainer.train.patience <= trainer.state.without_improvement


def _stop_together(trainer: Trainer) -> NoReturn:
    """Wait for the main process to finish its checkpoint, because torchrun kills all processes once one has exited."""
    with trainer.stop.writing():
        trainer.accelerator.wait_for_everyone()
    raise KeyboardInterrupt


class _QueuedStep(NamedTuple):
    """A step that is not yet logged. The first one has the number 1."""

    number: int
    lr: float
    values: StepValues


class _StepScheduler:
    """Counts steps and seconds, logs finished steps, and triggers validations and checkpoints when they are due."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.state = trainer.state
        self.last_step = trainer.batches.last_step
        self.epoch_steps = count_steps_per_epoch(trainer.batches.items, trainer.batches.batch_size)
        self.validate_every = self.epoch_steps * self.trainer.train.evaluate_every
        self.started_at = time.perf_counter() - self.state.seconds  # as if the run had never been stopped
        self.saved_at_s = self.state.seconds
        self.queued_steps: deque[_QueuedStep] = deque()
        self.steps_ahead = _MAX_UNREAD_STEPS if trainer.accelerator.device.type == "cuda" else 0
        validation_interval = self.validate_every if trainer.validation_cases else 0
        trainer.progress.start_training(self.last_step, self.state.step, self.epoch_steps, validation_interval)

    @property
    def is_validation_step(self) -> bool:
        """Whether the step that has just finished is followed by a validation."""
        return self.state.step % self.validate_every == 0 or self.state.step == self.last_step

    def finish_step(self, values: StepValues, lr: float) -> None:
        """Advance the step counter, and log the steps that the device should have finished by now."""
        self.state.step += 1
        self.queued_steps.append(_QueuedStep(self.state.step, lr, values))
        self.log_steps(except_last=self.steps_ahead)

    def log_steps(self, except_last: int = 0) -> None:
        """Pass the loss of the queued steps to the log, the observers and the progress bar.

        Reading a loss waits until the GPU has finished that step. The newest ``except_last`` steps stay in the queue,
        so that the GPU still has work.

        Raises:
            MedvidError: training has diverged.
        """
        trainer = self.trainer
        while len(self.queued_steps) > except_last:
            step, lr, pending_values = self.queued_steps.popleft()
            values = pending_values.read()
            self.state.seconds = time.perf_counter() - self.started_at
            epoch = (step - 1) // self.epoch_steps
            trainer.run.log(kind="train", step=step, epoch=epoch, lr=lr, seconds=round(self.state.seconds, 3), **values)
            trainer.observers.notify("medvid_step_ended", run=trainer.run, step=step, values={**values, "lr": lr})
            trainer.progress.show_step(step, values["loss"])

    def validate_if_due(self, stop_requested: bool) -> None:
        """Validate every ``train.evaluate_every`` epochs. After a request to stop, leave that to the resumed run."""
        self.state.validation_due = self.is_validation_step
        if self.is_validation_step and not stop_requested:
            self.log_steps()
            with self.trainer.progress.time_validation():
                validate(self.trainer)

    def save_if_due(self, stop_requested: bool) -> None:
        """Save a checkpoint with each validation, before a stop, and every ``train.save_every_s`` seconds."""
        is_overdue = self.state.seconds - self.saved_at_s > self.trainer.train.save_every_s
        # Keep `should_save` first in the `or`: it may consult the other processes, so every process must call it.
        if self.trainer.strategy.should_save(is_overdue) or self.is_validation_step or stop_requested:
            self.log_steps()
            self.trainer.save()
            self.saved_at_s = self.state.seconds
