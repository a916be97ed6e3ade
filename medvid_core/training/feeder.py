"""Fetch the micro-batches of each training step from the data loader, and move them to the device."""

from collections.abc import Iterator
from dataclasses import replace

from torch.utils.data import DataLoader

from medvid_core.cases import Batch, Sample
from medvid_core.data.batches import expand_batch, to_device
from medvid_core.data.training_clips import build_loader, start_loader
from medvid_core.errors import MedvidError
from medvid_core.training.trainer import Trainer


class BatchFeeder:
    """Runs the loader, and gives this process the micro-batches of each step."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.device = trainer.accelerator.device
        self.dataset = trainer.dataset
        self.clip_plan = self.dataset.clip_plan

    def start(self) -> None:
        """Start the loader at the trainer's current step."""
        loader = self.build_loader(self.trainer.workers, pin=self.device.type == "cuda")
        with self.trainer.stop.waiting():
            self.micro_batches = start_loader(loader)

    def load_next_step(self) -> list[Batch]:
        """Return the micro-batches of the next step, normalised and on the device."""
        cache = self.clip_plan.frame_cache
        if cache and self.trainer.run.main:
            cache_message = cache.remark()
            if cache_message:
                self.trainer.progress.note(str(cache_message))
        micro_batches = [self.send(batch) for batch in self._wait_for_micro_batches()]
        if not self.dataset.compact:
            return micro_batches
        return [expand_batch(batch, self.clip_plan.spec, self.clip_plan.config.padding) for batch in micro_batches]

    def send(self, batch: Batch) -> Batch:
        """Return a micro-batch of the loader on the device."""
        return to_device(batch, self.device)

    def _wait_for_micro_batches(self) -> list[Batch]:
        stop = self.trainer.stop
        count = self.trainer.train.accumulate
        with stop.waiting():
            try:
                return _take_micro_batches(self.micro_batches, count)
            except RuntimeError:
                if stop.is_single_process or not stop.is_requested:
                    raise
                # The stop signal has killed the loader's workers too. The other processes still wait for this step, so
                # load its clips in this process.
                return _take_micro_batches(iter(self.build_loader(workers=0, pin=False)), count)

    def build_loader(self, workers: int, pin: bool) -> DataLoader[Sample]:
        """Return the loader of the remaining steps."""
        trainer = self.trainer
        remaining = replace(trainer.batches, first_step=trainer.state.step, choose_clips=trainer.method.choose_clips)
        return build_loader(self.dataset, remaining, workers, pin=pin)


def _take_micro_batches(micro_batches: Iterator[Batch], count: int) -> list[Batch]:
    """Take the next ``count`` micro-batches from the loader.

    Raises:
        MedvidError: no clip can be read any more, or loading failed for a reason other than the data.
        RuntimeError: a loader worker was killed.
    """
    try:
        return [next(micro_batches) for _ in range(count)]
    except MedvidError as error:  # PyTorch puts a worker's traceback into the message; keep the message alone
        message = str(error).rpartition(f"{type(error).__module__}.{type(error).__name__}: ")[2]
        raise type(error)(message.strip()) from None
    except (ConnectionError, EOFError) as error:  # the worker is dying, but PyTorch has not noticed yet
        raise RuntimeError("DataLoader worker ended while it handed over a batch") from error
