"""Does every installed model give the same answers in ONNX, and how fast are those with a scan?

Run from the repository: ``python benchmarks/export.py RUN``, where RUN is the output of
``medvid-run --model vivim``. Installed models are not trained; noise is added to their weights, so that parts that
start at zero count too.

``--speed`` prints the table of ``benchmarks/results/export_speed.md`` instead.
"""

from __future__ import annotations

import argparse
import datetime
import functools
import math
import os
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

import onnxruntime
import torch
from measuring import interleaved, machine, say, table
from torch import nn

from medvid_core.models.build import create_model, describe, list_models, load_model, model_spec
from medvid_core.specs import OutputSpec
from medvid_deploy.export.golden import graph_inputs
from medvid_deploy.export.graph import ExportError, Graph, convert
from medvid_deploy.export.predict import difference
from medvid_deploy.export.write import MODEL, export
from medvid_vivim.candidates import CANDIDATES

HEAD = ["model", "input", "compared at frames", "graph", "script", "two clips", "MB"]

NOTES = """\
- `graph` is the largest difference between the outputs of the ONNX graph and of PyTorch, before and after activation.
- `script` is the largest difference between the exported `predict.py` and medvid, on a whole video.
- `two clips` is the difference between the raw outputs for two different clips. It gives a scale for the other two.

If the largest output value is above 1, the differences are divided by that value. A model that is not marked as trained
has `preset={preset}` and random weights, and is built for the first task that it supports.
"""

NOISE = {"medivista-sam": 0.1}
"""Models whose answers hardly depend on the clip with the usual noise of 0.02."""

RECIPES: Mapping[str, tuple[str, str, int | None, tuple[int, int, int]]] = {
    "vivim, small": ("vivim", "small", None, (8, 96, 96)),
    "vivim, planned for CAMUS": ("vivim", "full", 2, (2, 144, 176)),
    "cnn-mamba, small": ("cnn-mamba", "small", None, (16, 64, 64)),
    "vivim, planned with more time": ("vivim", "full", 1, (5, 224, 224)),
}
"""Model, preset, number of the candidate of ``preset=auto`` if any, and frames, height and width of a clip."""

THREADS = (1, 2)
TURNS = 3
"""How often each figure is measured: the speed of a shared machine drifts."""


def untrained(name: str, preset: str) -> nn.Module:
    """Build a model for its first task."""
    torch.manual_seed(0)
    task = model_spec(name).tasks[0]
    classes = ("a",) if task == "reconstruction" else ("a", "b", "c")
    model = create_model(name, outputs=[OutputSpec(name="answer", task=task, classes=classes)], preset=preset)
    with torch.no_grad():
        for weight in model.parameters():
            weight += NOISE.get(name, 0.02) * torch.randn_like(weight)
    return model


def between_clips(model: nn.Module) -> float:
    """Return how far apart the first raw output is for two clips: parity says nothing if it is constant."""
    with torch.no_grad():
        first, second = Graph(model)(graph_inputs(describe(model), 2, describe(model).frames))[1].numpy()
    return difference(first, second)


def measure(label: str, model: nn.Module, remarks: list[str]) -> list[str]:
    """Return a model's row; add to the remarks why it is refused, or why an axis is fixed."""
    say(label)
    with tempfile.TemporaryDirectory() as folder:
        try:
            done = export(model, Path(folder, "export"))
        except ExportError as error:
            remarks.append(f"- {error}")
            return [label, "refused", *[""] * (len(HEAD) - 2)]
        size = sum(file.stat().st_size for file in Path(folder, "export").glob(f"{MODEL}*"))
    remarks += [f"- {label}: {why}" for why in done.fixed]
    most = done.about["most_frames"]
    shape = " × ".join(f"frames ≤ {most}" if axis == "frames" and most else str(axis) for axis in done.shape)
    apart = [f"{value:.1e}" for value in (done.graph_difference, done.script_difference, between_clips(model))]
    return [label, shape, ", ".join(map(str, done.lengths)), *apart, f"{size / 1e6:.2f}"]


def speed_of(recipe: str, rounds: int) -> dict[str, Any]:
    """Return the median milliseconds of a recipe, by threads, and how far the graph's logits are from PyTorch's."""
    say(recipe)
    name, preset, candidate, (frames, *size) = RECIPES[recipe]
    planned = {} if candidate is None else CANDIDATES[candidate].settings
    settings = {key.removeprefix("model."): value for key, value in planned.items() if key.startswith("model.")}
    torch.manual_seed(0)
    output = OutputSpec(name="answer", task=model_spec(name).tasks[0], classes=("a", "b", "c", "d"))
    model = create_model(name, outputs=[output], preset=preset, **settings)
    batch = {"video": torch.randn(2, frames, 3, *size), "frame_real": torch.ones(2, frames, dtype=torch.bool)}
    clip, graph = {key: value[:1] for key, value in batch.items()}, Graph(model)
    file = convert(graph, batch, dict.fromkeys(batch, (0, 1))).model_proto.SerializeToString()
    answer = torch.no_grad()(lambda: graph(clip))

    def step() -> None:
        model.zero_grad()
        model(batch)["answer"].square().mean().backward()

    found: dict[str, Any] = {str(threads): {} for threads in THREADS}

    def keep_lowest_median(what: str, run: Callable[[], Any], count: int) -> None:
        times = interleaved({what: run}, {what: 1 + count}, torch.device("cpu"))[what]
        lowest = found[str(torch.get_num_threads())]
        lowest[what] = min(1000 * statistics.median(times[1:]), lowest.get(what, math.inf))

    for threads in THREADS * TURNS:  # one library after the other: idle threads spin for a while
        torch.set_num_threads(threads)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        session = onnxruntime.InferenceSession(file, options)
        feed = {each.name: clip[each.name].numpy() for each in session.get_inputs()}
        found["error"] = difference(session.run(None, feed)[1], answer()[1].numpy())
        keep_lowest_median("onnx", functools.partial(session.run, None, feed), rounds)
        del session
        keep_lowest_median("torch", answer, rounds)
    model.train()
    for threads in THREADS * TURNS:
        torch.set_num_threads(threads)
        keep_lowest_median("step", step, -(-rounds // 3))
    return found


def report_speed(recipes: Sequence[str], rounds: int) -> None:
    """Measure the recipes, and print the table."""
    print(f"onnxruntime {onnxruntime.__version__}, {machine(torch.device('cpu'))} {datetime.date.today()}.\n")
    found, rows = {recipe: speed_of(recipe, rounds) for recipe in recipes}, []
    for recipe in recipes:
        for threads in map(str, THREADS):
            onnx, ours, step = (found[recipe][threads][what] for what in ("onnx", "torch", "step"))
            rate = 1000 * RECIPES[recipe][3][0] / ours
            cells = [f"{onnx:.1f}", f"{ours:.1f}", f"{onnx / ours:.2f}", f"{rate:.0f}", f"{step:.1f}"]
            rows.append([recipe, threads, *cells, f"{found[recipe]['error']:.0e}"])
    head = ["recipe", "threads", "onnxruntime, ms", "PyTorch, ms", "onnxruntime / PyTorch", "PyTorch, frames/s"]
    print(table([*head, "training, ms", "outputs differ by"], rows))


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", nargs="*", type=Path, help="trained runs")
    parser.add_argument("--models", nargs="*", default=list_models(), help="default: all")
    parser.add_argument("--preset", default="tiny")
    parser.add_argument("--speed", action="store_true", help="measure speed instead")
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=list(RECIPES)[:3], help="whose speed")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args(words)
    torch.set_num_threads(1)
    if options.speed:
        report_speed(options.recipes, options.rounds)
        return
    print(f"# Export to ONNX\n\nonnxruntime {onnxruntime.__version__}, {machine(torch.device('cpu'))}", end=" ")
    remarks: list[str] = []
    rows = [measure(name, untrained(name, options.preset), remarks) for name in options.models]
    for model in map(load_model, options.runs):
        rows.append(measure(f"{describe(model).name.partition('/')[2]}, trained", model, remarks))
    print(f"{datetime.date.today()}.\n\n{table(HEAD, rows)}\n")
    print(NOTES.format(preset=options.preset))
    print("\n".join(remarks))


if __name__ == "__main__":
    main()
