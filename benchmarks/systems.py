"""The four systems on their planned recipes: against the machine's peak and other libraries.

Run from the repository: ``python benchmarks/systems.py``. It uses the device that training would
use. On a GPU, add ``--scale 8`` for larger batches, and try ``--precision bf16`` and ``--compile``.
"""

from __future__ import annotations

import argparse
import datetime
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from measuring import machine, say, seconds, table, verdict
from recipes import RECIPES, Recipe, Workload, operations
from rivals.libraries import rivals
from torch import nn

from medvid.system.devices import choose_backends, create_accelerator
from medvid_standard.scaling.allocator import reuse_freed_memory

TOLERANCE = {"float32": 1e-2, "bf16": 1e-1}
"""Largest acceptable distance from the outputs in plain float32. On recent GPUs, convolutions round to TF32."""

Figures = dict[str, Any]
Timer = Callable[[], float]


class Bench:
    """Measures one network at a time in this process, as the command line says."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments, self.device = arguments, create_accelerator().device
        self.timers: dict[str, Timer] = {}

    def timer(self, run: Callable[[], object]) -> Timer:
        """Return a function that gives the seconds of a call."""

        def finished() -> None:
            run()
            if self.device.type == "mps":
                torch.mps.synchronize()

        return lambda: seconds(finished, self.device)

    def in_turns(self, timers: Mapping[str, Timer]) -> dict[str, float]:
        """Return the fastest time of each. They take turns, as a machine's speed drifts; short ones take more."""
        rounds: list[list[float]] = []
        end = time.monotonic() + (0 if self.arguments.quick else len(timers))
        while len(rounds) < self.arguments.rounds or time.monotonic() < end:
            rounds.append([timer() for timer in timers.values()])
        return dict(zip(timers, np.min(rounds, axis=0).tolist(), strict=True))

    def peak(self) -> float:
        """Return the operations a second of the fastest matrix product, by BLAS or as a pointwise convolution."""
        dtype = torch.bfloat16 if self.arguments.precision == "bf16" else torch.float32
        rates = []
        for side in (256,) if self.arguments.quick else (512, 1024, 2048) if self.device.type == "cpu" else (8192,):
            a, b = torch.randn(2, side, side, device=self.device, dtype=dtype)
            images = a.view(16, -1, 16, side).permute(0, 3, 1, 2)
            runs = {"BLAS": partial(torch.matmul, a, b), "convolution": partial(F.conv2d, images, b[..., None, None])}
            times = self.in_turns({name: self.timer(run) for name, run in runs.items()})
            rates.append(2 * side**3 / min(times.values()))
        return max(rates)

    def sized(self, recipe: Recipe) -> Recipe:
        """Return a recipe with the batch that is asked for."""
        return recipe.shrunk() if self.arguments.quick else replace(recipe, clips=recipe.clips * self.arguments.scale)

    def open_recipe(self, name: str, network: nn.Module | None = None) -> Figures:
        """Get ready to time ``step`` and ``forward``; return their operations, and the error of bf16 or compiling."""
        recipe = self.sized(RECIPES[name])
        network = recipe.network() if network is None else network
        work = Workload(recipe, network, self.device, self.arguments.precision)
        found = {"forward_operations": operations(work.forward), "step_operations": work.step_operations()}
        plain = work.precision == "float32" and not self.arguments.compile
        expected = None if plain else Workload(recipe, network, self.device).forward()
        choose_backends(network, self.device, "bf16" if work.precision == "bf16" else "no")
        if self.arguments.compile:
            network.compile(dynamic=False)
        error = 0.0 if expected is None else float((work.forward() - expected).norm() / expected.norm())
        self.timers = {"forward": self.timer(work.forward), "step": self.timer(work.step)}
        return {**found, "error": error}


def compare(bench: Bench) -> tuple[Figures, Figures]:
    """Return our figures, and those of the rivals."""
    ours: Figures = {}
    theirs: Figures = {}

    def in_turns(call: str, others: Mapping[str, Bench]) -> dict[str, float]:
        return bench.in_turns({name: each.timers[call] for name, each in {"ours": bench, **others}.items()})

    for name in bench.arguments.recipes:
        say(name)
        torch.compiler.reset()
        found = {"ours": bench.open_recipe(name)}
        makers = rivals(name, bench.sized(RECIPES[name]), found["ours"]["forward_operations"])
        others = {rival: Bench(bench.arguments) for rival in makers}
        found |= {rival: others[rival].open_recipe(name, make()) for rival, make in makers.items()}
        for call in ("forward", "step"):
            for who, taken in in_turns(call, others).items():
                found[who][call] = taken
        ours[name], theirs[name] = found.pop("ours"), found
    return ours, theirs


def recipe_table(call: str, bench: Bench, ours: Figures, theirs: Figures, peak: float) -> str:
    """Return the table of the ``step`` or of the ``forward`` pass."""

    def work(figures: Figures) -> list[str]:
        count = figures[f"{call}_operations"]
        return [f"{count / 1e9:.3g}", f"{100 * count / figures[call] / peak:.0f} %"]

    rows = []
    for name, own in ours.items():
        rival, other = min(theirs[name].items(), key=lambda item: item[1][call])
        cells = [name, str(bench.sized(RECIPES[name])), f"{1000 * own[call]:.0f}", *work(own)]
        rows.append([*cells, rival, f"{1000 * other[call]:.0f}", *work(other), f"{own[call] / other[call]:.2f}"])
    head = ["recipe", "batch", "ms", "GFLOP", "of peak"]
    return table([*head, "fastest rival", "ms", "GFLOP", "of peak", "ours / rival"], rows)


def report(bench: Bench, ours: Figures, theirs: Figures, peak: float) -> None:
    """Print the tables."""
    print(f"Matrix-product peak in {bench.arguments.precision}: {peak / 1e9:.0f} GFLOP/s.")
    for title, call in (("Training step", "step"), ("Forward pass", "forward")):
        print(f"\n### {title}\n\n{recipe_table(call, bench, ours, theirs, peak)}")


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    found = argparse.ArgumentParser(description=__doc__)
    found.add_argument("--recipes", nargs="+", choices=RECIPES, default=list(RECIPES))
    found.add_argument("--precision", choices=TOLERANCE, default="float32")
    found.add_argument("--compile", action="store_true", help="use torch.compile; on a CPU it needs a C++ compiler")
    found.add_argument("--scale", type=int, default=1, help="multiply the clips of every batch")
    found.add_argument("--threads", type=int, default=1)
    found.add_argument("--rounds", type=int, default=3)
    found.add_argument("--quick", action="store_true", help="tiny inputs, to see that it runs")
    return found


def main(words: Sequence[str] | None = None) -> int:
    arguments = parser().parse_args(words)
    torch.set_num_threads(arguments.threads)
    bench = Bench(arguments)
    print(f"{machine(bench.device)} {datetime.date.today()}.")
    peak = bench.peak()
    ours, theirs = compare(bench)
    report(bench, ours, theirs, max(peak, bench.peak()))
    errors = {name: figures["error"] for name, figures in ours.items()}
    right = all(error <= TOLERANCE[arguments.precision] for error in errors.values())
    if any(errors.values()):
        found = "; ".join(f"{name} {error:.0e}" for name, error in errors.items())
        print("\n" + verdict("Outputs agree with those in plain float32", right, f"relative distance: {found}"))
    return int(not right)


if __name__ == "__main__":
    reuse_freed_memory()
    sys.exit(main())
