"""Does every installed model give the same answers in ONNX, and how fast is it there?

Run from the repository: ``python benchmarks/export.py RUN > benchmarks/results/export.md``, where RUN is the output of
``medvid-run --model vivim``. Installed models are not trained; noise is added to their weights, so that parts that
start at zero count too.
"""

from __future__ import annotations

import argparse
import datetime
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import onnxruntime
import torch
from measuring import machine, say, table
from torch import nn

from medvid_core.models import create_model, describe, list_models, load_model, model_spec
from medvid_core.specs import OutputSpec
from medvid_deploy.export import predict
from medvid_deploy.export.golden import graph_inputs
from medvid_deploy.export.graph import ExportError, Graph
from medvid_deploy.export.write import MODEL, export

HEAD = ["model", "input", "compared at frames", "graph", "script", "MB", "PyTorch, ms", "onnxruntime, ms", "ratio"]


def untrained(name: str, preset: str) -> nn.Module:
    """Build a model for its first task."""
    torch.manual_seed(0)
    task = model_spec(name).tasks[0]
    classes = ("a",) if task == "reconstruction" else ("a", "b", "c")
    model = create_model(name, outputs=[OutputSpec(name="answer", task=task, classes=classes)], preset=preset)
    with torch.no_grad():
        for weight in model.parameters():
            weight += 0.02 * torch.randn_like(weight)
    return model


def milliseconds(model: nn.Module, file: Path) -> list[float]:
    """Return the median CPU time of one clip in PyTorch and in onnxruntime, measured in turns on one thread."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session, graph = predict.Model(file, options).session, Graph(model)
    batch = graph_inputs(describe(model), 1, describe(model).frames)
    feed = {each.name: batch[each.name].numpy() for each in session.get_inputs()}
    times: list[list[float]] = [[], []]
    for _ in range(6):
        for taken, run in zip(times, (lambda: graph(batch), lambda: session.run(None, feed)), strict=True):
            before = time.process_time()
            with torch.inference_mode():
                run()
            taken.append(1000 * (time.process_time() - before))
    return [statistics.median(taken[1:]) for taken in times]


def measure(label: str, model: nn.Module, remarks: list[str]) -> list[str]:
    """Return a model's row; add to the remarks why it is refused, or why an axis is fixed."""
    say(label)
    with tempfile.TemporaryDirectory() as folder:
        try:
            done = export(model, Path(folder, "export"))
        except ExportError as error:
            remarks.append(f"- {error}")
            return [label, "refused", *[""] * (len(HEAD) - 2)]
        file = Path(folder, "export", MODEL)
        size, (ours, theirs) = file.stat().st_size, milliseconds(model, file)
    remarks += [f"- {label}: {why}" for why in done.fixed]
    most = done.about["most_frames"]
    shape = " × ".join(f"frames ≤ {most}" if axis == "frames" and most else str(axis) for axis in done.shape)
    apart = [f"{value:.1e}" for value in (done.graph_difference, done.script_difference)]
    numbers = [f"{value:.1f}" for value in (size / 1e6, ours, theirs, theirs / max(ours, 1e-3))]
    return [label, shape, ", ".join(map(str, done.lengths)), *apart, *numbers]


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", nargs="*", type=Path, help="trained runs")
    parser.add_argument("--models", nargs="*", default=list_models(), help="default: all")
    parser.add_argument("--preset", default="tiny")
    parser.add_argument("--full", nargs="*", default=[], help="models to export at full size as well")
    options = parser.parse_args(words)
    torch.set_num_threads(1)
    print(f"# Export to ONNX\n\nonnxruntime {onnxruntime.__version__}, {machine(torch.device('cpu'))}", end=" ")
    remarks: list[str] = []
    rows = [
        measure(f"{describe(m).name.partition('/')[2]}, trained", m, remarks) for m in map(load_model, options.runs)
    ]
    for preset, names in ((options.preset, options.models), ("full", options.full)):
        rows += [measure(f"{name}, {preset}", untrained(name, preset), remarks) for name in names]
    print(f"{datetime.date.today()}.\n\n{table(HEAD, rows)}\n")
    print(
        "`graph`: largest difference of raw and activated outputs from PyTorch. `script`: of `predict.py` from medvid, "
        "on a whole video.\nBoth are relative to the largest value, if that is above 1. Times are CPU time for one "
        "clip; `ratio` is onnxruntime's over PyTorch's.\n"
    )
    print("\n".join(remarks))


if __name__ == "__main__":
    main()
