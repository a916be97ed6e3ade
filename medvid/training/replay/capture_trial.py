"""Capture a forward and backward pass as a CUDA graph, and accept the graph only if it is correct and faster.

1. Run and time the *eager* call, the ordinary one without a graph. Its result is the reference.
2. Rehearse: repeat the eager call. This shows whether it can be captured, how much memory a graph needs, and how much
   two eager calls differ from each other (the *noise*).
3. Capture the graph, replay it, and compare its result with the reference.
4. Time a second replay.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.system.graphs import CapturedGraph, CaptureError, warm_up
from medvid.training.scaling.strategies import preserve_buffers

_TOLERANCE = 1e-4
"""The relative difference from the eager call that a replay may always have."""

_NOISE_FACTOR = 4
"""Non-deterministic kernels give other gradients in each call. A replay may differ by this multiple of that noise."""

_MEMORY_FACTOR = 2.2
"""This multiple of a graph's memory must be free: for the graph itself, for an eager step, and as a reserve."""


class PassResult(NamedTuple):
    """The terms of the loss of one micro-batch, and the gradient of each parameter."""

    losses: dict[str, Tensor]
    gradients: list[Tensor | None]


@dataclass(frozen=True)
class CaptureTrial:
    """Captures a micro-batch, and verifies the graph against the eager call. Buffers and generators are restored.

    Attributes:
        compute: the eager forward and backward pass, as a function of ``inputs``.
        inputs: the tensors of the micro-batch, flattened into a list.
        buffers: the buffers that a pass may change, such as batch-norm statistics.
    """

    compute: Callable[..., PassResult]
    inputs: Sequence[Tensor]
    buffers: Sequence[Tensor]

    def capture_and_check(self) -> CapturedGraph[PassResult]:
        """Return a graph that computes the same as the eager call, in less time.

        Raises:
            CaptureError: the capture fails, or the graph is wrong or no faster.
        """
        try:
            return self._capture_and_check()
        except (RuntimeError, KeyError) as error:  # if the capture is not the cause, the eager call raises it again
            raise CaptureError(f"{type(error).__name__}: {error}".partition("\n")[0]) from None

    def _capture_and_check(self) -> CapturedGraph[PassResult]:
        expected, eager_s = self._run_timed(lambda: self.compute(*self.inputs))
        repeated = self._rehearse()
        with self._preserve_state():
            graph = CapturedGraph(self.compute, self.inputs)
        replayed, _ = self._run_timed(
            lambda: graph.replay(self.inputs)
        )  # not timed: the first replay uploads the graph
        for name, values in expected.items():
            if not _is_within_noise(replayed[name], expected=values, repeated=repeated[name]):
                raise CaptureError(f"its {name} differ from those of the eager call")
        _, replay_s = self._run_timed(lambda: graph.replay(self.inputs))
        if replay_s >= eager_s:
            raise CaptureError("it is no faster")
        return graph

    def _rehearse(self) -> dict[str, Tensor]:
        """Repeat the eager call, and return its result.

        Raises:
            CaptureError: it has an operation that cannot be captured, or its graph would need too much memory.
        """
        torch.cuda.empty_cache()
        held_bytes = torch.cuda.memory_reserved()
        with self._preserve_state(), warm_up() as obstacles:  # these describe operations that cannot be captured
            result = _join_into_vectors(self.compute(*self.inputs))
        if obstacles:
            raise CaptureError(obstacles[0])
        _require_memory(graph_bytes=torch.cuda.memory_reserved() - held_bytes)
        return result

    def _run_timed(self, call: Callable[[], PassResult]) -> tuple[dict[str, Tensor], float]:
        """Return what a call computes, and the seconds that it takes."""
        with self._preserve_state():
            torch.cuda.synchronize()
            started_at = time.perf_counter()
            result = call()
            torch.cuda.synchronize()
            seconds = time.perf_counter() - started_at
        return _join_into_vectors(result), seconds

    @contextmanager
    def _preserve_state(self) -> Iterator[None]:
        with torch.random.fork_rng([torch.cuda.current_device()]), preserve_buffers(self.buffers):
            yield


def _is_within_noise(replayed: Tensor, expected: Tensor, repeated: Tensor) -> bool:
    """Return whether a replay's result is about as close to an eager call's as that of a second eager call is."""
    allowed_difference = _TOLERANCE * expected.norm() + _NOISE_FACTOR * (repeated - expected).norm()
    # With fp16, the first steps overflow on purpose, in the replay as in the eager call.
    do_both_overflow = not expected.isfinite().all() and not replayed.isfinite().all()
    return bool(do_both_overflow or (replayed - expected).norm() <= allowed_difference)


def _join_into_vectors(result: PassResult) -> dict[str, Tensor]:
    """Return a copy of all losses and of all gradients, as one vector each."""
    gradients = [gradient.flatten() for gradient in result.gradients if gradient is not None]
    return {"losses": torch.stack([*result.losses.values()]), "gradients": torch.cat(gradients)}


def _require_memory(graph_bytes: int) -> None:
    """Reject a graph unless eager steps and validation still fit beside it, as it keeps its activations' memory."""
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info()
    allowance = total * torch.cuda.get_per_process_memory_fraction() - torch.cuda.memory_reserved()
    if _MEMORY_FACTOR * graph_bytes > min(free, allowance):
        raise CaptureError("the GPU's memory would not suffice")
