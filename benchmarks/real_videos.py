"""Train the four systems on real videos beside their twins and simple rivals, and write the results.

    python benchmarks/real_videos.py PATIENTS --out runs/videos --publish

PATIENTS holds the folders that `QUESTIONS` names, each with a ``manifest.csv``, and the rivals' scripts. Each question
has patients who are set aside as its test cases. Every entrant runs with three CPU minutes on one thread, for three
seeds, and once as the bare command. All that takes about ten hours on two cores. ``--only``, ``--entrants`` and
``--budget`` divide the work: finished runs are kept, and ``--publish`` replaces only the rows that ``--out`` has runs
for. A twin's difference needs both runs in one ``--out``.

``--only camus``, ``sunnybrook`` and ``lung`` call the scripts of those data, whose tables have pages of their own.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import av
import numpy as np
from measuring import table
from PIL import Image
from real_patients import measured
from scipy import ndimage

from medvid import open_dataset
from medvid_core.data import read_case_masks, read_images
from medvid_standard.analysis.contrast import cases_of, common_metrics, differences_of, values_of
from medvid_standard.analysis.finished import FinishedRun, read_finished
from medvid_standard.render.text import in_brackets

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"
PAGE = RESULTS / "real-videos.md"
SEEDS = {"short": 3, "bare": 1}
MINUTES, RIVAL_S, RESAMPLES = 3, 170, 500
NOISE, PAN = 5.0, 20.0
"""The standard deviation of the added noise in grey levels, and the pixels that the camera swings to each side."""


@dataclass(frozen=True)
class Question:
    """A data set, and who is trained on it.

    Attributes:
        title: for the table.
        manifest: its path inside PATIENTS; empty for a phantom.
        held: the patients who are set aside.
        metric: the column of the result.
        entrants: name → model and settings. A name with a comma is a twin of the entrant before it.
        rival: a script in PATIENTS that takes a training folder, a test folder and seconds; then its other arguments.
        change: ``noise`` or ``pan``, applied to all videos.
    """

    title: str
    manifest: str
    held: Sequence[str]
    metric: str
    entrants: Mapping[str, Sequence[str]] = field(default_factory=dict)
    rival: str = ""
    change: str = ""


WALKERS = ("p04", "p14", "p18", "p23")
VESSELS = ("g02", "g04", "g12", "g13", "g30", "g32", "g33", "g37")
MAMBA = {"cnn-mamba": ("cnn-mamba",)}
WITH_TWIN = {**MAMBA, "cnn-mamba, without Mamba": ("cnn-mamba", "preset=auto", "model.layers=0")}
TWO_STREAM = {"two-stream": ("two-stream",)}
SEGMENTERS = {
    "vivim": ("vivim",),
    "vivim, without temporal layers": (
        "vivim",
        "preset=auto",
        "model.mamba_depths=[0,0,0,0]",
        "model.clip_maximum=false",
        "model.clip_statistics=false",
    ),
    "medivista-sam": ("medivista-sam",),
}
VIVIMS = {name: words for name, words in SEGMENTERS.items() if name.startswith("vivim")}
ON_SPARSE = {
    name: (*words, "dataset.mask_sparse=true", "dataset.classes=[background,lv,myo]") for name, words in VIVIMS.items()
}
ON_SEGMENTS = {name: (*words, "dataset.classes=[background,lv,myocardium,akinetic]") for name, words in VIVIMS.items()}
BACKWARDS, STEP_BACK = "kth-backwards/manifest.csv", "kth-step-back/manifest.csv"

QUESTIONS = {
    "dias": Question("DIAS, Dice", "dias-angiography/manifest.csv", VESSELS, "dice", SEGMENTERS, "small_unet.py time"),
    "backwards": Question(
        "KTH backwards, accuracy", BACKWARDS, WALKERS, "accuracy", WITH_TWIN | TWO_STREAM, "small_3d.py"
    ),
    "noise": Question(
        "KTH backwards with noise, accuracy", BACKWARDS, WALKERS, "accuracy", MAMBA | TWO_STREAM, change="noise"
    ),
    "pan": Question(
        "KTH backwards with noise and a panning camera, accuracy",
        BACKWARDS,
        WALKERS,
        "accuracy",
        MAMBA | TWO_STREAM,
        change="pan",
    ),
    "step-back": Question("KTH step back, F1 of backward frames", STEP_BACK, WALKERS, "frame-f1/backward", WITH_TWIN),
    "anomaly": Question(
        "KTH step back as an anomaly, frame AUROC", "kth-step-back/anomaly.csv", WALKERS, "anomaly-auroc", MAMBA
    ),
    "between": Question("echo phantom with two labelled frames, Dice", "", (), "dice", ON_SPARSE),
    "ends": Question("echo phantom with two-frame videos, Dice", "", (), "dice", ON_SPARSE),
    "segments": Question("segment phantom with blank frames, Dice of the wall", "", (), "dice/myocardium", ON_SEGMENTS),
}

OTHER_SCRIPTS = {
    "camus": ("real_patients.py", "camus-ends", "--hold", "70", "--seeds", "1", "--models", "vivim,medivista-sam"),
    "sunnybrook": ("real_patients.py", "sunnybrook-ends", "--hold", "8", "--seeds", "1", "dataset.classes=[lv]"),
    "lung": ("lung_ultrasound.py", "lung-ultrasound", "--seeds", "101"),
}
OTHER_PAGES = {"camus": "real-patients.md", "sunnybrook": "real-patients.md", "lung": "lung-ultrasound.md"}


def write_changed_video(source: Path, target: Path, pans: bool, random: np.random.Generator) -> None:
    """Add noise to a grey video, swing the camera if asked to, and encode it again."""
    rate, phase = random.uniform(0.02, 0.07), random.uniform(0, 2 * np.pi)
    with av.open(str(source)) as reading, av.open(str(target), "w") as writing:
        size = {"width": reading.streams.video[0].width, "height": reading.streams.video[0].height}
        stream = writing.add_stream(
            "libx264", rate=reading.streams.video[0].average_rate, options={"crf": "23"}, **size
        )
        for number, frame in enumerate(reading.decode(video=0)):
            pixels = frame.to_ndarray(format="gray").astype(np.float32)
            if pans:
                shift = PAN * np.array([np.sin(2 * phase + number / 11) / 5, np.sin(phase + rate * number)])
                pixels = ndimage.shift(pixels, shift, order=1, mode="reflect")
            noisy = np.clip(pixels + random.normal(0, NOISE, pixels.shape), 0, 255).astype(np.uint8)
            writing.mux(stream.encode(av.VideoFrame.from_ndarray(noisy, format="gray")))
        writing.mux(stream.encode())


def write_data(question: Question, patients: Path, folder: Path) -> None:
    """Write a manifest with a test part into ``folder``, and one for each part into ``train`` and ``test``."""
    source, random = (patients / question.manifest).resolve(), np.random.default_rng(0)
    rows = list(csv.DictReader(source.read_text("utf-8").splitlines()))
    for part in ("train", "test"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    for row in rows:
        row["split"] = "test" if row["group_id"] in question.held else "train"
        row |= {key: str(source.parent / row[key]) for key in ("file", "mask") if key in row}
        if question.change:
            video = (folder / Path(row["file"]).name).resolve()
            write_changed_video(Path(row["file"]), video, question.change == "pan", random)
            row["file"] = str(video)
    for part in ("train", "test", ""):
        with open(folder / part / "manifest.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in rows if part in ("", row["split"]))])


def write_phantom(key: str, folder: Path) -> None:
    """Write the hearts of a question.

    ``segments`` has masks for all frames. The others have them at the largest and smallest cavity, and their test
    hearts in between. The training videos of ``ends`` consist of only the two labelled frames.
    """
    lines = ["file,mask,split"]
    for number, case in enumerate(
        open_dataset("segment-phantom" if key == "segments" else "echo-phantom", cases=60).cases
    ):
        frames, is_test = range(case.frames), number % 3 == 0
        images = read_images(case.streams["video"], frames)
        masks = read_case_masks(case, frames, images.shape[1:3])[0]
        cavity = (masks == 1).sum((1, 2))
        ends = sorted((cavity.argmax(), cavity.argmin()))
        shown = ends if key == "ends" and not is_test else frames
        labelled = frames if key == "segments" else range(ends[0] + 1, ends[1]) if is_test else ends
        for kind, pictures, chosen in (("frames", images, shown), ("masks", masks, labelled)):
            (folder / kind / str(number)).mkdir(parents=True, exist_ok=True)
            for frame in chosen:
                Image.fromarray(pictures[frame]).save(folder / kind / str(number) / f"{frame:02}.png")
        lines.append(f"frames/{number},masks/{number},{'test' if is_test else 'train'}")
    (folder / "manifest.csv").write_text("\n".join(lines), "utf-8")


def folder_of(out: Path, key: str, entrant: str, budget: str, seed: int) -> Path:
    return out / key / f"{re.sub('[, ]+', '-', entrant)}-{budget}-{seed}"


def train(words: Sequence[str], data: Path, budget: str, seed: int, folder: Path) -> None:
    """Train with an empty cache, so that encoding and preparing count, and store what the run has cost."""
    shutil.rmtree(folder, ignore_errors=True)
    command = (sys.executable, "-m", "medvid", "--model", *words, "--data", data / "manifest.csv", "--yes")
    settings = (f"seed={seed}", f"cache={folder / 'cache'}", *[f"train.minutes={MINUTES}"] * (budget == "short"))
    threads = ("env", "OMP_NUM_THREADS=1") if budget == "short" else ()
    cost = measured(*threads, *command, *settings, "--out", folder / "run")
    shutil.rmtree(folder / "cache", ignore_errors=True)
    (folder / "cost.json").write_text(json.dumps(cost))


def run_question(key: str, arguments: argparse.Namespace, budget: str, seed: int) -> None:
    question, data = QUESTIONS[key], arguments.out / key / "data"
    if not (data / "manifest.csv").is_file():
        if question.manifest:
            write_data(question, arguments.patients, data)
        else:
            write_phantom(key, data)
    for entrant, words in question.entrants.items():
        folder = folder_of(arguments.out, key, entrant, budget, seed)
        if not (folder / "cost.json").is_file() and re.search(arguments.entrants, entrant):
            train(words, data, budget, seed, folder)
    result = arguments.out / key / "rival.txt"
    if question.rival and budget == "short" and not result.is_file() and re.search(arguments.entrants, question.rival):
        script, *more = question.rival.split()
        command = [sys.executable, arguments.patients / script, data / "train", data / "test", str(RIVAL_S), *more]
        result.write_bytes(subprocess.check_output(command, env={**os.environ, "OMP_NUM_THREADS": "1"}))


def read_runs(out: Path, key: str, entrant: str, budget: str) -> tuple[list[FinishedRun], list[dict[str, float]]]:
    """Return the finished runs of an entrant, and their costs."""
    folders = [folder_of(out, key, entrant, budget, seed) for seed in range(SEEDS[budget])]
    folders = [folder for folder in folders if (folder / "cost.json").is_file()]
    return [read_finished(each / "run") for each in folders], [
        json.loads((each / "cost.json").read_text()) for each in folders
    ]


def list_rows(out: Path, key: str, budget: str) -> Iterator[list[str]]:
    """Yield the entrants of a question that have runs, each with its score and its difference from its twin."""
    question, before = QUESTIONS[key], None
    for entrant in question.entrants:
        runs, costs = read_runs(out, key, entrant, budget)
        if not runs:
            before = None
            continue
        metrics = [each for each in common_metrics(runs) if each.name == question.metric.split("/")[0]]
        cases, better = cases_of(runs, metrics), runs[0].record["metrics"]
        value, behind = values_of(cases, metrics, better, RESAMPLES)[question.metric], ""
        if "," in entrant and before:
            gap = differences_of(before, cases, metrics, better, RESAMPLES)[question.metric]
            behind = in_brackets(gap.difference, gap.low, gap.high)
        cpu = f"{statistics.fmean(cost['cpu_s'] for cost in costs) / 60:.1f}"
        score, peak = in_brackets(value.value, value.low, value.high), max(cost["peak_gib"] for cost in costs)
        yield [entrant, str(len(runs)), score, behind, cpu, f"{peak:.1f}"]
        before = cases
    if budget == "short" and (result := out / key / "rival.txt").is_file():
        yield [f"`{question.rival}`", "1", re.findall(r"\d\.\d+", result.read_text())[0], "", "", ""]


def split_page(page: Path, name: str) -> tuple[str, str, str]:
    """Return the text of a page before, between and after the markers of one of this script's tables."""
    begin, end = f"<!-- real_videos.py: {name} -->\n\n", f"\n\n<!-- end of {name} -->"
    before, rest = page.read_text("utf-8").split(begin)
    between, after = rest.split(end)
    return before + begin, between, end + after


def publish(page: Path, name: str, text: str) -> None:
    before, _, after = split_page(page, name)
    page.write_text(before + text.strip() + after, "utf-8")


def merge_rows(out: Path, budget: str, published: str) -> list[list[str]]:
    """Return the rows of the runs in ``out``, and those of a published table that they do not replace."""
    old = [[cell.strip() for cell in line.split("|")[1:-1]] for line in published.splitlines()[2:]]
    new = [[question.title, *row] for key, question in QUESTIONS.items() for row in list_rows(out, key, budget)]
    rows = {(row[0], row[1]): row for row in (*old, *new)}
    order = [(each.title, name) for each in QUESTIONS.values() for name in (*each.entrants, f"`{each.rival}`")]
    return [rows[place] for place in order if place in rows]


def format_tables(out: Path) -> Iterator[tuple[Path, str, str]]:
    """Yield the page, name and text of each table: one for each budget, and the README's."""
    headline: dict[tuple[str, str], dict[str, str]] = {}
    plain = {question.title for question in QUESTIONS.values() if question.manifest and not question.change}
    for budget in SEEDS:
        rows = merge_rows(out, budget, split_page(PAGE, budget)[1])
        head = ["question", "model", "seeds", "score ↑", "behind the full model by", "CPU minutes", "peak GiB"]
        yield PAGE, budget, table(head, rows) if rows else "None of these runs has been measured."
        for title, entrant, _, score, *_ in rows:
            if title in plain and "," not in entrant:
                headline.setdefault((title, entrant), {})[budget] = score.split()[0]
    titles = [question.title for question in QUESTIONS.values()]
    columns = {"short": "three CPU minutes ↑", "bare": "bare command ↑"}
    budgets = [budget for budget in columns if any(budget in scores for scores in headline.values())]
    rows = [[*names, *(scores.get(budget, "") for budget in budgets)] for names, scores in headline.items()]
    rows.sort(key=lambda row: titles.index(row[0]))
    yield ROOT / "README.md", "headline", table(["question", "model", *map(columns.get, budgets)], rows)


def run_other_script(key: str, arguments: argparse.Namespace) -> None:
    script, data, *words = OTHER_SCRIPTS[key]
    command = [sys.executable, Path(__file__).with_name(script), arguments.patients / data, *words]
    tables = subprocess.check_output([*command, "--out", arguments.out / key], encoding="utf-8")
    print(tables)
    if arguments.publish:
        publish(RESULTS / OTHER_PAGES[key], key, tables)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="+", choices=[*QUESTIONS, *OTHER_SCRIPTS], default=[*QUESTIONS, *OTHER_SCRIPTS])
    parser.add_argument("--budget", nargs="+", choices=SEEDS, default=list(SEEDS))
    parser.add_argument("--entrants", metavar="PATTERN", default="", help="only those whose names match")
    parser.add_argument("--seeds", type=int, default=max(SEEDS.values()), help="at most this many")
    parser.add_argument("--table", action="store_true", help="train nothing; show the runs that are finished")
    parser.add_argument("--publish", action="store_true", help="write the tables into the results pages and the README")
    arguments = parser.parse_args()
    for budget in () if arguments.table else arguments.budget:
        for seed in range(min(arguments.seeds, SEEDS[budget])):
            for key in arguments.only:
                if key in QUESTIONS:
                    run_question(key, arguments, budget, seed)
                elif budget == "bare":
                    run_other_script(key, arguments)
    for page, name, text in format_tables(arguments.out):
        print(text, end="\n\n")
        if arguments.publish:
            publish(page, name, text)


if __name__ == "__main__":
    main()
