"""Time float32 and bfloat16 side by side on a CPU: the steps and features of planned networks, and a trained model.

    python benchmarks/precision.py [--run RUN --video VIDEO]

The networks have random weights and read phantoms. ``predict`` and ``stream`` are timed if a run and a video are given.
"""

import argparse
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from measuring import machine, say, table
from PIL import Image

import medvid
from medvid.planning.dataset_statistics import compute_dataset_statistics
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override
from medvid.settings.plan import Plan
from medvid.system.bfloat16 import has_bfloat16
from medvid.training.benchmark import benchmark_run
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec
from medvid_standard.tools.stream.stream import predict_stream

CPU = torch.device("cpu")

NETWORKS = (
    ("vivim", "ConvNeXt-T", "clip.size=[128,160] clip.frames=1 train.batch_size=4 model.mamba_depths=[0,0,0,0]"),
    ("vivim", "ResNet-18", "clip.size=[128,160] clip.frames=1 train.batch_size=4 model.mamba_depths=[0,0,0,0]"),
    ("medivista-sam", "convolutional branch", "clip.size=[224,224] clip.frames=2 train.batch_size=2"),
    ("cnn-mamba", "DINOv2-S on every 4th", "clip.size=[224,224] clip.frames=12 train.batch_size=8"),
    ("two-stream", "a small network", "clip.size=[64,64] train.batch_size=8"),
)
"""The model, words from the summary of its first such candidate, and the sizes that a plan would usually choose."""


def time_networks(seconds: float) -> Iterator[list[str]]:
    """Yield the milliseconds of a clip in training and of a frame's features, as a plan measures them."""
    for model, words, sizes in NETWORKS:
        spec = registry().get(ModelSpec, model)
        candidate = next(
            each for each in spec.candidates if words in each.summary and not getattr(each, "needs_gpu", False)
        )
        weights = next((each for each in spec.card.weights if each.name == candidate.weights), None)
        settings = [*itertools.starmap(format_override, candidate.settings.items()), *sizes.split()]
        composed = resolve_config(registry(), model, None, settings, None, weights, Plan())
        say(f"{model}: {candidate.summary}")
        costs = benchmark_run(composed, compute_dataset_statistics(composed).benchmark_cases, seconds)
        for work, name in (("training", "a clip in training"), ("encoding", "the features of a frame")):
            if f"{work}_bf16_s" in costs:
                yield format_row(f"{model}, {candidate.summary}: {name}", costs[f"{work}_s"], costs[f"{work}_bf16_s"])


def time_commands(run: Path, video: Path, repeats: int) -> Iterator[list[str]]:
    """Yield the median milliseconds of a frame, without loading the model. The precisions take turns."""
    models = {precision: medvid.Predictor.load(run, precision=precision).model for precision in ("float32", "bf16")}
    commands = {
        "predict": lambda model, out: medvid.predict(model, video, out, progress=False),
        "stream": lambda model, out: predict_stream(model, str(video), out),
    }
    for name, command in commands.items():
        times: dict[str, list[float]] = {precision: [] for precision in models}
        with tempfile.TemporaryDirectory() as folder:
            for number, precision in itertools.product(range(1 + repeats), models):  # the first turn warms up
                began = time.perf_counter()
                command(models[precision], Path(folder, f"{precision}-{number}"))
                times[precision].append(time.perf_counter() - began)
            exact, quick = (read_masks(Path(folder, f"{precision}-0")) for precision in models)
        say(f"{name}: {np.mean(exact != quick):.4%} of the pixels differ, and {np.mean(exact > 0):.4%} are marked")
        yield format_row(f"`{name}`: a frame", *(statistics.median(own[1:]) / len(exact) for own in times.values()))


def read_masks(folder: Path) -> np.ndarray:
    return np.stack([np.array(Image.open(path)) for path in sorted(folder.glob("**/masks/*.png"))])


def format_row(name: str, float32_s: float, bfloat16_s: float) -> list[str]:
    return [name, f"{1e3 * float32_s:.1f}", f"{1e3 * bfloat16_s:.1f}", f"{float32_s / bfloat16_s:.1f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run", type=Path, help="a trained model of masks that can stream")
    parser.add_argument("--video", type=Path)
    parser.add_argument("--seconds", type=float, default=10.0, help="for each network; 0 leaves the networks out")
    parser.add_argument("--repeats", type=int, default=3, help="of each command")
    arguments = parser.parse_args()
    if (arguments.run is None) != (arguments.video is None):
        parser.error("give --run and --video together")
    if not has_bfloat16(CPU):
        sys.exit("This processor has no bfloat16, so there is nothing to compare.")
    hardware = machine(CPU)
    rows = list(time_networks(arguments.seconds)) if arguments.seconds else []
    if arguments.run:
        rows += time_commands(arguments.run, arguments.video, arguments.repeats)
    print(hardware, table(["", "float32, ms", "bfloat16, ms", "times as fast"], rows), sep="\n\n")


if __name__ == "__main__":
    main()
