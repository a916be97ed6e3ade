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
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.new_data import NewData
from medvid.evaluation.analysis.shortcuts.columns import MAX_COLUMNS
from medvid.media.files import FileVersion
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Remark
from medvid_standard.datasets.manifest_parts.duplicate_rows import drop_duplicate_rows
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.manifest_cells import (
    complete_files,
    normalise_ids,
    normalise_labels,
    normalise_numbers,
    normalise_scales,
)
from medvid_standard.datasets.manifest_parts.manifest_table import (
    FILE_ALIASES,
    ID_COLUMNS,
    KNOWN_COLUMNS,
    PATH_COLUMNS,
    open_manifest,
)
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import ParsedTable, TableColumn, column_key, is_table, open_table
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.table import OTHER_SUFFIXES, SUFFIXES

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
SPLITS |= dict.fromkeys(("val", "valid", "validation", "validate", "dev"), "val")

_TRUE_WORDS = ("1", "x", "y", "yes", "true")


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
    first_by_format: dict[str, Path] = {}
    for path in paths:
        if path.is_file() and _lists_clips(path):
            first_by_format.setdefault(path.suffix.lower(), path)
    return list(first_by_format.values())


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
    table = open_manifest(path, config, numeric_columns, annotated)

    _normalise_paths(table, path, config.progression)
    complete_files(table)
    _normalise_categories(table)
    if annotated:
        _normalise_label_column(table, config)
    _normalise_fps_and_spacing(table)
    _note_excluded(table)
    _normalise_numeric_columns(table, numeric_columns)
    _propagate_patients([cells for _, cells in table.rows])
    _copy_identifying_ids(table, config.group_column)

    if annotated:
        _note_untested_columns(table, path)
    # A row without a file is a planned visit of a forecasting data set.
    planned_visits = [(number, cells) for number, cells in table.rows if not cells["file"]]
    clip_rows = drop_duplicate_rows(table, checked_columns=["label", *ID_COLUMNS, "split", *numeric_columns])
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
    for name, kind in ID_COLUMNS.items():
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


def _normalise_fps_and_spacing(table: ParsedTable) -> None:
    _replace_column(table, "fps", normalise_scales(table.column("fps"), max_values=1, unit="fps"))
    _replace_column(table, "spacing_mm", normalise_scales(table.column("spacing_mm"), max_values=2, unit="mm"))


def _normalise_numeric_columns(table: ParsedTable, names: Sequence[str]) -> None:
    for name in names:
        if name in table.found:
            _replace_column(table, name, normalise_numbers(table, name, is_only_number=len(names) == 1))


def _copy_identifying_ids(table: ParsedTable, group_column: str) -> None:
    """Repeat the patient ids as metadata if their header, ``dataset.group_column``, says that they identify a person.

    Metadata with such a header is pseudonymised wherever the cases go.
    """
    if is_identifying(group_column):
        for _, cells in table.rows:
            cells[group_column] = cells["group_id"]


def _make_row(number: int, cells: Mapping[str, str]) -> ManifestRow:
    known_cells = {column: text for column, text in cells.items() if column in KNOWN_COLUMNS}
    extra_cells = {column: text for column, text in cells.items() if column not in KNOWN_COLUMNS}
    return ManifestRow(number, known_cells, extra_cells)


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
    """Copy a study's patient to all rows of the study, so that no split divides it.

    A spreadsheet whose cells are merged across a study gives the patient only in the first row.
    """
    patients: dict[str, set[str]] = {}
    for cells in rows:
        if cells.get("study_id") and cells.get("group_id"):
            patients.setdefault(cells["study_id"], set()).add(cells["group_id"])
    for cells in rows:
        study_patients = patients.get(cells.get("study_id", ""), set())
        if len(study_patients) == 1:
            (cells["group_id"],) = study_patients
