"""Transfer the pixels of a batch from a loader's worker to the training process, through reusable shared memory.

PyTorch would create and map new shared memory for each batch, whose page faults cost more than making the batch.
Instead, `BatchPacker` allocates one block of shared memory, divided into *slots* that each hold a batch:

1. A worker writes the pixels into its next slot, and sends a `PackedBatch` that only names the slot.
2. In the training process, the loader calls `PackedBatch.pin_memory`, which copies the bytes out of the slot.
3. The worker reuses the slot once it has gone through all its others.
"""

import secrets
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from medvid.media.augmenting.packing import BufferLayout, pack_clips
from medvid.system.sharing import allocate_shared
from medvid.training.feeding.deferred import CHANGES
from medvid.training.feeding.handover import pack_for_handover
from medvid_core.arrays import Array
from medvid_core.cases import Sample
from medvid_core.data.batches import collate

PARCEL = "parcel"
"""The entry of a batch that holds its `PackedBatch`, in place of ``video`` and ``mask``."""

_PACKERS = weakref.WeakValueDictionary[str, "BatchPacker"]()
"""The packers that this process has created, by name."""


class _Slot(NamedTuple):
    """A slot in the shared memory of a `BatchPacker`."""

    packer_name: str
    slot_index: int


@dataclass(frozen=True)
class PackedBatch:
    """The pixels and augmentation parameters of a batch, packed into one buffer of bytes.

    Attributes:
        layout: what the buffer holds.
        buffer: the bytes, or the slot that holds them.
    """

    layout: BufferLayout
    buffer: Tensor | Array | _Slot

    def open(self) -> Tensor:
        """Return the bytes."""
        if isinstance(self.buffer, _Slot):
            packer = _PACKERS[self.buffer.packer_name]
            return torch.from_numpy(packer.view_slot(self.buffer.slot_index)[: self.layout.size])
        return torch.as_tensor(self.buffer)

    def pin_memory(self) -> PackedBatch:
        """Return a copy in pinned memory, which frees the slot. The loader calls this before it requests more."""
        return PackedBatch(self.layout, self.open().pin_memory())


class BatchPacker:
    """The ``collate_fn`` of a loader that pins its batches. Each worker fills its own ring of slots in shared memory.

    Args:
        workers: their number; 0 if this process loads the clips.
        slots_per_worker: must exceed the number of batches that a worker prefetches.
        slot_bytes: the size of a slot, of which only the used pages take memory. A larger batch goes through a pipe.
    """

    def __init__(self, workers: int = 0, slots_per_worker: int = 0, slot_bytes: int = 0) -> None:
        self._slots_per_worker = slots_per_worker
        self._slot_bytes = slot_bytes
        self._memory = allocate_shared(workers * slots_per_worker * slot_bytes) if workers else None
        self._packed_count = 0
        self._name = secrets.token_hex(8)
        _PACKERS[self._name] = self

    def view_slot(self, slot: int) -> Array:
        """Return the bytes of a slot."""
        assert self._memory is not None
        return np.frombuffer(self._memory.buffer, np.uint8, self._slot_bytes, slot * self._slot_bytes)

    def __call__(self, samples: Sequence[Sample]) -> dict[str, Any]:
        """Stack samples of `DeferredClips` into a batch with a `PackedBatch`."""
        worker = get_worker_info() if self._memory is not None else None
        buffer: Array | _Slot = np.empty(0, np.uint8)

        def allocate(size: int) -> Array:
            nonlocal buffer
            if worker is None or size > self._slot_bytes:
                buffer = np.empty(size, np.uint8)
                return buffer
            slot = worker.id * self._slots_per_worker + self._packed_count % self._slots_per_worker
            self._packed_count += 1
            buffer = _Slot(self._name, slot)
            return self.view_slot(slot)

        videos = [sample.pop("video") for sample in samples]
        masks = [sample.pop("mask") for sample in samples]
        changes = [sample.pop(CHANGES) for sample in samples]
        layout = pack_clips(videos, masks, changes, allocate)
        batch = collate(samples) if worker is None else pack_for_handover(collate(samples))
        return {**batch, PARCEL: PackedBatch(layout, buffer)}
