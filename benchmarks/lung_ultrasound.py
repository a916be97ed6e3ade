"""The bare commands on real lung ultrasound, against frozen DINOv2 features with logistic regression.

FOLDER holds the videos and ``manifest.csv``, with the columns file, label, group_id and site. Each seed draws five
folds of patients, the same for every model. Finished folds in ``--out`` are kept. Needs scikit-learn.
"""

import argparse
import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from measuring import table
from rivals.frozen_features import compute_features, predict_folds

from medvid.cli.main import main as medvid_run
from medvid.cohort.folds import Folds
from medvid.statistics.bootstrap import bootstrap_indices
from medvid.statistics.intervals import Interval
from medvid_core.io.tables import read_rows

Array = npt.NDArray[Any]

RIVAL = "frozen features, logistic regression"


def cross_validated(
    model: str, data: Path, seed: int, out: Path, names: Sequence[str], classes: Sequence[str]
) -> tuple[Array, Array]:
    """Run ``medvid-run cv``; return the probabilities [N,K] and the fold [N] of the videos with these names."""
    if not (out / "cv.json").is_file():
        with contextlib.redirect_stdout(sys.stderr):
            medvid_run(["cv", "--model", model, "--data", str(data), "--out", str(out), f"split.seed={seed}"])
    folds = range(len(Folds.read(out / "folds.json").test))
    rows = {Path(row["case_id"]).name: (row, k) for k in folds for row in read_rows(out / f"fold{k}" / "cases.csv")}
    found = [[float(rows[name][0][f"p/label/{label}"]) for label in classes] for name in names]
    return np.array(found), np.array([rows[name][1] for name in names])


def scores(p: Array, y: Array) -> dict[str, float]:
    """Balanced accuracy and log loss of probabilities [seeds,N,K], as means over the seeds."""
    recalls = [(p[:, y == label].argmax(2) == label).mean() for label in np.unique(y)]
    given = p[:, np.arange(len(y)), y].clip(1e-15)
    return {"balanced accuracy": float(np.mean(recalls)), "log loss": float(-np.log(given).mean())}


def compared(p: Array, rival: Array, y: Array, patients: Array) -> dict[str, Interval]:
    """Scores, and their differences from the rival's, with intervals from the same resampled patients."""

    def statistic(drawn: Array) -> dict[str, float]:
        ours, theirs = scores(p[:, drawn], y[drawn]), scores(rival[:, drawn], y[drawn])
        return ours | {f"{name} minus the rival's": ours[name] - theirs[name] for name in ours}

    return bootstrap_indices(patients, statistic, 2000)


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", metavar="FOLDER", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[101])
    parser.add_argument("--models", nargs="+", default=["cnn-mamba"])
    parser.add_argument("--out", type=Path, default=Path("runs/lung-ultrasound"))
    options = parser.parse_args(words)
    rows = list(read_rows(options.data / "manifest.csv"))
    names, patients = [Path(row["file"]).stem for row in rows], np.array([row["group_id"] for row in rows])
    classes, y = np.unique([row["label"] for row in rows], return_inverse=True)
    site = np.unique([row["site"] for row in rows], return_inverse=True)[1]
    options.out.mkdir(parents=True, exist_ok=True)
    if not (kept := options.out / "features.npy").is_file():
        np.save(kept, compute_features([options.data / row["file"] for row in rows]))
    found: dict[str, list[Array]] = {name: [] for name in (*options.models, RIVAL, "the site alone")}
    for seed in options.seeds:
        runs = [
            cross_validated(m, options.data, seed, options.out / f"{m}-{seed}", names, classes) for m in options.models
        ]
        fold = runs[0][1]
        if any((other != fold).any() for _, other in runs):
            raise SystemExit(f"The models' folds differ for seed {seed}. Empty {options.out}.")
        others = [predict_folds(np.load(kept), y, fold), predict_folds(np.eye(site.max() + 1)[site], y, fold)]
        for each, p in zip(found.values(), [*(p for p, _ in runs), *others], strict=True):
            each.append(p)
    results = {name: compared(np.stack(p), np.stack(found[RIVAL]), y, patients) for name, p in found.items()}
    print(f"{len(y)} videos of {len(set(patients))} patients; seeds {', '.join(map(str, options.seeds))}.\n")
    lines = [
        [name, *(f"{i.value:.2f} ({i.low:.2f} to {i.high:.2f})" if i.value else "0" for i in result.values())]
        for name, result in results.items()
    ]
    print(table(["method", *results[RIVAL]], lines))


if __name__ == "__main__":
    main()
