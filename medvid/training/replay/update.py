"""Replay the optimiser's step as a CUDA graph. The *eager* call is the ordinary one, without a graph."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from medvid.system.graphs import CapturedGraph, CaptureError, allow_capture, warm_up
from medvid.training.replay.graph_slot import GraphSlot
from medvid_core.training.trainer import Trainer

type _Update = Callable[[Trainer, float | Tensor], Tensor]


class UpdateReplay:
    """Replaces `medvid_core.training.step.update_weights` by a CUDA graph, while the gradients come from a graph."""

    def __init__(self, micro_batch_slot: GraphSlot[Any], report: Callable[[str], None]) -> None:
        self.slot: GraphSlot[Tensor] = GraphSlot("The optimiser's step", report)
        self._micro_batch_slot = micro_batch_slot

    def __call__(self, eager: _Update, trainer: Trainer, lr: float) -> Tensor:
        """Update the weights, and return the norm that their gradients had."""
        groups = trainer.optimizer.param_groups
        if self._micro_batch_slot.graph is None or not all(group.get("fused") for group in groups):
            return eager(trainer, lr)  # only fused optimisers keep their step count and learning rate on the GPU
        weights = trainer.parameters
        signature = [None if weight.grad is None else (weight.data_ptr(), weight.grad.data_ptr()) for weight in weights]
        self.slot.begin_call(signature)
        graph = self.slot.matching_graph
        lr_tensor = torch.full((), lr, device=trainer.accelerator.device)
        if graph is not None:
            return graph.replay([lr_tensor])
        if self.slot.is_capture_due:
            return self._update_and_capture(eager, trainer, lr_tensor)
        return eager(trainer, lr)

    def _update_and_capture(self, eager: _Update, trainer: Trainer, lr_tensor: Tensor) -> Tensor:
        """Update the weights eagerly, and then capture the update for later steps. Return the gradients' norm.

        The eager call is needed because capturing records kernels without running them. It also reveals any operations
        that cannot be captured.
        """
        groups = trainer.optimizer.param_groups
        weights = trainer.parameters
        gradients = [weight.grad for weight in weights]
        with warm_up() as obstacles:
            norm = eager(trainer, lr_tensor)

        def capture() -> CapturedGraph[Tensor]:
            if obstacles:
                raise CaptureError(obstacles[0])
            for weight, gradient in zip(weights, gradients, strict=True):
                weight.grad = gradient  # put them back: the update above has cleared some, as the optimiser Muon does
            with allow_capture(groups):
                return CapturedGraph(lambda lr: eager(trainer, lr), [lr_tensor])

        self.slot.capture(capture)
        return norm
