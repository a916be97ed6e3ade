"""Write the answers of a run, an evaluation or predictions as a table that CardioBench can score."""

import argparse
import re
import statistics
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.formatting import counted, printable
from medvid_clinic.cardiobench.formats import FINDINGS, SETS, VIEW, Format
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.io.tables import write_rows
from medvid_core.remarks import Note
from medvid_standard.datasets import read_table
from medvid_standard.tables import read_lines

if TYPE_CHECKING:
    from medvid_clinic.cardiobench.answers import Answers, Results

Rows = list[dict[str, Any]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``cardiobench``."""
    parser.add_argument("results", metavar="RESULTS", type=Path, help="the folder of a run, of evaluate or of predict")
    parser.add_argument("task", metavar="SET/TASK", help="such as EchoNet-Dynamic/EF, EchoNet-LVH/IVSd or TMED2/view")
    parser.add_argument(
        "--out",
        metavar="DIR",
        type=Path,
        default=Path("cardiobench"),
        help="the table is written to DIR/SET/TASK/NAME.csv (default: cardiobench)",
    )
    parser.add_argument(
        "--name", default="medvid", help="the name of the model: letters, digits and - (default: medvid)"
    )
    parser.add_argument(
        "--column",
        action="append",
        default=[],
        help="the column with the prediction, such as p/label/severe; repeat the option to add up classes",
    )
    parser.add_argument(
        "--threshold", metavar="P", type=float, help="the threshold for findings (default: the one from calibrate)"
    )
    parser.add_argument(
        "--truth", metavar="CSV", type=Path, help="CardioBench's ground-truth table, to check the row names"
    )


def run(arguments: argparse.Namespace) -> None:
    """Run ``cardiobench``."""
    from medvid_clinic.cardiobench import answers

    dataset, task = _task(arguments)
    form = SETS[dataset][task]
    results = answers.read_results(arguments.results, form.of_studies)
    if task == VIEW:
        found = answers.views(results, arguments.column)
    elif task in FINDINGS:
        found = answers.decisions(results, task, arguments.column, arguments.threshold)
    else:
        found = answers.numbers(results, task, arguments.column)
    rows = _rows(found, form, results)
    results.notes.extend(_coverage(rows, form, arguments.truth))
    files: dict[Path, Rows] = {}
    for row in rows:
        name = f"{arguments.name}_{row.pop(VIEW).lower()}" if form.by_view else arguments.name
        files.setdefault(arguments.out / dataset / task / f"{name}.csv", []).append(row)
    if taken := next((path for path in files if path.exists()), None):
        raise DataError(f"{taken} exists already. Choose another --name or --out.")
    if dataset == "EchoNet-Dynamic":
        files |= _file_list(results, arguments.truth, arguments.out / dataset / "FileList.csv")
    for path, table in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        write_rows(path, table)
        print(printable(f"wrote    {path}: {counted(len(table), 'row')}"))
    for note in (*results.record.get("notes", ()), *results.notes):
        print(printable(f"note     {note}"))


def _task(arguments: argparse.Namespace) -> tuple[str, str]:
    """Check the arguments, and return data set and task as CardioBench spells them."""
    known = {f"{dataset}/{task}".lower(): (dataset, task) for dataset, tasks in SETS.items() for task in tasks}
    if arguments.task.lower() not in known:
        raise ConfigError(f"CardioBench has no {arguments.task}. It has: {', '.join(map('/'.join, known.values()))}.")
    dataset, task = known[arguments.task.lower()]
    if not re.fullmatch(r"[A-Za-z0-9-]+", arguments.name) or re.search("a[234]c", arguments.name.lower()):
        raise ConfigError(
            f"--name {arguments.name}: CardioBench ignores or misreads files with an underscore or a view in their "
            "name. Use letters, digits and -, such as my-model."
        )
    if arguments.threshold is not None and not (task in FINDINGS and 0 <= arguments.threshold <= 1):
        raise ConfigError(f"--threshold is a probability from 0 to 1, for the tasks {', '.join(FINDINGS)}.")
    return dataset, task


def _rows(answers: Answers, form: Format, results: Results) -> Rows:
    """Return one row per key and view; a number that belongs to a patient is the mean over the patient's videos."""
    if not answers:
        raise DataError(f"No case of {results.folder} has a number for this task. Name another --column.")
    cases: dict[tuple[str, str], list[str]] = {}
    for name in answers:
        cases.setdefault((form.key_of(name), form.view_of(name)), []).append(name)
    rows = []
    for (key, view), names in sorted(cases.items()):
        cells = answers[names[0]]
        if len(names) > 1:
            if not form.of_studies or len(cells) > 1:
                pool = "Give them one study_id, and set study.pool=mean" if form.of_studies else "Keep one of them"
                raise DataError(f"{few(names)} have the same {form.key}, {key}, which takes one answer. {pool}.")
            cells = {column: statistics.fmean(answers[name][column] for name in names) for column in cells}
        rows.append({form.key: key, **cells, **({VIEW: view} if view else {})})
    if len(rows) < len(answers):
        results.notes.append("the answer for a patient is the mean over the patient's videos")
    return rows


def _coverage(rows: Rows, form: Format, truth: Path | None) -> Iterator[str]:
    """Say how many rows will be scored: CardioBench drops those that are missing without a word."""
    if form.rows and len(rows) != form.rows:
        yield f"CardioBench tests {form.rows} rows, not {len(rows)}. It skips missing ones: report how many it scored"
    if truth is None:
        return
    column = form.key.lower()
    notes: list[Note] = []
    table = read_table(truth, (column,), notes=notes)
    yield from map(str, notes)
    known = {row[column] for _, row in table if row.get("split", "test").lower() in ("test", "0")}
    keys = {row[form.key] for row in rows}
    if not keys & known:
        raise DataError(
            f"No {form.key} ({few(sorted(keys), 2)}) is among the test rows of {truth} ({few(sorted(known), 2)}). "
            "Score the test cases, with these names as case_id."
        )
    missing = f"; missing: {few(sorted(known - keys))}" if known - keys else ""
    yield f"{len(keys & known)} of the {len(known)} test keys of {truth.name} have an answer{missing}"


def _file_list(results: Results, truth: Path | None, copy: Path) -> Mapping[Path, Rows]:
    """Return EchoNet-Dynamic's table with ``test`` for ``TEST``, unless it is there already or cannot be found."""
    root = results.record.get("dataset", {}).get("root")
    table = truth or (Path(root) / copy.name if root else None)
    why = "CardioBench finds no test rows unless the Split of FileList.csv is in lower case"
    if copy.exists() or table is None or not table.is_file():
        results.notes.append(why if copy.exists() else f"{why}: --truth FileList.csv writes such a copy")
        return {}
    results.notes.append(f"{why}: give it {copy}")
    header, *lines = (cells for _, cells in read_lines(table, {}, []))
    return {copy: [{k: v.lower() if k == "Split" else v for k, v in zip(header, line, strict=False)} for line in lines]}
