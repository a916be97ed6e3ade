"""How long do users wait for each feature, beside a plain job that does only what cannot be avoided?

    python benchmarks/waiting.py measure PATIENTS WORK RESULTS ['predict.vivim.*' ...]
    python benchmarks/waiting.py show RESULTS [LATER_RESULTS]
    python benchmarks/waiting.py list

A row is named FEATURE.SYSTEM.SIZE.WAY. The sizes `cases`, `frames` and `pixels` have ten times as many of these as
`usual`. The way `command` is a whole process, beside the plain job with its imports. The way `python` is one call in a
session that has predicted before, beside the plain job without its imports. Times are CPU seconds on one thread,
children included. Each row starts with an empty cache, but with compiled kernels and downloaded weights.

Whichever medvid Python finds is measured. Inputs and briefly trained models are kept in WORK, so that two versions can
share them. Finished rows are kept in RESULTS: repeat the command to resume.
"""

import argparse
import json
import os
import shutil
import sys
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from measuring import ONE_THREAD, measure_in_child, measured, say, table
from waits.rows import FEATURES, GROWTHS, SYSTEMS, Row, list_rows

SCRIPTS = Path(__file__).resolve().with_name("waits")
MEDVID = (sys.executable, "-m", "medvid")

SCORE_LEARNT = "split.keep_shared=true"
"""The larger inputs show the patients whom the model has learnt, and the plain job scores them too."""

type Result = dict[str, float]


def list_settings(system: str) -> list[str]:
    """Return the settings of a short training whose plan does not depend on the machine's speed."""
    return [f"train.minutes={SYSTEMS[system].minutes}", "train.measure=false"]


@dataclass(frozen=True)
class Store:
    """The inputs and the models. Each is made when it is first needed."""

    patients: Path
    folder: Path

    def prepare_input(self, kind: str, size: str) -> Path:
        target = self.folder / "inputs" / f"{kind}-{size}"
        if not target.exists():
            partial = target.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            measured(sys.executable, SCRIPTS / "inputs.py", self.patients, kind, size, partial)
            partial.rename(target)
        return target

    def prepare_model(self, system: str) -> Path:
        target = self.folder / "models" / system
        if not target.exists():
            partial = target.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            data = self.prepare_input(SYSTEMS[system].data, "usual")
            measured(*MEDVID, "--model", system, "--data", data, "--yes", "--out", partial, *list_settings(system))
            partial.rename(target)
        return target


def build_command(row: Row, run: Path, source: Path, out: Path) -> list[object]:
    """Return the words of the process that a user would start."""
    training = ["--model", row.system, "--data", source, "--yes", "--out", out, *list_settings(row.system)]
    commands = {
        "help": [*MEDVID, "--help"],
        "load": [sys.executable, "-c", "import medvid, sys; medvid.Predictor.load(sys.argv[1])", run],
        "check": [*MEDVID, "data", "check", source, "--out", out],
        "train": [*MEDVID, "train", *training],
        "evaluate": [*MEDVID, "evaluate", run, "--data", source, "--split", "all", "--out", out, SCORE_LEARNT],
        "predict": [*MEDVID, "predict", run, source, "--out", out],
        "report": [*MEDVID, "report", run],
        "cv": [*MEDVID, "cv", "--folds", 2, *training],
        "compare": [*MEDVID, "compare", f"first={run}", f"second={run.with_name('copy')}", "--out", out],
        "export": [*MEDVID, "export", run, "--out", out],
        "stream": [*MEDVID, "stream", run, source / "new0.mp4", "--out", out],
        "serve": [sys.executable, SCRIPTS / "client.py", run, source / "new0.mp4"],
        "annotate": [*MEDVID, "annotate", source, "--model", run, "--out", out],
    }
    return commands[row.feature]


def time_plain_job(row: Row, run: Path, source: Path, out: Path) -> float:
    feature = FEATURES[row.feature]
    times = {"work_s": 0.0}
    if feature.plain_job:
        times = measure_in_child(str(SCRIPTS / "plain_jobs.py"), feature.plain_job, str(run), str(source), str(out))
    if feature.imports:
        times["start_s"] = measured(sys.executable, "-c", f"import {feature.imports}")["cpu_s"]
    return times["work_s"] + (times["start_s"] if row.way == "command" else 0)


def measure_row(row: Row, store: Store, scratch: Path) -> Result:
    """Run a feature and its plain job. What they write stays in ``scratch`` until the next row."""
    source = store.prepare_input(*row.input)
    model = store.prepare_model(row.system)
    shutil.rmtree(scratch, ignore_errors=True)
    run = shutil.copytree(model, scratch / "run")  # some commands write into the run
    if row.feature == "compare":
        shutil.copytree(model, scratch / "copy")
    out = scratch / "out"
    if row.way == "command":
        cost = measured(*build_command(row, run, source, out))
    else:
        short_video = store.prepare_input(SYSTEMS[row.system].videos, "short")
        words = [row.feature, row.system, run, short_video, source, out, *list_settings(row.system)]
        cost = measured(sys.executable, SCRIPTS / "calls.py", *words)
        cost |= json.loads(out.with_suffix(".json").read_text("utf-8"))
    trained = out if row.feature in ("train", "cv") else run
    plain_s = time_plain_job(row, trained, source, scratch / "plain")
    return {"cpu_s": cost["cpu_s"], "plain_s": plain_s, "peak_gib": cost["peak_gib"]}


def measure_rows(rows: list[Row], store: Store, results: Path) -> list[str]:
    """Measure the rows that have no result yet, and return the names of those that failed."""
    scratch = results / "last"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    for variable, folder in (("NUMBA_CACHE_DIR", ""), ("TORCH_HOME", "torch"), ("HF_HOME", "huggingface")):
        os.environ.setdefault(variable, str(cache / folder))
    os.environ.update(ONE_THREAD, XDG_CACHE_HOME=str(scratch / "cache"), PYTHONSAFEPATH="1")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # users do not compile the modules at every start
    failed = []
    for row in rows:
        file = results / f"{row.name}.json"
        if file.exists():
            continue
        try:
            file.write_text(json.dumps(measure_row(row, store, scratch)), "utf-8")
        except SystemExit as error:
            say(f"{row.name}: {error}")
            failed.append(row.name)
    return failed


def read_results(folder: Path) -> dict[str, Result]:
    return {file.stem: json.loads(file.read_text("utf-8")) for file in folder.glob("*.json")}


def format_cells(result: Result | None) -> list[str]:
    if result is None:
        return ["-"] * 4
    ratio = result["cpu_s"] / result["plain_s"]
    return [f"{result['cpu_s']:.2f}", f"{result['plain_s']:.2f}", f"{ratio:.1f}", f"{result['peak_gib']:.2f}"]


def format_results(folders: list[Path]) -> str:
    """Return a table with the folders side by side, the growth of memory, and the plain jobs."""
    results = {folder: read_results(folder) for folder in folders}
    rows = [row for row in list_rows() if any(row.name in found for found in results.values())]
    head = [cell for folder in folders for cell in (f"{folder.name}, s", "plain, s", "ratio", "peak GiB")]
    lines = [
        [row.name, *(cell for found in results.values() for cell in format_cells(found.get(row.name)))] for row in rows
    ]
    parts = [table(["row", *head], lines), ""]
    for folder, found in results.items():
        for condition, (*sizes, frames) in GROWTHS.items():
            short, long = (found.get(Row("predict", "cnn-mamba", size, "command").name) for size in sizes)
            if short and long:
                growth_kb = (long["peak_gib"] - short["peak_gib"]) * 2**30 / 1000 / frames
                parts.append(f"- {folder.name}: memory for phases grows by {growth_kb:.1f} kB a frame {condition}.")
    for feature in dict.fromkeys(row.feature for row in rows):
        parts.append(f"- The plain job of `{feature}` {FEATURES[feature].description}.")
    return "\n".join(parts)


def main(words: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    actions = parser.add_subparsers(dest="action", required=True)
    measure = actions.add_parser("measure", help="measure rows, and print all results so far")
    for name in ("patients", "work", "results"):
        measure.add_argument(name, type=lambda text: Path(text).resolve())
    measure.add_argument("rows", nargs="*", default=["*"], help="names, which may hold wildcards (default: all)")
    actions.add_parser("show", help="print results side by side").add_argument("results", type=Path, nargs="+")
    actions.add_parser("list", help="print the names of all rows")
    arguments = parser.parse_args(words)
    if arguments.action == "list":
        print("\n".join(row.name for row in list_rows()))
    elif arguments.action == "show":
        print(format_results(arguments.results))
    else:
        rows = []
        for pattern in arguments.rows:
            matching = [row for row in list_rows() if fnmatchcase(row.name, pattern)]
            rows += matching or parser.error(f"No row is named {pattern}. The action `list` prints the names.")
        failed = measure_rows(rows, Store(arguments.patients, arguments.work), arguments.results)
        print(format_results([arguments.results]))
        if failed:
            sys.exit(f"These rows failed: {', '.join(failed)}.")


if __name__ == "__main__":
    main()
