"""What video networks see in time: the motion phantom's questions, three seeds, beside a network of single frames.

Run from the repository: ``python benchmarks/questions.py``. Runs are kept in
``--out``; repeat the command to resume after a stop. Two commands at a time, with different ``--questions`` and
``OMP_NUM_THREADS=1``, use two cores.
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
import yaml
from measuring import machine, say, table

from medvid import open_dataset
from medvid_core import plugins
from medvid_core.config.settings import ClipConfig
from medvid_standard.analysis.contrast import with_interval
from medvid_standard.baselines.trivial import mixed_model
from medvid_standard.datasets.motion_phantom import OUTPUTS
from medvid_standard.render.text import in_brackets
from medvid_standard.scaling.allocator import reuse_freed_memory
from medvid_standard.stats.intervals import RESAMPLES, mean_interval
from medvid_standard.tools.compare.compare import compare
from medvid_standard.tools.compare.result import Comparison
from medvid_standard.tools.train_many import train_missing

SEEDS = 3

VARIANTS = {
    "cnn-mamba": ("cnn-mamba", "model.bidirectional=true"),
    "cnn-tcn": ("cnn-tcn", "model.motion=true", "model.layers=5", "model.stages=3"),
    "cnn, motion": ("cnn", "model.motion=true"),
    "cnn": ("cnn",),
}
"""Column name → model and its settings."""


@dataclass(frozen=True)
class Question:
    """One question of the phantom.

    Attributes:
        name: value of ``dataset.question``.
        measures: metrics that answer it.
        settings: settings beyond those shared by all questions.
    """

    name: str
    measures: tuple[str, ...]
    settings: tuple[str, ...] = ()


QUESTIONS = (
    Question("order", ("accuracy",)),
    Question("ejection_fraction", ("mae", "r2"), ("train.epochs=16",)),
    Question("phase", ("frame-accuracy", "segmental-f1"), ("clip.frames=32",)),
    Question("stall", ("frame-auroc", "video-auroc"), ("clip.frames=48",)),
    Question(
        "arrhythmia",
        ("frame-auroc", "video-auroc"),
        # the odd beat shows only in comparison with the beats before it, which takes more patients to learn
        ("clip.frames=48", "dataset.seed=31415926", "dataset.patients=600", "split.val=0.07", "split.test=0.2"),
    ),
    Question(
        "progression",
        ("mae", "r2"),
        (
            *("clip.frames=80", "model.history=true", "train.epochs=10", "train.evaluate_every=2"),
            *("dataset.seed=57721566", "dataset.patients=1300", "split.val=0.06", "split.test=0.4"),
        ),
    ),
)
COMMON = (
    "preset=small",
    "dataset.seed=27182818",
    "dataset.patients=400",
    "split.val=0.1",
    "split.test=0.3",
    "clip.size=[32,32]",
    "optimizer.lr=2e-3",
    "train.epochs=8",
    "train.ema=0.98",
    "evaluate.overlays=0",
)
"""The patients of these seeds were used for nothing else."""

QUICK = ("preset=tiny", "dataset.patients=12", "train.epochs=1")

NOTES = """
Mean over {seeds} seeds on the test cases, in brackets its 95 % interval over patients, ± the standard deviation over
seeds; preset small with frames of 32 × 32. *cnn* is the same image network without any part that sees more than one
frame (for progression, it still combines the visits); *cnn, motion* adds the branch that sees changes since the
previous frame, but no layer over the sequence. *trivial* is the best of the baseline predictors that every report lists
beside the model: a constant answer and, for progression, the last measurement carried forward, a straight line for each
patient, and a linear mixed model. *mae - mixed model's* compares the errors in the same patients, in brackets the 95 %
interval over patients.
"""


def answers(
    question: Question, variants: Sequence[str], seeds: int, common: Sequence[str], out: Path
) -> list[list[str]]:
    """Train the missing runs and return the table's rows for this question."""
    settings = [*common, f"dataset.question={question.name}", *(question.settings if common is COMMON else ())]
    scored, beside = [], []
    for variant in variants:
        model, *own = VARIANTS[variant]
        folder = out / question.name / variant.replace(", ", "-").replace(" ", "-")
        runs = train_missing([model], None, seeds, [*settings, *own], folder, plugins.registry(), say)
        scored.append(compare(runs, folder, resamples=RESAMPLES if common is COMMON else 100))
        if question.name == "progression" and common is COMMON:
            beside.append(beside_history(runs))
    rows = [[question.name, "mae - mixed model's", *beside, ""]] if beside else []
    for measure in question.measures:
        values = [found.entries[0].values.get(measure) for found in scored]
        cells = [with_interval(value) if value else "undefined" for value in values]
        rows.append([question.name, measure, *cells, trivial(scored[0], measure)])
    return rows


def beside_history(runs: Sequence[Path]) -> str:
    """Error of the forecasts minus that of a mixed model of the earlier measurements, with its interval over patients.

    In the same test patients; mean over runs, which share their data.
    """
    data = yaml.safe_load((runs[0] / "config.yaml").read_text("utf-8"))["dataset"]
    del data["root"]
    cases = {case.case_id: case for case in open_dataset(data.pop("name"), **data).cases}
    parts = json.loads((runs[0] / "splits.json").read_text("utf-8"))
    train, test = ([cases[name] for name in parts[part]] for part in ("train", "test"))
    output = OUTPUTS["progression"]
    rival = mixed_model(train, test, [output], ClipConfig())
    found: dict[str, list[float]] = {case.case_id: [] for case in test}
    for run in runs:
        with open(run / "cases.csv", newline="", encoding="utf-8") as file:
            for row in csv.DictReader(file):
                case = cases[row["case_id"]]
                expected = float(rival.answer(case)[output.name])
                found[case.case_id].append(float(row["mae"]) - abs(expected - case.targets[output.name]))
    interval = mean_interval({case: [sum(values) / len(values)] for case, values in found.items()})
    return in_brackets(interval.value, interval.low, interval.high)


def trivial(scored: Comparison, measure: str) -> str:
    """The best predictor that learns nothing from images, and its score."""
    found = {name: values[measure] for name, values in scored.baselines.items() if measure in values}
    if not found:
        return "undefined"
    best = (max if scored.metrics[measure] else min)(found, key=lambda name: found[name])
    return f"{found[best]:.3f} ({best})"


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="toy trainings, for the tests")
    parser.add_argument("--questions", help="only these, separated by commas")
    parser.add_argument("--variants", default=";".join(VARIANTS), help="only these, separated by semicolons")
    parser.add_argument("--out", type=Path, help="folder for the runs; if not given, a temporary one")
    arguments = parser.parse_args(words)
    wanted = (arguments.questions or ",".join(question.name for question in QUESTIONS)).split(",")
    seeds, common = (1, QUICK) if arguments.quick else (SEEDS, COMMON)
    variants = arguments.variants.split(";")
    start = time.monotonic()
    print(f"# The motion phantom's questions\n\n{machine(torch.device('cpu'))}\n")
    with tempfile.TemporaryDirectory() as temporary:
        out = arguments.out or Path(temporary)
        rows = []
        for question in QUESTIONS:
            if question.name in wanted:
                rows += answers(question, variants, seeds, common, out)
    print(table(["question", "measure", *variants, "trivial"], rows))
    print(NOTES.format(seeds=seeds))
    print(f"All trainings together: {(time.monotonic() - start) / 60:.0f} minutes.")


if __name__ == "__main__":
    reuse_freed_memory()
    main()
