"""The training loop.

Order, augmentation and dropout are functions of (seed, step), so a killed run resumes bit for bit from its last
checkpoint, and the result does not depend on the number of loading workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import NoReturn

import torch
from torch.utils.data import DataLoader

from medvid_core.data.batches import expanded, to_device
from medvid_core.data.cases import Batch, Sample
from medvid_core.data.sampling import steps_per_epoch
from medvid_core.data.training_clips import default_workers, started, training_loader
from medvid_core.errors import MedvidError
from medvid_core.runtime.estimate import Clock, TimeLeft
from medvid_core.training.optim import learning_rate
from medvid_core.training.session import Session
from medvid_core.training.step import train_step
from medvid_core.training.validate import keep_best, validate


def train_loop(session: Session) -> None:
    """Train until the last step, an early stop, or a request to stop.

    Raises:
        KeyboardInterrupt: a process was asked to stop.
    """
    if not session.batches.last_step:
        keep_best(session, session.strategy.whole(session.evaluated))
        return
    with _frames_kept(session):
        _train(session)


def _train(session: Session) -> None:
    state, last_step = session.state, session.batches.last_step
    batches = _Batches(session)
    if state.validation_due:  # the run was stopped in the middle of it
        validate(session)
        session.save()
    batches.start()
    schedule = _Schedule(session)
    session.model.train()
    while state.step < last_step and not _out_of_patience(session):
        lr = schedule.learning_rate()
        values, stop_requested = train_step(session, batches.next(), lr, session.stop.asked)
        schedule.log_step(values, lr)
        schedule.validate_if_due(stop_requested)
        schedule.save_if_due(stop_requested)
        if stop_requested:
            _stop_together(session)
    if state.step < last_step:
        session.progress.say(f"Early stop: {session.composed.config.train.patience} evaluations without improvement.")


@contextmanager
def _frames_kept(session: Session) -> Iterator[None]:
    """Let training and validation keep their decoded frames, if a plugin can do that."""
    clips, scorer, batches = session.clips, session.scorer, session.batches
    context = session.registry.manager.hook.medvid_frame_caches(
        config=session.composed.config,
        training=session.data.splits["train"] if session.training_clips.pixels else (),
        validation=session.data.splits["val"] if clips.of(session.network).pixels else (),
        epochs=(batches.last_step - session.state.step) / steps_per_epoch(batches.items, batches.batch_size),
        accelerator=session.accelerator,
        say=session.progress.say,
    )
    with context or nullcontext() as caches:
        if caches is not None:
            session.clips = replace(clips, frame_cache=caches[0])
            session.scorer = replace(scorer, clips=replace(scorer.clips, frame_cache=caches[1]))
        try:
            yield
        finally:
            session.clips, session.scorer = clips, scorer


def _out_of_patience(session: Session) -> bool:
    """Whether the validation result has not improved for ``train.patience`` evaluations."""
    return 0 < session.composed.config.train.patience <= session.state.without_improvement


def _stop_together(session: Session) -> NoReturn:
    with session.stop.writing():
        session.accelerator.wait_for_everyone()  # when one process ends, torchrun ends the one that is saving
    raise KeyboardInterrupt


class _Schedule:
    """Counts steps and seconds from now on, and knows what is due: a learning rate, a validation, a checkpoint."""

    def __init__(self, session: Session) -> None:
        self.session, self.state, self.config = session, session.state, session.composed.config
        self.last_step = session.batches.last_step
        self.per_epoch = steps_per_epoch(session.batches.items, session.batches.batch_size)
        self.validate_every = self.per_epoch * self.config.train.evaluate_every
        self.clock, self.resumed_at_s, self.saved_at_s = Clock(), self.state.seconds, self.state.seconds
        validations = self.validate_every if session.data.splits["val"] else 0
        self.time_left = TimeLeft(self.last_step, self.state.step, self.per_epoch, validations)
        session.progress.start_training(self.last_step, self.state.step, self.time_left)

    @property
    def at_validation(self) -> bool:
        """Whether the step just done is followed by a validation."""
        return self.state.step % self.validate_every == 0 or self.state.step == self.last_step

    def learning_rate(self) -> float:
        """Return the rate of the next step."""
        config = self.config
        return learning_rate(self.state.step, self.last_step, self.per_epoch, config.optimizer, config.schedule)

    def log_step(self, values: Mapping[str, float], lr: float) -> None:
        """Count a step, and give its values to the log, the trackers and the progress bar."""
        session, state = self.session, self.state
        epoch = state.step // self.per_epoch
        state.step += 1
        state.seconds = self.resumed_at_s + self.clock.seconds()
        session.run.log(kind="train", step=state.step, epoch=epoch, lr=lr, seconds=round(state.seconds, 3), **values)
        session.observers.notify("medvid_step_ended", run=session.run, step=state.step, values={**values, "lr": lr})
        session.progress.trained(state.step, values["loss"])

    def validate_if_due(self, stop_requested: bool) -> None:
        """Validate; after a request to stop, leave that to the resumed run."""
        self.state.validation_due = self.at_validation
        if self.at_validation and not stop_requested:
            with self.time_left.validation():
                validate(self.session)

    def save_if_due(self, stop_requested: bool) -> None:
        """Save with each validation, before a stop, and every ``train.save_every_s`` seconds."""
        overdue = self.state.seconds - self.saved_at_s > self.config.train.save_every_s
        # the strategy comes first: it may consult the other processes, which wait for this one
        if self.session.strategy.save_now(overdue) or self.at_validation or stop_requested:
            self.session.save()
            self.saved_at_s = self.state.seconds


class _Batches:
    """Gives this process the micro-batches of each step. A request to stop may interrupt the wait for them."""

    def __init__(self, session: Session) -> None:
        self.session, self.device = session, session.accelerator.device
        self.clips = session.training_set()
        self.clips.compact = not self.clips.clips.steps  # what a preprocessor returns reaches the model as it is

    def start(self) -> None:
        """Start the loading processes."""
        workers = self.session.composed.config.train.workers
        if self.clips.clips.features:  # missing features are computed by the network itself
            workers = 0
        elif workers is None:
            batches, clip = replace(self.session.batches, first_step=self.session.state.step), self.clips.clips.config
            clips = batches.batch_size // (batches.processes * batches.accumulate)
            workers = default_workers(self.device, clips * clip.frames * clip.size[0] * clip.size[1], len(batches))
        with self.session.stop.waiting():
            self.loading = started(self._loader(workers, pin=self.device.type == "cuda"))

    def next(self) -> list[Batch]:
        """Return the micro-batches of the next step, on the device."""
        plan, loaded = self.clips.clips, self._loaded()
        return [expanded(batch, plan.spec, plan.config.padding) for batch in loaded] if self.clips.compact else loaded

    def _loaded(self) -> list[Batch]:
        stop, count = self.session.stop, self.session.composed.config.train.accumulate
        if (cache := self.clips.clips.frame_cache) and self.session.run.main and (remark := cache.remark()):
            self.session.progress.say(f"note     {remark}")
        with stop.waiting():
            try:
                return _take(self.loading, count, self.device)
            except RuntimeError:
                if stop.alone or not stop.asked:
                    raise
                # the signal ended the loading processes too, but the other processes expect this step
                return _take(iter(self._loader(workers=0, pin=False)), count, self.device)

    def _loader(self, workers: int, pin: bool) -> DataLoader[Sample]:
        remaining = replace(self.session.batches, first_step=self.session.state.step)
        return training_loader(self.clips, remaining, workers, pin=pin)


def _take(micro_batches: Iterator[Batch], count: int, device: torch.device) -> list[Batch]:
    """Return the next micro-batches.

    Raises:
        MedvidError: nothing can be read any more, or the fault does not lie with the data.
        RuntimeError: a loading process was killed.
    """
    try:
        return [to_device(next(micro_batches), device) for _ in range(count)]
    except MedvidError as error:  # an error from a loading process comes wrapped in its traceback
        wrapped = str(error).rpartition(f"{type(error).__module__}.{type(error).__name__}: ")[2]
        raise type(error)(wrapped.strip()) from None
    except (ConnectionError, EOFError) as error:  # it is dying, but PyTorch still sees it alive
        raise RuntimeError("DataLoader worker ended while it handed over a batch") from error
