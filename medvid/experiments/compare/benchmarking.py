"""Measure the time, the throughput and the peak memory of a network's calls, within a time limit."""

import statistics
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import measure_peak_bytes
from medvid.system.workers import HostResources
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Batch, Sample

MIB = 2**20
_MIN_TIMING_S = 0.2
"""Fast calls are repeated for at least this many seconds, as in `timeit`."""
NUM_REPEATS = 3
"""The number of timed calls for a video and for a batch. Only their median is reported."""


@dataclass(frozen=True)
class CostSettings:
    """How long to measure. The defaults take a few seconds, or three passes of a video if these take longer.

    Attributes:
        runs: number of timed calls for one clip. With 20, the slowest is about the 95th percentile.
        seconds: time limit for these calls; energy is measured over the same time.
        idle_seconds: time over which the energy of the idle device is measured.
        batch_sizes: the batch sizes tried for throughput. Those that are too large or too slow are skipped.
    """

    runs: int = 20
    seconds: float = 1.0
    idle_seconds: float = 0.5
    batch_sizes: tuple[int, ...] = (1, 2, 4, 8, 16, 32)


def make_inference_call(model: nn.Module, batch: Batch, device: torch.device) -> Callable[[], None]:
    """Return a function that calls the model and returns when the device has finished."""

    def run() -> None:
        with torch.inference_mode():
            model(batch)
        if device.type != "cpu":
            torch.accelerator.synchronize(device)

    return run


def time_calls(run: Callable[[], None], calls: int, seconds: float) -> list[float]:
    """Return the duration of each call in seconds.

    There are ``calls`` calls, or more if together they take less than `_MIN_TIMING_S`. No call except the first starts
    after ``seconds`` have passed.
    """
    times: list[float] = []
    elapsed_s = 0.0
    while True:
        start_time = time.perf_counter()
        run()
        times.append(time.perf_counter() - start_time)
        elapsed_s += times[-1]
        has_enough_calls = len(times) >= calls and elapsed_s >= _MIN_TIMING_S
        if has_enough_calls or elapsed_s >= seconds:
            return times


def measure_throughput(
    model: nn.Module,
    sample: Sample,
    device: torch.device,
    settings: CostSettings,
    clip_mib: float,
    clip_s: float,
) -> tuple[int, float]:
    """Return the batch size with the highest throughput, and its clips per second.

    Args:
        model: the model, on its device.
        sample: the clip to repeat.
        device: where it runs.
        settings: batch sizes, and how long to measure.
        clip_mib: memory of one clip. A batch that would take more than half of the free memory is not tried.
        clip_s: the time of one clip. A batch that would take too long is skipped: a smaller one saturates the device.
    """
    best_size = 1
    best_rate = 1 / clip_s
    budget_mib = _get_free_mib(device) / 2
    deadline = time.perf_counter() + 2 * settings.seconds
    for size in sorted(set(settings.batch_sizes) - {1}):
        expected_s = 2 * size / best_rate  # one call warms up, and one is timed
        if size * clip_mib > budget_mib or time.perf_counter() + expected_s > deadline:
            break
        try:
            run = make_inference_call(model, to_device(collate([sample] * size), device), device)
            run()
            times = time_calls(run, NUM_REPEATS, settings.seconds / len(settings.batch_sizes))
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            break
        rate = size / statistics.median(times)
        if rate > best_rate:
            best_size = size
            best_rate = rate
        elif size > 2 * best_size:  # stop only at the second size that is slower: the first may be noise
            break
    return best_size, best_rate


def _get_free_mib(device: torch.device) -> float:
    """Return the free memory of a GPU, or the host memory available to this process, in MiB."""
    if device.type == "cuda":
        free_bytes, _total_bytes = torch.cuda.mem_get_info(device)
        return free_bytes / MIB
    return HostResources.detect().memory / MIB


def measure_memory_mib(model: nn.Module, work: Callable[[], object], device: torch.device) -> float:
    """Return the peak memory of ``work`` in MiB: the model's weights plus the tensors that the work allocates.

    The weights of other networks that it calls are included. Other memory of the process is not, so the result does
    not depend on which rows were measured before. Only a CUDA GPU also reports the workspace inside an operation.
    """
    # Weak references: a network that the work loads and frees again is already counted among its allocations.
    modules = weakref.WeakSet([model])
    with register_module_forward_pre_hook(lambda module, inputs: modules.add(module)):
        allocated_bytes = measure_peak_bytes(work, device)
    weights = {tensor for module in modules for tensor in (*module.parameters(), *module.buffers())}
    return (sum(tensor.nbytes for tensor in weights) + allocated_bytes) / MIB
