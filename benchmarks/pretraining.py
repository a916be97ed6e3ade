"""What do videos without labels add? 500 unlabelled and 20 labelled patients against the 20 alone, on the phantom.

Run from the repository: ``python benchmarks/pretraining.py``. Videos and runs are
kept in ``--out``; repeat the command to resume after a stop.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import datetime
import sys
from collections.abc import Sequence
from pathlib import Path

import nibabel
import numpy as np
from measuring import machine, table

from medvid.cli.main import main as medvid
from medvid.system.devices import create_accelerator
from medvid_core.runs.stored import StoredRun
from medvid_standard.phantoms.echo import CLASSES, EchoPhantomConfig, draw_case, render_masks, render_video
from medvid_standard.stats.intervals import mean_interval

PATIENTS = {"unlabelled": 500, "train": 16, "val": 4, "test": 100}
LABELS = (f"dataset.classes=[{','.join(CLASSES)}]", "dataset.targets=[ef]", "evaluate.overlays=0")
MASKS = ("--model", "segmenter", "metrics=[dice]", "train.epochs=40", "train.evaluate_every=10", "clip.sampling=random")
EF = ("--model", "probe", "metrics=[mae]", "train.epochs=30", "train.batch_size=4", "clip.frames=16")
ATTENTIVE = ("model.head=attentive", "model.grid=4", "model.width=128", "clip.sampling=random")
ROWS = {
    "Dice, all trained": ("dice", *MASKS, "model.tuning=full"),
    "Dice, encoder frozen": ("dice", *MASKS, "model.tuning=frozen"),
    "error of the ejection fraction, all trained": ("mae", *EF, *ATTENTIVE, "model.tuning=full"),
    "Dice, encoder frozen, from its tokens alone": ("dice", *MASKS, "model.tuning=frozen", "model.details=false"),
}
"""Row name → its column in ``cases.csv``, and the words of its runs."""

NOTES = """
The column *20 labelled* is training on 20 labelled phantom patients alone. In the column *and 500 unlabelled*, the
encoder is first pretrained on 500 unlabelled patients; all other settings are the same. ± is the standard deviation
over three seeds, and brackets hold the 95 % interval of the paired difference over the test patients. *All trained*
means that the encoder is trained too. *From its tokens alone* means that the decoder does not also see the frame.

The encoder is `videomae-mini`, and is pretrained from random weights for each seed. Pretraining holds out a tenth of
its videos. Of the 20 labelled patients, 4 are used to choose the checkpoint.
"""


def write_data(folder: Path, patients: dict[str, int]) -> None:
    """Write a folder of unlabelled videos, and a manifest of other patients with masks and ejection fractions."""
    parts = [part for part, count in patients.items() for _ in range(count)]
    config, rows = EchoPhantomConfig(cases=len(parts), size=(64, 64), seed=1717), ["file,mask,ef,split"]
    for number, part in enumerate(parts):
        case, name = draw_case(config, number), f"{part}/{number}"
        (folder / part).mkdir(parents=True, exist_ok=True)
        nibabel.save(nibabel.Nifti1Image(render_video(case).T, np.eye(4)), folder / f"{name}.nii")
        if part != "unlabelled":
            nibabel.save(nibabel.Nifti1Image(render_masks(case).T, np.eye(4)), folder / f"{name}_mask.nii")
            rows.append(f"{name}.nii,{name}_mask.nii,{case.ejection_fraction},{part}")
    (folder / "manifest.csv").write_text("\n".join(rows), "utf-8")


def trained(out: Path, *words: object) -> Path:
    """Run a command that trains, or resume its run; a finished one is kept."""
    with contextlib.redirect_stdout(sys.stderr):
        if not (out / "run.json").is_file():
            medvid([*map(str, words), "--out", str(out)])
        elif not StoredRun(out).finished:
            medvid(["train", "--resume", str(out)])
    return out


def scores(run: Path, column: str) -> list[float]:
    """Return the score of every test patient."""
    with open(run / "cases.csv", newline="", encoding="utf-8") as file:
        return [float(row[column]) for row in csv.DictReader(file)]


def cells(found: np.ndarray) -> list[str]:
    """Sum up scores [seeds, without and with pretraining, patients]."""
    gain = mean_interval({str(n): [value] for n, value in enumerate((found[:, 1] - found[:, 0]).mean(0))})
    means = [f"{each.mean():.3f} ± {each.std(ddof=1):.3f}" for each in found.mean(2).T]
    return [*means, f"{gain.value:+.3f} ({gain.low:+.3f} to {gain.high:+.3f})"]


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/pretraining"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="only to see that it runs")
    options = parser.parse_args(words)
    data, found = options.out / "data", {name: [] for name in ROWS}
    if not (data / "manifest.csv").is_file():
        write_data(data, dict.fromkeys(PATIENTS, 4) if options.quick else PATIENTS)
    for seed in range(options.seeds):
        folder, size = options.out / f"seed{seed}", ("preset=tiny", "train.max_steps=2")
        same = (f"seed={seed}", f"cache={options.out / 'cache'}", *(size if options.quick else ("preset=small",)))
        first = trained(folder / "pretrain", "pretrain", "--data", data / "unlabelled", "train.epochs=50", *same)
        starts = {"alone": (), "pretrained": ("--weights", first / "encoder.safetensors")}
        for number, (name, (column, *own)) in enumerate(ROWS.items()):
            runs = [
                trained(folder / f"{arm}{number}", "--data", data, *start, *own, *LABELS, *same)
                for arm, start in starts.items()
            ]
            found[name].append([scores(run, column) for run in runs])
    print(f"# Learning from unlabelled video\n\n{machine(create_accelerator().device)} {datetime.date.today()}.\n")
    rows = [[name, *cells(np.array(values))] for name, values in found.items()]
    print(table(["100 test patients", "20 labelled", "and 500 unlabelled", "difference"], rows))
    print(NOTES)


if __name__ == "__main__":
    main()
