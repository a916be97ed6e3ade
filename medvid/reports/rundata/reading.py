"""Build the `RunData` of a report, from a run directory (`read_run`) or from a model just scored (`collect_run_data`).

Both give the same data, so that a report can be written again later from the files alone. The *record* is the JSON file
that describes a run and holds its results. It is the only file that must exist.
"""

import csv
import dataclasses
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.evaluation.analysis.stored_predictions import read_pixels, read_with_alarms
from medvid.formatting import as_float
from medvid.measuring.reasons import IMPLAUSIBLE, WITHHELD_PREFIX
from medvid.reports.rundata import Row, RunData
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output, task_of

if TYPE_CHECKING:
    from medvid.evaluation.scored import Scored

_TEXT_COLUMNS = ("case_id", "group_id", "problem", "doubtful", "adapted")
_COUNT_COLUMNS = ("frames", "scored_frames")
_REASON_PREFIXES = (WITHHELD_PREFIX, IMPLAUSIBLE)
"""A column that begins with one of these says why a value is not reported, as in ``withheld/ejection-fraction``."""


def read_run(directory: Path) -> RunData:
    """Read a run directory; all files except its record may be missing.

    Raises:
        DataError: there is no readable record.
    """
    stored = StoredRun(directory).require_run()
    try:
        record = stored.record
    except DataError as error:  # its advice to remove a damaged record does not help a report
        raise DataError(f"{stored / stored.RECORD} cannot be read: {error.__cause__ or error}") from error
    rows = list(stored.table()) if (stored / stored.CASES).exists() else []
    run = _read_optional_files(stored, record)
    run = _add_rows(run, rows)
    return _add_stored_predictions(run)


def collect_run_data(scored: Scored, overlays: Sequence[Mapping[str, Any]] = ()) -> RunData:
    """Return what a report needs about a model that was just scored, in the form returned by `read_run`.

    Args:
        scored: the model with its results.
        overlays: the overlays that were written, see `medvid.reports.overlay.write_overlays`.
    """
    record = scored.record if scored.trained else _complete_evaluation_record(scored)
    run = _read_optional_files(StoredRun(scored.folder), record)
    run = dataclasses.replace(run, overlays=overlays)

    # As in a CSV file, every row gets every column.
    columns = dict.fromkeys(name for row in scored.rows for name in row)
    run = _add_rows(run, [{name: row.get(name, "") for name in columns} for row in scored.rows])

    predictions = [row.scored for row in scored.rows if row["scored_frames"] and row.scored is not None]
    pixel_confusions = [row.pixels for row in scored.rows if row.pixels is not None]
    return run.with_predictions(predictions, pixel_confusions)


def _complete_evaluation_record(scored: Scored) -> dict[str, Any]:
    """Return the record of an evaluation, with the entries that the report expects from that of a training run."""
    dataset = scored.record["dataset"]
    is_training_dataset = bool(dataset.get("of_the_run"))
    return {**scored.record, "metrics": dict(scored.metrics), "split": dataset["split"] if is_training_dataset else ""}


def _read_optional_files(stored: StoredRun, record: Mapping[str, Any]) -> RunData:
    """Return a run with its record, log, splits, settings and overlays, but as yet without rows and predictions."""
    try:
        splits = stored.splits
    except DataError:
        splits = {}
    try:
        overlays = parse_json(_read_text(stored / "overlays" / "index.json"))
    except ValueError:
        overlays = []
    return RunData(
        directory=stored.path,
        record=record,
        log=stored.log,
        splits=splits,
        config=_read_text(stored / stored.CONFIG),
        overlays=overlays if isinstance(overlays, list) else [],
    )


def _read_text(path: Path) -> str:
    return path.read_text("utf-8", errors="replace") if path.exists() else ""


def _add_rows(run: RunData, rows: Sequence[Mapping[Any, Any]]) -> RunData:
    """Return a copy with these rows: ids, names of classes and reasons as text, everything else as numbers."""
    text_columns = set(_TEXT_COLUMNS)
    for output in run.outputs:
        has_one_class_at_a_time = task_of(output).exclusive
        if has_one_class_at_a_time:  # its cells hold the name of that class
            text_columns |= {f"true/{output.name}", f"predicted/{output.name}"}
    text_columns |= {name for row in rows for name in row if name and name.startswith(_REASON_PREFIXES)}
    return dataclasses.replace(run, rows=[_parse_row(row, text_columns) for row in rows])


def _parse_row(row: Mapping[str | None, Any], text_columns: Collection[str]) -> Row:
    """Return a row with its ``text_columns`` as text, counts as integers, and all other values as floats."""
    typed: Row = {}
    for name, value in row.items():
        if name is None:  # the key under which `csv.DictReader` collects cells beyond the header
            continue
        if name in text_columns:
            typed[name] = value or ""
        else:
            number = as_float(value)
            is_count = name in _COUNT_COLUMNS and not math.isnan(number)
            typed[name] = int(number) if is_count else number
    return typed


def _add_stored_predictions(run: RunData) -> RunData:
    """Return a copy with the predictions in ``cases.csv``, ``frames.csv`` and ``pixels.csv``.

    A damaged file raises no error. It is reported as `RunData.problem`.
    """
    mask_output = find_mask_output(run.outputs)
    try:
        pixel_confusions = []
        if mask_output and (run.directory / StoredRun.PIXELS).is_file():
            pixel_confusions = list(read_pixels(run.directory, mask_output).values())
        has_predictions = bool(run.non_mask_outputs and run.rows)
        predictions = read_with_alarms(run.directory, run.non_mask_outputs, run.record) if has_predictions else []
        return run.with_predictions(predictions, pixel_confusions)
    except (DataError, KeyError, IndexError, TypeError, ValueError, csv.Error) as error:
        return dataclasses.replace(run, problem=str(error) or type(error).__name__)
