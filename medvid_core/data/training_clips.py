"""The data set and the loader of training: random clips, made in worker processes if there are any."""

from __future__ import annotations

import contextlib
import math
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from medvid_core.config.settings import AugmentConfig
from medvid_core.data.batches import collate
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.data.loader import Augmentation, ClipPlan, load_sample
from medvid_core.data.sampling import ClipItem, ClipKey, RankBatches, random_start, sample_rng, window
from medvid_core.data.sharing import SharedList
from medvid_core.data.workers import PREFETCH, Share
from medvid_core.errors import DataError, MedvidError
from medvid_core.runtime.stopping import end_with_parent

_OTHERS = 20
"""Number of other clips to try before concluding that the fault does not lie with a single case."""
_SMALL = 2**14
_COPIED = (torch.bool, torch.uint8, torch.int64, torch.float32, torch.float64)
_PIXEL_BYTES = 13
"""Of a batch at most, without further streams: three floats and a class."""


class TrainingClips(Dataset[Sample]):
    """Makes the training sample of a `ClipKey`: a pure function of (seed, epoch, position).

    An unreadable clip is replaced by another, with the reason under ``problem``; `without` removes it from the batch.
    With ``compact``, samples are smaller, and their batches need `expanded`.
    """

    def __init__(
        self,
        cases: Sequence[Case],
        items: Sequence[ClipItem],
        clips: ClipPlan,
        augment: AugmentConfig,
        seed: int,
        compact: bool = False,
    ) -> None:
        self.cases, self.items, self.clips, self.seed = SharedList(cases), SharedList(items), clips, seed
        self.augmentation, self.compact = Augmentation.of(augment), compact

    def __getitem__(self, key: ClipKey) -> Sample:
        try:
            return self.load(key) | {"problem": ""}
        except DataError as problem:
            case = self.items[key.item].case
            for item in np.linspace(0, len(self.items) - 1, _OTHERS, dtype=int):
                if self.items[item].case != case:
                    with contextlib.suppress(DataError):
                        found = self.load(replace(key, item=int(item)))
                        return found | {"case_id": self.cases[case].case_id, "problem": str(problem)}
            raise  # all cases fail: because of a setting, or a missing drive

    def load(self, key: ClipKey) -> Sample:
        """Return the sample of a key. Raises DataError if its clip cannot be read."""
        item = self.items[key.item]
        case = self.cases[item.case]
        rng = sample_rng(self.seed, key)
        start = random_start(case, self.clips.config, rng) if item.start is None else item.start
        indices, real = window(start, case.frames, self.clips.config)
        drawn = (self.augmentation, int(rng.integers(2**31))) if self.augmentation is not None else None
        try:
            return load_sample(case, indices, real, self.clips, drawn, compact=self.compact)
        except MedvidError:
            raise
        except Exception as error:
            raise MedvidError(  # not the case's fault: a DataError would cost other cases, too
                f"Case {case.case_id!r}, frames {indices[0]} to {indices[-1]}, could not be loaded: "
                f"{type(error).__name__}: {error}"
            ) from error


class _Copied:
    """A tensor that a loading process sends through its pipe."""

    def __init__(self, tensor: Tensor) -> None:
        # now, not in the thread that sends it: PyTorch aborts if that thread calls it while the process ends
        self.array = tensor.numpy().copy()

    def __reduce__(self) -> tuple[Any, ...]:
        return torch.from_numpy, (self.array,)


def handed_over(value: Any) -> Any:
    """Return a batch, or a part of it, as a loading process hands it over: in shared memory if there is room.

    Containers often have only 64 MB of it. PyTorch would drop a batch that does not fit, and training would wait
    forever. Small tensors are copied, since each piece of shared memory costs a connection between the processes.
    """
    if isinstance(value, Tensor):
        if value.nbytes < _SMALL and value.dtype in _COPIED and not value.requires_grad:
            return _Copied(value)
        try:
            return value.share_memory_()  # type: ignore[no-untyped-call]
        except RuntimeError:
            return _Copied(value)
    if isinstance(value, dict):
        return {key: handed_over(item) for key, item in value.items()}
    return [handed_over(item) for item in value] if isinstance(value, list) else value


def _collate_to_hand_over(samples: Sequence[Sample]) -> Batch:
    batch: Batch = handed_over(collate(samples))
    return batch


def default_workers(device: torch.device, batch_pixels: int = 0, batches: float = math.inf) -> int:
    """Return how many loading processes to use for so many micro-batches: on a CPU, training takes all the cores."""
    return 0 if device.type == "cpu" else Share.here().workers(_PIXEL_BYTES * batch_pixels, batches)


def training_loader(dataset: TrainingClips, batches: RankBatches, workers: int, pin: bool) -> DataLoader[Sample]:
    """Return a loader over all micro-batches that one process has yet to train on.

    Workers are spawned, not forked: decoders and CUDA do not survive a fork.
    """
    return DataLoader(
        dataset,
        batch_sampler=batches,  # its keys need not be integers
        collate_fn=_collate_to_hand_over if workers else collate,
        num_workers=workers,
        multiprocessing_context="spawn" if workers else None,
        prefetch_factor=max(PREFETCH, -(-batches.accumulate // workers)) if workers else None,  # at least a whole step
        persistent_workers=workers > 0,
        worker_init_fn=end_with_parent,
        pin_memory=pin,
        generator=torch.Generator(),  # its own, so that making an iterator leaves the global generator alone
    )


def started(loader: DataLoader[Sample]) -> Iterator[Batch]:
    """Start loading. A killed loading process is noticed at the next batch, where the run can still be saved.

    PyTorch's own signal handler would raise an error anywhere, even in the middle of a step or while a file is closed.
    """
    ended = getattr(signal, "SIGCHLD", None)
    if ended is None or threading.current_thread() is not threading.main_thread():  # PyTorch sets no handler there
        return iter(loader)
    handler = signal.getsignal(ended)
    batches = iter(loader)
    signal.signal(ended, handler or signal.SIG_DFL)
    return batches
