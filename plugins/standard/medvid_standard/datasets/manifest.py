"""The manifest layout: a CSV or Excel table with one row per clip.

```text
file,mask,label,group_id
videos/a.mp4,masks/a,benign,patient1
videos/b.mp4,masks/b,malignant,patient2
```

This gives the cases ``videos/a`` and ``videos/b``, and two outputs for a model to learn: a mask and a class. Paths are
relative to the table. docs/how-to/own-data.md describes all columns.

`index` lists annotated cases, and `unlabelled` only the videos, for prediction. Both work in three steps:

1. `_read_manifest` reads the rows. nnU-Net folders and lists of classes are converted to rows too, without a header.
2. A `RowReader` finds the files of each row and makes its case, or one case per slice of a DICOM or NIfTI stack.
3. A `Listing` checks the cases and builds the index.

With the setting ``dataset.progression``, each row is a patient's visit, and the cases are histories of visits.

Notes for the user are appended to ``table.notes``. The listing shares that list, so they end up in the index.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError
from medvid_core.caller import spell_argument, spell_option
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts import class_lists, nnunet_folder
from medvid_standard.datasets.manifest_parts.annotated_cases import list_annotated_cases
from medvid_standard.datasets.manifest_parts.events.files import is_table_path
from medvid_standard.datasets.manifest_parts.forecast_rows import list_forecasts
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow, find_manifests, is_manifest, read_rows
from medvid_standard.datasets.manifest_parts.manifest_table import FILE_ALIASES, KNOWN_COLUMNS
from medvid_standard.datasets.manifest_parts.model_columns import choose_columns
from medvid_standard.datasets.manifest_parts.private_errors import pseudonymise_errors
from medvid_standard.datasets.manifest_parts.row_reader import RowReader
from medvid_standard.datasets.unused_settings import describe_unused
from medvid_standard.tables import ParsedTable, is_table, open_table

__all__ = ["can_read", "index", "unlabelled"]

LAYOUT = "a CSV or Excel table with a column file and a column mask, label, frame_labels, anomaly or points"
_MAX_CANDIDATE_TABLES = 3  # a folder with more tables probably has one annotation table per clip
_MAX_NOTES_IN_ERROR = 5
_SETTINGS_OF_COLUMNS = {
    "mask": tuple(setting.name for setting in fields(ManifestConfig) if setting.name.startswith("mask_")),
    "label": ("labels", "ordinal", "multilabel"),
    "frame_labels": ("frame_classes", "unmarked"),
    "points": ("points", "min_likelihood"),
}
"""The settings that have no effect unless a column is filled."""


def can_read(root: Path) -> bool:
    """Return whether this is a table, or a folder with a ``manifest.csv`` or the like, or with lists of classes."""
    has_manifest = is_manifest(root) if root.is_file() else bool(find_manifests(root))
    return bool(has_manifest or class_lists.find_lists(root))


def hint(root: Path) -> str:
    """Return advice on using a table in this folder as the manifest; empty unless exactly one table resembles one."""
    if not root.is_dir():
        return ""
    paths = [path for path in sorted(root.iterdir()) if is_table(path) and path.suffix != ".txt"]
    if len(paths) > _MAX_CANDIDATE_TABLES:
        return ""
    tables = [table for table in map(_open_if_like_manifest, paths) if table is not None]
    if len(tables) != 1:
        return ""
    path = tables[0].path
    return (
        f"If {path.name} in it lists the clips, "
        f"call it manifest{path.suffix.lower()} or give {spell_argument('data', path)}. It needs a column file, "
        "and mask, label, frame_labels, anomaly, points or numbers (dataset.targets); "
        f"it has {tables[0].format_columns()}."
    )


def _open_if_like_manifest(path: Path) -> ParsedTable | None:
    """Return the table if it is readable, and has a column of a manifest or one with "file" in its name."""
    aliases_by_column = dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": FILE_ALIASES}
    try:
        table = open_table(path, optional=aliases_by_column)
    except DataError:
        return None
    has_known_column = bool(table.found)
    if has_known_column or any("file" in column.lower() for column in table.header):
        return table
    return None


def index(root: Path | None, config: ManifestConfig) -> Index:
    """List the cases, reading the header of every video. An unreadable video is skipped and reported.

    Raises:
        DataError: if the table, a column, a file, a cell or a mask is missing or does not fit. It names the row.
        ConfigError: if class names and mask values do not fit, or settings contradict each other.
    """
    with pseudonymise_errors(root):
        return _index_annotated(root, config)


def _index_annotated(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read_manifest(root, config)
    listing = Listing(table.path, LAYOUT, notes=table.notes)
    unlabelled_rows = []
    if _is_converted(table):  # its test split often has no labels
        unlabelled_rows = [row for row in rows if not _is_labelled(row)]
        labelled_rows = [row for row in rows if _is_labelled(row)]
        if not labelled_rows:
            raise UnannotatedError(
                f"{root} has no mask and no label in any row. Put masks into labelsTr, or a class on each line of "
                "a list."
            )
        rows = _clear_split_if_all_train(labelled_rows)
        for row in unlabelled_rows:
            listing.skip_unannotated(row.cells["case_id"], "it has no label")

    rows_with_annotations = [] if config.progression else rows  # a forecast reads no masks, labels or points
    _check_settings(table, rows_with_annotations, config)
    with _append_notes_to_errors(table):
        if config.progression:
            cases, outputs = list_forecasts(table, rows, config, listing)
        else:
            cases, outputs = list_annotated_cases(table, rows, config, listing)
        # A forecast uses only the target of a patient's last visit, and not its clip.
        has_unread_rows = listing.skipped or config.progression
        if has_unread_rows:
            listing.unread_files = _list_referenced_files([*unlabelled_rows, *rows])
        return listing.make_index(cases, outputs)


def unlabelled(root: Path | None, config: ManifestConfig) -> Index:
    """List the clips of all rows to predict on; annotations are ignored, except for a history of visits.

    Raises:
        DataError: if the table, a file or a cell is missing or does not fit; the message names the row.
        ConfigError: if settings contradict each other.
    """
    with pseudonymise_errors(root):
        return _index_videos(root, config)


def _index_videos(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read_manifest(root, config, annotated=bool(config.progression))
    if _is_converted(table):
        rows = _clear_split_if_all_train(rows)
    listing = Listing(
        table.path, "a table with a column file", notes=table.notes, unread_files=_list_referenced_files(rows)
    )
    if config.progression:
        with _append_notes_to_errors(table):
            cases, outputs = list_forecasts(table, rows, config, listing, includes_future_visits=True)
            return listing.make_index(cases, outputs)
    with _append_notes_to_errors(table):
        cases, _ = RowReader(listing, config.covariates).read(rows)
    return listing.make_index(cases)


def _read_manifest(
    root: Path | None, config: ManifestConfig, *, annotated: bool = True
) -> tuple[list[ManifestRow], ParsedTable, ManifestConfig]:
    """Read the table, which is the root itself or the manifest in it; also return the settings that apply to it."""
    if root is None:
        raise DataError(f"No table was given. Name one with {spell_option('data', 'PATH')}: {LAYOUT}.")
    if (config.horizon or config.series_column) and not config.progression:
        raise ConfigError("dataset.horizon and dataset.series_column are for forecasts. Set dataset.progression too.")
    if nnunet_folder.can_read(root):
        return nnunet_folder.read_folder(root, config)
    if lists := class_lists.find_lists(root):
        return class_lists.read_lists(lists, config)
    path, *other_manifests = _list_table_paths(root)
    if not path.is_file():
        raise DataError(
            f"The table {path} does not exist. Name with {spell_option('data')} {LAYOUT}, "
            "or a folder with manifest.csv."
        )
    if trained_model := NewData.get_current():
        config = choose_columns(path, config, trained_model)
    rows, table = read_rows(path, config, annotated)
    newer_names = [other.name for other in other_manifests if other.stat().st_mtime > path.stat().st_mtime]
    if newer_names:
        table.notes.append(
            f"The table {path.name} was read, but {newer_names[0]} is newer: to read that, name it with --data."
        )
    return rows, table, config


def _list_table_paths(root: Path) -> list[Path]:
    """Return the tables that the user may mean, the preferred one first. That one need not exist."""
    if not root.is_dir():
        return [root]
    return list(find_manifests(root)) or [root / "manifest.csv"]


def _is_converted(table: ParsedTable) -> bool:
    """Return whether the rows were made from an nnU-Net folder or lists of classes, which have no header."""
    return not table.header


def _is_labelled(row: ManifestRow) -> bool:
    return bool(row.cells.get("label") or row.cells.get("mask"))


def _clear_split_if_all_train(rows: list[ManifestRow]) -> list[ManifestRow]:
    """Clear the split of all rows if it is always "train", so that validation and test splits are sampled."""
    if any(row.cells["split"] != "train" for row in rows):
        return rows
    return [replace(row, cells=row.cells | {"split": ""}) for row in rows]


def _check_settings(table: ParsedTable, rows: Sequence[ManifestRow], config: ManifestConfig) -> None:
    """Reject row filters that cannot be applied, and add a note for each setting whose column is not read."""
    has_event_tables = any(is_table_path(row.cells.get("frame_labels", "")) for row in rows)
    if (config.observers or config.subjects) and not has_event_tables:
        raise DataError(
            f"{table.path}: dataset.observers and dataset.subjects select rows of event tables, but none is read. "
            "Set both to [], and remove the unwanted rows from your tables."
        )
    filled_columns = {column for row in rows for column, text in row.cells.items() if text}
    for column, settings in _SETTINGS_OF_COLUMNS.items():
        if column not in filled_columns:
            table.notes.extend(describe_unused(config, f"cells of a column {column}", *settings))
    # Without masks, dataset.classes names the labels instead, unless dataset.labels does.
    do_classes_name_labels = "label" in filled_columns and not config.labels
    if "mask" not in filled_columns and not do_classes_name_labels:
        table.notes.extend(describe_unused(config, "masks", "classes"))


def _list_referenced_files(rows: Sequence[ManifestRow]) -> dict[str, str]:
    """Return the files of these rows as `Listing.unread_files`, so that they are not reported as overlooked."""
    cells = (row.cells.get(column) for row in rows for column in ("file", "mask"))
    return {cell: "" for cell in cells if cell and "*" not in cell}


@contextmanager
def _append_notes_to_errors(table: ParsedTable) -> Iterator[None]:
    """Append the table reader's notes to a `DataError`, since what it skipped or guessed may be the cause."""
    try:
        yield
    except DataError as error:
        if not table.notes:
            raise
        notes = [f"Note: {note}" for note in table.notes[:_MAX_NOTES_IN_ERROR]]
        raise type(error)("\n".join([str(error), *notes])) from None
