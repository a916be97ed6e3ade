"""Set patients aside, and score masks of their hearts, for ``elsewhere.py``."""

import csv
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from measuring import table
from PIL import Image

import medvid
from medvid.measuring.echo_views import view_obstacle
from medvid.measuring.readings import validate_volumes
from medvid.measuring.ventricle import (
    compute_ejection_fraction,
    compute_volume_ml,
    find_left_ventricle_class,
    measure_discs,
)
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import UNLABELLED, Array, Case, Index
from medvid_core.data.readers import read_case_masks, read_images
from medvid_core.tasks import find_mask_output, task_of

HOLD_SEED, RESAMPLES = 31, 2000

Result = dict[str, Any]
"""By patient, the ``dice`` of each class, and the ``ef`` (true, predicted)."""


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


def name_of(case: Case) -> str:
    """Return the name of a case's files."""
    return make_safe_names([case.case_id])[0]


def labelled(case: Case) -> Iterator[tuple[int, Array]]:
    """Yield the number and the mask of each labelled frame."""
    frames = list(case.annotated or range(case.frames))
    images = read_images(case.streams["video"], frames)
    masks, _ = read_case_masks(case, frames, images.shape[1:3])
    yield from zip(frames, masks, strict=True)


def scored(index: Index, mask_file: Callable[[Case, int], Path]) -> Result:
    """Score mask files. Dice is a patient's mean over frames; the ejection fraction needs one video a patient.

    The gate judges the view and the annotation only. A failed prediction keeps its error: all models are scored on the
    same patients, and none gains by failing.
    """
    output = find_mask_output(index.outputs)
    assert output is not None
    dice: dict[str, dict[str, list[float]]] = {name: {} for name in task_of(output).classes(output)}
    fractions, alone = {}, len({case.group_id for case in index.cases}) == len(index.cases)
    for case in index.cases:
        pairs = [(true, np.asarray(Image.open(mask_file(case, frame)))) for frame, true in labelled(case)]
        for number, by_patient in enumerate(dice.values(), 1):
            for true, found in pairs:
                one, other = true == number, (found == number) & (true != UNLABELLED)
                if one.any() or other.any():
                    by_patient.setdefault(case.group_id, []).append(2 * (one & other).sum() / (one.sum() + other.sum()))
        if alone and case.spacing and not view_obstacle(case):
            cavities = [
                [measure_discs(mask == find_left_ventricle_class(output), case.spacing) for mask in pair]
                for pair in pairs
            ]
            volumes = np.nan_to_num([[compute_volume_ml(each, each) for each in pair] for pair in cavities])
            ends = volumes[[volumes[:, 0].argmax(), volumes[:, 0].argmin()]]
            if not validate_volumes(*ends[:, 0], in_ml=True).ef.reason:
                fractions[case.group_id] = np.nan_to_num(compute_ejection_fraction(*ends), neginf=0).tolist()
    means = {name: {patient: float(np.mean(each)) for patient, each in found.items()} for name, found in dice.items()}
    return {"dice": means, "ef": fractions}


def score_hearts(run: Path, held: Path, out: Path) -> Result:
    """Score the masks that ``predict`` writes for the patients who were set aside."""
    shutil.rmtree(out, ignore_errors=True)
    medvid.predict(run, held, out, video=False, progress=False)
    index = medvid.open_dataset(held)
    return scored(index, lambda case, frame: sorted((out / name_of(case)).glob("masks/*.png"))[frame])


def format_mean(values: Array, digits: int) -> str:
    """Return the mean of the patients' values, with its 95 % interval."""
    draws = np.random.default_rng(0).integers(len(values), size=(RESAMPLES, len(values)))
    low, high = np.quantile(values[draws].mean(1), (0.025, 0.975))
    return f"{values.mean():.{digits}f} ({low:.{digits}f} to {high:.{digits}f})"


def format_hearts(results: dict[str, Result]) -> str:
    classes, rows = list(next(iter(results.values()))["dice"]), []
    for model, result in results.items():
        dice = [format_mean(np.array(list(result["dice"][name].values())), 3) for name in classes]
        errors = np.array([abs(true - found) for true, found in result["ef"].values()])
        rows.append([model, *dice, format_mean(errors, 1)])
    return table(["model", *(f"Dice {name} ↑" for name in classes), "EF error, points ↓"], rows)
