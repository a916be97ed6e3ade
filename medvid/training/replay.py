"""Replay the training step on one GPU as two CUDA graphs: one for a micro-batch, and one for the update.

A CUDA graph records the kernels of a call once (*capture*), and then launches them all at once (*replay*), which saves
the Python and launch overhead that dominates the steps of small networks. A replay runs no Python code, and uses the
same memory addresses each time. `open_step_replay` yields two callables that the `Trainer` uses in place of direct
calls. Each receives the ordinary function, and either calls it or replays its graph.

A call is captured once it has come several times in a row with the same *signature*: the shapes of the batch, and the
addresses and modes of the weights. The graph of a micro-batch is kept only if it gives the loss and the gradients of
the ordinary (eager) call, and is faster. Calls with another signature, such as a batch that has lost a damaged clip,
stay eager. So a run computes the same with graphs as without them.
"""

import operator
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from medvid.fitting.session import Session
from medvid.system.current_gpu import is_experimental_enabled
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.graphs import CapturedGraph, CaptureError, allow_capture, warm_up
from medvid.training.scaling.strategies import preserve_buffers
from medvid_core.cases import Batch
from medvid_core.training.trainer import Trainer

_EAGER_CALLS = 2
"""This many calls in a row must share a signature before it is captured. They also tune and compile the kernels."""

STEPS_UNTIL_REPLAY = 2 * _EAGER_CALLS + 1
"""After this many steps with the same signature, both graphs exist if they ever will."""

_MAX_CAPTURES = 8
"""A signature that changes more often than this is not worth further captures."""

_TOLERANCE = 1e-4
"""The relative difference from the eager call that a replay may always have."""

_NOISE_FACTOR = 4
"""Non-deterministic kernels give other gradients in each call. A replay may differ by this multiple of that noise."""

_MEMORY_FACTOR = 2.2
"""This multiple of a graph's memory must be free: for the graph itself, for an eager step, and as a reserve."""

_NON_TENSOR_KEYS = frozenset({"case_id", "group_id", "problem", "is_unavailable"})
"""The entries of a batch that are lists. A graph cannot update them, so they are removed for the captured call."""

type _Losses = dict[str, Tensor]
type _Backpropagate = Callable[[Trainer, Any, Mapping[str, Tensor]], _Losses]
type _Update = Callable[[Trainer, float | Tensor], Tensor]


class StepRunners(NamedTuple):
    """The values of `Trainer.run_micro_batch` and `Trainer.run_update`."""

    run_micro_batch: Callable[..., _Losses]
    run_update: Callable[..., Tensor]


EAGER = StepRunners(operator.call, operator.call)
"""The runners of steps that are not replayed."""


@contextmanager
def open_step_replay(session: Session, trainer: Trainer) -> Iterator[StepRunners]:
    """Yield runners that replay a trainer's steps as CUDA graphs, or else `EAGER`. Free the graphs afterwards."""
    if not _may_capture(session, trainer):
        yield EAGER
        return

    def report(message: str) -> None:
        trainer.progress.say(message, "detail")

    micro_batches = MicroBatchReplay(trainer, report)
    updates = UpdateReplay(micro_batches, report)
    try:
        # A graph would skip whatever a user-defined optimiser does in Python.
        run_update = EAGER.run_update if session.config.optimizer.is_custom else updates
        yield StepRunners(micro_batches, run_update)
    finally:
        micro_batches.release()
        updates.release()


def _may_capture(session: Session, trainer: Trainer) -> bool:
    """Return whether one process trains on a GPU, with a network and a loss that are capturable and unmodified."""
    model = session.composed.model
    # The specs of the model and the loss must both declare that they can be captured. A derived model's change is
    # arbitrary user code, and wrappers around the network or the loss are not covered by these declarations either.
    is_declared = model.capturable and model.change is None and session.composed.loss.capturable
    is_wrapped = trainer.model is not session.network or trainer.loss is not session.loss
    is_single_process = session.accelerator.num_processes == 1
    is_possible = is_declared and is_single_process and not is_wrapped and session.accelerator.device.type == "cuda"
    return is_possible and is_experimental_enabled()


class _Replay[T]:
    """Holds one graph, and decides when to capture another.

    Attributes:
        graph: None while the calls are eager.
    """

    def __init__(self, subject: str, report: Callable[[str], None]) -> None:
        self.graph: CapturedGraph[T] | None = None
        self._subject = subject
        self._report = report
        self._captured_signature: object = None
        self._last_signature: object = None
        self._repeats = 0
        self._captures_left = _MAX_CAPTURES

    def release(self) -> None:
        """Free the graph's memory."""
        self.graph = None
        self._captured_signature = None
        self._repeats = 0

    def _count_call(self, signature: object) -> None:
        """Record the signature of the current call, and how many calls in a row have had it before."""
        self._repeats = self._repeats + 1 if signature == self._last_signature else 0
        self._last_signature = signature

    @property
    def _matching_graph(self) -> CapturedGraph[T] | None:
        """The graph, if it was captured for the signature of the current call."""
        return self.graph if self._last_signature == self._captured_signature else None

    @property
    def _is_capture_due(self) -> bool:
        is_new = self._last_signature != self._captured_signature
        return is_new and self._repeats >= _EAGER_CALLS and self._captures_left > 0

    def _capture(self, capture: Callable[[], CapturedGraph[T]]) -> None:
        """Replace the graph by one for the signature of the last call, or report why that has failed."""
        self.graph = None
        self._captures_left -= 1
        try:
            self.graph = capture()
        except CaptureError as error:
            self._report(f"{self._subject} is not replayed as a CUDA graph: {str(error).removesuffix('.')}.")
        else:
            self._report(f"{self._subject} is replayed as a CUDA graph.")
        self._captured_signature = self._last_signature  # also after a failure, so that it is not tried again at once


class _PassResult(NamedTuple):
    """The terms of the loss of one micro-batch, and the gradient of each parameter."""

    losses: _Losses
    gradients: list[Tensor | None]


class MicroBatchReplay(_Replay[_PassResult]):
    """Replaces `medvid_core.training.step.backpropagate`, the forward and backward pass, by a CUDA graph."""

    def __init__(self, trainer: Trainer, report: Callable[[str], None]) -> None:
        super().__init__("The forward and backward pass", report)
        roots = (trainer.network, trainer.loss_module)
        self._modules = [module for root in roots if root is not None for module in root.modules()]

    def __call__(self, eager: _Backpropagate, trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor]) -> _Losses:
        """Add the gradients of a micro-batch, and return its contribution to each term of the loss."""
        tensors_only = {key: value for key, value in batch.items() if key not in _NON_TENSOR_KEYS}
        inputs, structure = tree_flatten((tensors_only, dict(counts)))
        if not all(isinstance(value, Tensor) and value.is_cuda for value in inputs):
            return eager(trainer, batch, counts)

        def compute(*tensors: Tensor) -> _PassResult:
            with _set_gradients_aside(trainer.parameters):
                losses = eager(trainer, *tree_unflatten(tensors, structure))
                return _PassResult(losses, [weight.grad for weight in trainer.parameters])

        signature = (structure, [(tensor.shape, tensor.dtype) for tensor in inputs], self._describe_modules())
        self._count_call(signature)
        graph = self._matching_graph
        if self._is_capture_due:
            buffers = [buffer for module in self._modules for buffer in module.buffers(recurse=False)]
            self._capture(lambda: _CaptureTrial(compute, inputs, buffers).capture_and_check())
            graph = self.graph
        if graph is not None:
            return _replay_and_accumulate(graph, inputs, trainer.parameters)
        try:
            return eager(trainer, batch, counts)
        except RuntimeError as error:
            if is_out_of_memory(error):  # the step will be repeated, and needs the graph's memory
                self.release()
            raise

    def _describe_modules(self) -> list[object]:
        """Return what a graph relies on: each module's mode, its tensors' addresses, and which require gradients."""
        description: list[object] = [module.training for module in self._modules]
        for module in self._modules:  # PyTorch's iterators would take ten times as long, in every step
            for tensor in (*module._parameters.values(), *module._buffers.values()):
                description.append(None if tensor is None else (tensor.data_ptr(), tensor.requires_grad))
        return description


def _replay_and_accumulate(
    graph: CapturedGraph[_PassResult], inputs: Sequence[Tensor], weights: Sequence[nn.Parameter]
) -> _Losses:
    """Replay a micro-batch, and give each weight the sum of its new gradient and of any that it had before."""
    accumulated = {index: weight.grad for index, weight in enumerate(weights) if weight.grad is not None}
    # Copy the earlier gradients, since they may be the graph's own output tensors, which the replay overwrites.
    # `_foreach_mul(…, 1)` copies them all in one call.
    if accumulated:
        accumulated = dict(zip(accumulated, torch._foreach_mul([*accumulated.values()], 1), strict=True))
    losses, gradients = graph.replay(inputs)
    new_gradients = {index: gradient for index, gradient in enumerate(gradients) if gradient is not None}
    if common_indices := sorted(new_gradients.keys() & accumulated.keys()):
        torch._foreach_add_(
            [new_gradients[index] for index in common_indices], [accumulated[index] for index in common_indices]
        )
    for index, gradient in new_gradients.items():
        weights[index].grad = gradient
    return {term: value.clone() for term, value in losses.items()}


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


@dataclass(frozen=True)
class _CaptureTrial:
    """Captures a micro-batch, and verifies the graph against the eager call. Buffers and generators are restored.

    Attributes:
        compute: the eager forward and backward pass, as a function of ``inputs``.
        inputs: the tensors of the micro-batch, flattened into a list.
        buffers: the buffers that a pass may change, such as batch-norm statistics.
    """

    compute: Callable[..., _PassResult]
    inputs: Sequence[Tensor]
    buffers: Sequence[Tensor]

    def capture_and_check(self) -> CapturedGraph[_PassResult]:
        """Return a graph that computes the same as the eager call, in less time.

        Raises:
            CaptureError: the capture fails, or the graph is wrong or no faster.
        """
        try:
            return self._capture_and_check()
        except (RuntimeError, KeyError) as error:  # if the capture is not the cause, the eager call raises it again
            raise CaptureError(f"{type(error).__name__}: {error}".partition("\n")[0]) from None

    def _capture_and_check(self) -> CapturedGraph[_PassResult]:
        expected, eager_s = self._run(lambda: self.compute(*self.inputs))
        repeated = self._rehearse()
        with self._preserve_state():
            graph = CapturedGraph(self.compute, self.inputs)
        replayed, _ = self._run(lambda: graph.replay(self.inputs))  # not timed: the first replay uploads the graph
        for name, values in expected.items():
            if not _is_within_noise(replayed[name], expected=values, repeated=repeated[name]):
                raise CaptureError(f"its {name} differ from those of the eager call")
        _, replay_s = self._run(lambda: graph.replay(self.inputs))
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
        with self._preserve_state(), warm_up() as obstacles:
            result = _flatten(self.compute(*self.inputs))
        if obstacles:
            raise CaptureError(obstacles[0])
        _require_memory(graph_bytes=torch.cuda.memory_reserved() - held_bytes)
        return result

    def _run(self, call: Callable[[], _PassResult]) -> tuple[dict[str, Tensor], float]:
        """Return what a call computes, and its seconds."""
        with self._preserve_state():
            torch.cuda.synchronize()
            started_at = time.perf_counter()
            result = call()
            torch.cuda.synchronize()
            seconds = time.perf_counter() - started_at
        return _flatten(result), seconds

    @contextmanager
    def _preserve_state(self) -> Iterator[None]:
        with torch.random.fork_rng([torch.cuda.current_device()]), preserve_buffers(self.buffers):
            yield


def _is_within_noise(replayed: Tensor, expected: Tensor, repeated: Tensor) -> bool:
    """Return whether a replay's result is about as close to an eager call's as that of a second eager call is."""
    allowed_difference = _TOLERANCE * expected.norm() + _NOISE_FACTOR * (repeated - expected).norm()
    # With fp16, the first steps overflow on purpose, in the replay as in the eager call.
    do_both_overflow = not (expected.isfinite().all() or replayed.isfinite().all())
    return bool(do_both_overflow or (replayed - expected).norm() <= allowed_difference)


def _flatten(result: _PassResult) -> dict[str, Tensor]:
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


class UpdateReplay(_Replay[Tensor]):
    """Replaces `medvid_core.training.step.update_weights` by a CUDA graph, while the gradients come from a graph."""

    def __init__(self, micro_batches: MicroBatchReplay, report: Callable[[str], None]) -> None:
        super().__init__("The optimiser's step", report)
        self._micro_batches = micro_batches

    def __call__(self, eager: _Update, trainer: Trainer, lr: float) -> Tensor:
        """Update the weights, and return the norm that their gradients had."""
        groups = trainer.optimizer.param_groups
        if self._micro_batches.graph is None or not all(group.get("fused") for group in groups):
            return eager(trainer, lr)  # only fused optimisers keep their step count and learning rate on the GPU
        weights = trainer.parameters
        signature = [None if weight.grad is None else (weight.data_ptr(), weight.grad.data_ptr()) for weight in weights]
        self._count_call(signature)
        graph = self._matching_graph
        lr_tensor = torch.full((), lr, device=trainer.accelerator.device)
        if graph is not None:
            return graph.replay([lr_tensor])
        if self._is_capture_due:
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

        self._capture(capture)
        return norm
