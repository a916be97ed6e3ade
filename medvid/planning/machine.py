"""What a plan knows of the machine, and how its timings correct the declared costs."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from accelerate import Accelerator

from medvid.system.bfloat16 import has_bfloat16
from medvid.system.workers import Share

_LEAST_GAIN = 1.2
"""A smaller gain from bfloat16 may be the noise of a short timing."""

GPU_CORES = {"cuda": 100.0, "mps": 12.0}
"""The CPU cores that a GPU is taken to be worth until it has been measured."""

SCALING = 0.7
"""n cores train n ** SCALING times as fast as one."""

MINUTES = {"cpu": 15.0, "mps": 30.0, "cuda": 120.0}
"""The time budget if ``train.minutes`` gives none."""

SHARED_GB = 8.0
"""The most memory that a plan counts on for each process, unless a GPU has its own: other programs need the rest."""


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The costs of one network on one kind of micro-batch, by the names that `measuring.Timer` lists.

    Attributes:
        network: the summary of its candidate.
        batch: the size of the micro-batch, in words.
        declared: the first guesses.
        measured: what a rehearsal has found, rounded.
    """

    network: str
    batch: str
    declared: Mapping[str, float]
    measured: Mapping[str, float]


def correct_cost(timings: Sequence[Timing], network: str, name: str, declared: float) -> float:
    """Scale a first guess by the most similar measurement: of the same network if possible, and of a similar cost."""
    known = [each for each in reversed(timings) if name in each.measured and each.declared[name]]
    if not known or not declared:
        return declared
    nearest = min(known, key=lambda each: (each.network != network, abs(math.log(each.declared[name] / declared))))
    return declared * nearest.measured[name] / nearest.declared[name]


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
        memory_gb: the memory of one process's device; the smallest, if they differ.
        share: the least that any process may use of its host; None if only ``cores`` is known.
        slowness: how many times as long a core takes as the one for which costs are declared.
        timings: what rehearsals have measured; empty if the plan rests on declared costs alone.
        planning_s: the seconds that surveying and measuring have taken.
        problem: why a rehearsal has failed; empty if none has.
    """

    device: str
    processes: int
    cores: int
    minutes: float
    bf16: bool = False
    memory_gb: float = math.inf
    share: Share | None = None
    slowness: float = 1.0
    timings: tuple[Timing, ...] = ()
    planning_s: float = 0.0
    problem: str = ""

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
        if accelerator.device.type == "cuda":
            memory_gb = torch.cuda.get_device_properties(accelerator.device).total_memory / 1e9
        own = (torch.get_num_threads(), bf16, memory_gb, share.cores, host_memory, share.shared_memory)
        everyone = [own] if accelerator.num_processes == 1 else accelerator.gather_objects(own)
        threads, bf16, memory_gb, *of_host = (min(values) for values in zip(*everyone, strict=True))
        return Machine(
            device=device,
            processes=accelerator.num_processes,
            cores=threads * accelerator.num_processes,
            minutes=minutes or MINUTES[device],
            bf16=bf16,
            memory_gb=memory_gb,
            share=Share(*of_host),
        )
