"""Train our models on real videos beside simple rivals, and write the results.

    python benchmarks/real_videos.py PATIENTS --out runs/videos --publish

PATIENTS holds the folders that `QUESTIONS` names. Every model runs for three minutes on one thread, and as the bare
command. All that takes several hours on two cores. ``--only``, ``--entrants`` and ``--budget`` divide the work:
finished runs are kept, and ``--publish`` replaces only the rows that ``--out`` has runs for.
"""

import argparse
import csv
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from measuring import RIVALS, measured, table

from medvid.evaluation.analysis.case_results import build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import read_finished
from medvid.formatting import format_with_interval

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "benchmarks" / "results" / "real-videos.md"
BUDGETS = ("short", "bare")
MINUTES, RIVAL_S, RESAMPLES = 3, 170, 500


@dataclass(frozen=True)
class Question:
    """A data set, and who is trained on it.

    Attributes:
        title: for the table.
        manifest: its path inside PATIENTS.
        held: the patients who are set aside; if it is empty, every fourth.
        metric: the column of the result.
        entrants: our models.
        rival: a script in ``rivals`` that takes a training folder, a test folder and seconds; then its other arguments.
        relabel: turns a cell of ``frame_labels`` into the labels that are trained on.
    """

    title: str
    manifest: str
    held: Sequence[str]
    metric: str
    entrants: Sequence[str] = ()
    rival: str = ""
    relabel: Callable[[str], str] = str


def keep_transitions(ranges: str) -> str:
    """Leave the time in which a person stands or lies unmarked."""
    return ";".join(part for part in ranges.split(";") if part.endswith(":transition"))


def mark_end_systole(table: str) -> str:
    """Mark the first frame of diastole, given the path of a table with each frame's phase in one heartbeat."""
    phases = [row["label"] for row in csv.DictReader(Path(table).read_text("utf-8").splitlines())]
    return next(f"{t}:end systole" for t, phase in enumerate(phases) if phase == "diastole" != phases[t - 1])


WALKERS = ("p04", "p14", "p18", "p23")
FALLS, HEARTS = ("adl-24", "adl-31", "fall-13"), ("p05", "p11", "p18", "p25", "p31")
VESSELS = ("g02", "g04", "g12", "g13", "g30", "g32", "g33", "g37")
QUESTIONS = {
    "dias": Question(
        "DIAS, Dice",
        "dias-angiography/manifest.csv",
        VESSELS,
        "dice",
        ("vivim", "medivista-sam", "unet"),
        "small_unet.py time",
    ),
    "backwards": Question(
        "KTH backwards, accuracy",
        "kth-backwards/manifest.csv",
        WALKERS,
        "accuracy",
        ("cnn-mamba", "two-stream"),
        "small_3d.py",
    ),
    "transitions": Question(
        "Falls, F1 of transitions",
        "fall-postures/manifest.csv",
        FALLS,
        "segmental-f1-foreground/25",
        ("cnn-mamba",),
        relabel=keep_transitions,
    ),
    "systole": Question(
        "End systole, F1 within one frame",
        "york-phases/manifest.csv",
        HEARTS,
        "instant-f1/one-frame",
        ("cnn-mamba",),
        relabel=mark_end_systole,
    ),
    "mouse": Question("Mouse, error in pixels ↓", "mouse-openfield/manifest.csv", (), "point-error", ("unet-points",)),
    "hinges": Question("CAMUS points, error in mm ↓", "camus-points/manifest.csv", (), "point-error", ("unet-points",)),
}


def write_data(question: Question, patients: Path, folder: Path) -> None:
    """Write a manifest with a test part into ``folder``, and one for each part into ``train`` and ``test``."""
    source = (patients / question.manifest).resolve()
    rows = list(csv.DictReader(source.read_text("utf-8").splitlines()))
    for part in ("train", "test"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    held = question.held or sorted({row["group_id"] for row in rows})[1::4]
    for row in rows:
        row["split"] = "test" if row["group_id"] in held else "train"
        row |= {key: str(source.parent / row[key]) for key in ("file", "mask", "points") if key in row}
        if row.get("frame_labels", "").endswith(".csv"):
            row["frame_labels"] = str(source.parent / row["frame_labels"])
        if "frame_labels" in row:
            row["frame_labels"] = question.relabel(row["frame_labels"])
    for part in ("train", "test", ""):
        with open(folder / part / "manifest.csv", "w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in rows if part in ("", row["split"]))])


def train(model: str, data: Path, budget: str, seed: int, folder: Path) -> None:
    """Train with an empty cache, so that encoding and preparing count, and store what the run has cost."""
    shutil.rmtree(folder, ignore_errors=True)
    command = (sys.executable, "-m", "medvid", "--model", model, "--data", data / "manifest.csv", "--yes")
    settings = (f"seed={seed}", f"cache={folder / 'cache'}", *[f"train.minutes={MINUTES}"] * (budget == "short"))
    threads = ("env", "OMP_NUM_THREADS=1") if budget == "short" else ()
    cost = measured(*threads, *command, *settings, "--out", folder / "run")
    shutil.rmtree(folder / "cache", ignore_errors=True)
    (folder / "cost.json").write_text(json.dumps(cost))


def run_question(key: str, arguments: argparse.Namespace, budget: str, seed: int) -> None:
    question, data = QUESTIONS[key], arguments.out / key / "data"
    if not (data / "manifest.csv").is_file():
        write_data(question, arguments.patients, data)
    for entrant in question.entrants:
        folder = arguments.out / key / f"{entrant}-{budget}-{seed}"
        if not (folder / "cost.json").is_file() and re.search(arguments.entrants, entrant):
            train(entrant, data, budget, seed, folder)
    result = arguments.out / key / "rival.txt"
    if question.rival and budget == "short" and not result.is_file() and re.search(arguments.entrants, question.rival):
        script, *more = question.rival.split()
        command = [sys.executable, RIVALS / script, data / "train", data / "test", str(RIVAL_S), *more]
        result.write_bytes(subprocess.check_output(command, env={**os.environ, "OMP_NUM_THREADS": "1"}))


def list_rows(out: Path, key: str, budget: str) -> Iterator[list[str]]:
    """Yield the score and the cost of each entrant that has finished runs."""
    question = QUESTIONS[key]
    for entrant in question.entrants:
        if not (files := sorted((out / key).glob(f"{entrant}-{budget}-*/cost.json"))):
            continue
        runs = [read_finished(file.with_name("run")) for file in files]
        metrics = [each for each in build_common_metrics(runs) if each.name == question.metric.split("/")[0]]
        scores = ModelScores(collect_case_results(runs, metrics), metrics, runs[0].record["metrics"], RESAMPLES)
        value = scores.estimate_values()[question.metric]
        cpu_s = statistics.fmean(json.loads(file.read_text())["cpu_s"] for file in files)
        yield [entrant, str(len(runs)), format_with_interval(value.value, value.low, value.high), f"{cpu_s / 60:.1f}"]
    if budget == "short" and (result := out / key / "rival.txt").is_file():
        yield [f"`{question.rival}`", "1", re.findall(r"\d\.\d+", result.read_text())[0], f"{RIVAL_S / 60:.1f}"]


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
    """Yield the page, name and text of the table for each budget."""
    for budget in BUDGETS:
        rows = merge_rows(out, budget, split_page(PAGE, budget)[1])
        yield PAGE, budget, table(["question", "model", "seeds", "score ↑", "CPU minutes"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="+", choices=QUESTIONS, default=list(QUESTIONS))
    parser.add_argument("--budget", nargs="+", choices=BUDGETS, default=list(BUDGETS))
    parser.add_argument("--entrants", metavar="PATTERN", default="", help="only those whose names match")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--table", action="store_true", help="train nothing; show the runs that are finished")
    parser.add_argument("--publish", action="store_true", help="write the tables into the results page")
    arguments = parser.parse_args()
    for budget in () if arguments.table else arguments.budget:
        for seed in range(arguments.seeds):
            for key in arguments.only:
                run_question(key, arguments, budget, seed)
    for page, name, text in format_tables(arguments.out):
        print(text, end="\n\n")
        if arguments.publish:
            publish(page, name, text)


if __name__ == "__main__":
    main()
