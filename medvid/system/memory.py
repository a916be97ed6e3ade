"""Measure the peak memory of a computation, and the free memory of a GPU."""

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode


def measure_peak_bytes(step: Callable[[], object], device: torch.device) -> float:
    """Call ``step``, and return the peak size in bytes of the tensors that it allocates."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        before = torch.cuda.memory_allocated(device)
        step()
        return int(torch.cuda.max_memory_allocated(device) - before)
    tracker = _TensorMemoryTracker()
    with tracker:
        step()
    return tracker.peak


def measure_free_gpu_bytes(device: torch.device) -> int:
    """Return the bytes that this process could still allocate on a CUDA GPU, beside what other programs hold."""
    free, total = torch.cuda.mem_get_info(device)
    allowed = int(total * torch.cuda.get_per_process_memory_fraction(device))
    return min(free + torch.cuda.memory_reserved(device), allowed) - torch.cuda.memory_allocated(device)


class _TensorMemoryTracker(TorchDispatchMode):
    """Counts the bytes of the tensors that operations return, as long as they live."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.sizes: dict[int, int] = {}
        self.peak = 0

    def __torch_dispatch__(self, operation: Any, types: Any, inputs: Any = (), kwargs: Any = None) -> Any:
        result = operation(*inputs, **(kwargs or {}))
        if operation.is_view or operation._schema.is_mutable:  # views and in-place operations allocate nothing
            return result
        outputs = result if isinstance(result, tuple | list) else [result]
        for output in outputs:
            if not isinstance(output, Tensor):
                continue
            storage = output.untyped_storage()
            if id(storage) not in self.sizes:
                self.sizes[id(storage)] = storage.nbytes()
                weakref.finalize(storage, self.sizes.pop, id(storage))
        self.peak = max(self.peak, sum(self.sizes.values()))
        return result
