"""How the processes of a run wait for one another.

NCCL ends a job when one process has waited ten minutes for another, and it takes only tensors on a GPU. So it carries
just the numbers of a step, for which all processes are there. All waiting, and whatever the hosts tell each other, goes
through a group of gloo.
"""

import datetime
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import accelerate
import torch
from accelerate.utils import GradientAccumulationPlugin
from torch import distributed

PATIENCE = datetime.timedelta(days=7)
"""How long a process waits for another that is still working on its share: long videos take hours."""

HOST_GROUPS: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def host_group() -> Any:
    """Return the lasting, patient group of all processes. They must all make the first call together."""
    world = distributed.group.WORLD
    if world not in HOST_GROUPS:
        # Making a group waits for all processes. The first one has the usual limit, in case one has failed to start.
        first = distributed.new_group(backend="gloo", timeout=distributed.default_pg_timeout)
        HOST_GROUPS[world] = distributed.new_group(backend="gloo", timeout=PATIENCE)
        distributed.destroy_process_group(first)
    return HOST_GROUPS[world]


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """Accelerate's interface, with patient waiting. It neither accumulates nor compiles: medvid's settings do."""

    def __init__(self, cpu: bool, mixed_precision: str) -> None:
        super().__init__(
            cpu=cpu,
            mixed_precision=mixed_precision,
            dynamo_backend="no",
            gradient_accumulation_plugin=GradientAccumulationPlugin(num_steps=1),
        )
        if self.num_processes > 1:
            host_group()

    def wait_for_everyone(self) -> None:
        """Return when all processes have come here, however long that takes."""
        self.reduce_max([0])

    def reduce_max(self, numbers: Sequence[int]) -> list[int]:
        """Return the element-wise maximum of some numbers over all processes, without waiting for a GPU."""
        if self.num_processes == 1:
            return list(numbers)
        shared = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        distributed.all_reduce(shared, distributed.ReduceOp.MAX, group=host_group())
        return shared.tolist()

    def gather_objects[T](self, own: T) -> list[T]:
        """Return the object of each process, in the order of their ranks."""
        shares = [own] * self.num_processes
        if self.num_processes > 1:
            distributed.all_gather_object(shares, own, group=host_group())
        return shares


def create_waiting_group(processes: int) -> Any:
    """Wait for all processes, and return the group in which they can wait very long; None for a single one."""
    if processes == 1:
        return None
    distributed.all_reduce(torch.zeros(1, device="cpu"), group=host_group())
    return host_group()


def gather_results[T](own: Mapping[str, T], processes: int, group: Any) -> dict[str, T]:
    """Return the results of all processes on each of them; ``group`` is from `create_waiting_group`."""
    shares = [dict(own)] * processes
    if processes > 1:
        distributed.all_gather_object(shares, dict(own), group=group)
    return {name: found for share in shares for name, found in share.items()}
