"""Time workloads on a CPU or a GPU, and keep the processes of a distributed benchmark in lockstep."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import torch

from medvid.system.clocks import Clock, read_steady_clock
from medvid_core.runtime.processes import Accelerator

ONCE = 0.0
"""The time limit with which a workload is timed a single time."""

TIMED_PIXELS = {"cpu": 100_000, "gpu": 1_000_000}
"""A frozen encoder and the forward pass are timed on about this many pixels at once. Fewer are inefficient."""

autocast_bfloat16 = partial(torch.autocast, dtype=torch.bfloat16)
"""Given a device type, returns a context manager or decorator under which a workload computes in bfloat16."""


def time_workload(workload: Callable[[], object], seconds: float, device: torch.device | None = None) -> float:
    """Return the mean duration of a single workload; see `time_interleaved`."""
    return time_interleaved({"work": workload}, seconds, device)["work"]


def time_interleaved(
    workloads: Mapping[str, Callable[[], object]],
    seconds: float,
    device: torch.device | None,
    lockstep: Lockstep | None = None,
) -> dict[str, float]:
    """Repeat workloads for about ``seconds``, at least once, and return the mean duration of each.

    They are interleaved, so that other activity on the machine slows all alike. With ``lockstep``, all processes stop
    as soon as one has measured enough.
    """
    total_seconds = dict.fromkeys(workloads, 0.0)
    _wait_for_gpu(device)
    clock = Clock()
    repeats = 0
    is_done = False
    while not is_done:
        for name, workload in workloads.items():
            started_at = read_steady_clock()
            workload()
            if len(workloads) > 1:  # a single workload runs without waiting, as in a real run
                _wait_for_gpu(device)
            total_seconds[name] += read_steady_clock() - started_at
        repeats += 1
        is_done = clock.seconds() * (1 + 0.5 / repeats) >= seconds  # half of another repeat would exceed the time
        if lockstep is not None:
            is_done = lockstep.synchronise(is_done)
    # Work that is still queued on the GPU belongs to the repeats above, so wait for it and add its time.
    started_at = read_steady_clock()
    _wait_for_gpu(device)
    pending_s = read_steady_clock() - started_at
    return {name: (total + pending_s) / repeats for name, total in total_seconds.items()}


def _wait_for_gpu(device: torch.device | None) -> None:
    if device is not None and device.type != "cpu":
        torch.get_device_module(device).synchronize()


def succeeds(workload: Callable[[], object]) -> bool:
    """Return whether a workload runs without error. A network that fails in bfloat16 stays in float32."""
    with suppress(Exception):
        workload()
        return True
    return False


class Lockstep:
    """Makes all processes of a benchmark take equally many steps, since a network may communicate in its forward pass.

    Once one process has left, all others stop at their next synchronisation. For that, every method is the same
    collective call: a maximum over the two flags ``[is done, has left]``. A process that fails and calls `leave` thus
    completes whichever call the others are waiting in, and none of them hangs.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self._is_over = False

    def synchronise(self, is_done: bool = False) -> bool:
        """Wait for the others, and return whether any is done. Raises InterruptedError if one has left."""
        any_done, any_left = self._accelerator.reduce_max([int(is_done), 0])
        self._is_over = bool(any_left)
        if self._is_over:
            raise InterruptedError
        return bool(any_done)

    def agree(self, is_willing: bool) -> bool:
        """Wait for the others, and return whether all are willing."""
        return not self.synchronise(not is_willing)

    def leave(self) -> None:
        """Signal to the others that this process has finished or failed, unless one of them has done so first."""
        if not self._is_over:
            self._accelerator.reduce_max([0, 1])
