"""Which wall segment stands still? Vivim and three U-Nets on masks that no single frame can tell, in equal time.

Run from the repository: ``python benchmarks/segments.py``. It also draws
``docs/images/segments.webp``. Runs are kept in ``--out``; repeat the command to resume after a stop. With
``--seeds 1`` and then ``--seeds 3`` the experiment grows.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import datetime
import json
import statistics as plain
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import torch
from measuring import machine, say, table

from medvid.evaluation.evaluator import score_model
from medvid.prediction.writing import predict
from medvid.system.devices import create_accelerator
from medvid_core import plugins
from medvid_standard.phantoms.echo import draw_case, render_case
from medvid_standard.phantoms.segments import CLASSES, SegmentPhantomConfig
from medvid_standard.scaling.allocator import reuse_freed_memory
from medvid_standard.stats.intervals import mean_interval
from medvid_standard.tools.train_many import train_missing

SEEDS = 3
DATA = "segment-phantom"
STILL, WALL = "akinetic", "myocardium"

LIGHT = (
    "model.widths=[8,16,32,48]",
    "model.depths=[0,1,1,1]",
    "model.mamba_depths=[0,1,1,1]",
    "model.decoder_width=16",
    "model.expansion=1",
    "model.state_size=4",
    "model.encoder_drop_path=0",
    "model.decoder_dropout=0",
)
"""A lighter Vivim, which sees more patients in the same time."""

UNET = ("unet", "model.channels=[8,16,32,64]", "loss.cross_entropy_weight=0.2")
"""Lighter too. In trials with the full weight on cross-entropy, the U-Nets marked no segment at all."""

VARIANTS = {
    "Vivim": ("vivim", *LIGHT, "train.max_steps=2000"),
    "U-Net, frame by frame": (*UNET, "train.max_steps=2400"),
    "U-Net, six neighbouring frames": (*UNET, "train.max_steps=1900", "model.time=channels", "model.neighbours=3"),
    "3D U-Net": (*UNET, "train.max_steps=950", "model.time=convolutions"),
    "Vivim, no Mamba layers": ("vivim", *LIGHT, "train.max_steps=2000", "model.mamba_depths=[0,0,0,0]"),
}
"""Row name → model and its settings. The steps give Vivim and the U-Nets the same time on one core."""

COMMON = (
    "preset=small",
    "dataset.cases=1350",
    "dataset.size=[96,96]",
    "split.val=0.005",  # the last weights are judged, on other patients
    "split.test=0.005",
    "train.epochs=20",
    "train.evaluate_every=20",
    "clip.frames=8",  # every third frame: a whole beat
    "clip.stride=3",
    "clip.per_case=1",
    "train.batch_size=2",
    "train.ema=0.99",
    "optimizer.name=adamw",
    "optimizer.lr=4e-3",
    "optimizer.betas=[0.9,0.99]",
    "optimizer.weight_decay=0.01",
    "optimizer.clip_norm=1",
    "schedule.warmup_steps=20",
    "augment.preset=none",
    "metrics=[dice]",
    "evaluate.overlays=0",
)
TESTED = ("dataset.seed=16180339", "dataset.cases=200", "dataset.size=[96,96]")
"""Patients that no network was trained, chosen or tried on."""

QUICK = ("preset=tiny", "dataset.cases=10", "dataset.size=[32,32]", "train.epochs=1", "evaluate.overlays=0")
QUICK_TESTED = ("dataset.seed=1", "dataset.cases=8", "dataset.size=[32,32]")

NOTES = """
- *segment* is the Dice of the segment that stands still, over all frames of a patient who has such a segment.
- *false* is measured in the patients who have no such segment. It is the area that is wrongly marked as standing still,
  in percent of the area of their wall.
- *cavity* is the Dice of the left ventricle.
- *minutes* is the time that the training steps of one run take, without the time to generate the phantom's videos.

Each score is the mean over seeds. Brackets hold its 95 % interval over patients, and ± is the standard deviation over
seeds.

All networks have fewer channels than in their preset `small`, and learn from the same 1,336 patients. The 200 test
patients come from a phantom seed that was used for nothing else. *Vivim* has our detail branch (`model.details=8`),
which the published network lacks. Vivim without Mamba layers trains for the same number of steps as Vivim, and
therefore for less time. The U-Nets give the cross-entropy loss a weight of 0.2 instead of 1, because with the full
weight they marked no segment. The lower weight increases the area that they mark wrongly.
"""


def scores(folder: Path) -> dict[str, dict[str, float]]:
    """Read an evaluation: for every patient the Dice of segment and cavity, or the falsely marked share of the wall."""
    counts: dict[str, dict[str, dict[str, float]]] = {}
    with open(folder / "pixels.csv", newline="", encoding="utf-8") as file:
        for row in csv.DictReader(file):
            found = {name.removeprefix("pixels/"): float(row[name]) for name in row if name.startswith("pixels/")}
            counts.setdefault(row["case_id"], {})[row["true"]] = found
    result = {}
    for case, true in counts.items():
        of = {"cavity": dice(true, "lv")}
        if sum(true.get(STILL, {}).values()):
            of["segment"] = dice(true, STILL)
        else:
            of["false"] = 100 * sum(row[STILL] for row in true.values()) / sum(true[WALL].values())
        result[case] = of
    return result


def dice(true: Mapping[str, Mapping[str, float]], name: str) -> float:
    """Dice of a class from a patient's confusion: true class → predicted class → pixels."""
    marked, there = sum(row[name] for row in true.values()), sum(true[name].values())
    return 2 * true[name][name] / (marked + there)


def summary(seeds: Sequence[Mapping[str, Mapping[str, float]]], measure: str) -> str:
    """The mean over patients and seeds, its interval over patients, and the spread of the seeds."""
    by_patient = {
        case: [plain.mean(seed[case][measure] for seed in seeds)] for case in seeds[0] if measure in seeds[0][case]
    }
    found = mean_interval(by_patient)
    text = f"{found.value:.3f} ({found.low:.3f} to {found.high:.3f})"
    if len(seeds) > 1:
        means = [plain.mean(of[measure] for of in seed.values() if measure in of) for seed in seeds]
        text += f" ± {plain.stdev(means):.3f}"
    return text


def row_of(variant: str, runs: Sequence[Path], tested: Sequence[str]) -> list[str]:
    """Score the runs of a variant on new patients; return its row of the table."""
    found = []
    for run in runs:
        with contextlib.redirect_stdout(sys.stderr):  # its output is not part of the result
            out = run / "new-patients"
            if not (out / "summary.json").is_file():
                score_model(run, DATA, "all", out, tested)
        found.append(scores(out))
    taken = plain.mean(map(minutes, runs))
    return [variant, *(summary(found, name) for name in ("segment", "false", "cavity")), f"{taken:.1f}"]


def minutes(run: Path) -> float:
    """Estimate the training time from the last quarter of the steps; earlier ones may also draw the patients."""
    logged = map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
    steps = np.diff([0, *(line["seconds"] for line in logged if line["kind"] == "train")])
    return len(steps) * float(np.median(steps[3 * len(steps) // 4 :])) / 60


def draw(runs: Mapping[str, Path], config: SegmentPhantomConfig, path: Path, patients: int = 3) -> None:
    """Draw the segment as it is and as each network marks it, in the first patients who have one."""
    from matplotlib.figure import Figure

    cases = [case for number in range(config.cases) if (case := draw_case(config, number)).abnormal][:patients]
    words = [f"dataset.seed={config.seed}", f"dataset.cases={cases[-1].index + 1}", f"dataset.size={list(config.size)}"]
    marked = {}
    for name, run in runs.items():
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(sys.stderr):
            predict(run, DATA, Path(folder) / "masks", video=False, settings=words)
            marked[name] = [
                read_mask(next((Path(folder) / "masks").glob(f"{case.case_id}*/masks")), case.ed_frame)
                for case in cases
            ]
    figure = Figure(figsize=(2.1 * (len(runs) + 2), 2.2 * patients), layout="constrained")
    axes = figure.subplots(patients, len(runs) + 2, squeeze=False)
    for number, case in enumerate(cases):
        video, mask = render_case(case)
        moments = {"truth, end-systole": case.es_frame, "truth, end-diastole": case.ed_frame}
        shown = {name: (frame, mask[frame]) for name, frame in moments.items()}
        shown |= {name: (case.ed_frame, masks[number]) for name, masks in marked.items()}
        for axis, (name, (frame, classes)) in zip(axes[number], shown.items(), strict=True):
            axis.imshow(video[frame], "gray")
            for value, colour in ((CLASSES.index("lv"), "#4fc3f7"), (CLASSES.index(STILL), "#ff5252")):
                if (classes == value).any():
                    axis.contour(classes == value, [0.5], colors=colour, linewidths=1.2)
            axis.set_axis_off()
            if not number:
                axis.set_title(name.replace(", ", ",\n"), fontsize=8)
    figure.savefig(path, dpi=110)


def read_mask(folder: Path, frame: int) -> np.ndarray:
    """Read one of the masks that `predict` wrote, [H,W]."""
    from PIL import Image

    return np.asarray(Image.open(sorted(folder.iterdir())[frame]))


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="toy trainings, for the tests")
    parser.add_argument("--variants", help="only these, separated by semicolons")
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--out", type=Path, help="folder for the runs; if not given, a temporary one")
    parser.add_argument("--plot", type=Path, default=Path(__file__).parents[1] / "docs" / "images" / "segments.webp")
    arguments = parser.parse_args(words)
    wanted = (arguments.variants or ";".join(VARIANTS)).split(";")
    common, tested, last = ((), QUICK_TESTED, QUICK) if arguments.quick else (COMMON, TESTED, ())
    rows, first = [], {}
    with tempfile.TemporaryDirectory() as temporary:
        out = arguments.out or Path(temporary)
        for variant in wanted:
            model, *own = VARIANTS[variant]
            folder = out / variant.replace(",", "").replace(" ", "-")
            settings = [*common, *own, *last]
            runs = train_missing([model], DATA, arguments.seeds, settings, folder, plugins.registry(), say)
            rows.append(row_of(variant, runs, tested))
            first[variant] = runs[0]
        seed, cases, size = (json.loads(word.partition("=")[2]) for word in tested)
        draw(first, SegmentPhantomConfig(seed=seed, cases=cases, size=tuple(size)), arguments.plot)
    print(f"# The segment that stands still\n\n{machine(create_accelerator().device)} {datetime.date.today()}.\n")
    print(table(["network", "segment ↑", "false, % ↓", "cavity ↑", "minutes"], rows))
    print(NOTES)


if __name__ == "__main__":
    reuse_freed_memory()
    torch.set_num_threads(1)
    main()
