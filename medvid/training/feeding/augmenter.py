"""Apply the random changes to whole batches on their device, from the parameters that the CPU would use.

On CUDA, each group of changes is replayed as a graph: launching its small kernels takes longer than running them.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.media.augmenting import on_device
from medvid.media.augmenting.changes import Pixels
from medvid.media.augmenting.packing import Group, Layout
from medvid.system.sharing import collector_paused


class _Replay(NamedTuple):
    """Applies a group whose fields have been copied into ``parameters``."""

    parameters: Tensor
    run: Callable[[], None]


class BatchAugmenter:
    """Applies the changes of packed batches on a device. All calls must use one stream, which is not the default one.

    Args:
        device: where the batches are needed.
        captures: whether to replay CUDA graphs.
    """

    def __init__(self, device: torch.device, captures: bool) -> None:
        self.device = device
        self._pool = torch.cuda.graph_pool_handle() if captures else None
        self._pixels: dict[tuple[int, ...], Pixels] = {}
        self._replays: dict[tuple[object, ...], _Replay] = {}

    def augment(self, buffer: Tensor, layout: Layout) -> tuple[Tensor, Tensor]:
        """Return the video, uint8 [N,T,1 or 3,H,W], and the masks, uint8 [N,T,H,W], of a buffer on the host."""
        shape = layout.frames.shape
        if shape not in self._pixels:
            self._pixels[shape] = self._allocate_pixels(shape)
        pixels = self._pixels[shape]
        pixels.frames.copy_(layout.frames.view_tensor(buffer), non_blocking=True)
        pixels.masks.copy_(layout.masks.view_tensor(buffer), non_blocking=True)
        for group in layout.groups:
            key = shape, group.kind, group.fields
            if (replay := self._replays.get(key)) is None:
                self._replays[key] = self._apply_first(group, buffer, pixels)
            else:
                replay.parameters.copy_(buffer[group.start : group.start + len(replay.parameters)], non_blocking=True)
                replay.run()
        return pixels.frames.clone(), pixels.masks[:, :, 0].clone()

    def _allocate_pixels(self, shape: tuple[int, ...]) -> Pixels:
        count, length, _, height, width = shape
        shapes = shape, (count, length, 1, height, width), *[(count, 1, 1, height, width)] * 2
        return Pixels(*(torch.zeros(planes, dtype=torch.uint8, device=self.device) for planes in shapes))

    def _apply_first(self, group: Group, buffer: Tensor, pixels: Pixels) -> _Replay:
        """Apply a group that has no replay yet, which also loads its kernels, and return the replay."""
        parameters = buffer[group.start : group.start + group.fields[-1].end].to(
            self.device, non_blocking=True, copy=True
        )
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
                return _Replay(parameters, self._capture(run).replay)
            except RuntimeError:  # such as a lack of memory: unlike the call above, a capture cannot free cached blocks
                self._pool = None
        return _Replay(parameters, run)

    def _capture(self, run: Callable[[], None]) -> torch.cuda.CUDAGraph:
        """Return the graph of some work. It waits for the GPU, since capturing resets what other graphs draw from."""
        graph = torch.cuda.CUDAGraph()
        torch.cuda.synchronize(self.device)
        with collector_paused():  # freeing an unreachable graph would break the capture
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                run()
            finally:
                graph.capture_end()
        torch.cuda.synchronize(self.device)
        return graph
