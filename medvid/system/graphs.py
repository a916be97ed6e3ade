"""CUDA graphs: capture the kernels that a function launches, and replay them with one call.

A small network's step consists of thousands of kernels that each take less time than Python needs to launch them. A
replay runs no Python. It therefore computes the same only if the function launches the same kernels every time, on
tensors at the same addresses, and exchanges nothing with the host.

To use it, run the function once inside `warm_up`, which lists the operators that break these rules. If there are none,
create a `CapturedGraph` from the function, and call `CapturedGraph.replay` in its place from then on.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from medvid_core.runtime.transfers import copy_tensors

_COPY_OPERATORS = ("_to_copy", "copy_")


class CaptureError(Exception):
    """A function cannot be replayed as a CUDA graph; the message says why."""


class CapturedGraph[T]:
    """A function of tensors, captured on the current GPU. Capturing computes nothing.

    Call the function once inside `warm_up` first.

    Args:
        function: takes tensors, which it must leave unchanged. It may also read and change tensors that it holds.
        inputs: examples of its arguments. Later ones must have the same shapes and types.

    Raises:
        CaptureError: CUDA has refused the capture, or the memory has run out.
    """

    def __init__(self, function: Callable[..., T], inputs: Sequence[Tensor] = ()) -> None:
        self._inputs = [tensor.clone() for tensor in inputs]
        stream = _get_capture_stream(torch.cuda.current_device())
        try:
            self._graph = torch.cuda.CUDAGraph()
            # The outer block restores the current stream even if the capture fails. The mode "thread_local" lets other
            # threads, such as those that load data, go on calling CUDA during the capture.
            with (
                torch.cuda.stream(torch.cuda.current_stream()),
                torch.cuda.graph(self._graph, stream=stream, capture_error_mode="thread_local"),
            ):
                self._outputs = function(*self._inputs)
        except RuntimeError as error:
            raise CaptureError(str(error.__context__ or error).partition("\n")[0]) from None

    def replay(self, inputs: Sequence[Tensor] = ()) -> T:
        """Replay the graph on new inputs, and return its outputs. The next replay overwrites these tensors."""
        with torch.no_grad():
            copy_tensors(self._inputs, inputs)
        self._graph.replay()
        return self._outputs


@functools.cache
def _get_capture_stream(device: int) -> torch.cuda.Stream:
    """Return the one stream for captures on a GPU: cuBLAS keeps a workspace for each stream that it has seen."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


@contextmanager
def warm_up() -> Iterator[list[str]]:
    """Run the block on the capture stream, so that libraries initialise it. Yield a list of obstacles to capture."""
    stream = _get_capture_stream(torch.cuda.current_device())
    inspector = _CaptureChecker()
    torch.cuda.synchronize()
    try:
        with torch.cuda.stream(stream), inspector:
            yield inspector.obstacles
    finally:
        torch.cuda.synchronize()


@contextmanager
def allow_capture(groups: Sequence[dict[str, Any]]) -> Iterator[None]:
    """Set ``capturable`` on an optimiser's parameter groups for the block. PyTorch warns of eager steps with it."""
    for group in groups:
        group["capturable"] = True
    try:
        yield
    finally:
        for group in groups:
            group["capturable"] = False


class _CaptureChecker(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Lists the operators that a replay would skip or get wrong."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.obstacles: list[str] = []

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        tensors = [leaf for leaf in tree_leaves((args, kwargs, result)) if isinstance(leaf, Tensor)]
        if obstacle := _find_obstacle(func, args, tensors):
            self.obstacles.append(f"{func.overloadpacket.__name__} {obstacle}")
        return result


def _find_obstacle(operator: Any, arguments: Sequence[Any], tensors: Sequence[Tensor]) -> str:
    """Return why an operator with these inputs and outputs cannot be captured; empty if it can."""
    name = operator.overloadpacket.__name__
    if not any(tensor.is_cuda for tensor in tensors):
        return "draws random numbers on the host" if torch.Tag.nondeterministic_seeded in operator.tags else ""
    # Except in a copy, a scalar CPU tensor is harmless: it is passed to the kernel by value.
    host_tensors = [tensor for tensor in tensors if tensor.is_cpu and (tensor.ndim > 0 or name in _COPY_OPERATORS)]
    if host_tensors or name == "lift_fresh":  # the latter is how torch.tensor(values, device="cuda") shows
        return "copies between the host and the GPU"
    if name.startswith(("index", "_index")) and isinstance(arguments[1], list | tuple):
        # A boolean mask makes the host wait for the number of selected elements. Integer indices can be captured.
        has_mask = any(index is not None and index.dtype == torch.bool for index in arguments[1])
        return "selects with a mask" if has_mask else ""
    if {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(operator.tags):
        return "reads values on the host"
    return ""
