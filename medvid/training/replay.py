"""Replay the training step on one GPU as two CUDA graphs: one for a micro-batch, and one for the update.

A call is captured once it has come several times in a row with the same *signature*: the shapes of the batch, and the
addresses and modes of the weights. The graph of a micro-batch is kept only if it gives the loss and the gradients of
the ordinary (eager) call, and is faster. Calls with another signature, such as a batch that has lost a damaged clip,
stay eager. So a run computes the same with graphs as without them.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from medvid.fitting.session import Session
from medvid.system.cards import is_experimental_enabled
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.graphs import CaptureError, Graph, allow_capture, warm_up
from medvid.training.scaling.strategies import unchanged
from medvid_core.cases import Batch
from medvid_core.training.trainer import Trainer

_EAGER_CALLS = 2
"""So many calls in a row must have had a signature before it is captured. They also tune and compile the kernels."""

STEPS_UNTIL_REPLAY = 2 * _EAGER_CALLS + 1
"""After so many equal steps, both graphs exist if they ever will."""

_MOST_CAPTURES = 8
"""A signature that changes more often than this is not worth further captures."""

_TOLERANCE = 1e-4
"""The relative difference from the eager call that a replay may always have."""

_NOISE_FACTOR = 4
"""Kernels that add in any order give other gradients in each call. A replay may differ so many times as much."""

_MEMORY_FACTOR = 2.2
"""A graph needs so many times its own memory to be free: for itself, for an eager step, and a reserve."""

_DESCRIPTIONS = frozenset({"case_id", "group_id", "problem", "is_unavailable"})
"""The entries of a batch that are lists. A graph cannot follow them, so the captured call does not get them."""

type _Losses = dict[str, Tensor]
type _Backpropagate = Callable[[Trainer, Any, Mapping[str, Tensor]], _Losses]


@contextmanager
def replay_steps(session: Session, trainer: Trainer) -> Iterator[Trainer]:
    """Yield a trainer that replays its steps where it can, and give the graphs' memory back afterwards."""
    if not _may_capture(session, trainer):
        yield trainer
        return

    def report(message: str) -> None:
        trainer.progress.say(message, "detail")

    micro_batches = MicroBatchReplay(trainer, report)
    updates = UpdateReplay(micro_batches, report)
    try:
        # A graph would skip whatever a program's optimiser does in Python.
        run_update = trainer.run_update if session.config.optimizer.is_own else updates
        yield replace(trainer, run_micro_batch=micro_batches, run_update=run_update)
    finally:
        micro_batches.release()
        updates.release()


def _may_capture(session: Session, trainer: Trainer) -> bool:
    """Whether one process trains on a GPU, with a network and a loss that are declared capturable and are unchanged."""
    model = session.composed.model
    is_declared = model.capturable and model.change is None and session.composed.loss.capturable
    is_wrapped = trainer.model is not session.network or trainer.loss is not session.loss
    is_alone = session.accelerator.num_processes == 1
    is_possible = is_declared and is_alone and not is_wrapped and session.accelerator.device.type == "cuda"
    return is_possible and is_experimental_enabled()


class _Replay[T]:
    """Holds one graph, and decides when to capture another.

    Attributes:
        graph: None while the calls are eager.
    """

    def __init__(self, subject: str, report: Callable[[str], None]) -> None:
        self.graph: Graph[T] | None = None
        self._subject = subject
        self._report = report
        self._captured_signature: object = None
        self._last_signature: object = None
        self._repeats = 0
        self._captures_left = _MOST_CAPTURES

    def release(self) -> None:
        """Free the graph's memory."""
        self.graph = None
        self._captured_signature = None
        self._repeats = 0

    def _find_graph(self, signature: object) -> Graph[T] | None:
        """Count a call, and return the graph if it was captured for this signature."""
        self._repeats = self._repeats + 1 if signature == self._last_signature else 0
        self._last_signature = signature
        return self.graph if signature == self._captured_signature else None

    @property
    def _is_capture_due(self) -> bool:
        is_new = self._last_signature != self._captured_signature
        return is_new and self._repeats >= _EAGER_CALLS and self._captures_left > 0

    def _capture(self, capture: Callable[[], Graph[T]]) -> None:
        """Replace the graph by one for the signature of the last call, or say why there is none."""
        self.graph = None
        self._captures_left -= 1
        try:
            self.graph = capture()
        except CaptureError as error:
            self._report(f"{self._subject} is not replayed as a CUDA graph: {error}")
        else:
            self._report(f"{self._subject} is replayed as a CUDA graph")
        self._captured_signature = self._last_signature


class _Result(NamedTuple):
    """The terms of the loss of one micro-batch, and the gradient of each parameter."""

    losses: _Losses
    gradients: list[Tensor | None]


class MicroBatchReplay(_Replay[_Result]):
    """Stands in for `medvid_core.training.step.backpropagate`."""

    def __init__(self, trainer: Trainer, report: Callable[[str], None]) -> None:
        super().__init__("the forward and backward pass", report)
        roots = (trainer.network, trainer.loss_module)
        self._modules = [module for root in roots if root is not None for module in root.modules()]

    def __call__(self, eager: _Backpropagate, trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor]) -> _Losses:
        """Add the gradients of a micro-batch, and return its contribution to each term of the loss."""
        tensors_only = {key: value for key, value in batch.items() if key not in _DESCRIPTIONS}
        inputs, structure = tree_flatten((tensors_only, dict(counts)))
        if not all(isinstance(value, Tensor) and value.is_cuda for value in inputs):
            return eager(trainer, batch, counts)

        def compute(*tensors: Tensor) -> _Result:
            with _set_gradients_aside(trainer.parameters):
                losses = eager(trainer, *tree_unflatten(tensors, structure))
                return _Result(losses, [weight.grad for weight in trainer.parameters])

        signature = (structure, [(tensor.shape, tensor.dtype) for tensor in inputs], self._describe_modules())
        graph = self._find_graph(signature)
        if self._is_capture_due:
            buffers = [buffer for module in self._modules for buffer in module.buffers(recurse=False)]
            self._capture(lambda: _Trial(compute, inputs, buffers).capture_and_check())
            graph = self.graph
        if graph is not None:
            return _replay_and_accumulate(graph, inputs, trainer.parameters)
        try:
            return eager(trainer, batch, counts)
        except RuntimeError as error:
            if is_out_of_memory(error):  # the step is repeated, and needs the graph's memory more
                self.release()
            raise

    def _describe_modules(self) -> list[object]:
        """Return what a graph relies on: the mode of each module, where its tensors are, and which of them learn."""
        description: list[object] = [module.training for module in self._modules]
        for module in self._modules:  # PyTorch's iterators would take ten times as long, in every step
            for tensor in (*module._parameters.values(), *module._buffers.values()):
                description.append(None if tensor is None else (tensor.data_ptr(), tensor.requires_grad))
        return description


def _replay_and_accumulate(graph: Graph[_Result], inputs: Sequence[Tensor], weights: Sequence[nn.Parameter]) -> _Losses:
    """Replay a micro-batch, and give each weight the sum of its new gradient and of any that it had before."""
    earlier = {index: weight.grad for index, weight in enumerate(weights) if weight.grad is not None}
    if earlier:  # these may be the graph's own tensors, which the replay overwrites
        earlier = dict(zip(earlier, torch._foreach_mul([*earlier.values()], 1), strict=True))
    losses, gradients = graph.replay(inputs)
    new = {index: gradient for index, gradient in enumerate(gradients) if gradient is not None}
    if shared := sorted(new.keys() & earlier.keys()):
        torch._foreach_add_([new[index] for index in shared], [earlier[index] for index in shared])
    for index, gradient in new.items():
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
class _Trial:
    """Tries a graph of one micro-batch beside the eager call. It changes no buffers and no random generators."""

    compute: Callable[..., _Result]
    inputs: Sequence[Tensor]
    buffers: Sequence[Tensor]

    def capture_and_check(self) -> Graph[_Result]:
        """Return a graph that computes the same as the eager call, in less time.

        Raises:
            CaptureError: there is none.
        """
        try:
            return self._capture_and_check()
        except (RuntimeError, KeyError) as error:  # if the fault is not the trial's, the eager call raises it again
            raise CaptureError(f"{type(error).__name__}: {error}".partition("\n")[0]) from None

    def _capture_and_check(self) -> Graph[_Result]:
        expected, eager_s = self._run(lambda: self.compute(*self.inputs))
        torch.cuda.empty_cache()
        held_bytes = torch.cuda.memory_reserved()
        with self._leave_no_trace(), warm_up() as obstacles:
            repeated = _flatten(self.compute(*self.inputs))
        if obstacles:
            raise CaptureError(obstacles[0])
        _require_memory(graph_bytes=torch.cuda.memory_reserved() - held_bytes)
        with self._leave_no_trace():
            graph = Graph(self.compute, self.inputs)
        replayed, _ = self._run(lambda: graph.replay(self.inputs))  # the first replay uploads the graph
        for name, values in expected.items():
            allowed = _TOLERANCE * values.norm() + _NOISE_FACTOR * (repeated[name] - values).norm()
            # With fp16, the first steps overflow on purpose, in the replay as in the eager call.
            is_overflow = not (values.isfinite().all() or replayed[name].isfinite().all())
            if not (is_overflow or (replayed[name] - values).norm() <= allowed):
                raise CaptureError(f"it gives other {name}")
        _, replay_s = self._run(lambda: graph.replay(self.inputs))
        if replay_s >= eager_s:
            raise CaptureError("it is no faster")
        return graph

    def _run(self, call: Callable[[], _Result]) -> tuple[dict[str, Tensor], float]:
        """Return what a call computes, and its seconds."""
        with self._leave_no_trace():
            torch.cuda.synchronize()
            started_at = time.perf_counter()
            result = call()
            torch.cuda.synchronize()
            seconds = time.perf_counter() - started_at
        return _flatten(result), seconds

    @contextmanager
    def _leave_no_trace(self) -> Iterator[None]:
        with torch.random.fork_rng([torch.cuda.current_device()]), unchanged(self.buffers):
            yield


def _flatten(result: _Result) -> dict[str, Tensor]:
    """Return a copy of all losses and of all gradients, as one vector each."""
    gradients = [gradient.flatten() for gradient in result.gradients if gradient is not None]
    return {"losses": torch.stack([*result.losses.values()]), "gradients": torch.cat(gradients)}


def _require_memory(graph_bytes: int) -> None:
    """Refuse a graph unless eager steps and validations still fit beside it: it keeps its activations' memory."""
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info()
    allowance = total * torch.cuda.get_per_process_memory_fraction() - torch.cuda.memory_reserved()
    if _MEMORY_FACTOR * graph_bytes > min(free, allowance):
        raise CaptureError("the GPU's memory would not suffice")


class UpdateReplay(_Replay[Tensor]):
    """Stands in for `medvid_core.training.step.update_weights`, while the gradients are those of a graph."""

    def __init__(self, micro_batches: MicroBatchReplay, report: Callable[[str], None]) -> None:
        super().__init__("the optimiser's step", report)
        self._micro_batches = micro_batches

    def __call__(self, eager: Callable[[Trainer, float | Tensor], Tensor], trainer: Trainer, lr: float) -> Tensor:
        """Update the weights, and return the norm that their gradients had."""
        groups = trainer.optimizer.param_groups
        if self._micro_batches.graph is None or not all(group.get("fused") for group in groups):
            return eager(trainer, lr)  # only fused optimisers keep their step count and learning rate on the GPU
        weights = trainer.parameters
        signature = [None if weight.grad is None else (weight.data_ptr(), weight.grad.data_ptr()) for weight in weights]
        graph = self._find_graph(signature)
        rate = torch.full((), lr, device=trainer.accelerator.device)
        if graph is not None:
            return graph.replay([rate])
        if not self._is_capture_due:
            return eager(trainer, lr)
        gradients = [weight.grad for weight in weights]
        with warm_up() as obstacles:
            norm = eager(trainer, rate)  # this step's update

        def capture() -> Graph[Tensor]:
            if obstacles:
                raise CaptureError(obstacles[0])
            for weight, gradient in zip(weights, gradients, strict=True):
                weight.grad = gradient  # Muon has consumed some
            with allow_capture(groups):
                return Graph(lambda rate: eager(trainer, rate), [rate])

        self._capture(capture)
        return norm
