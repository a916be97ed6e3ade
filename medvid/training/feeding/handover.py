"""Pass batches from the loader's worker processes to the training process."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from medvid_core.cases import Batch, Sample
from medvid_core.data.batches import collate
from medvid_core.training.feeder import BatchFeeder

_SMALL_BYTES = 2**14
_NUMPY_TYPES = (torch.bool, torch.uint8, torch.int64, torch.float32, torch.float64)
"""Tensors of these types and below ``_SMALL_BYTES`` are sent through the pipe, as NumPy arrays."""


class _CopiedTensor:
    """A tensor that travels through the worker's pipe, not through shared memory. It is unpickled as a tensor."""

    def __init__(self, tensor: Tensor) -> None:
        # Copy now, not in the sending thread: PyTorch aborts if that thread calls it while the process ends.
        self.array = tensor.numpy().copy()

    def __reduce__(self) -> tuple[Any, ...]:
        return torch.from_numpy, (self.array,)


def pack_for_handover(value: Any) -> Any:
    """Return a batch, or an entry of one, with its tensors in shared memory if there is room, and copied otherwise.

    Containers often have only 64 MB of shared memory. PyTorch would drop a batch that does not fit, and training would
    wait for ever. Small tensors are always copied, since each block of shared memory costs a socket connection.
    """
    if isinstance(value, Tensor):
        if value.nbytes < _SMALL_BYTES and value.dtype in _NUMPY_TYPES and not value.requires_grad:
            return _CopiedTensor(value)
        try:
            return value.share_memory_()  # type: ignore[no-untyped-call]
        except RuntimeError:
            return _CopiedTensor(value)
    if isinstance(value, dict):
        return {key: pack_for_handover(item) for key, item in value.items()}
    return [pack_for_handover(item) for item in value] if isinstance(value, list) else value


def collate_in_worker(samples: Sequence[Sample]) -> Batch:
    """Stack samples into a batch, and prepare it for leaving the worker."""
    batch: Batch = pack_for_handover(collate(samples))
    return batch


class HostFeeder(BatchFeeder):
    """A feeder whose workers deliver their batches even if shared memory is scarce."""

    def build_loader(self, workers: int, pin: bool) -> DataLoader[Sample]:
        """Return the loader of the remaining steps."""
        loader = super().build_loader(workers, pin)
        if loader.num_workers:
            loader.collate_fn = collate_in_worker
        return loader
