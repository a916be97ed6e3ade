"""Replay the forward and backward pass of a micro-batch as a CUDA graph.

The *eager* call is the ordinary one, without a graph. A graph writes its gradients to the same tensors in every replay,
and starts them from zero. So the gradients of earlier micro-batches are added outside the graph.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.graphs import CapturedGraph
from medvid.training.replay.capture_trial import CaptureTrial, PassResult
from medvid.training.replay.graph_slot import GraphSlot
from medvid_core.cases import Batch
from medvid_core.training.trainer import Trainer

_NON_TENSOR_KEYS = frozenset({"case_id", "group_id", "problem", "is_unavailable"})
"""The entries of a batch that are lists. A graph cannot update them, so they are removed for the captured call."""

type _Losses = dict[str, Tensor]
type _Backpropagate = Callable[[Trainer, Any, Mapping[str, Tensor]], _Losses]


class MicroBatchReplay:
    """Replaces `medvid_core.training.step.backpropagate`, the forward and backward pass, by a CUDA graph."""

    def __init__(self, trainer: Trainer, report: Callable[[str], None]) -> None:
        self.slot: GraphSlot[PassResult] = GraphSlot("The forward and backward pass", report)
        roots = (trainer.network, trainer.loss_module)
        self._modules = [module for root in roots if root is not None for module in root.modules()]

    def __call__(self, eager: _Backpropagate, trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor]) -> _Losses:
        """Add the gradients of a micro-batch, and return its contribution to each term of the loss.

        ``counts`` holds the denominator of each term, over the whole batch.
        """
        tensors_only = {key: value for key, value in batch.items() if key not in _NON_TENSOR_KEYS}
        inputs, structure = tree_flatten((tensors_only, dict(counts)))
        if not all(isinstance(value, Tensor) and value.is_cuda for value in inputs):
            return eager(trainer, batch, counts)

        def compute(*tensors: Tensor) -> PassResult:
            with _set_gradients_aside(trainer.parameters):
                losses = eager(trainer, *tree_unflatten(tensors, structure))
                return PassResult(losses, [weight.grad for weight in trainer.parameters])

        signature = (structure, [(tensor.shape, tensor.dtype) for tensor in inputs], self._describe_modules())
        self.slot.begin_call(signature)
        if self.slot.is_capture_due:
            buffers = [buffer for module in self._modules for buffer in module.buffers(recurse=False)]
            self.slot.capture(CaptureTrial(compute, inputs, buffers).capture_and_check)
        graph = self.slot.matching_graph
        if graph is not None:
            return _replay_and_accumulate(graph, inputs, trainer.parameters)
        try:
            return eager(trainer, batch, counts)
        except RuntimeError as error:
            if is_out_of_memory(error):  # the step will be repeated, and needs the graph's memory
                self.slot.release()
            raise

    def _describe_modules(self) -> list[object]:
        """Return what a graph relies on: each module's mode, its tensors' addresses, and which require gradients."""
        description: list[object] = [module.training for module in self._modules]
        for module in self._modules:  # PyTorch's iterators would take ten times as long, in every step
            for tensor in (*module._parameters.values(), *module._buffers.values()):
                description.append(None if tensor is None else (tensor.data_ptr(), tensor.requires_grad))
        return description


def _replay_and_accumulate(
    graph: CapturedGraph[PassResult], inputs: Sequence[Tensor], weights: Sequence[nn.Parameter]
) -> _Losses:
    """Replay a micro-batch, and give each weight the sum of its new gradient and of any that it had before."""
    earlier_gradients = _copy_gradients(weights)  # they may be the graph's own outputs, which the replay overwrites
    losses, gradients = graph.replay(inputs)
    new_gradients = {index: gradient for index, gradient in enumerate(gradients) if gradient is not None}
    common_indices = sorted(new_gradients.keys() & earlier_gradients.keys())
    if common_indices:
        torch._foreach_add_(
            [new_gradients[index] for index in common_indices], [earlier_gradients[index] for index in common_indices]
        )
    for index, gradient in new_gradients.items():
        weights[index].grad = gradient
    return {term: value.clone() for term, value in losses.items()}


def _copy_gradients(weights: Sequence[nn.Parameter]) -> dict[int, Tensor]:
    """Return a copy of each gradient that exists, by the index of its weight."""
    gradients = {index: weight.grad for index, weight in enumerate(weights) if weight.grad is not None}
    if not gradients:
        return {}
    copies = torch._foreach_mul([*gradients.values()], 1)  # this copies them all in one call
    return dict(zip(gradients, copies, strict=True))


@contextmanager
def _set_gradients_aside(weights: Sequence[nn.Parameter]) -> Iterator[None]:
    """Let the block begin without gradients, and put the present ones back afterwards."""
    gradients = [weight.grad for weight in weights]
    for weight in weights:
        weight.grad = None
    try:
        yield
    finally:
        for weight, gradient in zip(weights, gradients, strict=True):
            weight.grad = gradient
