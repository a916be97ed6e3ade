"""Segment real hearts by the bare command, beside nnU-Net at equal CPU time, and print Markdown.

    python benchmarks/real_patients.py CAMUS --hold 70 --models vivim,medivista-sam,unet --out runs/camus
    python benchmarks/real_patients.py SUNNYBROOK --hold 8 --models vivim --out runs/sunnybrook dataset.classes=[lv]

The data are a folder for each patient, or a ``manifest.csv`` with ``file``, ``mask`` and ``group_id``. Patients are set
aside first. Each model is trained on the others by ``medvid-run --model M --data FOLDER``, and judged on them.
``--nnunet PYTHON`` adds nnU-Net from that environment: it learns from the training and validation patients of the
first model's run, for that whole run's CPU time. Finished runs are kept, so seeds can be added later.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from measuring import machine, say, table
from PIL import Image

from medvid.cohort.index import index_dataset
from medvid.settings.composition import compose_data
from medvid_core import plugins
from medvid_core.data.cases import UNLABELLED, Array, Case, Index
from medvid_core.data.loader import read_case_masks
from medvid_core.data.readers import read_images
from medvid_core.io.files import safe_names
from medvid_core.tasks import masks_of, task_of
from medvid_standard.measuring import gate
from medvid_standard.measuring.ventricle import discs, left_ventricle
from medvid_standard.metrics.ejection_fraction import ejected, summed_discs

HOLD_SEED, RESAMPLES = 31, 2000
NNUNET = "nnU-Net 2D"

Result = dict[str, Any]
"""Of one run: ``cpu_s``, ``wall_s``, ``peak_gib``; by patient, ``dice`` of each class and ``ef`` (true, predicted)."""


def set_aside(source: Path, count: int, out: Path) -> None:
    """Copy ``count`` patients to ``out/held``, and the others to ``out/dev``."""
    manifest = source / "manifest.csv"
    rows = list(csv.DictReader(manifest.read_text("utf-8").splitlines())) if manifest.is_file() else []
    patients = sorted({row["group_id"] for row in rows} or (path.name for path in source.iterdir() if path.is_dir()))
    held = set(random.Random(HOLD_SEED).sample(patients, count))
    for part, members in (("held", held), ("dev", set(patients) - held)):
        mine = [row for row in rows if row["group_id"] in members]
        for name in [row[key] for row in mine for key in ("file", "mask")] or members:
            (out / part / name).parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if (source / name).is_dir() else shutil.copy)(source / name, out / part / name)
        if rows:
            with open(out / part / "manifest.csv", "w", newline="", encoding="utf-8") as file:
                csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in mine)])


def measured(*words: object) -> Result:
    """Run a program; return its CPU time, wall time and peak memory."""
    say(" ".join(map(str, words)))
    began, child = time.perf_counter(), subprocess.Popen(list(map(str, words)), stdout=sys.stderr)
    _, status, used = os.wait4(child.pid, 0)
    if status:
        sys.exit(f"{words[0]} failed.")
    peak = used.ru_maxrss / (2**30 if sys.platform == "darwin" else 2**20)
    return {"cpu_s": used.ru_utime + used.ru_stime, "wall_s": time.perf_counter() - began, "peak_gib": peak}


def name_of(case: Case) -> str:
    """Return the name of a case's files."""
    return safe_names([case.case_id])[0]


def labelled(case: Case) -> Iterator[tuple[int, Array, Array]]:
    """Yield number, grey picture and mask of each labelled frame."""
    frames = list(case.annotated or range(case.frames))
    images = read_images(case.streams["video"], frames)
    masks, _ = read_case_masks(case, frames, images.shape[1:3])
    yield from zip(frames, images.mean(3).round().astype(np.uint8), masks, strict=True)


def scored(index: Index, mask_file: Callable[[Case, int], Path]) -> Result:
    """Score mask files. Dice is a patient's mean over frames; the ejection fraction needs one video a patient.

    The gate judges the view and the annotation only. A failed prediction keeps its error: all models are scored on the
    same patients, and none gains by failing.
    """
    output = masks_of(index.outputs)
    assert output is not None
    dice: dict[str, dict[str, list[float]]] = {name: {} for name in task_of(output).classes(output)}
    fractions, alone = {}, len({case.group_id for case in index.cases}) == len(index.cases)
    for case in index.cases:
        pairs = [(true, np.asarray(Image.open(mask_file(case, frame)))) for frame, _, true in labelled(case)]
        for number, by_patient in enumerate(dice.values(), 1):
            for true, found in pairs:
                one, other = true == number, (found == number) & (true != UNLABELLED)
                if one.any() or other.any():
                    by_patient.setdefault(case.group_id, []).append(2 * (one & other).sum() / (one.sum() + other.sum()))
        if alone and case.spacing and not gate.view_obstacle(case):
            cavities = [[discs(mask == left_ventricle(output), case.spacing) for mask in pair] for pair in pairs]
            volumes = np.nan_to_num([[summed_discs(each, each) for each in pair] for pair in cavities])
            ends = volumes[[volumes[:, 0].argmax(), volumes[:, 0].argmin()]]
            if not gate.function_of(*ends[:, 0], in_ml=True).ef.reason:
                fractions[case.group_id] = np.nan_to_num(ejected(*ends), neginf=0).tolist()
    means = {name: {patient: float(np.mean(each)) for patient, each in found.items()} for name, found in dice.items()}
    return {"dice": means, "ef": fractions}


def run_medvid(model: str, seed: int, out: Path, folder: Path, held: Index, settings: Sequence[str]) -> Result:
    command = (sys.executable, "-m", "medvid")
    words = ("--model", model, "--data", out / "dev", "--yes", f"seed={seed}", *settings)
    if not (folder / "cost.json").is_file():
        shutil.rmtree(folder, ignore_errors=True)  # a resumed run's time would be too short
        cost = measured(*command, *words, "--out", folder / "run")
        (folder / "cost.json").write_text(json.dumps(cost))
    reading = [word for word in settings if word.startswith("dataset")]
    measured(*command, "predict", folder / "run", out / "held", "--no-video", "--out", folder / "held", *reading)
    found = scored(held, lambda case, frame: sorted((folder / "held" / name_of(case)).glob("masks/*.png"))[frame])
    return json.loads((folder / "cost.json").read_text()) | found


def run_nnunet(python: str, seed: int, folder: Path, beside: Path, dev: Index, held: Index) -> Result:
    """Train nnU-Net on the patients of another result's run, for as long as that took."""
    parts = json.loads((beside / "run" / "splits.json").read_text())
    learnt = [case for case in dev.cases if case.case_id in {*parts["train"], *parts["val"]}]
    raw, output = folder / "raw" / "Dataset001_frames", masks_of(dev.outputs)
    assert output is not None
    shutil.rmtree(folder, ignore_errors=True)
    for name in ("imagesTr", "labelsTr", "imagesTs"):
        (raw / name).mkdir(parents=True)
    for kind, cases in (("Tr", learnt), ("Ts", held.cases)):
        for case in cases:
            for frame, image, mask in labelled(case):
                Image.fromarray(image).save(raw / f"images{kind}" / f"{name_of(case)}-{frame}_0000.png")
                if kind == "Tr":
                    Image.fromarray(mask).save(raw / "labelsTr" / f"{name_of(case)}-{frame}.png")
    labels = {name: number for number, name in enumerate(("background", *task_of(output).classes(output)))}
    about = {"channel_names": {"0": "grey"}, "labels": labels, "file_ending": ".png"}
    (raw / "dataset.json").write_text(json.dumps(about | {"numTraining": len(list((raw / "labelsTr").iterdir()))}))
    seconds = json.loads((beside / "result.json").read_text())["cpu_s"]
    cost = measured(python, Path(__file__).with_name("nnunet_2d.py"), folder, seconds, seed)
    return cost | scored(held, lambda case, frame: folder / "predicted" / f"{name_of(case)}-{frame}.png")


def interval(values: Array, statistic: Callable[[Array], float], digits: int) -> str:
    """Return a statistic of values [seeds, patients, …], averaged over seeds, with its 95 % interval over patients."""
    patients = values.shape[1]
    draws = np.random.default_rng(0).integers(patients, size=(RESAMPLES, patients))
    low, high = np.quantile([np.mean([statistic(seed[draw]) for seed in values]) for draw in draws], (0.025, 0.975))
    return f"{np.mean([statistic(seed) for seed in values]):.{digits}f} ({low:.{digits}f} to {high:.{digits}f})"


def dice_of(results: Sequence[Result], name: str) -> Array:
    """Return the Dice of a class, [seeds, patients]."""
    return np.array([[value for _, value in sorted(result["dice"][name].items())] for result in results])


def markdown(results: dict[str, list[Result]]) -> str:
    first = next(iter(results.values()))[0]
    head = ["model", "seeds", *(f"Dice {name} ↑" for name in first["dice"])]
    head += ["EF r ↑", "EF error, points ↓"] * bool(first["ef"]) + ["CPU minutes", "peak GiB"]
    rows = []
    for model, runs in results.items():
        row = [model, str(len(runs)), *(interval(dice_of(runs, name), np.mean, 3) for name in first["dice"])]
        if first["ef"]:
            pairs = np.array([list(run["ef"].values()) for run in runs])
            row.append(interval(pairs, lambda each: np.corrcoef(*each.T)[0, 1], 2))
            row.append(interval(pairs, lambda each: np.abs(np.diff(each)).mean(), 1))
        cpu_s, peak = np.mean([run["cpu_s"] for run in runs]), max(run["peak_gib"] for run in runs)
        rows.append([*row, f"{cpu_s / 60:.0f}", f"{peak:.1f}"])
    if NNUNET not in results:
        return table(head, rows)
    ahead = [
        [model]
        + [
            interval((dice_of(runs, name).mean(0) - dice_of(results[NNUNET], name).mean(0))[None], np.mean, 3)
            for name in first["dice"]
        ]
        for model, runs in results.items()
        if model != NNUNET
    ]
    return table(head, rows) + "\n\n" + table(["ahead of nnU-Net by", *first["dice"]], ahead)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--hold", type=int, required=True, help="patients to set aside")
    parser.add_argument("--models", default="vivim")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--nnunet", metavar="PYTHON", help="an interpreter that has nnunetv2")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--table", action="store_true", help="train nothing; show the runs that are finished")
    parser.add_argument("settings", metavar="key=value", nargs="*")
    arguments = parser.parse_intermixed_args()
    out, models, about = arguments.out, arguments.models.split(","), machine(torch.device("cpu"))
    if not (out / "dev").is_dir():
        set_aside(arguments.data, arguments.hold, out)
    dev, held = (
        index_dataset(*compose_data(plugins.registry(), str(out / part), arguments.settings))
        for part in ("dev", "held")
    )
    results: dict[str, list[Result]] = {}
    for seed in range(arguments.seeds):
        for model in [*models, *[NNUNET] * bool(arguments.nnunet)]:
            folder = out / f"{'nnunet' if model == NNUNET else model}-{seed}"
            if not (folder / "result.json").is_file() and not arguments.table:
                if model == NNUNET:
                    result = run_nnunet(arguments.nnunet, seed, folder, out / f"{models[0]}-{seed}", dev, held)
                else:
                    result = run_medvid(model, seed, out, folder, held, arguments.settings)
                (folder / "result.json").write_text(json.dumps(result))
            if (folder / "result.json").is_file():
                results.setdefault(model, []).append(json.loads((folder / "result.json").read_text()))
    print(f"{about} {arguments.hold} patients set aside.\n\n{markdown(results)}")


if __name__ == "__main__":
    main()
