"""Does a rule of the plan earn its place? Train `unet` as planned, and again with one rule switched off.

    python benchmarks/rules.py PATIENTS --out runs/rules

PATIENTS holds the folders of the other benchmarks. Their test patients are neither trained on nor scored here. Each run
is planned for one thread, without timings. Finished runs are kept, so ``--only`` and ``--without`` can divide the work.
"""

import argparse
import itertools
import json
import random
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from few_labels import READING, divide_patients, list_cases, write_data
from measuring import measured, table
from other_scanners import HELD_OUT, KNOWN, apply_changes
from whole_videos import pool_dice

import medvid
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks, read_images

TRAINING_PATIENTS = {"york": 3, "sunnybrook": 10}
MINUTES, DRAW = 2.5, 7
MOST_VIDEOS, MOST_FRAMES = 45, 5

WITHOUT = {
    "nothing": (),
    "mirroring": ("augment.horizontal_flip=0", "augment.vertical_flip=0"),
    "scanners": ("augment.wide=0", "augment.deform=0", "augment.scanner=0"),
    "muon": ("optimizer.name=adamw", "train.minutes=2.85"),  # AdamW's steps are quicker, so it gets more of them
    "pretraining": ("--weights", "random"),
}
"""The arguments that switch each rule off."""


def score_masks(run: Path, cases: Sequence[Case]) -> dict[str, float]:
    """Return the Dice of the videos as they are, and with each video changed as if from another scanner."""
    predictor, scores = medvid.Predictor.load(run), []
    cases = random.Random(0).sample(cases, min(MOST_VIDEOS, len(cases)))
    changes = itertools.cycle(KNOWN | HELD_OUT)
    for seed, case in zip(range(MOST_VIDEOS), itertools.cycle(cases)):
        numbers = sorted(random.Random(seed).sample(range(case.frames), min(MOST_FRAMES, case.frames)))
        frames = read_images(case.streams["video"], numbers)
        masks = read_case_masks(case, numbers, frames.shape[1:3])[0]
        versions = (frames, masks), apply_changes(next(changes), frames, masks, seed)
        scores.append([pool_dice(predictor(video).masks, true) for video, true in versions])
    return dict(zip(("unchanged", "changed"), np.mean(scores, axis=0).tolist(), strict=True))


def run_without(rule: str, data: str, patients: Path, folder: Path) -> None:
    """Train on some of the development patients, and score the others."""
    shutil.rmtree(folder, ignore_errors=True)
    development, count = divide_patients(data, patients)[0], TRAINING_PATIENTS[data]
    shuffled = random.Random(DRAW).sample(development, len(development))
    training = write_data(data, patients, folder / "data", shuffled[:count])
    scored = write_data(data, patients, folder / "scored", shuffled[count:])
    command = (sys.executable, "-m", "medvid", "--model", "unet", "--data", training, "--yes", "--out", folder / "run")
    plan = ("preset=auto", "split.test=0", "split.val=0", f"train.minutes={MINUTES}", "train.measure=false")
    settings = (*READING[data], *plan, f"cache={folder / 'cache'}", *WITHOUT[rule])
    cost = measured("env", "OMP_NUM_THREADS=1", *command, *settings)
    (folder / "result.json").write_text(json.dumps(cost | score_masks(folder / "run", list_cases(scored, data))))


def format_result(file: Path) -> str:
    if not file.exists():
        return ""
    result = json.loads(file.read_text())
    return f"{result['unchanged']:.3f}; {result['changed']:.3f} ({result['cpu_s'] / 60:.1f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="*", choices=TRAINING_PATIENTS, default=list(TRAINING_PATIENTS))
    parser.add_argument("--without", nargs="+", choices=WITHOUT, default=list(WITHOUT))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    out = arguments.out
    for data, rule in itertools.product(arguments.only, arguments.without):
        if not (out / data / rule / "result.json").exists():
            run_without(rule, data, arguments.patients.resolve(), out / data / rule)
    rows = [
        [rule, *(format_result(out / data / rule / "result.json") for data in TRAINING_PATIENTS)] for rule in WITHOUT
    ]
    print(table(["switched off", *TRAINING_PATIENTS], rows))


if __name__ == "__main__":
    main()
