"""Which Dice does a given CPU time buy from medvid, from nnU-Net, and from a short script?

    python benchmarks/against_time.py PATIENTS --nnunet PYTHON --out runs/against-time

PYTHON is that of an environment with the packages nnunetv2 and timm. The patients of ``elsewhere.py`` are set aside
first. Each contender gets all the others and one thread, and is scored on the frames of those set aside. medvid runs
by the bare command with ``train.minutes`` and an empty cache. A rival's minutes are those of its training steps alone.
Finished runs are kept in ``--out``.
"""

import argparse
import json
import os
import re
import shutil
import sys
from pathlib import Path

import numpy as np
from elsewhere import HELD, compute_dice
from measuring import ONE_THREAD, RIVALS, measured, table
from real_patients import set_aside
from rivals.varied_unet import read_videos

import medvid

MINUTES = {"medvid": (1, 2), "script": (1, 2), "nnunet": (2, 15)}
TITLES = {"medvid": "medvid", "script": "`varied_unet.py`", "nnunet": "nnU-Net"}

type Result = dict[str, float]


def run_medvid(data: Path, minutes: int, folder: Path) -> Result:
    run = folder / "run"
    settings = [f"train.minutes={minutes}", f"cache={folder / 'cache'}"]
    command = (sys.executable, "-m", "medvid", "--model", "vivim", "--data", data / "dev", "--yes", "--out", run)
    cost = measured(*command, *settings)
    predictor = medvid.Predictor.load(run)
    dice = []
    for frames, masks in read_videos(data / "held", "L"):
        found = predictor(frames[..., 0].astype(np.uint8)).masks
        dice.append(np.mean(list(compute_dice(found, masks.astype(np.uint8)).values())))
    return {"dice": float(np.mean(dice)), "cpu_s": cost["cpu_s"]}


def run_rival(words: list[object], folder: Path) -> Result:
    log = folder / "log.txt"
    with log.open("w", encoding="utf-8") as file:
        cost = measured(*words, output=file)
    (dice,) = re.findall(r"held: Dice ([\d.]+);", log.read_text("utf-8"))
    return {"dice": float(dice), "cpu_s": cost["cpu_s"]}


def run_contender(contender: str, data: Path, minutes: int, nnunet_python: Path) -> None:
    folder = data / f"{contender}-{minutes}"
    if (folder / "result.json").exists():
        return
    shutil.rmtree(folder, ignore_errors=True)  # a resumed run, or one with a full cache, would take less time
    folder.mkdir()
    parts = (data / "dev", data / "held")
    if contender == "medvid":
        result = run_medvid(data, minutes, folder)
    elif contender == "script":
        result = run_rival([sys.executable, RIVALS / "varied_unet.py", 60 * minutes, "grey", *parts], folder)
    else:
        result = run_rival([nnunet_python, RIVALS / "nnunet_2d.py", 60 * minutes, *parts], folder)
    (folder / "result.json").write_text(json.dumps(result), "utf-8")


def format_cell(file: Path) -> str:
    if not file.exists():
        return "-"
    result = json.loads(file.read_text("utf-8"))
    return f"{result['dice']:.3f} ({result['cpu_s'] / 60:.1f})"


def format_results(out: Path) -> str:
    """Return a table of the Dice, with the CPU minutes of the whole process in brackets."""
    budgets = sorted({minutes for each in MINUTES.values() for minutes in each})
    rows = []
    for name in HELD:
        for contender, title in TITLES.items():
            cells = [format_cell(out / name / f"{contender}-{minutes}" / "result.json") for minutes in budgets]
            rows.append([f"{name}: {title}", *cells])
    return table(["minutes asked for", *map(str, budgets)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--nnunet", type=Path, default=sys.executable, help="the Python that has nnunetv2")
    parser.add_argument("--only", nargs="+", choices=MINUTES, default=list(MINUTES), help="these contenders")
    parser.add_argument("--minutes", nargs="+", type=int, help="only these budgets")
    arguments = parser.parse_args()
    os.environ.update(ONE_THREAD)
    for name, count in HELD.items():
        data = arguments.out / name
        if not data.exists():
            set_aside(arguments.patients / f"{name}-ends", count, data)
        for contender in arguments.only:
            for minutes in arguments.minutes or MINUTES[contender]:
                run_contender(contender, data, minutes, arguments.nnunet)
    print(format_results(arguments.out))


if __name__ == "__main__":
    main()
