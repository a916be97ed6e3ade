"""Synchronisation between the processes of a distributed run.

NCCL ends a job when one process has waited ten minutes for another, and it takes only tensors on a GPU. So it is used
only within a step, which all processes begin together. All long waits, and all exchanges between the hosts, go through
a gloo process group with a long timeout.
"""

import datetime
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import accelerate
import torch
from accelerate.utils import GradientAccumulationPlugin
from torch import distributed

HOST_TIMEOUT = datetime.timedelta(days=7)
"""How long a process waits for another that is still working on its cases. Long videos take hours."""

HOST_GROUPS: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
"""The gloo group that `get_host_group` has made for each default process group."""


def get_host_group() -> Any:
    """Return the gloo group of all processes, with the long timeout. All must make the first call together."""
    world = distributed.group.WORLD
    if world not in HOST_GROUPS:
        # Making a group waits for all processes. The first one has the usual limit, in case one has failed to start.
        startup_group = distributed.new_group(backend="gloo", timeout=distributed.default_pg_timeout)
        HOST_GROUPS[world] = distributed.new_group(backend="gloo", timeout=HOST_TIMEOUT)
        distributed.destroy_process_group(startup_group)
    return HOST_GROUPS[world]


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """Accelerate's interface, with long waits. Its gradient accumulation and compilation are off: medvid does both."""

    def __init__(self, cpu: bool, mixed_precision: str) -> None:
        super().__init__(
            cpu=cpu,
            mixed_precision=mixed_precision,
            dynamo_backend="no",
            gradient_accumulation_plugin=GradientAccumulationPlugin(num_steps=1),
        )
        if self.num_processes > 1:
            get_host_group()

    def wait_for_everyone(self) -> None:
        """Return when all processes have come here, however long that takes."""
        self.reduce_max([0])

    def reduce_max(self, numbers: Sequence[int]) -> list[int]:
        """Return the element-wise maximum of some numbers over all processes, without waiting for a GPU."""
        if self.num_processes == 1:
            return list(numbers)
        maxima = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        distributed.all_reduce(maxima, distributed.ReduceOp.MAX, group=get_host_group())
        return maxima.tolist()

    def gather_objects[T](self, local_object: T) -> list[T]:
        """Return the object of each process, in the order of their ranks."""
        objects = [local_object] * self.num_processes
        if self.num_processes > 1:
            distributed.all_gather_object(objects, local_object, group=get_host_group())
        return objects


def create_waiting_group(processes: int) -> Any:
    """Wait for all processes, and return the group in which they can wait very long; None for a single one."""
    if processes == 1:
        return None
    distributed.all_reduce(torch.zeros(1, device="cpu"), group=get_host_group())
    return get_host_group()


def gather_results[T](local_results: Mapping[str, T], num_processes: int, group: Any) -> dict[str, T]:
    """Return the results of all processes on each of them; ``group`` is from `create_waiting_group`."""
    results_by_rank = [dict(local_results)] * num_processes
    if num_processes > 1:
        distributed.all_gather_object(results_by_rank, dict(local_results), group=group)
    return {name: result for results in results_by_rank for name, result in results.items()}
