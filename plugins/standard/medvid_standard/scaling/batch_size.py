"""``train.batch_size=auto``: the largest batch that fits into memory."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from medvid.system import Share
from medvid_core.data import ClipKey, Sample, collate, to_device
from medvid_core.training import Session

SHARE_OF_GPU, SHARE_OF_HOST = 0.8, 0.5
"""How much of the memory a step may take. The rest is for fragmentation, loading and other programs."""

FEWEST_STEPS = 8
"""Steps that an epoch keeps, however much memory there is: few large steps learn little."""

_COPIES = {"sgd": 1, "madgrad": 3}
"""Size of an optimiser's state, in copies of the weights; Adam keeps two."""


def largest_batch(session: Session) -> int:
    """Return the batch size over all processes, and note how it was chosen.

    Each process doubles its micro-batch while the memory of a trial step suggests that twice as much will fit. The
    limit is a share of all memory, not of what is free, so that the same machine always gives the same answer.
    """
    accelerator, config = session.accelerator, session.config
    parts = accelerator.num_processes * config.train.accumulate
    most = session.plan_batches(parts, 0, 1).items // (FEWEST_STEPS * parts)
    session.progress.say("trying batch sizes")
    sample = session.build_dataset()[ClipKey(0, 0, 0)]
    session.network.to(accelerator.device).train()
    room, size = usable_bytes(accelerator.device) - _held_bytes(session), 1
    while 2 * size <= most and (needed := step_bytes(session, sample, 2 * size)) <= room:
        size *= 2
        if 2 * needed > room:  # not tried: on a CPU, the system would kill the process
            break
    chosen: int = parts * min(accelerator.gather_objects(size))
    why = "not fit into memory" if 2 * chosen <= parts * most else f"leave fewer than {FEWEST_STEPS} steps in an epoch"
    session.notes.append(f"train.batch_size=auto chose {chosen}: twice as much would {why}")
    return chosen


def usable_bytes(device: torch.device) -> float:
    """Return the memory that one process may use for training."""
    if device.type == "cuda":
        return SHARE_OF_GPU * torch.cuda.get_device_properties(device).total_memory
    share = Share.here()
    return SHARE_OF_HOST * (share.memory + share.used_memory)


def _held_bytes(session: Session) -> float:
    """Return what a process holds between steps: weights, their average, the optimiser's state, DDP's buckets."""
    config, weights = session.config, list(session.network.parameters())
    copies: int = _COPIES.get(config.optimizer.name, 2) + (session.accelerator.num_processes > 1)
    return sum(weight.nbytes * (1 + bool(config.train.ema) + copies * weight.requires_grad) for weight in weights)


def step_bytes(session: Session, sample: Sample, size: int) -> float:
    """Return the peak of what a step on ``size`` copies of a clip allocates; infinite if the GPU runs out."""
    accelerator, network = session.accelerator, session.network

    def step() -> None:
        batch = to_device(collate([sample] * size), accelerator.device)
        with accelerator.autocast():
            outputs = convert_to_fp32(network(batch))
        torch.stack(list(session.loss(outputs, batch).values())).sum().backward()  # type: ignore[no-untyped-call]

    try:
        with unchanged(list(network.buffers())):
            return peak_bytes(step, accelerator.device)
    except RuntimeError as error:
        if not isinstance(error, torch.OutOfMemoryError) and "out of memory" not in str(error):  # Apple's GPU
            raise
        return math.inf
    finally:
        network.zero_grad()


def peak_bytes(step: Callable[[], object], device: torch.device) -> float:
    """Return the most memory that the tensors made by a call take at one time."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        before = torch.cuda.memory_allocated(device)
        step()
        return int(torch.cuda.max_memory_allocated(device) - before)
    tensors = _Tensors()
    with tensors:
        step()
    return tensors.peak


class _Tensors(TorchDispatchMode):
    """Counts the bytes of the tensors that operations return, as long as they live."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.sizes: dict[int, int] = {}
        self.peak = 0

    def __torch_dispatch__(self, operation: Any, types: Any, inputs: Any = (), named: Any = None) -> Any:
        result = operation(*inputs, **(named or {}))
        if operation.is_view or operation._schema.is_mutable:  # these return what exists
            return result
        for tensor in result if isinstance(result, tuple | list) else [result]:
            if isinstance(tensor, Tensor) and id(storage := tensor.untyped_storage()) not in self.sizes:
                self.sizes[id(storage)] = storage.nbytes()
                weakref.finalize(storage, self.sizes.pop, id(storage))
        self.peak = max(self.peak, sum(self.sizes.values()))
        return result


@contextmanager
def unchanged(buffers: Sequence[Tensor]) -> Iterator[None]:
    """Restore buffers, such as batch statistics, after the block."""
    before = [buffer.clone() for buffer in buffers]
    try:
        yield
    finally:
        for buffer, values in zip(buffers, before, strict=True):
            buffer.copy_(values)
