"""What a plan knows of the machine, and how its timings correct the declared costs."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from accelerate import Accelerator

from medvid.system.bfloat16 import has_bfloat16
from medvid.system.cards import is_experimental_enabled
from medvid.system.workers import Share

_LEAST_GAIN = 1.2
"""A smaller gain from another precision may be the noise of a short timing."""

GPU_CORES = {"cuda": 100.0, "mps": 12.0}
"""The CPU cores that a GPU is taken to be worth until it has been measured."""

SCALING = 0.7
"""n cores train n ** SCALING times as fast as one."""

MINUTES = {"cpu": 15.0, "mps": 30.0, "cuda": 120.0}
"""The time budget if ``train.minutes`` gives none."""

SHARED_GB = 8.0
"""The most memory that a plan counts on for each process, unless a GPU has its own: other programs need the rest."""

_FP16_CAPABILITY = 7
"""From this compute capability on, a CUDA GPU has instructions for fp16."""

TUNING_MINUTES = 20.0
"""With so large a budget, cuDNN's tuner repays its search, which each new shape of the rehearsals needs too."""


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The costs of one network on one kind of micro-batch, by the names that `measuring.Timer` lists.

    Attributes:
        network: the summary of its candidate.
        batch: the size of the micro-batch, in words.
        declared: the first guesses.
        measured: what a rehearsal has found, rounded.
        clips: in the micro-batch.
        precision: the `Machine.precision` that was rehearsed.
    """

    network: str
    batch: str
    declared: Mapping[str, float]
    measured: Mapping[str, float]
    clips: int = 1
    precision: str = "no"


def find_nearest(timings: Sequence[Timing], network: str, name: str, declared: float) -> Timing | None:
    """Return the most similar measurement of a cost: of the same network if possible, and of a similar first guess."""
    known = [timing for timing in reversed(timings) if name in timing.measured and timing.declared[name]]
    if not known or not declared:
        return None
    return min(known, key=lambda timing: (timing.network != network, abs(math.log(timing.declared[name] / declared))))


def correct_cost(timings: Sequence[Timing], network: str, name: str, declared: float) -> float:
    """Scale a first guess by the most similar measurement."""
    nearest = find_nearest(timings, network, name, declared)
    return declared * nearest.measured[name] / nearest.declared[name] if nearest else declared


def _is_fp16_slower(timings: Sequence[Timing]) -> bool:
    """Whether the same step was clearly faster in float32. At a similar speed, fp16 is better: it saves memory."""
    seconds = {(one.network, one.batch, one.precision): one.measured.get("training_s", math.inf) for one in timings}
    return any(
        _LEAST_GAIN * seconds.get((network, batch, "no"), math.inf) < half_s
        for (network, batch, precision), half_s in seconds.items()
        if precision == "fp16"
    )


def find_bf16_gain(timings: Sequence[Timing], network: str, work: str, declared: float) -> float:
    """Return how many times as fast bfloat16 is at ``training`` or ``encoding``; 1 unless this network has gained."""
    known = [each for each in reversed(timings) if each.network == network and f"{work}_bf16_s" in each.measured]
    if not known:
        return 1.0
    nearest = min(known, key=lambda each: abs(each.declared[f"{work}_s"] - declared))
    gain = nearest.measured[f"{work}_s"] / nearest.measured[f"{work}_bf16_s"]
    return gain if gain >= _LEAST_GAIN else 1.0


def round_coarsely(value: float) -> float:
    """Round to steps of 9 %, so that a little noise seldom changes the plan."""
    return float(f"{2 ** (round(8 * math.log2(max(value, 1e-9))) / 8):.3g}")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """What there is to compute with.

    Attributes:
        device: ``cpu``, ``cuda`` or ``mps``.
        processes: that share each batch.
        cores: CPU threads of all processes together.
        minutes: the time budget.
        bf16: whether the devices of all processes compute in bfloat16 without emulating it.
        is_experimental: whether it is a GPU on which the experimental paths are taken. Only then may a plan choose
            what no trial can vouch for: larger networks, longer training, and the following two.
        fp16: whether the devices of all processes may compute in float16.
        tunes_cudnn: whether the budget repays the search of cuDNN's tuner.
        memory_gb: the memory of one process's device; the smallest, if they differ.
        share: the least that any process may use of its host; None if only ``cores`` is known.
        slowness: how many times as long a core takes as the one for which costs are declared.
        timings: what rehearsals have measured; empty if the plan rests on declared costs alone.
        planning_s: the seconds that surveying and measuring have taken.
        problem: why a rehearsal has failed; empty if none has.
        half_problem: why one has failed on a GPU in half precision, but not in float32.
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
    share: Share | None = None
    slowness: float = 1.0
    timings: tuple[Timing, ...] = ()
    planning_s: float = 0.0
    problem: str = ""
    half_problem: str = ""

    @cached_property
    def precision(self) -> str:
        """The precision of a GPU's steps. It is ``no`` for a CPU, on which each network has its own."""
        if self.device == "cpu" or self.half_problem:
            return "no"
        if self.bf16:
            return "bf16"
        return "fp16" if self.fp16 and not _is_fp16_slower(self.timings) else "no"

    @cached_property
    def valid_timings(self) -> tuple[Timing, ...]:
        """The timings in that precision."""
        return tuple(timing for timing in self.timings if timing.precision == self.precision)

    @property
    def kind(self) -> str:
        """``cpu``, or ``gpu`` for any other device."""
        return "cpu" if self.device == "cpu" else "gpu"

    @property
    def speed(self) -> float:
        """A first guess of how many times as fast as one CPU core it runs a network."""
        return GPU_CORES[self.device] * self.processes if self.device in GPU_CORES else self.cores**SCALING

    def count_loaders(self, batch_pixels: int = 0, workers: int | None = None) -> int:
        """Return how many clips are loaded at once, given the pixels of a micro-batch and ``train.workers``."""
        if self.device == "cpu":
            return self.processes
        share = self.share or Share(self.cores / self.processes, math.inf)
        if workers is None:
            workers = share.workers(Share.BYTES_PER_PIXEL * batch_pixels)
        return self.processes * max(1, min(workers, int(share.cores)))

    @staticmethod
    def of(accelerator: Accelerator, minutes: float | None) -> Machine:
        """Describe the devices of this command. Processes wait for one another, so the weakest decides."""
        device = accelerator.device.type if accelerator.device.type in MINUTES else "cuda"
        share = Share.here()
        host_memory = share.memory + share.used_memory
        bf16 = has_bfloat16(accelerator.device)
        memory_gb = min(SHARED_GB, host_memory / 1e9)
        is_experimental = device != "cpu" and is_experimental_enabled()
        fp16 = False
        if accelerator.device.type == "cuda":
            card = torch.cuda.get_device_properties(accelerator.device)
            memory_gb, fp16 = card.total_memory / 1e9, card.major >= _FP16_CAPABILITY
        of_device = (bf16, is_experimental, fp16, memory_gb)
        own = (torch.get_num_threads(), *of_device, share.cores, host_memory, share.shared_memory)
        everyone = [own] if accelerator.num_processes == 1 else accelerator.gather_objects(own)
        threads, bf16, is_experimental, fp16, memory_gb, *of_host = map(min, zip(*everyone, strict=True))
        minutes = minutes or MINUTES[device]
        return Machine(
            device=device,
            processes=accelerator.num_processes,
            cores=threads * accelerator.num_processes,
            minutes=minutes,
            bf16=bf16,
            is_experimental=is_experimental,
            fp16=is_experimental and fp16,
            tunes_cudnn=is_experimental and accelerator.device.type == "cuda" and minutes >= TUNING_MINUTES,
            memory_gb=memory_gb,
            share=Share(*of_host),
        )
