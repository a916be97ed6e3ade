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
    elif task in FINDINGS:  # present or absent, such as aortic stenosis
        predictions = get_binary_predictions(results, task, arguments.column, arguments.threshold)
    else:
        predictions = get_numeric_predictions(results, task, arguments.column)
    rows = _build_rows(predictions, table_format, results)
    results.notes.extend(_describe_coverage(rows, table_format, arguments.truth))
    files = _divide_into_files(rows, table_format, arguments.out / dataset / task, arguments.name)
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
    has_allowed_characters = re.fullmatch(r"[A-Za-z0-9-]+", arguments.name)
    names_a_view = re.search("a[234]c", arguments.name.lower())
    if not has_allowed_characters or names_a_view:
        raise ConfigError(
            f"--name {arguments.name}: CardioBench ignores or misreads files with an underscore or a view in their "
            "name. Use letters, digits and -, such as my-model."
        )
    if arguments.threshold is not None and not (task in FINDINGS and 0 <= arguments.threshold <= 1):
        raise ConfigError(f"--threshold is a probability from 0 to 1, for the tasks {', '.join(FINDINGS)}.")
    return dataset, task


def _build_rows(predictions: Predictions, table_format: TableFormat, results: ResultTable) -> Rows:
    """Return CardioBench's rows, one per key and view, such as ``{"FileName": "x.avi", "EF_pred": 55, "view": "A4C"}``.

    The *key* is CardioBench's name for a video or patient, and is derived from the case id.
    """
    if not predictions:
        raise DataError(f"No case of {results.folder} has a number for this task. Name another --column.")
    case_ids_by_row: dict[tuple[str, str], list[str]] = {}
    for case_id in predictions:
        key = table_format.extract_key(case_id)
        view = table_format.extract_view(case_id)
        case_ids_by_row.setdefault((key, view), []).append(case_id)
    rows = []
    for (key, view), case_ids in sorted(case_ids_by_row.items()):
        row = {table_format.key: key, **_combine_cases(predictions, case_ids, table_format, key)}
        if view:
            row[VIEW] = view
        rows.append(row)
    if len(rows) < len(predictions):
        results.notes.append("The prediction for a patient is the mean over the patient's videos.")
    return rows


def _combine_cases(
    predictions: Predictions, case_ids: list[str], table_format: TableFormat, key: str
) -> dict[str, Any]:
    """Return the prediction for the cases that share a row. Only a single number per patient can be averaged."""
    first_cells = predictions[case_ids[0]]
    if len(case_ids) == 1:
        return first_cells
    conflict = f"{join_truncated(case_ids)} have the same {table_format.key}, {key}, which takes one prediction."
    if not table_format.is_per_study:
        raise DataError(f"{conflict} Keep one of them.")
    is_class_prediction = len(first_cells) > 1  # a decision and its probabilities
    if is_class_prediction:
        raise DataError(f"{conflict} Give them one study_id, and set study.pool=mean.")
    return {column: statistics.fmean(predictions[case_id][column] for case_id in case_ids) for column in first_cells}


def _divide_into_files(rows: Rows, table_format: TableFormat, folder: Path, model_name: str) -> dict[Path, Rows]:
    """Return the rows of each file: all in ``MODEL.csv``, or in ``MODEL_VIEW.csv`` without a column for the view."""
    if not table_format.has_file_per_view:
        return {folder / f"{model_name}.csv": rows}
    files: dict[Path, Rows] = {}
    for row in rows:
        path = folder / f"{model_name}_{row[VIEW].lower()}.csv"
        files.setdefault(path, []).append({column: cell for column, cell in row.items() if column != VIEW})
    return files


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
    # EchoNet-Pediatric's splits are folds, of which 0 is the test fold.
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
    reason = "CardioBench finds no test rows unless the Split of FileList.csv is in lower case."
    if copy_path.exists():
        results.notes.append(reason)
        return {}
    dataset_root = results.record.get("dataset", {}).get("root")
    original = truth
    if original is None and dataset_root:
        original = Path(dataset_root) / copy_path.name
    if original is None or not original.is_file():
        results.notes.append(f"{reason} With --truth FileList.csv, such a copy is written.")
        return {}
    results.notes.append(f"{reason} Give it {copy_path}.")
    header, *lines = (cells for _, cells in read_lines(original, expected_columns={}, notes=[]))
    rows = []
    for line in lines:
        cells_by_column = zip(header, line, strict=False)
        rows.append({column: cell.lower() if column == "Split" else cell for column, cell in cells_by_column})
    return {copy_path: rows}
