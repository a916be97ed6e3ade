"""Copy small tensors between host and GPU without synchronising.

The host queues kernels ahead of the GPU. A plain copy in either direction makes it wait until the queue is empty, and
so does indexing with a mask; the GPU then idles until the queue has filled again.

- `send` copies to the GPU through pinned memory, which does not wait.
- `PendingCopy` starts a copy from the GPU, and lets the caller read it later.
- `on_host` avoids the copy altogether for a batch's labels: their GPU tensors remember the originals on the host.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

_HOST_COPY_ATTRIBUTE = "_medvid_on_host"


def send(values: Tensor | float | Sequence[Any], device: torch.device, dtype: torch.dtype | None = None) -> Tensor:
    """Return numbers, or a tensor of the host, on a device; a CUDA GPU gets them from pinned memory."""
    if device.type != "cuda" or torch.compiler.is_compiling() or (isinstance(values, Tensor) and not values.is_cpu):
        return torch.as_tensor(values, dtype=dtype, device=device)
    return torch.as_tensor(values, dtype=dtype, device="cpu").pin_memory().to(device, non_blocking=True)


def copy_tensors(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy many tensors with one kernel for each dtype."""
    for dtype in {target.dtype for target in targets}:
        pairs = [pair for pair in zip(targets, sources, strict=True) if pair[0].dtype == dtype]
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs])


def attach_host_copy(moved: Tensor, original: Tensor) -> Tensor:
    """Attach the host ``original`` to its copy on a GPU, so that `on_host` need not copy it back. Return that copy."""
    if original.is_cpu and not moved.is_cpu and not (original.is_inference() or moved.is_inference()):
        setattr(moved, _HOST_COPY_ATTRIBUTE, (original, original._version, moved._version))
    return moved


def on_host(tensor: Tensor) -> Tensor:
    """Return the values of a tensor on the host, to be read only.

    This waits for the GPU, except for the unchanged masks, flags and times of a batch that `to_device` has moved.
    """
    host_copy = None if torch.compiler.is_compiling() else getattr(tensor, _HOST_COPY_ATTRIBUTE, None)
    if host_copy:
        original: Tensor = host_copy[0]
        versions_when_copied = host_copy[1:]  # PyTorch counts the in-place changes of a tensor in `_version`
        if (original._version, tensor._version) == versions_when_copied:
            return original.to(tensor.dtype)
    return tensor.cpu()


class PendingCopy:
    """An asynchronous copy from a device to the host. `read` waits for it, but not for the kernels queued after it."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.to("cpu", non_blocking=tensor.is_cuda)
        self._copied_event = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None

    def read(self) -> Tensor:
        """Return the tensor on the host."""
        if self._copied_event is not None:
            self._copied_event.synchronize()
        return self._copy


def look_ahead[T](items: Iterable[T], device: torch.device) -> Iterator[T]:
    """Yield lazily computed items. On a CUDA GPU, start the next item first, so that it overlaps the caller's work."""
    max_in_flight = 1 if device.type == "cuda" else 0
    in_flight: list[T] = []
    for item in items:
        in_flight.append(item)
        if len(in_flight) > max_in_flight:
            yield in_flight.pop(0)
    yield from in_flight
