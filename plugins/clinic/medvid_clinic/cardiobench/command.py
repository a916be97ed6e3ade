"""Write the predictions of a run, of evaluate or of predict as a table that CardioBench can score."""

import argparse
import re
import statistics
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.formatting import counted, escape_control_characters
from medvid_clinic.cardiobench.formats import FINDINGS, TABLE_FORMATS, VIEW, TableFormat
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.tables import write_rows
from medvid_core.remarks import Note
from medvid_standard.datasets import read_table
from medvid_standard.tables import read_lines

if TYPE_CHECKING:
    from medvid_clinic.cardiobench.predictions import Predictions, ResultTable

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
    from medvid_clinic.cardiobench.predictions import (
        get_binary_predictions,
        get_numeric_predictions,
        get_view_predictions,
        read_results,
    )

    dataset, task = _parse_task(arguments)
    table_format = TABLE_FORMATS[dataset][task]
    results = read_results(arguments.results, table_format.is_per_study)
    if task == VIEW:
        predictions = get_view_predictions(results, arguments.column)
    elif task in FINDINGS:
        predictions = get_binary_predictions(results, task, arguments.column, arguments.threshold)
    else:
        predictions = get_numeric_predictions(results, task, arguments.column)
    rows = _build_rows(predictions, table_format, results)
    results.notes.extend(_describe_coverage(rows, table_format, arguments.truth))
    files: dict[Path, Rows] = {}
    for row in rows:
        name = f"{arguments.name}_{row.pop(VIEW).lower()}" if table_format.has_file_per_view else arguments.name
        files.setdefault(arguments.out / dataset / task / f"{name}.csv", []).append(row)
    if existing := next((path for path in files if path.exists()), None):
        raise DataError(f"{existing} exists already. Choose another --name or --out.")
    if dataset == "EchoNet-Dynamic":
        files |= _build_file_list(results, arguments.truth, arguments.out / dataset / "FileList.csv")
    for path, table in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        write_rows(path, table)
        print(escape_control_characters(f"wrote    {path}: {counted(len(table), 'row')}"))
    for note in (*results.record.get("notes", ()), *results.notes):
        print(escape_control_characters(f"note     {note}"))


def _parse_task(arguments: argparse.Namespace) -> tuple[str, str]:
    """Check the arguments, and return data set and task as CardioBench spells them."""
    tasks_by_name = {
        f"{dataset}/{task}".lower(): (dataset, task) for dataset, tasks in TABLE_FORMATS.items() for task in tasks
    }
    if arguments.task.lower() not in tasks_by_name:
        raise ConfigError(
            f"CardioBench has no {arguments.task}. It has: {', '.join(map('/'.join, tasks_by_name.values()))}."
        )
    dataset, task = tasks_by_name[arguments.task.lower()]
    if not re.fullmatch(r"[A-Za-z0-9-]+", arguments.name) or re.search("a[234]c", arguments.name.lower()):
        raise ConfigError(
            f"--name {arguments.name}: CardioBench ignores or misreads files with an underscore or a view in their "
            "name. Use letters, digits and -, such as my-model."
        )
    if arguments.threshold is not None and not (task in FINDINGS and 0 <= arguments.threshold <= 1):
        raise ConfigError(f"--threshold is a probability from 0 to 1, for the tasks {', '.join(FINDINGS)}.")
    return dataset, task


def _build_rows(predictions: Predictions, table_format: TableFormat, results: ResultTable) -> Rows:
    """Return one row per key and view; a number that belongs to a patient is the mean over the patient's videos."""
    if not predictions:
        raise DataError(f"No case of {results.folder} has a number for this task. Name another --column.")
    cases: dict[tuple[str, str], list[str]] = {}
    for name in predictions:
        cases.setdefault((table_format.extract_key(name), table_format.extract_view(name)), []).append(name)
    rows = []
    for (key, view), names in sorted(cases.items()):
        cells = predictions[names[0]]
        if len(names) > 1:
            # Several videos have this key. Only a single number per patient can be averaged, not a decision or a view.
            if not table_format.is_per_study or len(cells) > 1:
                advice = (
                    "Give them one study_id, and set study.pool=mean"
                    if table_format.is_per_study
                    else "Keep one of them"
                )
                raise DataError(
                    f"{join_truncated(names)} have the same {table_format.key}, {key}, which takes one prediction. "
                    f"{advice}."
                )
            cells = {column: statistics.fmean(predictions[name][column] for name in names) for column in cells}
        row = {table_format.key: key, **cells}
        if view:
            row[VIEW] = view
        rows.append(row)
    if len(rows) < len(predictions):
        results.notes.append("The prediction for a patient is the mean over the patient's videos.")
    return rows


def _describe_coverage(rows: Rows, table_format: TableFormat, truth: Path | None) -> Iterator[str]:
    """Yield notes on how many rows will be scored, since CardioBench silently drops missing ones."""
    if table_format.num_test_rows and len(rows) != table_format.num_test_rows:
        yield (
            f"CardioBench tests {table_format.num_test_rows} rows, not {len(rows)}. It skips missing ones: report how "
            "many it scored."
        )
    if truth is None:
        return
    column = table_format.key.lower()
    notes: list[Note] = []
    table = read_table(truth, (column,), notes=notes)
    yield from map(str, notes)
    test_keys = {row[column] for _, row in table if row.get("split", "test").lower() in ("test", "0")}
    keys = {row[table_format.key] for row in rows}
    if not keys & test_keys:
        raise DataError(
            f"No {table_format.key} ({join_truncated(sorted(keys), 2)}) is among the test rows of {truth} "
            f"({join_truncated(sorted(test_keys), 2)}). Score the test cases, with these names as case_id."
        )
    missing = f". These are missing: {join_truncated(sorted(test_keys - keys))}" if test_keys - keys else ""
    yield f"{len(keys & test_keys)} of the {len(test_keys)} test keys of {truth.name} have a prediction{missing}."


def _build_file_list(results: ResultTable, truth: Path | None, copy_path: Path) -> Mapping[Path, Rows]:
    """Return a copy of EchoNet-Dynamic's ``FileList.csv``, by its path, with the splits in lower case.

    CardioBench finds no test rows in the original, which says ``TEST``. The result is empty if the copy exists already,
    or if the original cannot be found.
    """
    root = results.record.get("dataset", {}).get("root")
    table = truth or (Path(root) / copy_path.name if root else None)
    reason = "CardioBench finds no test rows unless the Split of FileList.csv is in lower case."
    if copy_path.exists() or table is None or not table.is_file():
        results.notes.append(
            reason if copy_path.exists() else f"{reason} With --truth FileList.csv, such a copy is written."
        )
        return {}
    results.notes.append(f"{reason} Give it {copy_path}.")
    header, *lines = (cells for _, cells in read_lines(table, {}, []))
    rows = []
    for line in lines:
        cells_by_column = zip(header, line, strict=False)
        rows.append({column: cell.lower() if column == "Split" else cell for column, cell in cells_by_column})
    return {copy_path: rows}
