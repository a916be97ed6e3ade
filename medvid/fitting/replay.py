"""Replay the training steps of a small layer as CUDA graphs. Without that, a GPU waits for Python to launch them."""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import torch
from torch import Tensor

from medvid.system.graphs import CapturedGraph, CaptureError, allow_capture, warm_up

EAGER_STEPS = 8
"""A capture costs about as much as this many steps, so a shape gets a graph only after occurring this often."""


class StepReplay:
    """Wraps a training step and keeps a CUDA graph for each recurring input shape. Other calls run eagerly.

    Args:
        step: takes tensors on the GPU, computes gradients, updates the weights, and leaves no gradients behind.
        optimizer: the fused optimiser that it uses.

    Attributes:
        graphs: by the shapes of their inputs.
    """

    def __init__(self, step: Callable[..., None], optimizer: torch.optim.Optimizer) -> None:
        self.graphs: dict[tuple[torch.Size, ...], CapturedGraph[None]] = {}
        self._step = step
        self._optimizer = optimizer
        self._calls = Counter[tuple[torch.Size, ...]]()

    def __call__(self, *inputs: Tensor) -> None:
        """Take one step."""
        shapes = tuple(tensor.shape for tensor in inputs)
        self._calls[shapes] += 1
        if shapes in self.graphs:
            self.graphs[shapes].replay(inputs)
        elif self._calls[shapes] != EAGER_STEPS:
            self._step(*inputs)
        else:
            with warm_up() as obstacles:
                self._step(*inputs)
            if not obstacles:
                with suppress(CaptureError), allow_capture(self._optimizer.param_groups):
                    self.graphs[shapes] = CapturedGraph(self._step, inputs)
                self._optimizer.zero_grad()  # a capture that has failed may leave gradients that were never computed
