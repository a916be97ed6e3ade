"""How good are the masks from a few labelled patients, with and without the unlabelled videos of the others?

    python benchmarks/few_labels.py PATIENTS --out runs/few

PATIENTS holds ``camus-ends``, ``sunnybrook-ends`` and ``york-cines``. Test patients are set aside first, and no run
sees their videos. Each run is the bare command on one thread. With ``--minutes``, it is planned without timings, so
that it does not depend on the machine's load. Finished runs are kept, so ``--only``, ``--models`` and ``--variants``
can divide the work.
"""

import argparse
import csv
import itertools
import json
import random
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from elsewhere import HELD
from measuring import measured, table
from real_patients import HOLD_SEED
from whole_videos import HEART, YORK_HELD, pool_dice, remember_embeddings, run_taught_rival

import medvid
from medvid.measuring.ventricle import compute_volume_ml, measure_discs
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks, read_images

FOLDERS = {"camus": "camus-ends", "sunnybrook": "sunnybrook-ends", "york": "york-cines"}
READING = {"camus": (), "sunnybrook": ("dataset.classes=[lv]",), "york": (HEART,)}
VARIANTS = {"planned": (), "taught": ("train.unlabelled=true",), "masks-alone": ("train.unlabelled=false",)}
RIVAL = "rival"
"""It is ``taught_unet.py``, which gets the CPU time of the planned run."""


class Row(NamedTuple):
    """The data set, how many of its patients are labelled (0: all), and which ones.

    ``target`` is another data set, which gives the unlabelled videos and the test patients. ``strangers`` is a data set
    of another organ, which gives a fifth of the unlabelled videos. ``named`` patients take the place of a draw.
    """

    data: str
    labelled: int
    draw: int = 0
    target: str = ""
    strangers: str = ""
    named: tuple[str, ...] = ()


ROWS = {
    "camus-5-a": Row("camus", 5),
    "camus-5-b": Row("camus", 5, draw=1),
    "camus-5-c": Row("camus", 5, draw=2),
    "camus-5-d": Row("camus", 5, named=tuple(f"patient{number:04}" for number in (3, 22, 44, 66, 86))),
    "camus-5-a-strangers": Row("camus", 5, strangers="sunnybrook"),
    "camus-10": Row("camus", 10),
    "camus-20": Row("camus", 20),
    "camus-all": Row("camus", 0),
    "sunnybrook-3": Row("sunnybrook", 3),
    "sunnybrook-all": Row("sunnybrook", 0),
    "york-3": Row("york", 3),
    "york-all": Row("york", 0),
    "sunnybrook-to-york": Row("sunnybrook", 0, target="york"),
}


def read_rows(folder: Path) -> list[dict[str, str]]:
    rows = list(csv.DictReader((folder / "manifest.csv").read_text("utf-8").splitlines()))
    return [row | {key: str(folder / row[key]) for key in ("file", "mask")} for row in rows]


def divide_patients(data: str, patients: Path) -> tuple[list[str], list[str]]:
    """Return the patients for training and those who are set aside, as in the other benchmarks."""
    folder = patients / FOLDERS[data]
    everyone = sorted({row["group_id"] for row in read_rows(folder)}) if data != "camus" else list_camus(folder)
    held = YORK_HELD if data == "york" else random.Random(HOLD_SEED).sample(everyone, HELD[data])
    return [name for name in everyone if name not in held], sorted(held)


def list_camus(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir() if path.is_dir())


def write_data(data: str, patients: Path, out: Path, labelled: Iterable[str], unlabelled: Iterable[str] = ()) -> Path:
    """Write a data set in which only some patients have their masks, and return what a command should be given."""
    source, has_masks = patients / FOLDERS[data], dict.fromkeys(unlabelled, False) | dict.fromkeys(labelled, True)
    out.mkdir(parents=True, exist_ok=True)
    if data == "camus":
        for name, keeps_masks in has_masks.items():
            left_out = None if keeps_masks else shutil.ignore_patterns("*_gt.nii*")
            shutil.copytree(source / name, out / name, ignore=left_out, dirs_exist_ok=True)
        return out
    rows = [row for row in read_rows(source) if row["group_id"] in has_masks]
    with open(out / "manifest.csv", "w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, rows[0].keys())
        writer.writeheader()
        writer.writerows(row if has_masks[row["group_id"]] else row | {"mask": ""} for row in rows)
    return out / "manifest.csv"


def choose_labelled(row: Row, training: Sequence[str]) -> list[str]:
    return list(row.named) or random.Random(row.draw).sample(training, row.labelled or len(training))


def list_cases(path: Path, data: str) -> list[Case]:
    """Return the cases that `write_data` has written, with the classes of their data set."""
    reading = {"classes": READING[data][0].partition("[")[2][:-1].split(",")} if READING[data] else {}
    return list(medvid.open_dataset(str(path), **reading).cases)


def measure_cavity(masks: Array, is_long_axis: bool) -> Array:
    """Return the size of the cavity in each frame: its volume in a view along its long axis, and else its area."""
    if not is_long_axis:
        return (masks == 1).sum((1, 2))
    diameters = [measure_discs(mask == 1, (1, 1)) for mask in masks]
    return np.nan_to_num([compute_volume_ml(each, each) for each in diameters])


def compute_ejection_error(found: Array, true: Array, is_long_axis: bool) -> float:
    """Return by how many points the masks overstate the share of its size that the cavity loses in a beat."""
    sizes, true_sizes = (measure_cavity(masks, is_long_axis) for masks in (found, true))
    full, empty = true_sizes.argmax(), true_sizes.argmin()
    remaining = min(1, sizes[empty] / sizes[full]) if sizes[full] else 1
    return float(100 * (true_sizes[empty] / true_sizes[full] - remaining))


def score_run(run: Path, test: Path, data: str) -> dict[str, float]:
    """Return the Dice as the rival counts it, the bias of the ejection, and how many videos get a caution."""
    predictor, scores, errors, cautions = medvid.Predictor.load(run), [], [], []
    remember_embeddings(predictor.model)
    classes = len(predictor.info.outputs[0].mask_classes)
    for case in list_cases(test, data):
        frames = read_images(case.streams["video"], range(case.frames))
        true = read_case_masks(case, range(case.frames), frames.shape[1:3])[0]
        found = predictor(frames)
        scores.append(pool_dice(found.masks, np.where(true < classes, true, 0)))
        cautions.append(bool(found.quality.doubt))
        if case.frames > 1:
            errors.append(compute_ejection_error(found.masks, true, is_long_axis=data == "camus"))
    result = {"dice": float(np.mean(scores)), "bias": float(np.mean(errors))}
    for kind, chosen in (("failed", np.array(scores) < 0.7), ("good", np.array(scores) > 0.85)):
        result |= {kind: int(chosen.sum()), f"{kind}_cautioned": int(np.array(cautions)[chosen].sum())}
    return result


def run_variant(name: str, model: str, variant: str, arguments: argparse.Namespace) -> None:
    """Train and score one run, unless that has been done."""
    row, patients, home = ROWS[name], arguments.patients.resolve(), arguments.out / name
    folder, target = home / model / variant, row.target or row.data
    has_unlabelled = bool(row.labelled or row.target)
    if (folder / "result.json").exists() or (variant in ("taught", "masks-alone") and not has_unlabelled):
        return
    shutil.rmtree(folder, ignore_errors=True)
    training, (in_target, held) = divide_patients(row.data, patients)[0], divide_patients(target, patients)
    labelled = choose_labelled(row, training)
    others = in_target if row.target else [each for each in training if each not in labelled]
    test = write_data(target, patients, folder / "test", held)
    if variant == RIVAL:
        seconds = json.loads((home / model / "planned" / "result.json").read_text())["cpu_s"]
        with_masks = write_data(row.data, patients, folder / "labelled", labelled)
        without = write_data(target, patients, folder / "unlabelled", (), others) if has_unlabelled else None
        result = {"cpu_s": seconds, "dice": run_taught_rival(seconds, with_masks, test, without)}
    else:
        data = write_data(row.data, patients, folder / "data", labelled, () if row.target else others)
        settings = [*READING[row.data], "split.test=0", *VARIANTS[variant]]
        if arguments.minutes:
            settings += [f"train.minutes={arguments.minutes}", "train.measure=false"]
        if row.target and variant != "masks-alone":
            settings.append(f"train.unlabelled_data={write_data(target, patients, folder / 'more', (), others)}")
        elif row.strangers and variant != "masks-alone":
            settings.append(f"train.unlabelled_data={write_strangers(row.strangers, patients, folder, len(others))}")
        command = (sys.executable, "-m", "medvid", "--model", model, "--data", data, "--yes", "--out", folder / "run")
        result = measured("env", "OMP_NUM_THREADS=1", *command, *settings, f"cache={folder / 'cache'}")
        result |= score_run(folder / "run", test, target)
    (folder / "result.json").write_text(json.dumps(result))


def write_strangers(data: str, patients: Path, folder: Path, others: int) -> Path:
    """Write a manifest of videos of another organ: one for every four ``others``."""
    manifest = write_data(data, patients, folder / "more", (), divide_patients(data, patients)[0])
    header, *lines = manifest.read_text("utf-8").splitlines()
    manifest.write_text("\n".join([header, *random.Random(0).sample(lines, others // 4)]), "utf-8")
    return manifest


def read_results(out: Path) -> dict[tuple[str, ...], dict[str, float]]:
    """Return the result of each finished run by its row, model and variant."""
    return {file.parts[-4:-1]: json.loads(file.read_text()) for file in sorted(out.glob("*/*/*/result.json"))}


def format_results(results: Mapping[tuple[str, ...], Mapping[str, float]]) -> str:
    def format_cell(result: Mapping[str, float]) -> str:
        bias = f"; {result['bias']:+.1f}" if "bias" in result else ""
        return f"{result['dice']:.3f}{bias} ({result['cpu_s'] / 60:.1f})"

    rows, variants = [], [each for each in (*VARIANTS, RIVAL) if any(key[2] == each for key in results)]
    for name, model in itertools.product(ROWS, dict.fromkeys(key[1] for key in results)):
        found = [results.get((name, model, variant)) for variant in variants]
        if any(found):
            rows.append([name, model, *(format_cell(result) if result else "" for result in found)])
    return table(["Dice; bias (CPU minutes)", "model", *variants], rows)


def format_cautions(results: Mapping[tuple[str, ...], Mapping[str, float]]) -> str:
    """Count the cautions over all planned runs."""

    def count(name: str) -> int:
        return int(sum(result[name] for key, result in results.items() if key[2] == "planned"))

    kinds = ("failed", "below Dice 0.7"), ("good", "above Dice 0.85")
    rows = [[title, f"{count(f'{kind}_cautioned')} of {count(kind)}"] for kind, title in kinds]
    return table(["videos", "with a caution"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="*", choices=ROWS, default=list(ROWS))
    parser.add_argument("--models", nargs="+", default=("vivim",))
    parser.add_argument("--variants", nargs="+", choices=(*VARIANTS, RIVAL), default=("planned", RIVAL))
    parser.add_argument("--minutes", type=float, help="train.minutes of each run")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for name, model, variant in itertools.product(arguments.only, arguments.models, arguments.variants):
        run_variant(name, model, variant, arguments)
    results = read_results(arguments.out)
    print(format_results(results), format_cautions(results), sep="\n\n")


if __name__ == "__main__":
    main()
