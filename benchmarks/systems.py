"""The four systems on their planned recipes: against the machine's peak, other libraries and an older checkout.

Run from the repository: ``python benchmarks/systems.py [--before CHECKOUT]``. It uses the device that training would
use. On a GPU, add ``--scale 8`` for larger batches, and try ``--precision bf16`` and ``--compile``.
"""

from __future__ import annotations

import argparse
import datetime
import json
import math
import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import av
import checkouts
import numpy as np
import torch
import torch.nn.functional as F
from measuring import machine, say, seconds, table, verdict
from PIL import Image
from recipes import CLASSES, MASKS, RECIPES, Recipe, Workload, operations
from torch import nn

from medvid_core.models.build import create_model
from medvid_core.runtime.devices import accelerator, choose_backends
from medvid_standard.scaling.allocator import reuse_freed_memory
from medvid_standard.tools.stream.stream import predict_stream

TOLERANCE = {"float32": 1e-2, "bf16": 1e-1}
"""Largest acceptable distance from the outputs in plain float32. On recent GPUs, convolutions round to TF32."""

FROZEN, ADAPTERS = RECIPES["MediViSTA-SAM, frozen"], RECIPES["MediViSTA-SAM, adapters"]
SAMS = {
    "frozen": FROZEN,
    "adapters": replace(ADAPTERS, clips=2, frames=4),
    "`preset=full`": replace(ADAPTERS, clips=1, frames=4, size=(256, 256)),
}
"""The batches on which a frame of MediViSTA-SAM is compared with one of transformers' SAM."""

STREAMS = {"`preset=full`": 1, "CNN-Mamba, ResNet-18": 1, "CNN-Mamba, DINOv2-S": 6}
"""The models that stream, with the stride of their clips."""

Figures = dict[str, Any]


class Bench:
    """Measures in this process, as the command line says."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments, self.device = arguments, accelerator().device

    def fastest(self, run: Callable[[], object]) -> float:
        """Return the seconds of the fastest call; short calls are repeated for half a second."""

        def finished() -> None:
            run()
            if self.device.type == "mps":
                torch.mps.synchronize()

        times: list[float] = []
        while len(times) < self.arguments.rounds or (sum(times) < 0.5 and not self.arguments.quick):
            times.append(seconds(finished, self.device))
        return min(times)

    def peak(self) -> float:
        """Return the operations a second of the fastest matrix product, by BLAS or as a pointwise convolution."""
        dtype = torch.bfloat16 if self.arguments.precision == "bf16" else torch.float32
        rates = []
        for side in (256,) if self.arguments.quick else (512, 1024, 2048) if self.device.type == "cpu" else (8192,):
            a, b = torch.randn(2, side, side, device=self.device, dtype=dtype)
            images = a.view(16, -1, 16, side).permute(0, 3, 1, 2)
            for run in (lambda: a @ b, lambda: F.conv2d(images, b[..., None, None])):  # noqa: B023
                rates.append(2 * side**3 / self.fastest(run))
        return max(rates)

    def sized(self, recipe: Recipe) -> Recipe:
        """Return a recipe with the batch that is asked for."""
        return recipe.shrunk() if self.arguments.quick else replace(recipe, clips=recipe.clips * self.arguments.scale)

    def workload(self, recipe: Recipe, network: nn.Module) -> Workload:
        """Return a workload in the precision that is asked for."""
        return Workload(recipe, network, self.device, self.arguments.precision)

    def figures(self, recipe: Recipe, network: nn.Module) -> Figures:
        """Return the operations and seconds of a step and of a forward pass, and the error of bf16 or compiling."""
        work = self.workload(recipe, network)
        found = {"forward_operations": operations(work.forward), "step_operations": work.step_operations()}
        plain = work.precision == "float32" and not self.arguments.compile
        expected = None if plain else Workload(recipe, network, self.device).forward()
        choose_backends(network, self.device, "bf16" if work.precision == "bf16" else "no")
        if self.arguments.compile:
            torch.compiler.reset()
            network.compile(dynamic=False)
        error = 0.0 if expected is None else float((work.forward() - expected).norm() / expected.norm())
        return {**found, "error": error, "forward": self.fastest(work.forward), "step": self.fastest(work.step)}

    def frame(self, recipe: Recipe, network: nn.Module) -> float:
        """Return the seconds of the forward pass for one frame."""
        return self.fastest(self.workload(recipe, network).forward) / (recipe.clips * recipe.frames)

    def stream(self, name: str) -> float:
        """Return the frames of the video that ``stream`` gets through in a second."""
        if name in RECIPES:
            recipe = self.sized(RECIPES[name])
            network = recipe.network()
            network.medvid = replace(network.medvid, size=recipe.size, stride=STREAMS[name])
        else:
            network = create_model("cnn-mamba", outputs=(CLASSES,))
        with tempfile.TemporaryDirectory() as folder:
            result = predict_stream(network.eval(), self.arguments.video, folder)
        return result.frames / result.seconds

    def ours(self) -> Figures:
        """Measure the checkout that this process imports."""
        found: Figures = {"recipes": {}, "frames": {}, "streams": {}}
        for name, recipe in chosen(self.arguments).items():
            say(name)
            sized = self.sized(recipe)
            network = sized.network()
            found["recipes"][name] = figures = self.figures(sized, network)
            if recipe == FROZEN:
                found["frames"]["frozen"] = figures["forward"] / (sized.clips * sized.frames)
            elif recipe == ADAPTERS:
                found["frames"]["adapters"] = self.frame(self.sized(SAMS["adapters"]), network)
                network = create_model(recipe.model, outputs=(MASKS,))
                found["frames"]["`preset=full`"] = self.frame(self.sized(SAMS["`preset=full`"]), network)
        if self.arguments.video:
            found["streams"] = {name: self.stream(name) for name in STREAMS}
        return found

    def theirs(self, ours: Figures) -> Figures:
        """Measure the rivals."""
        from rivals import Sam, rivals

        found: Figures = {"recipes": {}, "frames": {}}
        for name, recipe in chosen(self.arguments).items():
            sized, found["recipes"][name] = self.sized(recipe), {}
            for rival, make in rivals(name, sized, ours["recipes"][name]["forward_operations"]).items():
                say(rival)
                found["recipes"][name][rival] = self.figures(sized, make())
        sams: dict[int, nn.Module] = {}
        for name in ours["frames"]:
            recipe = self.sized(SAMS[name])
            if (side := recipe.size[0]) not in sams:
                sams = {side: Sam(side, "transformers", adapters=False)}
            found["frames"][name] = self.frame(replace(recipe, summary=ADAPTERS.summary), sams[side])
        return found


def chosen(arguments: argparse.Namespace) -> dict[str, Recipe]:
    """Return the recipes of the models that are asked for."""
    return {name: recipe for name, recipe in RECIPES.items() if recipe.model in arguments.models}


def write_video(path: Path, frames: int) -> None:
    """Write a texture that drifts across a 1080p picture, with noise, as H.264 at 8 Mbit/s."""
    random = np.random.default_rng(0)
    coarse = Image.fromarray(random.integers(0, 240, (150, 260, 3), np.uint8))
    texture = np.asarray(coarse.resize((1920 + 2 * frames, 1080 + frames), Image.Resampling.BILINEAR))
    noise = random.integers(0, 12, (5, 1080, 1920, 1), np.uint8)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"preset": "superfast"})
        stream.width, stream.height, stream.bit_rate = 1920, 1080, 8_000_000
        for number in range(frames):
            picture = texture[number : number + 1080, 2 * number : 2 * number + 1920] + noise[number % len(noise)]
            container.mux(stream.encode(av.VideoFrame.from_ndarray(picture, format="rgb24")))
        container.mux(stream.encode())


def change(sides: dict[str, Figures], *keys: str, unit: float = 1000, higher_is_better: bool = False) -> list[str]:
    """Return the cells before, now and speed-up of a figure."""
    values = []
    for side in ("before", "now"):
        value: Any = sides.get(side)
        for key in keys:
            value = value and value[key]
        values.append(value or math.nan)
    gain = (values[0] / values[1]) ** (-1 if higher_is_better else 1)
    return [cell.replace("nan", "–") for cell in (*(f"{unit * value:.0f}" for value in values), f"{gain:.2f}")]


def recipe_table(call: str, bench: Bench, sides: dict[str, Figures], theirs: Figures, peak: float) -> str:
    """Return the table of the ``step`` or of the ``forward`` pass."""

    def work(figures: Figures) -> list[str]:
        count = figures[f"{call}_operations"]
        return [f"{count / 1e9:.3g}", f"{100 * count / figures[call] / peak:.0f} %"]

    rows = []
    for name, own in sides["now"]["recipes"].items():
        rival, other = min(theirs["recipes"][name].items(), key=lambda item: item[1][call])
        ours = [name, str(bench.sized(RECIPES[name])), *change(sides, "recipes", name, call), *work(own)]
        rows.append([*ours, rival, f"{1000 * other[call]:.0f}", *work(other), f"{own[call] / other[call]:.2f}"])
    head = ["recipe", "batch", "before, ms", "now, ms", "speed-up", "GFLOP", "of peak"]
    return table([*head, "fastest rival", "ms", "GFLOP", "of peak", "ours / rival"], rows)


def report(bench: Bench, sides: dict[str, Figures], theirs: Figures, peak: float) -> None:
    """Print the tables."""
    now = sides["now"]
    print(f"Matrix-product peak in {bench.arguments.precision}: {peak / 1e9:.0f} GFLOP/s.")
    for title, call in (("Training step", "step"), ("Forward pass", "forward")):
        print(f"\n### {title}\n\n{recipe_table(call, bench, sides, theirs, peak)}")
    if now["frames"]:
        ratios = {name: own / theirs["frames"][name] for name, own in now["frames"].items()}
        rows = [
            [
                name,
                str(bench.sized(SAMS[name])),
                *change(sides, "frames", name),
                f"{1000 * other:.0f}",
                f"{ratios[name]:.2f}",
            ]
            for name, other in theirs["frames"].items()
        ]
        head = ["MediViSTA-SAM", "batch", "before, ms", "now, ms", "speed-up", "transformers' SAM, ms", "ours / theirs"]
        print(f"\n### A frame of SAM\n\n{table(head, rows)}\n")
        for name, ratio in ratios.items():
            print(verdict(f"{name}, within 1.3 times", ratio <= 1.3, f"{ratio:.2f}"))
    if now["streams"]:
        rows = [
            [name, str(stride), *change(sides, "streams", name, unit=1, higher_is_better=True)]
            for name, stride in STREAMS.items()
        ]
        head = ["model", "stride", "before, frames/s", "now, frames/s", "speed-up"]
        print(f"\n### Streaming 1080p with CNN-Mamba\n\n{table(head, rows)}\n")
        slowest = min(now["streams"].values())
        print(verdict("25 frames/s", slowest >= 25, f"{slowest:.0f} at least"))


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    found, models = argparse.ArgumentParser(description=__doc__), sorted({each.model for each in RECIPES.values()})
    checkouts.add_option(found)
    found.add_argument("--models", nargs="+", choices=models, default=models)
    found.add_argument("--precision", choices=TOLERANCE, default="float32", help="of the networks, but not of stream")
    found.add_argument("--compile", action="store_true", help="use torch.compile; on a CPU it needs a C++ compiler")
    found.add_argument("--scale", type=int, default=1, help="multiply the clips of every batch")
    found.add_argument("--threads", type=int, default=min(2, os.cpu_count() or 1))
    found.add_argument("--rounds", type=int, default=2)
    found.add_argument("--quick", action="store_true", help="tiny inputs, to see that it runs")
    found.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    found.add_argument("--video", help=argparse.SUPPRESS)
    return found


def main(words: Sequence[str] | None = None) -> int:
    words = list(sys.argv[1:] if words is None else words)
    arguments = parser().parse_args(words)
    torch.set_num_threads(arguments.threads)
    bench = Bench(arguments)
    if arguments.child:
        print(json.dumps(bench.ours()))
        return 0
    print(f"{machine(bench.device)} {datetime.date.today()}.")
    with tempfile.TemporaryDirectory() as folder:
        if "cnn-mamba" in arguments.models:
            write_video(Path(folder, "video.mp4"), 4 if arguments.quick else 96)
            words += ["--video", str(Path(folder, "video.mp4"))]
        sides = {
            side: checkouts.measure(checkout, __file__, *words, "--child", threads=arguments.threads)
            for side, checkout in checkouts.sides(arguments.before).items()
        }
    report(bench, sides, bench.theirs(sides["now"]), bench.peak())
    errors = {name: figures["error"] for name, figures in sides["now"]["recipes"].items()}
    right = all(error <= TOLERANCE[arguments.precision] for error in errors.values())
    if any(errors.values()):
        found = "; ".join(f"{name} {error:.0e}" for name, error in errors.items())
        print("\n" + verdict("Outputs agree with those in plain float32", right, f"relative distance: {found}"))
    return int(not right)


if __name__ == "__main__":
    reuse_freed_memory()
    sys.exit(main())
