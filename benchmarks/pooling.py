"""How should the videos of a study become one answer? Four poolings of the same networks, on the phantom's studies.

Run from the repository: ``python benchmarks/pooling.py``. Runs are kept in ``--out``;
repeat the command to resume after a stop.
"""

from __future__ import annotations

import argparse
import datetime
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from measuring import machine, table
from pretraining import scores, trained

from medvid.cohort.index import index_data
from medvid.settings.composition import compose
from medvid.system.devices import create_accelerator
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry
from medvid_standard.stats.intervals import mean_interval

POOLS = ("mean", "median", "views", "attention")
WORDS = ("--model", "cnn-mamba", "dataset.question=study", "dataset.seed=1", "split.val=0.2", "split.test=0.4")
FULL, QUICK = ("dataset.patients=400", "train.epochs=6"), ("dataset.patients=8", "preset=tiny", "train.max_steps=1")


def on_hearts(run: Path) -> float:
    """Return the share of the weight on videos that show the heart, among the studies that also have noise."""
    cases = index_data(compose(registry(), config_file=run / "config.yaml")).cases
    noise = {case.case_id: case.study_id for case in cases if case.metadata["shows"] == "noise"}
    rows = [row for row in read_rows(run / "clips.csv") if row["study_id"] in noise.values()]
    weights = [float(row["weight/ejection_fraction"]) for row in rows]
    return float(np.average([row["case_id"] not in noise for row in rows], weights=weights))


def interval(values: np.ndarray) -> str:
    """Sum up values [seeds, patients]."""
    found = mean_interval({str(number): [value] for number, value in enumerate(values.mean(0))})
    return f"{found.value:.2f} ({found.low:.2f} to {found.high:.2f})"


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/pooling"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="only to see that it runs")
    options = parser.parse_args(words)
    runs = {pool: [options.out / f"{pool}{seed}" for seed in range(options.seeds)] for pool in POOLS}
    for seed in range(options.seeds):
        first = trained(runs["mean"][seed], *WORDS, *(QUICK if options.quick else FULL), f"seed={seed}")
        same = ("--config", first / "config.yaml", "--weights", first / "model.safetensors", "train.max_steps=0")
        for pool in POOLS[1:]:
            trained(runs[pool][seed], *same, f"study.pool={pool}")
    errors = {pool: np.array([scores(run, "mae") for run in runs[pool]]) for pool in POOLS}
    rows = [
        [
            pool,
            interval(errors[pool]),
            "" if pool == "mean" else interval(errors[pool] - errors["mean"]),
            f"{100 * np.mean([on_hearts(run) for run in runs[pool]]):.0f} %",
        ]
        for pool in POOLS
    ]
    print(f"# One answer per study\n\n{machine(create_accelerator().device)} {datetime.date.today()}.\n")
    print(table(["`study.pool`", "error of the ejection fraction", "difference from `mean`", "weight on hearts"], rows))
    print(
        f"\nThe error is the mean absolute error in percentage points, on {errors['mean'].shape[1]} test studies.\n"
        f"It is averaged over {options.seeds} seeds of a small CNN-Mamba. Brackets hold 95 % intervals over patients.\n"
        "The last column is the share of the pooling weight that goes to videos of the heart rather than to noise.\n"
        "It covers only the studies that have both kinds of video."
    )


if __name__ == "__main__":
    main()
