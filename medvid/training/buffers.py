"""Back up and broadcast the buffers of modules, such as batch-norm statistics, with one operation for each dtype.

A network has hundreds of tiny buffers. One by one, they would cost a GPU more launches than some whole steps do.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, distributed, nn

from medvid_core.runtime.processes import Accelerator


class BufferBackup:
    """Keeps a copy of the buffers of some networks. It is cheap enough to be renewed in every step."""

    def __init__(self, networks: Iterable[nn.Module]) -> None:
        self._modules = [module for network in networks for module in network.modules()]
        self._layout: list[tuple[nn.Module, str, torch.Size, torch.dtype, torch.device]] = []
        self._copies: list[Tensor] = []
        self._groups: list[list[int]] = []

    @torch.no_grad()
    def save(self) -> None:
        """Copy the present values."""
        entries = [
            (module, name, buffer)
            for module in self._modules
            for name, buffer in module._buffers.items()  # `named_buffers` takes ten times as long
            if buffer is not None
        ]
        buffers = [buffer for _, _, buffer in entries]
        layout = [(module, name, buffer.shape, buffer.dtype, buffer.device) for module, name, buffer in entries]
        if layout != self._layout:
            self._layout = layout
            self._copies = [torch.empty_like(buffer) for buffer in buffers]
            self._groups = _group_by_type(buffers)
        for group in self._groups:
            torch._foreach_copy_([self._copies[index] for index in group], [buffers[index] for index in group])

    def restore(self) -> None:
        """Write the saved values back into the buffers."""
        for (module, name, *_), saved in zip(self._layout, self._copies, strict=True):
            buffer = module.get_buffer(name)
            if buffer.shape == saved.shape and buffer.layout == torch.strided and buffer.stride() == saved.stride():
                buffer.data.copy_(saved)  # a CUDA graph may hold its address
            else:  # such as a memory bank that has grown
                buffer.data = saved.clone()


@torch.no_grad()
def broadcast_buffers(accelerator: Accelerator, module: nn.Module) -> None:
    """Overwrite a module's buffers with those of the main process. All processes must call this at the same point."""
    if accelerator.num_processes == 1:
        return
    buffers = list(module.buffers())
    for indices in _group_by_type(buffers):
        group = [buffers[index] for index in indices]
        joined = torch.cat([buffer.flatten() for buffer in group]).to(accelerator.device)  # NCCL needs it on the GPU
        distributed.broadcast(joined, src=0)
        chunks = torch.split(joined, [buffer.numel() for buffer in group])
        torch._foreach_copy_(group, [chunk.view(buffer.shape) for chunk, buffer in zip(chunks, group, strict=True)])


def _group_by_type(tensors: Sequence[Tensor]) -> list[list[int]]:
    """Group the indices of the tensors by device and dtype."""
    groups = defaultdict(list)
    for index, tensor in enumerate(tensors):
        groups[tensor.device, tensor.dtype].append(index)
    return list(groups.values())
