"""The hardware as the planner sees it, and the benchmark timings that correct the candidates' declared costs."""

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
    """Return the most similar timing of a cost: of the same network if possible, and with a similar declared value."""
    measured = [timing for timing in reversed(timings) if name in timing.measured and timing.declared[name]]
    if not measured or not declared:
        return None
    return min(
        measured, key=lambda timing: (timing.network != network, abs(math.log(timing.declared[name] / declared)))
    )


def correct_cost(timings: Sequence[BenchmarkTiming], network: str, name: str, declared: float) -> float:
    """Scale a declared cost by the ratio of measured to declared cost in the most similar timing."""
    nearest = find_nearest_timing(timings, network, name, declared)
    return declared * nearest.measured[name] / nearest.declared[name] if nearest else declared


def _is_fp16_slower(timings: Sequence[BenchmarkTiming]) -> bool:
    """Whether the same step was clearly faster in float32. At a similar speed, fp16 is better: it saves memory."""
    seconds = {
        (timing.network, timing.batch, timing.precision): timing.measured.get("training_s", math.inf)
        for timing in timings
    }
    return any(
        _MIN_SPEEDUP * seconds.get((network, batch, "no"), math.inf) < half_s
        for (network, batch, precision), half_s in seconds.items()
        if precision == "fp16"
    )


def find_bf16_speedup(timings: Sequence[BenchmarkTiming], network: str, work: str, declared: float) -> float:
    """Return the speed-up of bfloat16 at ``training`` or ``encoding``; 1 unless one was measured for this network."""
    measured = [
        timing for timing in reversed(timings) if timing.network == network and f"{work}_bf16_s" in timing.measured
    ]
    if not measured:
        return 1.0
    nearest = min(measured, key=lambda timing: abs(timing.declared[f"{work}_s"] - declared))
    speedup = nearest.measured[f"{work}_s"] / nearest.measured[f"{work}_bf16_s"]
    return speedup if speedup >= _MIN_SPEEDUP else 1.0


def round_coarsely(value: float) -> float:
    """Round to steps of 9 %, so that a little noise seldom changes the plan."""
    return float(f"{2 ** (round(8 * math.log2(max(value, 1e-9))) / 8):.3g}")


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
        share = self.host_resources or HostResources(self.cores / self.processes, math.inf)
        if workers is None:
            workers = share.choose_num_workers(HostResources.BYTES_PER_PIXEL * batch_pixels)
        return self.processes * max(1, min(workers, int(share.cores)))

    @staticmethod
    def detect(accelerator: Accelerator, minutes: float | None) -> Machine:
        """Describe the devices of this command. Processes wait for one another, so the weakest decides."""
        device = accelerator.device.type if accelerator.device.type in DEFAULT_MINUTES else "cuda"
        limits = _detect_limits(accelerator.device)
        if accelerator.num_processes > 1:
            all_limits = accelerator.gather_objects(limits)
            limits = _ProcessLimits(*map(min, zip(*all_limits, strict=True)))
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
