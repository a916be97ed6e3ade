"""Feed a CUDA GPU so that it does not wait for a batch.

Batches are copied from pinned memory on a side stream, while the GPU still works on the last step. If a clip is only
a video with its masks, the data loader's workers merely load its frames and sample the parameters of its augmentation,
and the GPU applies the augmentation on that stream too. Otherwise the workers augment it. This choice depends only on
the settings and the data (see `can_defer`), never on the number of workers.
"""

import math
import time
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from medvid.system.clocks import read_steady_clock
from medvid.system.current_gpu import is_experimental_enabled
from medvid.training.feeding.augmenter import BatchAugmenter
from medvid.training.feeding.deferred import DeferredClips, can_defer
from medvid.training.feeding.handover import HostFeeder
from medvid.training.feeding.parcels import PARCEL, BatchPacker, PackedBatch
from medvid.training.feeding.processes import make_worker_setup, prepare_workers
from medvid_core.cases import Batch, Sample
from medvid_core.data.batches import collate, to_device
from medvid_core.data.sampling import RankBatchSampler
from medvid_core.data.training_clips import TrainingClips
from medvid_core.runtime.transfers import attach_host_copy
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.trainer import Trainer

_SLOT_BYTES_PER_PIXEL = 16
"""Space for three channels, a mask, noise as float32, and the planes of a clip's other augmentations."""

_SLOT_OVERHEAD_BYTES = 2**20


def uses_cuda_feeder(device: torch.device) -> bool:
    """Return whether a device is fed by `CudaFeeder`, and not by the loop's plain feeder."""
    return device.type == "cuda" and is_experimental_enabled()


def prepare_feeder(device: torch.device, workers: int | None) -> None:
    """Start the imports for the data loader's workers in the background. ``workers`` is ``train.workers``."""
    if uses_cuda_feeder(device) and workers != 0:
        prepare_workers()


def build_feeder(trainer: Trainer) -> BatchFeeder:
    """Return the feeder that loads a trainer's batches and moves them to its device."""
    return CudaFeeder(trainer) if uses_cuda_feeder(trainer.accelerator.device) else HostFeeder(trainer)


class CudaFeeder(HostFeeder):
    """Copies batches to the GPU on a side stream, and augments them there if it can.

    Attributes:
        augmenter: None if the workers augment.
    """

    def __init__(self, trainer: Trainer) -> None:
        super().__init__(trainer)
        # It has a high priority, since its kernels are small and the next step needs them.
        self.stream = torch.cuda.Stream(self.device, priority=-1)  # type: ignore[no-untyped-call]
        self.augmenter: BatchAugmenter | None = None
        if can_defer(self.dataset):
            self.dataset = DeferredClips(self.dataset)
            self.augmenter = BatchAugmenter(self.device, use_graphs=_can_capture())

    def build_loader(self, workers: int, pin: bool) -> DataLoader[Sample]:
        """Return the loader of the remaining steps."""
        loader = super().build_loader(workers, pin)
        if workers:
            loader.multiprocessing_context = prepare_workers()
            loader.worker_init_fn = make_worker_setup()
        if self.augmenter is not None:
            config = self.clip_plan.config
            pixels = self.trainer.batches.micro_batch_size * config.frames * math.prod(config.size)
            slots = 1 + (loader.prefetch_factor or 0)
            loader.collate_fn = BatchPacker(workers, slots, _SLOT_BYTES_PER_PIXEL * pixels + _SLOT_OVERHEAD_BYTES)
        return loader

    def send(self, batch: Batch) -> Batch:
        """Return a batch on the GPU, ready for whatever the current stream does next."""
        current = torch.cuda.current_stream(self.device)
        # If the GPU augments, the batch holds no video and mask, but a *parcel*: one buffer with their pixels and the
        # parameters of their augmentations.
        entries: dict[str, Any] = dict(batch)
        parcel: PackedBatch | None = entries.pop(PARCEL, None)
        with torch.cuda.stream(self.stream):
            moved = to_device(entries, self.device)
            if parcel is not None and self.augmenter is not None:
                moved["video"], moved["mask"] = self.augmenter.augment(parcel.open(), parcel.layout)
        current.wait_stream(self.stream)
        # The tensors were allocated on the side stream. Keep their memory from being reused while the step reads them.
        for value in tree_leaves(moved):
            if isinstance(value, Tensor):
                value.record_stream(current)
        if parcel is not None:
            moved["video"] = moved["video"].expand(-1, -1, 3, -1, -1)  # a grey video has travelled as one channel
            moved["mask"] = moved["mask"].long()
            if not parcel.layout.groups:  # nothing was augmented, so the masks on the host equal those on the GPU
                attach_host_copy(moved["mask"], parcel.layout.masks.view_tensor(parcel.open())[:, :, 0])
        return moved


def _can_capture() -> bool:
    """Return whether PyTorch has CUDA graphs and uses its default kernels. Deterministic ones may synchronise."""
    try:
        torch.cuda.CUDAGraph()
    except RuntimeError:
        return False
    return not torch.are_deterministic_algorithms_enabled()


def time_loading(dataset: TrainingClips, batches: RankBatchSampler, seconds: float) -> float:
    """Return the seconds that one worker of a CUDA GPU takes for a clip whose frames are in the caches."""
    is_deferred = can_defer(dataset)
    samples = DeferredClips(dataset) if is_deferred else dataset
    collate_samples = BatchPacker() if is_deferred else collate
    ends_at = time.perf_counter() + seconds
    spent_s = 0.0
    clip_count = 0
    for keys in batches:
        if is_deferred:
            collate_samples([samples[key] for key in keys])  # fills the cache in memory
        started_at = read_steady_clock()
        collate_samples([samples[key] for key in keys])
        spent_s += read_steady_clock() - started_at
        clip_count += len(keys)
        if time.perf_counter() >= ends_at:
            break
    return spent_s / clip_count
