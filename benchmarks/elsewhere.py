"""How good are our masks of real patients, at home and on other scanners, and are their failures cautioned?

    python benchmarks/elsewhere.py PATIENTS --clips FOLDER_OR_FILE... --out runs/elsewhere

PATIENTS holds ``camus-ends``, ``sunnybrook-ends`` and ``larynx``. Patients are set aside first. Each model is trained
on the others by the bare command, and scored on them as they are and under the changes of ``other_scanners.py``. The
CAMUS models also predict the real echocardiograms of ``--clips``; their overlays are in ``--out``. Finished parts are
kept, so ``--only`` and ``--models`` can divide the work of about three hours.
"""

import argparse
import copy
import csv
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from measuring import RIVALS, measured, say, table
from other_scanners import HELD_OUT, KNOWN, apply_changes
from real_patients import format_hearts, score_hearts, set_aside
from real_videos import Question, write_data

import medvid
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks, read_images
from medvid_core.models.build import update_model_info
from medvid_core.models.training_videos import TrainingStatistics

MODELS = ("vivim", "medivista-sam")
HELD = {"camus": 70, "sunnybrook": 8}
LARYNX = Question("", "larynx/manifest.csv", ("seq3", "seq6"), "dice")
CLASSES = {"sunnybrook": ["lv"], "larynx": ["background", "folds", "tissue", "glottis", "pathology", "tool", "tube"]}
PAIRS = ("mirrored + whole screen", "tilted + low gain", "deeper + upside down", "tinted + compressed")
CHANGES = {
    "camus": (*KNOWN, *HELD_OUT, *PAIRS),
    "sunnybrook": ("quarter turn", "deeper", "high gain", "compressed", "sheared"),
    "larynx": (),
}
MOST_CHANGED = {"vivim": 100, "medivista-sam": 20}
"""The most cases that are scored under each change. SAM's encoder takes about a second for each."""


def compute_dice(found: Array, true: Array) -> dict[int, float]:
    """Return the Dice of each class, as a mean over the frames that show it. The rival counts in the same way."""
    dice = {}
    for label in np.unique(true[true > 0]).tolist():
        one, other = (each[(true == label).any((1, 2))] == label for each in (found, true))
        dice[label] = float(np.mean(2 * (one & other).sum((1, 2)) / (one.sum((1, 2)) + other.sum((1, 2)))))
    return dice


def score_cases(predictor: medvid.Predictor, cases: Sequence[Case], change: str) -> dict[str, dict[str, Any]]:
    say(change)
    rows = {}
    for seed, case in enumerate(cases):
        frames = read_images(case.streams["video"], range(case.frames))
        masks = read_case_masks(case, range(case.frames), frames.shape[1:3])[0]
        frames, masks = apply_changes(change, frames, masks, seed)
        found = predictor(frames)
        dice = compute_dice(found.masks, masks)
        rows[case.case_id] = {"dice": np.mean(list(dice.values())), "classes": dice, **found.quality.columns}
    return rows


def compare_times(predictor: medvid.Predictor, cases: Sequence[Case]) -> float:
    """Return the CPU time for familiar videos, over that of the same network in a model file without a form."""
    plain = copy.copy(predictor.model)
    update_model_info(plain, form=TrainingStatistics())
    both, seconds = (predictor, replace(predictor, model=plain)), [0.0, 0.0]
    for number, case in enumerate([cases[0], *cases]):
        file, is_folder = Path(case.streams["video"].paths[0]), case.streams["video"].reader == "frames"
        for which in (number % 2, 1 - number % 2):
            began = time.process_time()
            both[which](file.parent if is_folder else file)
            seconds[which] += (time.process_time() - began) if number else 0.0  # the first call warms up
    return seconds[0] / seconds[1]


def predict_clips(run: Path, paths: Sequence[Path], out: Path) -> dict[str, str]:
    """Return the estimated Dice and the first finding of each real clip."""
    found = {}
    shutil.rmtree(out, ignore_errors=True)
    for file in (each for path in paths for each in (sorted(path.iterdir()) if path.is_dir() else [path])):
        if file.suffix in (".mp4", ".dcm"):
            (folder,) = medvid.predict(run, file, out / file.stem, progress=False)
            (row,) = csv.DictReader((folder / "prediction.csv").read_text("utf-8-sig").splitlines())
            finding = re.split(r"[,.]", row["findings"].partition(": ")[2])[0]
            found[file.stem] = f"{float(row['estimated_dice']):.2f}; {finding}"
    return found


def run_rival(data: Path, seconds: float) -> float:
    words = (sys.executable, RIVALS / "varied_unet.py", str(seconds), "colour", data / "train", data / "test")
    return float(re.findall(r"Dice ([\d.]+);", subprocess.check_output(words, encoding="utf-8"))[0])


def run_model(name: str, model: str, arguments: argparse.Namespace) -> None:
    """Train and score one model, and keep each part of the result as soon as it is there."""
    data, folder = arguments.out / name, arguments.out / name / model
    result = read_result(folder)

    def keep(part: str, function: Callable[..., object], *given: object) -> None:
        if part not in result:
            result[part] = function(*given)
            (folder / "result.json").write_text(json.dumps(result))

    training, held = (data / "dev", data / "held") if name in HELD else (data / "manifest.csv", data / "test")
    if not held.exists() and name in HELD:
        set_aside(arguments.patients / f"{name}-ends", HELD[name], data)
    elif not held.exists():
        write_data(LARYNX, arguments.patients, data)
    reading = {"classes": CLASSES[name]} if name in CLASSES else {}
    settings = [*(f"dataset.{key}={value}" for key, value in reading.items()), f"cache={folder / 'cache'}"]
    settings += [f"train.minutes={arguments.minutes}", "train.measure=false"] if arguments.minutes else []
    if not result:
        shutil.rmtree(folder, ignore_errors=True)  # the time of a resumed run, or with a full cache, would be too short
    command = (sys.executable, "-m", "medvid", "--model", model, "--data", training, "--yes", "--out", folder / "run")
    keep("cost", measured, *command, *settings)
    predictor, cases = medvid.Predictor.load(folder / "run"), medvid.open_dataset(str(held), **reading).cases
    count = min(MOST_CHANGED[model], len(cases))
    some = [cases[number * len(cases) // count] for number in range(count)]
    keep("unchanged", score_cases, predictor, cases, "unchanged")
    if name == "camus":
        keep("hearts", score_hearts, folder / "run", held, folder / "held")
    if name == "camus" and arguments.clips:
        keep("clips", predict_clips, folder / "run", arguments.clips, folder / "clips")
    for change in CHANGES[name]:
        keep(change, score_cases, predictor, some, change)
    if name == "larynx":
        keep("rival", run_rival, data, result["cost"]["cpu_s"])
    else:
        keep("time", compare_times, predictor, some)


def read_result(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "result.json").read_text()) if (folder / "result.json").is_file() else {}


def list_figures(name: str, result: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the title and the cell of each row. A change is compared with the same cases unchanged."""
    home, changes = result["unchanged"], [change for change in CHANGES[name] if change in result]
    yield "Dice, unchanged", f"{np.mean([row['dice'] for row in home.values()]):.3f}"
    for change in changes:
        gain = np.mean([row["dice"] - home[case]["dice"] for case, row in result[change].items()])
        yield change + " (held out)" * any(each in change for each in HELD_OUT), f"{gain:+z.3f}"
    rows = [row for change in ("unchanged", *changes) for row in result[change].values()]
    for title, low, high in (("below Dice 0.7", -1, 0.7), ("above Dice 0.85", 0.85, 2)) if changes else ():
        cautioned = [row["doubtful"] == "yes" for row in rows if low < row["dice"] < high]
        yield f"cautioned {title}", f"{sum(cautioned)} of {len(cautioned)}"
    if "rival" in result:
        yield "Dice of `varied_unet.py` in the same CPU time", f"{result['rival']:.3f}"
    if "time" in result:
        yield "time to predict, relative to no adapting or judging", f"{result['time']:.2f}"
    yield "CPU minutes of the run", f"{result['cost']['cpu_s'] / 60:.0f}"


def format_table(title: str, columns: dict[str, dict[str, str]]) -> str:
    names = dict.fromkeys(name for column in columns.values() for name in column)
    return table(
        [title, *columns], [[name, *(each.get(name, "not run") for each in columns.values())] for name in names]
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--clips", type=Path, nargs="+", default=[])
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="+", choices=CHANGES, default=list(CHANGES))
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--minutes", type=float, help="train.minutes, without timings; 24 suits one thread")
    parser.add_argument("--table", action="store_true", help="train nothing; show what is finished")
    arguments = parser.parse_args()
    for name in arguments.only:
        for model in () if arguments.table else arguments.models:
            run_model(name, model, arguments)
        results = {
            model: found for model in MODELS if "unchanged" in (found := read_result(arguments.out / name / model))
        }
        print(
            format_table(name, {model: dict(list_figures(name, each)) for model, each in results.items()}), end="\n\n"
        )
        if hearts := {model: each["hearts"] for model, each in results.items() if "hearts" in each}:
            print(format_hearts(hearts), end="\n\n")
        if clips := {model: each["clips"] for model, each in results.items() if "clips" in each}:
            print(format_table("real clip", clips), end="\n\n")


if __name__ == "__main__":
    main()
