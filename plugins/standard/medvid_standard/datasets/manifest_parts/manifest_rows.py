"""Read and validate the rows of a manifest: the table that lists a data set's clips, one in each row.

Manifests are typed by hand or exported from spreadsheets, so `read_rows` brings their cells into one form::

    filename,split,spacing_mm,site
    a,Validation,0.3 x 0.4 mm,Bern

If the folder holds a.mp4, this gives a `ManifestRow` with the cells ``{"file": "a.mp4", "split": "val", "spacing_mm":
"0.3 0.4", …}`` and the extra cells ``{"site": "Bern"}``. The column ``group_id`` identifies the patient, and
``study_id`` the examination.

The helpers edit the cells of the `ParsedTable` in place. Warnings for the user are collected in ``table.notes``, to
which ``column.add_note(…)`` also adds. ``table.found`` maps each recognised column to its header in the file, such as
``file`` to ``filename``.
"""

import functools
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.new_data import NewData
from medvid.evaluation.analysis.shortcuts.columns import MAX_COLUMNS
from medvid.media.files import FileVersion
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Remark
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.labels import make_column_error
from medvid_standard.datasets.manifest_parts.listed_videos import list_videos
from medvid_standard.datasets.manifest_parts.manifest_cells import (
    complete_files,
    normalise_ids,
    normalise_labels,
    normalise_numbers,
    normalise_scales,
)
from medvid_standard.datasets.manifest_parts.patient_columns import is_trial_arm
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import ParsedTable, TableColumn, column_key, is_table, open_table
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.table import OTHER_SUFFIXES, SUFFIXES

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

FILE_ALIASES = ("filename", "filepath", "path", "video", "videofile", "videopath", "clip")
"""Other names of the column ``file``."""

PATH_COLUMNS = ("file", "mask", "points", "frame_labels")
_ID_COLUMNS = {"group_id": "patient", "study_id": "study"}
KNOWN_COLUMNS = (
    *PATH_COLUMNS,
    *_ID_COLUMNS,
    "label",
    "anomaly",
    "case_id",
    "split",
    "fps",
    "spacing_mm",
    "stratum",
    "view",
    "visit_time",
)
SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
SPLITS |= dict.fromkeys(("val", "valid", "validation", "validate", "dev"), "val")

_TRUE_WORDS = ("1", "x", "y", "yes", "true")

_NumberedRow = tuple[int, dict[str, str]]


@dataclass(frozen=True)
class ManifestRow:
    """One row of a manifest: its line number, the cells of `KNOWN_COLUMNS` columns, and all other cells (``extra``)."""

    number: int
    cells: dict[str, str]
    extra: dict[str, str] = field(default_factory=dict)


def find_manifests(folder: Path) -> list[Path]:
    """Return the tables of a folder that are called ``manifest``: one for each format, the preferred format first."""
    suffixes = [variant for suffix in (*SUFFIXES, *OTHER_SUFFIXES) for variant in (suffix, suffix.upper())]
    paths = [folder / f"{name}{suffix}" for suffix in suffixes for name in ("manifest", "Manifest", "MANIFEST")]
    # In reverse, so that the first spelling of a name overwrites the later ones.
    by_suffix = {path.suffix.lower(): path for path in reversed(paths) if path.is_file() and _lists_clips(path)}
    return list(reversed(by_suffix.values()))


def is_manifest(path: Path) -> bool:
    """Return whether a file that the user names is meant as a manifest."""
    return is_table(path) and (path.suffix.lower() != ".txt" or _lists_clips(path))


def _lists_clips(path: Path) -> bool:
    """Return whether a table may be a manifest; other files of that name come with downloads, as lists of checksums."""
    return path.suffix == ".csv" or _has_file_column(FileVersion.of(str(path)))


@functools.lru_cache(maxsize=8)
def _has_file_column(file: FileVersion) -> bool:
    """Return whether a table has a column of clip files. The result is cached until the file changes."""
    path = Path(file.path)
    try:
        table = open_table(path, optional={"file": (*FILE_ALIASES, *MEDIA_COLUMN)})
    except DataError:
        return path.suffix.lower() != ".txt"  # reading it later reports what is wrong
    min_columns = 2 if path.suffix.lower() == ".txt" else 1
    return bool(table.found) and len(table.header) >= min_columns


def read_rows(path: Path, config: ManifestConfig, annotated: bool = True) -> tuple[list[ManifestRow], ParsedTable]:
    """Read a manifest; return its normalised rows, and the table that holds the warnings.

    Args:
        path: the manifest's file.
        config: the settings of the data set.
        annotated: whether labels and targets are needed and checked. They are not for prediction.

    Raises:
        DataError: a column is missing, or cells cannot be understood or contradict each other.
    """
    numeric_columns = _list_numeric_columns(config, annotated)
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model and not (config.labels or config.classes):
        # Its class names must be known before reading, or one called None or NA would be read as an empty cell.
        config = replace(config, labels=trained_model.list_classes("classification", "ordinal", "multilabel"))
    table = _open_manifest(path, config, numeric_columns, annotated)

    _normalise_paths(table, path, config.progression)
    complete_files(table)
    _normalise_categories(table)
    if annotated:
        _normalise_label_column(table, config)
    _replace_column(table, "fps", normalise_scales(table.column("fps"), max_values=1, unit="fps"))
    _replace_column(table, "spacing_mm", normalise_scales(table.column("spacing_mm"), max_values=2, unit="mm"))
    _note_excluded(table)
    for name in numeric_columns:
        if name in table.found:
            _replace_column(table, name, normalise_numbers(table, name, is_only_number=len(numeric_columns) == 1))
    _propagate_patients([cells for _, cells in table.rows])
    if is_identifying(config.group_column):  # as metadata, its cells are pseudonymised wherever the cases go
        for _, cells in table.rows:
            cells[config.group_column] = cells["group_id"]

    if annotated:
        _note_untested_columns(table, path)
    planned_visits = [(number, cells) for number, cells in table.rows if not cells["file"]]
    clip_rows = _drop_duplicate_rows(table, ["label", *_ID_COLUMNS, "split", *numeric_columns])
    return [_make_row(number, cells) for number, cells in (*clip_rows, *planned_visits)], table


def _note_untested_columns(table: ParsedTable, path: Path) -> None:
    """Add a note if there are too many extra columns to test whether each predicts the label (shortcut learning)."""
    num_extra_columns = len(table.header) - len(table.found)
    if num_extra_columns > MAX_COLUMNS:
        text = f"In {path.name}, only the {MAX_COLUMNS} columns with the fewest values are tested as shortcuts."
        table.notes.append(Remark("note", text))


def _list_numeric_columns(config: ManifestConfig, annotated: bool) -> list[str]:
    """Return the columns that hold numbers according to the settings, each once."""
    names = list(config.covariates)
    if annotated:
        names += [*config.targets, config.progression]
    return list(dict.fromkeys(name for name in names if name))


def _normalise_paths(table: ParsedTable, manifest_path: Path, forecast_column: str) -> None:
    """Respell all paths for this computer, and require a file in every row.

    The exception is a planned visit in a forecasting data set: a row with a time, but no file or measurement yet.
    """
    for number, cells in table.rows:
        is_planned_visit = forecast_column and cells.get("visit_time") and not cells.get(forecast_column)
        if not cells["file"] and not is_planned_visit:
            detail = ", but a measured visit needs an image" if forecast_column else ""
            raise DataError(
                f"{manifest_path}, row {number}: the column file is empty{detail}. Name the clip, or remove the row."
            )
        cells |= {name: respell_path(manifest_path.parent, cells[name]) for name in PATH_COLUMNS if cells.get(name)}


def _normalise_categories(table: ParsedTable) -> None:
    """Give each split, patient, study, view and stratum one spelling, and check the case ids."""
    _replace_column(table, "split", _normalise_splits(table.column("split")))
    for name, kind in _ID_COLUMNS.items():
        _replace_column(table, name, normalise_ids(table.column(name), kind, dict(table.rows)))
    table.column("case_id").check_ids()
    for name in ("view", "stratum"):
        column = table.column(name)
        canonical = column.unify_spellings()
        _replace_column(table, name, {number: canonical[text] for number, text in column.texts.items()})


def _normalise_label_column(table: ParsedTable, config: ManifestConfig) -> None:
    """Give each class one spelling. The labels also become the strata for splitting, unless any row has a stratum."""
    classes = tuple(config.labels or config.classes)
    _replace_column(table, "label", normalise_labels(table.column("label"), classes, config.multilabel))
    if not table.column("stratum").texts:
        for _, cells in table.rows:
            cells["stratum"] = cells.get("label", "")


def _make_row(number: int, cells: Mapping[str, str]) -> ManifestRow:
    known_cells = {column: text for column, text in cells.items() if column in KNOWN_COLUMNS}
    extra_cells = {column: text for column, text in cells.items() if column not in KNOWN_COLUMNS}
    return ManifestRow(number, known_cells, extra_cells)


def _open_manifest(path: Path, config: ManifestConfig, numeric_columns: Sequence[str], annotated: bool) -> ParsedTable:
    """Read the table, and check that it has rows and the required columns."""
    header_settings = {"label": config.label_column if annotated else "label", "group_id": config.group_column}
    custom_headers = {name: header for name, header in header_settings.items() if header != name}
    # Columns are matched in this order, so those that settings name take precedence over the usual ones.
    aliases: dict[str, Sequence[str]] = {"file": ("file", *FILE_ALIASES, *MEDIA_COLUMN)}
    aliases |= {name: (header,) for name, header in custom_headers.items()}
    for name in (*numeric_columns, *KNOWN_COLUMNS, config.series_column):
        if name:
            aliases.setdefault(name, (name,))
    # These cells are kept as written, even if they look like a missing value.
    literal_values = {"label": (*config.labels, *config.classes), "mask": ("none", "None", "NONE")}
    table = open_table(path, (), aliases, keep=literal_values, literal=True, decimals=(*numeric_columns, "fps"))
    if not table.header:
        raise DataError(f"{path} is empty. It must be a table with a header and one row for each clip.")
    for name, header in custom_headers.items():
        if name not in table.found:
            raise make_column_error(path, header, f"{name.removesuffix('_id')}_column", table.header)
    table = list_videos(table, config)
    if "file" not in table.found:
        raise DataError(
            f"{path} has no column 'file'.{did_you_mean('file', table.header)} Columns found: "
            f"{table.format_columns()}. Rename the column that holds the path of each clip to 'file'."
        )
    if not table.rows:
        raise DataError(f"{path} has a header and no rows. Add one row for each clip.")
    for name in ("case_id", "study_id", "group_id"):
        is_loose_match = table.found.get(name, name).lower() != name  # such as "Case ID" for case_id
        if is_loose_match and name not in custom_headers:
            _demote_misleading_column(table, name)
    return table


def _demote_misleading_column(table: ParsedTable, name: str) -> None:
    """Keep a column as metadata if it is not what its name suggests.

    "Case ID" often identifies a patient or an admission, and stored runs and folds identify the clips by their files.
    A "Study ID" that all rows share is that of a clinical trial, and a "Group ID" may be the trial's arm.
    """
    column = table.column(name)
    if name == "case_id":
        column.add_note(
            Remark(
                "note",
                "the values are not used: the clips are named by their files. To name them by this column, call it "
                "case_id",
            )
        )
    elif name == "group_id" and is_trial_arm(table):
        column.add_note(
            "the values seem to name groups of patients, and are not used; if they name the patient, call the column "
            "group_id"
        )
    elif name == "study_id" and len(column.texts) > 2 and len(set(column.texts.values())) == 1:
        column.add_note(f"every row has the same value, so the column is not taken for {name}")
    else:
        return
    del table.found[name]
    for _, cells in table.rows:
        cells[column.name] = cells.pop(name)


def _replace_column(table: ParsedTable, name: str, texts: Mapping[int, str]) -> None:
    """Replace the cells of a column by new texts, given by row number. The other cells become empty."""
    for number, cells in table.rows:
        if name in cells:
            cells[name] = texts.get(number, "")


def _normalise_splits(column: TableColumn) -> dict[int, str]:
    """Return train, val or test for each row that names a split."""
    for number, text in column.texts.items():
        if text.lower() not in SPLITS:
            raise DataError(
                f"{column.table}, row {number}: the split {text.lower()!r} is not train, val or test."
                f"{did_you_mean(text.lower(), SPLITS.values())}"
            )
    return {number: SPLITS[text.lower()] for number, text in column.texts.items()}


def _note_excluded(table: ParsedTable) -> None:
    """Warn that rows are used although a column marks them as excluded."""
    for name in table.header:
        if column_key(name) in ("exclude", "excluded"):
            column = table.column(name)
            if marked_rows := [row for row, text in column.texts.items() if text.lower() in _TRUE_WORDS]:
                message = (
                    f"the cells mark {format_rows(marked_rows)} as excluded, but medvid uses every row. Remove rows to "
                    "exclude them"
                )
                column.add_note(Remark("guess", message))


def _propagate_patients(rows: Sequence[dict[str, str]]) -> None:
    """Copy a study's patient to all its rows, so that no split divides it. Merged cells fill only the first row."""
    patients: dict[str, set[str]] = {}
    for cells in rows:
        if cells.get("study_id") and cells.get("group_id"):
            patients.setdefault(cells["study_id"], set()).add(cells["group_id"])
    for cells in rows:
        if len(study_patients := patients.get(cells.get("study_id", ""), set())) == 1:
            (cells["group_id"],) = study_patients


def _drop_duplicate_rows(table: ParsedTable, checked_columns: Sequence[str]) -> list[_NumberedRow]:
    """Return the rows without duplicates. One file may be several cases if they have different case ids.

    Such cases get a warning if they differ in one of the ``checked_columns``.
    """
    first_row_by_case: dict[tuple[str, str], _NumberedRow] = {}
    first_row_by_file: dict[str, _NumberedRow] = {}
    duplicate_rows = []
    contradictions = []
    for number, cells in table.rows:
        if not cells["file"]:  # a planned visit
            continue
        file = os.path.normpath(cells["file"])
        case_row, case_cells = first_row_by_case.setdefault((file, cells.get("case_id", "")), (number, cells))
        file_row, file_cells = first_row_by_file.setdefault(file, (number, cells))
        is_duplicate = case_row != number
        if is_duplicate:
            _require_same_cells(table, (case_row, case_cells), (number, cells))
            duplicate_rows.append(number)
        elif differing := [name for name in checked_columns if _contradict(file_cells.get(name), cells.get(name))]:
            contradictions.append(f"rows {file_row} and {number} ({table.found[differing[0]]})")
    if duplicate_rows:
        table.notes.append(
            Remark(
                "note", f"In {table.path.name}, repeats of earlier rows are excluded: {format_rows(duplicate_rows)}."
            )
        )
    if contradictions:
        table.notes.append(
            f"In {table.path.name}, the same file has different values in {join_truncated(contradictions)}."
        )
    return list(first_row_by_case.values())


def _require_same_cells(table: ParsedTable, first: _NumberedRow, repeat: _NumberedRow) -> None:
    """Raise `DataError` if two rows of one case differ in a recognised column."""
    first_number, first_cells = first
    number, cells = repeat
    differing = [name for name in table.found if name != "file" and first_cells.get(name) != cells.get(name)]
    if differing:
        headers = [table.found[name] for name in differing]
        raise DataError(
            f"{table.path}: rows {first_number} and {number} name the same file but differ in "
            f"{join_truncated(headers)}. Remove one, or give each a case_id if both are meant."
        )


def _contradict(first_cell: str | None, second_cell: str | None) -> bool:
    return bool(first_cell and second_cell) and first_cell != second_cell
