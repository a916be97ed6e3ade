"""The bare commands on real lung ultrasound, against frozen DINOv2 features with logistic regression.

FOLDER holds the videos and ``manifest.csv``, with the columns file, label, group_id and site. Each seed draws five
folds of patients, the same for every model. Finished folds in ``--out`` are kept. Needs scikit-learn.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import av
import numpy as np
import numpy.typing as npt
import torch
from measuring import table
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from medvid.cli.main import main as medvid_run
from medvid.cohort.folds import Folds
from medvid_core.io.tables import read_rows
from medvid_standard.pretrained import DINOV2_S
from medvid_standard.stats.intervals import Interval, bootstrap_places

Array = npt.NDArray[Any]

MODELS = ("cnn-mamba", "probe")
RIVAL = "frozen features, logistic regression"
MEAN, STD = np.array([0.485, 0.456, 0.406]), np.array([0.229, 0.224, 0.225])


def frozen_features(files: Sequence[Path]) -> Array:
    """DINOv2-S's class token, averaged over 8 evenly spread frames of each video, [N,384]; none of medvid's code."""
    from transformers import Dinov2Model

    network, found = Dinov2Model.from_pretrained(DINOV2_S.repository).eval(), []
    for file in files:
        with av.open(str(file)) as container:
            frames = list(container.decode(video=0))
        chosen = [frames[int(place)] for place in np.linspace(0, len(frames) - 1, 8)]
        pixels = np.stack([frame.to_ndarray(width=224, height=224, format="rgb24") for frame in chosen])
        with torch.inference_mode():
            tokens = network(torch.from_numpy((pixels / 255 - MEAN) / STD).float().movedim(3, 1)).pooler_output
        found.append(tokens.mean(0).numpy())
    return np.stack(found)


def logistic(x: Array, y: Array, fold: Array) -> Array:
    """Probabilities [N,K] of class-balanced logistic regression, each case from the folds that it is not in."""
    found = np.zeros((len(y), y.max() + 1))
    for test in (fold == number for number in np.unique(fold)):
        model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=2000, class_weight="balanced"))
        found[np.ix_(test, np.unique(y[~test]))] = model.fit(x[~test], y[~test]).predict_proba(x[test])
    return found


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
        return ours | {f"{name} minus the reference's": ours[name] - theirs[name] for name in ours}

    return bootstrap_places(patients, statistic, 2000)


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", metavar="FOLDER", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[101, 102, 203])
    parser.add_argument("--out", type=Path, default=Path("runs/lung-ultrasound"))
    options = parser.parse_args(words)
    rows = list(read_rows(options.data / "manifest.csv"))
    names, patients = [Path(row["file"]).stem for row in rows], np.array([row["group_id"] for row in rows])
    classes, y = np.unique([row["label"] for row in rows], return_inverse=True)
    site = np.unique([row["site"] for row in rows], return_inverse=True)[1]
    options.out.mkdir(parents=True, exist_ok=True)
    if not (kept := options.out / "features.npy").is_file():
        np.save(kept, frozen_features([options.data / row["file"] for row in rows]))
    found: dict[str, list[Array]] = {name: [] for name in (*MODELS, RIVAL, "the site alone")}
    for seed in options.seeds:
        runs = [cross_validated(m, options.data, seed, options.out / f"{m}-{seed}", names, classes) for m in MODELS]
        fold = runs[0][1]
        if any((other != fold).any() for _, other in runs):
            raise SystemExit(f"The models' folds differ for seed {seed}. Empty {options.out}.")
        others = [logistic(np.load(kept), y, fold), logistic(np.eye(site.max() + 1)[site], y, fold)]
        for each, p in zip(found.values(), [*(p for p, _ in runs), *others], strict=True):
            each.append(p)
    results = {name: compared(np.stack(p), np.stack(found[RIVAL]), y, patients) for name, p in found.items()}
    print(f"{len(y)} videos of {len(set(patients))} patients; seeds {', '.join(map(str, options.seeds))}.\n")
    lines = [
        [name, *(f"{i.value:.2f} ({i.low:.2f} to {i.high:.2f})" if i.value else "" for i in result.values())]
        for name, result in results.items()
    ]
    print(table(["", *results[RIVAL]], lines))
    each_seed = [
        [name, *(" / ".join(f"{value:.3f}" for value in scores(p[None], y).values()) for p in every)]
        for name, every in found.items()
    ]
    print(f"\n{table(['balanced accuracy / log loss', *(f'seed {seed}' for seed in options.seeds)], each_seed)}")


if __name__ == "__main__":
    main()
