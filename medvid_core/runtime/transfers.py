"""Pass small tensors between host and GPU without waiting for the GPU.

The host queues kernels ahead of the GPU. A plain copy in either direction makes it wait until the queue is empty, and
so does indexing with a mask; the GPU then idles until the queue has filled again.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

_ORIGINAL = "_medvid_on_host"


def send(values: Tensor | float | Sequence[Any], device: torch.device, dtype: torch.dtype | None = None) -> Tensor:
    """Return numbers, or a tensor of the host, on a device; a CUDA GPU gets them from pinned memory."""
    if device.type != "cuda" or torch.compiler.is_compiling() or (isinstance(values, Tensor) and not values.is_cpu):
        return torch.as_tensor(values, dtype=dtype, device=device)
    return torch.as_tensor(values, dtype=dtype, device="cpu").pin_memory().to(device, non_blocking=True)


def copy_tensors(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy many tensors with one kernel for each type."""
    for dtype in {target.dtype for target in targets}:
        pairs = [pair for pair in zip(targets, sources, strict=True) if pair[0].dtype == dtype]
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs])


def keep_original(moved: Tensor, original: Tensor) -> Tensor:
    """Return a tensor that was copied to a GPU, having noted for `on_host` what it is a copy of."""
    if original.is_cpu and not moved.is_cpu and not (original.is_inference() or moved.is_inference()):
        setattr(moved, _ORIGINAL, (original, original._version, moved._version))
    return moved


def on_host(tensor: Tensor) -> Tensor:
    """Return the values of a tensor on the host, to be read only.

    This waits for the GPU, except for the unchanged masks, flags and times of a batch that `to_device` has moved.
    """
    if not torch.compiler.is_compiling() and (noted := getattr(tensor, _ORIGINAL, None)):
        original: Tensor = noted[0]
        if (original._version, tensor._version) == noted[1:]:
            return original.to(tensor.dtype)
    return tensor.cpu()


class PendingCopy:
    """A copy from a device to the host, which waits only when it is read, and not for the kernels queued after it."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.to("cpu", non_blocking=tensor.is_cuda)
        self._arrival = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def read(self) -> Tensor:
        """Return the tensor on the host."""
        if self._arrival is not None:
            self._arrival.synchronize()
        return self._copy


def look_ahead[T](items: Iterable[T], device: torch.device) -> Iterator[T]:
    """Yield items that a device computes. A CUDA GPU begins the next first, so that it works while the caller does."""
    begun: list[T] = []
    for item in items:
        begun.append(item)
        if len(begun) > (1 if device.type == "cuda" else 0):
            yield begun.pop(0)
    yield from begun
