"""Augment whole batches on their device, with the same random parameters that the CPU would use.

A *group* is one kind of augmentation, with the indices and parameters of the clips that get it. On CUDA, each group is
replayed as a graph, because launching its small kernels takes longer than running them.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.media.augmenting import on_device
from medvid.media.augmenting.changes import Pixels
from medvid.media.augmenting.packing import BufferLayout, Group
from medvid.system.sharing import pause_gc


class _GroupReplay(NamedTuple):
    """Applies a group again: copy its new values into ``parameters``, and call ``run``."""

    parameters: Tensor
    run: Callable[[], None]


class BatchAugmenter:
    """Augments packed batches on a device. All calls must use the same CUDA stream, which is not the default one.

    Args:
        device: where the batches are needed.
        use_graphs: whether to replay CUDA graphs.
    """

    def __init__(self, device: torch.device, use_graphs: bool) -> None:
        self.device = device
        self._pool = torch.cuda.graph_pool_handle() if use_graphs else None
        self._pixels: dict[tuple[int, ...], Pixels] = {}
        self._replays: dict[tuple[object, ...], _GroupReplay] = {}

    def augment(self, buffer: Tensor, layout: BufferLayout) -> tuple[Tensor, Tensor]:
        """Augment a batch from a host buffer. Return the video [N,T,1 or 3,H,W] and the masks [N,T,H,W], as uint8."""
        shape = layout.frames.shape
        if shape not in self._pixels:
            self._pixels[shape] = self._allocate_pixels(shape)
        pixels = self._pixels[shape]
        pixels.frames.copy_(layout.frames.view_tensor(buffer), non_blocking=True)
        pixels.masks.copy_(layout.masks.view_tensor(buffer), non_blocking=True)
        for group in layout.groups:
            key = shape, group.kind, group.fields
            replay = self._replays.get(key)
            if replay is None:
                self._replays[key] = self._apply_and_capture(group, buffer, pixels)
            else:
                replay.parameters.copy_(buffer[group.start : group.start + len(replay.parameters)], non_blocking=True)
                replay.run()
        # Return copies, because the next batch overwrites these tensors.
        return pixels.frames.clone(), pixels.masks[:, :, 0].clone()

    def _allocate_pixels(self, shape: tuple[int, ...]) -> Pixels:
        """Allocate the tensors that all batches of a shape reuse, since a CUDA graph needs fixed addresses."""
        num_clips, num_frames, _, height, width = shape
        mask_shape = (num_clips, num_frames, 1, height, width)
        plane_shape = (num_clips, 1, 1, height, width)  # one plane for a whole clip
        shapes = (shape, mask_shape, plane_shape, plane_shape)
        return Pixels(*(torch.zeros(planes, dtype=torch.uint8, device=self.device) for planes in shapes))

    def _apply_and_capture(self, group: Group, buffer: Tensor, pixels: Pixels) -> _GroupReplay:
        """Apply a group that has no replay yet, which also loads its kernels, and return the replay."""
        host_parameters = buffer[group.start : group.start + group.fields[-1].end]
        parameters = host_parameters.to(self.device, non_blocking=True, copy=True)
        # A group's first field holds the indices of its clips in the batch, and the others their parameters.
        indices, *values = (field.view_tensor(parameters) for field in group.fields)
        change = group.kind(*values)

        def run() -> None:
            before = Pixels(*(planes.index_select(0, indices) for planes in pixels))
            after = change.apply(before, on_device)
            for planes, old, new in zip(pixels, before, after, strict=True):
                if new is not old:
                    planes.index_copy_(0, indices, new)

        run()
        if self._pool is not None:
            try:
                return _GroupReplay(parameters, self._capture(run).replay)
            except RuntimeError:
                # A capture may run out of memory where the call above did not, since it cannot free PyTorch's cached
                # blocks. Capture no further graphs, and run the kernels directly.
                self._pool = None
        return _GroupReplay(parameters, run)

    def _capture(self, run: Callable[[], None]) -> torch.cuda.CUDAGraph:
        """Capture a function as a CUDA graph. It synchronises, since capturing resets state that other graphs use."""
        graph = torch.cuda.CUDAGraph()
        torch.cuda.synchronize(self.device)
        with pause_gc():  # freeing an unreachable graph would break the capture
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                run()
            finally:
                graph.capture_end()
        torch.cuda.synchronize(self.device)
        return graph
