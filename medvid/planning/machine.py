"""The hardware as the planner sees it, and the benchmark timings that correct the planner's estimates.

A *cost* is a time or an amount of memory per unit of work, with a name such as ``training_s`` (seconds per clip). It is
first *declared*: estimated from what a candidate network says about itself. A benchmark then *measures* it for a few
networks and batch shapes, and each such result is a *timing*. The most similar timing corrects any other estimate:

    timing of a ResNet-18     training_s declared 0.2, measured 0.3
    estimate for a ResNet-50  training_s declared 0.6, corrected 0.6 * 0.3 / 0.2 = 0.9

Precisions are named as in Accelerate: ``bf16``, ``fp16``, and ``no`` for float32.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from accelerate import Accelerator

from medvid.system.bfloat16 import has_bfloat16
from medvid.system.current_gpu import is_experimental_enabled
from medvid.system.workers import HostResources

_MIN_SPEEDUP = 1.2
"""A smaller speed-up from another precision may be the noise of a short benchmark."""

GPU_CORES = {"cuda": 100.0, "mps": 12.0}
"""The assumed speed of a GPU, in CPU cores, until it has been benchmarked."""

CORE_SCALING_EXPONENT = 0.7
"""n cores train n ** CORE_SCALING_EXPONENT times as fast as one."""

DEFAULT_MINUTES = {"cpu": 15.0, "mps": 30.0, "cuda": 120.0}
"""The time budget if ``train.minutes`` gives none."""

MAX_SHARED_MEMORY_GB = 8.0
"""The memory that a plan uses per process at most, unless a GPU has its own. Other programs need the rest."""

_FP16_CAPABILITY = 7
"""From this compute capability on, a CUDA GPU has instructions for fp16."""

TUNING_MINUTES = 20.0
"""From this budget on, cuDNN's autotuner repays its search, which is repeated for each shape that is benchmarked."""


@dataclass(frozen=True, kw_only=True)
class BenchmarkTiming:
    """The benchmark result of one network on one micro-batch shape. The costs are named as in `benchmarking.Timer`.

    Attributes:
        network: the summary of its candidate.
        batch: the shape of the micro-batch, as text.
        declared: the costs as estimated before the benchmark.
        measured: the costs that the benchmark has found, rounded.
        clips: the number of clips in the micro-batch.
        precision: the `Machine.precision` that was benchmarked.
    """

    network: str
    batch: str
    declared: Mapping[str, float]
    measured: Mapping[str, float]
    clips: int = 1
    precision: str = "no"


def find_nearest_timing(
    timings: Sequence[BenchmarkTiming], network: str, name: str, declared: float
) -> BenchmarkTiming | None:
    """Return the timing that is most similar to a cost with this name and declared value; None if none has measured it.

    Timings of the same network are preferred, then those with the closest declared value (by ratio), then the latest.
    """
    usable = [timing for timing in reversed(timings) if name in timing.measured and timing.declared[name]]
    if not usable or not declared:
        return None
    of_same_network = [timing for timing in usable if timing.network == network]
    return min(of_same_network or usable, key=lambda timing: abs(math.log(timing.declared[name] / declared)))


def correct_cost(timings: Sequence[BenchmarkTiming], network: str, name: str, declared: float) -> float:
    """Scale a declared cost by the ratio of measured to declared cost in the most similar timing."""
    nearest = find_nearest_timing(timings, network, name, declared)
    return declared * nearest.measured[name] / nearest.declared[name] if nearest else declared


def _is_fp16_slower(timings: Sequence[BenchmarkTiming]) -> bool:
    """Whether the same step was clearly faster in float32. At a similar speed, fp16 is better: it saves memory."""
    fp16_seconds = _collect_training_seconds(timings, precision="fp16")
    float32_seconds = _collect_training_seconds(timings, precision="no")
    timed_in_both = fp16_seconds.keys() & float32_seconds.keys()
    return any(_MIN_SPEEDUP * float32_seconds[step] < fp16_seconds[step] for step in timed_in_both)


def _collect_training_seconds(timings: Sequence[BenchmarkTiming], precision: str) -> dict[tuple[str, str], float]:
    """Return the latest ``training_s`` in one precision, by network and batch shape; infinite if it is missing."""
    return {
        (timing.network, timing.batch): timing.measured.get("training_s", math.inf)
        for timing in timings
        if timing.precision == precision
    }


def find_bf16_speedup(timings: Sequence[BenchmarkTiming], network: str, work: str, declared: float) -> float:
    """Return the speed-up of bfloat16 at ``training`` or ``encoding``; 1 unless one was measured for this network."""
    float32_cost = f"{work}_s"
    bf16_cost = f"{work}_bf16_s"
    usable = [timing for timing in reversed(timings) if timing.network == network and bf16_cost in timing.measured]
    if not usable:
        return 1.0
    nearest = min(usable, key=lambda timing: abs(timing.declared[float32_cost] - declared))
    speedup = nearest.measured[float32_cost] / nearest.measured[bf16_cost]
    return speedup if speedup >= _MIN_SPEEDUP else 1.0


def round_coarsely(value: float) -> float:
    """Round to steps of 9 %, so that a little noise seldom changes the plan."""
    steps_per_doubling = 8  # 2 ** (1 / 8) is 1.09
    exponent = round(steps_per_doubling * math.log2(max(value, 1e-9))) / steps_per_doubling
    return float(f"{2**exponent:.3g}")


class _ProcessLimits(NamedTuple):
    """What one process has and supports. A job is limited to the minimum of each field over its processes."""

    threads: int
    bf16: bool
    fp16: bool
    is_experimental: bool
    device_memory_gb: float
    host_cores: float
    host_memory: float
    shared_memory: float


def _find_weakest(all_limits: Sequence[_ProcessLimits]) -> _ProcessLimits:
    """Return the minimum of each field over the processes. A flag is true only if it is true for all."""
    values_by_field = zip(*all_limits, strict=True)
    return _ProcessLimits(*map(min, values_by_field))


def _detect_limits(device: torch.device) -> _ProcessLimits:
    host = HostResources.detect()
    host_memory = host.memory + host.used_memory
    bf16 = has_bfloat16(device)
    device_memory_gb = min(MAX_SHARED_MEMORY_GB, host_memory / 1e9)
    is_experimental = device.type != "cpu" and is_experimental_enabled()
    fp16 = False
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        device_memory_gb = properties.total_memory / 1e9
        fp16 = properties.major >= _FP16_CAPABILITY
    return _ProcessLimits(
        threads=torch.get_num_threads(),
        bf16=bf16,
        fp16=fp16,
        is_experimental=is_experimental,
        device_memory_gb=device_memory_gb,
        host_cores=host.cores,
        host_memory=host_memory,
        shared_memory=host.shared_memory,
    )


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The available hardware, the time budget, and the benchmark results so far.

    Attributes:
        device: ``cpu``, ``cuda`` or ``mps``.
        processes: the number of processes that share each batch.
        cores: CPU threads of all processes together.
        minutes: the time budget.
        bf16: whether the devices of all processes compute in bfloat16 without emulating it.
        is_experimental: whether it is a GPU with the experimental paths enabled. Only then may a plan choose what a
            benchmark cannot verify: larger networks, longer training, ``fp16`` and ``tunes_cudnn``.
        fp16: whether the devices of all processes may compute in float16.
        tunes_cudnn: whether the budget is long enough for cuDNN's autotuner to pay off.
        memory_gb: the memory of one process's device; the smallest, if they differ.
        host_resources: the host resources of one process; the smallest, if they differ. None if only ``cores`` is
            known.
        slowness: the time that a core takes, relative to the reference core for which costs are declared.
        timings: the benchmark results; empty if the plan rests on declared costs alone.
        planning_s: the seconds that the data set statistics and the benchmarks have taken.
        benchmark_error: the error of a failed benchmark; empty if none has failed.
        half_precision_error: the error of a GPU benchmark that failed in half precision, but not in float32.
    """

    device: str
    processes: int
    cores: int
    minutes: float
    bf16: bool = False
    is_experimental: bool = False
    fp16: bool = False
    tunes_cudnn: bool = False
    memory_gb: float = math.inf
    host_resources: HostResources | None = None
    slowness: float = 1.0
    timings: tuple[BenchmarkTiming, ...] = ()
    planning_s: float = 0.0
    benchmark_error: str = ""
    half_precision_error: str = ""

    @cached_property
    def precision(self) -> str:
        """The precision of a GPU's steps. It is ``no`` for a CPU, on which each network has its own."""
        if self.device == "cpu" or self.half_precision_error:
            return "no"
        if self.bf16:
            return "bf16"
        return "fp16" if self.fp16 and not _is_fp16_slower(self.timings) else "no"

    @cached_property
    def valid_timings(self) -> tuple[BenchmarkTiming, ...]:
        """The timings that were measured in the current `precision`."""
        return tuple(timing for timing in self.timings if timing.precision == self.precision)

    @property
    def kind(self) -> str:
        """``cpu``, or ``gpu`` for any other device."""
        return "cpu" if self.device == "cpu" else "gpu"

    @property
    def speed(self) -> float:
        """The estimated speed-up over one CPU core, before any benchmark."""
        if self.device in GPU_CORES:
            return GPU_CORES[self.device] * self.processes
        return float(self.cores**CORE_SCALING_EXPONENT)

    def count_loaders(self, batch_pixels: int = 0, workers: int | None = None) -> int:
        """Return how many clips are loaded at once, given the pixels of a micro-batch and ``train.workers``."""
        if self.device == "cpu":
            return self.processes
        per_process = self.host_resources or HostResources(cores=self.cores / self.processes, memory=math.inf)
        if workers is None:
            workers = per_process.choose_num_workers(HostResources.BYTES_PER_PIXEL * batch_pixels)
        return self.processes * max(1, min(workers, int(per_process.cores)))

    @staticmethod
    def detect(accelerator: Accelerator, minutes: float | None) -> Machine:
        """Describe the devices of this command. Processes wait for one another, so the weakest decides."""
        device = accelerator.device.type if accelerator.device.type in DEFAULT_MINUTES else "cuda"
        limits = _detect_limits(accelerator.device)
        if accelerator.num_processes > 1:
            limits = _find_weakest(accelerator.gather_objects(limits))
        minutes = minutes or DEFAULT_MINUTES[device]
        return Machine(
            device=device,
            processes=accelerator.num_processes,
            cores=limits.threads * accelerator.num_processes,
            minutes=minutes,
            bf16=limits.bf16,
            is_experimental=limits.is_experimental,
            fp16=limits.is_experimental and limits.fp16,
            tunes_cudnn=limits.is_experimental and accelerator.device.type == "cuda" and minutes >= TUNING_MINUTES,
            memory_gb=limits.device_memory_gb,
            host_resources=HostResources(limits.host_cores, limits.host_memory, limits.shared_memory),
        )
