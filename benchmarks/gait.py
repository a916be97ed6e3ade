"""Which stream sees which cue: the two-stream network on the gait phantom, with posture, timing, or both as cues.

Run from the repository: ``python benchmarks/gait.py``. The classes of the phantom differ
in the lean of the trunk (static), in the timing of the steps (dynamic), or in both; networks see full frames, the
person alone, flow, both streams, or frames in random order. Two processes train at a time, with one thread each. Runs
are kept in ``--out``; repeat the command to resume after a stop.
"""

from __future__ import annotations

import argparse
import csv
import itertools
import multiprocessing
import resource
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import torch
from measuring import machine, say, table

from medvid_core import plugins
from medvid_standard.render.text import in_brackets
from medvid_standard.stats.intervals import Interval, cut, mean_interval
from medvid_standard.tools.train_many import train_missing

SEEDS = 3
PROCESSES = 2
CUES = ("static", "dynamic", "both")
VARIANTS = {
    "RGB": "model.inputs=[rgb]",
    "RGB, frames shuffled": "model.inputs=[rgb] model.shuffled=true",
    "masked RGB": "model.inputs=[masked-rgb]",
    "flow": "model.inputs=[flow]",
    "masked RGB and flow": "model.inputs=[masked-rgb,flow]",
    "skeleton": "model.inputs=[skeleton]",
}
"""Row name → settings."""

COMMON = (
    "preset=small",
    "preprocess.size=96",
    "clip.size=[64,64]",
    "model.width=8",
    "dataset.patients=120",
    "dataset.videos_per_patient=[2,2]",
    "dataset.assistants=0",
    "dataset.setting=laboratory",
    "split.test=0.35",
    "train.epochs=12",
    "train.evaluate_every=4",
    "evaluate.overlays=0",
)
QUICK = ("preset=tiny", "dataset.patients=12", "dataset.frames=16", "train.epochs=1", "evaluate.overlays=0")

NOTES = """
The table gives the accuracy on patients who were not used for training, as the mean over {seeds} seeds. Brackets hold
the 95 % interval of this mean over patients (Student's t). Chance is 0.5. The *static* cue is the lean of the trunk,
and the *dynamic* cue is the timing of the steps.

The patients walk in the phantom's laboratory, in front of a plain backdrop and with their arms held up. The crop
follows them, so the optical flow shows the legs and almost nothing of the trunk. The flow is computed by Dense Inverse
Search (DIS), and the mask and the crop come from background subtraction. The networks are slow ResNet-50s (slow-R50)
with one block per stage and an eighth of the usual width.
"""


def outcomes(run: Path) -> dict[str, list[float]]:
    """Return patient → 1 or 0 for each video, classified correctly or not."""
    found: dict[str, list[float]] = {}
    with open(run / "cases.csv", newline="", encoding="utf-8") as file:
        for row in csv.DictReader(file):
            right = float(row["predicted/diagnosis"] == row["true/diagnosis"])
            found.setdefault(row["group_id"], []).append(right)
    return found


def interval(runs: Sequence[dict[str, list[float]]]) -> Interval:
    """Return mean accuracy with its 95 % interval over patients; every run has the same videos."""
    return cut(mean_interval({patient: np.mean([run[patient] for run in runs], 0) for patient in runs[0]}), (0, 1))


def trained(variant: str, cue: str, seeds: int, common: Sequence[str], out: Path) -> list[Path]:
    """Train the missing runs of a variant in a separate process; return all its runs."""
    torch.set_num_threads(1)
    folder = out / cue / variant.replace(", ", "-").replace(" ", "-")
    settings = [*common, f"dataset.cue={cue}", *VARIANTS[variant].split()]
    return train_missing(["two-stream"], None, seeds, settings, folder, plugins.registry(), say)


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="toy trainings, for the tests")
    parser.add_argument("--cues", help="only these, separated by commas")
    parser.add_argument("--variants", default=";".join(VARIANTS), help="only these, separated by semicolons")
    parser.add_argument("--out", type=Path, help="folder for the runs; if not given, a temporary one")
    arguments = parser.parse_args(words)
    seeds, common = (1, QUICK) if arguments.quick else (SEEDS, COMMON)
    cues = (arguments.cues or ",".join(CUES)).split(",")
    variants = arguments.variants.split(";")
    start = time.monotonic()
    print(f"# Which stream sees which cue\n\n{machine(torch.device('cpu'))}\n")
    rows: list[list[Any]] = []
    pool = ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn"))
    with tempfile.TemporaryDirectory() as temporary, pool:
        out = arguments.out or Path(temporary)
        pairs = itertools.product(variants, cues)
        running = {pair: pool.submit(trained, *pair, seeds, common, out) for pair in pairs}
        for variant in variants:
            row = [variant]
            for cue in cues:
                found = interval([outcomes(run) for run in running[variant, cue].result()])
                row.append(in_brackets(found.value, found.low, found.high))
            rows.append(row)
    print(table(["network sees", *(f"cue: {cue}" for cue in cues)], rows))
    print(NOTES.format(seeds=seeds))
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    clock, cpu = ((time.monotonic() - start) / 60, (used.ru_utime + used.ru_stime) / 60)
    print(f"All together: {clock:.0f} minutes, {cpu:.0f} CPU minutes in {PROCESSES} processes.")


if __name__ == "__main__":
    main()
