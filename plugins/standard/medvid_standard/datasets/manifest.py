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
2. `_RowReader` finds the files of each row and makes its case, or one case per slice of a DICOM or NIfTI stack.
3. A `Listing` checks the cases and builds the index.

With the setting ``dataset.progression``, each row is a patient's visit, and the cases are histories of visits.

Notes for the user are appended to ``table.notes``. The listing shares that list, so they end up in the index.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, NamedTuple

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.faults import collect_data_errors
from medvid.measuring.vocabulary import find_term
from medvid.media.formats import strip_media_suffix
from medvid.statistics.forecasting import SERIES
from medvid_core.caller import spell_argument, spell_option
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.data.readers import image_size
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.divided_cases import find_undivided_id
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts import class_lists, nnunet_folder
from medvid_standard.datasets.manifest_parts.events.files import is_table_path
from medvid_standard.datasets.manifest_parts.frame_column import add_frame_labels
from medvid_standard.datasets.manifest_parts.frame_labels import check_label_units
from medvid_standard.datasets.manifest_parts.labels import (
    TargetColumn,
    find_columns,
    find_number_column,
    make_column_error,
)
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import (
    FILE_ALIASES,
    KNOWN_COLUMNS,
    ManifestRow,
    check_patient_ids,
    find_manifests,
    is_manifest,
    read_rows,
)
from medvid_standard.datasets.manifest_parts.points import PointColumn, find_points
from medvid_standard.datasets.manifest_parts.private_errors import pseudonymise_errors
from medvid_standard.datasets.manifest_parts.visits import (
    ForecastTimes,
    list_histories,
    make_forecast_output,
    name_series,
)
from medvid_standard.datasets.masks.joined_masks import READER as JOINED
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_alignment import SINGLE_PHASE_ADVICE
from medvid_standard.datasets.masks.mask_names import describe_foreign_masks
from medvid_standard.datasets.masks.masks import MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.matching import attach_masks, require_readable, resolve_masks
from medvid_standard.datasets.media import has_slice_positions, locate_all, locate_masks
from medvid_standard.datasets.unused_settings import describe_unused
from medvid_standard.tables import Table, is_table, open_table
from medvid_standard.tables.columns import HeaderIndex, split_header

__all__ = ["can_read", "index", "unlabelled"]


LAYOUT = "a CSV or Excel table with a column file and a column mask, label, frame_labels, anomaly or points"
_MAX_CANDIDATE_TABLES = 3  # a folder with more tables probably has one annotation table per clip
_VISITS_LAYOUT = "several visits of a patient (group_id), each with a visit_time and the number to forecast"
_MAX_NOTES_IN_ERROR = 5
_REORDERED_NOTE = (
    "the DICOM file does not store its frames in time order: annotations are assumed to number them in time order"
)
_SETTINGS_OF_COLUMNS = {
    "mask": tuple(setting.name for setting in fields(ManifestConfig) if setting.name.startswith("mask_")),
    "label": ("labels", "ordinal", "multilabel"),
    "frame_labels": ("frame_classes", "unmarked"),
    "points": ("points", "min_likelihood"),
}


def can_read(root: Path) -> bool:
    """Return whether this is a table, or a folder with a ``manifest.csv`` or the like, or with lists of classes."""
    return bool((is_manifest(root) if root.is_file() else find_manifests(root)) or class_lists.find_lists(root))


def hint(root: Path) -> str:
    """Return advice on using a table in this folder as the manifest; empty unless exactly one table resembles one."""
    if not root.is_dir():
        return ""
    paths = [path for path in sorted(root.iterdir()) if is_table(path) and path.suffix != ".txt"]
    if len(paths) > _MAX_CANDIDATE_TABLES:
        return ""
    tables = []
    for path in paths:
        with suppress(DataError):
            table = open_table(path, optional=dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": FILE_ALIASES})
            if table.found or any("file" in column.lower() for column in table.header):
                tables.append(table)
    if len(tables) != 1:
        return ""
    path = tables[0].path
    return (
        f"If {path.name} in it lists the clips, "
        f"call it manifest{path.suffix.lower()} or give {spell_argument('data', path)}. It needs a column file, "
        "and mask, label, frame_labels, anomaly, points or numbers (dataset.targets); "
        f"it has {tables[0].format_columns()}."
    )


def index(root: Path | None, config: ManifestConfig) -> Index:
    """List the cases, reading the header of every video. An unreadable video is skipped and reported.

    Raises:
        DataError: if the table, a column, a file, a cell or a mask is missing or does not fit. It names the row.
        ConfigError: if class names and mask values do not fit, or settings contradict each other.
    """
    with pseudonymise_errors(root):
        return _list_cases(root, config)


def _list_cases(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read_manifest(root, config)
    listing = Listing(table.path, LAYOUT, notes=table.notes)
    unlabelled_rows = []
    if not table.header:  # an nnU-Net folder or a class list, whose test split often has no labels
        unlabelled_rows = [row for row in rows if not _is_labelled(row)]
        rows = _drop_lone_split(list(filter(_is_labelled, rows)))
        if not rows:
            raise UnannotatedError(
                f"{root} has no mask and no label in any row. Put masks into labelsTr, or a class on each line of "
                "a list."
            )
    for row in unlabelled_rows:
        listing.skip_unannotated(row.cells["case_id"], "it has no label")
    _check_settings(table, [] if config.progression else rows, config)
    with _append_notes_to_errors(table):
        list_cases = _list_forecasts if config.progression else _list_annotated
        cases, outputs = list_cases(table, rows, config, listing)
        if listing.skipped or config.progression:  # of a patient's last visit only the target is used, not the clip
            listing.unread_files = _list_referenced_files([*unlabelled_rows, *rows])
        return listing.make_index(cases, outputs)


def _list_referenced_files(rows: Sequence[ManifestRow]) -> dict[str, str]:
    """Return the files of these rows as `Index.left_out`, so that they are not reported as overlooked."""
    cells = (row.cells.get(column) for row in rows for column in ("file", "mask"))
    return {cell: "" for cell in cells if cell and "*" not in cell}


def _is_labelled(row: ManifestRow) -> bool:
    return bool(row.cells.get("label") or row.cells.get("mask"))


def _drop_lone_split(rows: list[ManifestRow]) -> list[ManifestRow]:
    """Clear the split of all rows if it is always "train", so that validation and test splits are sampled."""
    if any(row.cells["split"] != "train" for row in rows):
        return rows
    return [replace(row, cells=row.cells | {"split": ""}) for row in rows]


def _check_settings(table: Table, rows: Sequence[ManifestRow], config: ManifestConfig) -> None:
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


def _list_annotated(
    table: Table, rows: Sequence[ManifestRow], config: ManifestConfig, listing: Listing
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the annotated cases, and the outputs that a model can learn from them."""
    has_masks = any(row.cells.get("mask") for row in rows)
    mask_plan = make_mask_plan(config) if has_masks else None
    if config.classes and not config.labels and not has_masks:
        config = replace(config, labels=tuple(config.classes))
    numbered_rows = [(row.number, row.cells | row.extra) for row in rows]
    has_frame_labels = any(row.cells.get("frame_labels") for row in rows)
    target_columns = find_columns(numbered_rows, config, table.path)
    point_column = find_points(numbered_rows, config.points, table.path, min_likelihood=config.min_likelihood)
    has_other_annotations = bool(target_columns) or point_column is not None or has_frame_labels
    if not has_masks and not has_other_annotations:
        purpose = "score" if NewData.get_current() else "learn"
        raise UnannotatedError(
            f"{table.path} has no mask and no label in any row: there is nothing to {purpose}. Fill the column mask, "
            "label, frame_labels, anomaly or points, or name a column of classes with dataset.label_column=… or "
            f"columns of numbers with dataset.targets=[…]; columns found: {table.format_columns()}."
        )

    reader = _RowReader(
        listing, config.covariates, mask_plan, target_columns, point_column, needs_mask=not has_other_annotations
    )
    cases, rows_of_cases = reader.read(rows)
    table.notes.extend((*check_patient_ids(table, cases), *check_label_units(cases), *_describe_joined_masks(cases)))
    frame_outputs: list[OutputSpec] = []
    if has_frame_labels and cases:
        cases, frame_outputs = add_frame_labels(cases, rows_of_cases, table, config)
    cases, mask_outputs = resolve_masks(cases, mask_plan, config)

    clip_outputs = [column.output for column in target_columns if column.output.name != "anomaly"]
    anomaly_outputs = [column.output for column in target_columns if column.output.name == "anomaly"]
    point_outputs = [point_column.output] if point_column else []
    outputs = [*mask_outputs, *clip_outputs, *frame_outputs, *anomaly_outputs, *point_outputs]
    _require_unique_names(outputs, table.path)
    return cases, outputs


def _require_unique_names(outputs: Sequence[OutputSpec], table_path: Path) -> None:
    names = [output.name for output in outputs]
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise DataError(
            f"{table_path}: two outputs would be called {duplicates[0]!r}. Rename that action, tier or column."
        )


def _describe_joined_masks(cases: Sequence[Case]) -> list[Note]:
    """Return a warning if a mask pattern such as ``a*.png`` also matches the masks of another image."""
    masks = {Path(case.streams["video"].paths[0]): case.streams.get("mask") for case in cases if case.frames == 1}
    joined = {image: map(Path, source.paths) for image, source in masks.items() if source and source.reader == JOINED}
    return describe_foreign_masks(list(masks), joined) if joined else []


def unlabelled(root: Path | None, config: ManifestConfig) -> Index:
    """List the clips of all rows to predict on; annotations are ignored, except for a history of visits.

    Raises:
        DataError: if the table, a file or a cell is missing or does not fit; the message names the row.
        ConfigError: if settings contradict each other.
    """
    with pseudonymise_errors(root):
        return _list_videos(root, config)


def _list_videos(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read_manifest(root, config, annotated=bool(config.progression))
    rows = rows if table.header else _drop_lone_split(rows)
    listing = Listing(
        table.path, "a table with a column file", notes=table.notes, unread_files=_list_referenced_files(rows)
    )
    if config.progression:
        with _append_notes_to_errors(table):
            return listing.make_index(*_list_forecasts(table, rows, config, listing, includes_future_visits=True))
    with _append_notes_to_errors(table):
        cases, _ = _RowReader(listing, config.covariates).read(rows)
    return listing.make_index(cases)


def _list_forecasts(
    table: Table,
    rows: Sequence[ManifestRow],
    config: ManifestConfig,
    listing: Listing,
    includes_future_visits: bool = False,
) -> tuple[list[Case], list[OutputSpec]]:
    """List the cases for forecasting: each is a patient's history, the clips of consecutive visits joined together.

    A row without a file is a *planned* visit. ``includes_future_visits`` adds cases that forecast visits whose targets
    are still unknown. A patient may have several independent *series* of visits, such as one per lesion.
    """
    target_name = config.progression
    if config.targets:
        raise ConfigError(
            f"dataset.progression={target_name} forecasts one number, and dataset.targets={list(config.targets)} "
            "names others. Remove one of the two settings."
        )
    target_column = find_number_column(
        [(row.number, row.extra) for row in rows], target_name, table.path, "progression"
    )
    series_by_row = _read_series(table, rows, config.series_column)
    recorded_rows, planned_rows = _separate_planned_visits(rows, series_by_row)

    visits, rows_of_visits = _RowReader(listing, config.covariates, target_columns=[target_column]).read(recorded_rows)
    divided_visits = listing.make_index(visits).cases  # a folder of frames may hold several recordings
    row_by_id = {visit.case_id: row.number for visit, row in zip(visits, rows_of_visits, strict=True)}
    row_numbers = {visit.case_id: row_by_id[find_undivided_id(visit.case_id, row_by_id)] for visit in divided_visits}

    recorded_series = {name_series(visit.group_id, visit.metadata.get(SERIES, "")) for visit in visits}
    recorded_series |= {name_series(visit.group_id, "") for visit in visits}  # a plan for all series of a patient
    for series_name in sorted(planned_rows.keys() - recorded_series):
        first_row = planned_rows[series_name][0]
        listing.skipped[f"row {first_row}"] = "it is a planned visit, but no clip has its group_id and series"

    forecast_times = ForecastTimes(planned_rows, config.horizon) if includes_future_visits else None
    visit_times = table.column("visit_time")
    cases = list_histories(divided_visits, target_name, visit_times, row_numbers, forecast_times, listing)
    listing.layout = _VISITS_LAYOUT
    return cases, [make_forecast_output(target_name)]


def _separate_planned_visits(
    rows: Sequence[ManifestRow], series_by_row: dict[int, str]
) -> tuple[list[ManifestRow], dict[str, list[int]]]:
    """Return the rows that have a file, and the numbers of the other rows by the name of their series."""
    recorded_rows: list[ManifestRow] = []
    planned_rows: dict[str, list[int]] = {}
    for row in rows:
        if not row.cells["file"]:
            series_name = name_series(row.cells.get("group_id", ""), series_by_row.get(row.number, ""))
            planned_rows.setdefault(series_name, []).append(row.number)
        elif series_by_row:
            recorded_rows.append(replace(row, extra=row.extra | {SERIES: series_by_row[row.number]}))
        else:
            recorded_rows.append(row)
    return recorded_rows, planned_rows


def _read_series(table: Table, rows: Sequence[ManifestRow], name: str) -> dict[int, str]:
    """Return the series of each row number, with spellings unified. A planned visit without one applies to all."""
    if not name:
        return {}
    if name not in table.found:
        raise make_column_error(table.path, name, "series_column", table.header)
    column = table.column(name)
    if empty := [row.number for row in rows if row.cells["file"] and row.number not in column.texts]:
        raise DataError(f"{column.format_location(empty[0])}: it is empty. Say which series the clip belongs to.")
    canonical = column.unify_spellings()
    return {number: canonical[text] for number, text in column.texts.items()}


def _read_manifest(
    root: Path | None, config: ManifestConfig, annotated: bool = True
) -> tuple[list[ManifestRow], Table, ManifestConfig]:
    """Read the table, which is the root itself or the manifest in it; also return the settings that apply to it."""
    if root is None:
        raise DataError(f"No table was given. Name one with {spell_option('data', 'PATH')}: {LAYOUT}.")
    if (config.horizon or config.series_column) and not config.progression:
        raise ConfigError("dataset.horizon and dataset.series_column are for forecasts. Set dataset.progression too.")
    if nnunet_folder.can_read(root):
        return nnunet_folder.read_folder(root, config)
    if lists := class_lists.find_lists(root):
        return class_lists.read_lists(lists, config)
    candidates = (find_manifests(root) or [root / "manifest.csv"]) if root.is_dir() else [root]
    path = candidates[0]
    if not path.is_file():
        raise DataError(
            f"The table {path} does not exist. Name with {spell_option('data')} {LAYOUT}, "
            "or a folder with manifest.csv."
        )
    if trained_model := NewData.get_current():
        config = _choose_columns(path, config, trained_model)
    rows, table = read_rows(path, config, annotated)
    if newer_names := [other.name for other in candidates[1:] if other.stat().st_mtime > path.stat().st_mtime]:
        table.notes.append(f"{path.name} was read, but {newer_names[0]} is newer: to read that, name it with --data")
    return rows, table, config


def _choose_columns(table_path: Path, config: ManifestConfig, trained_model: NewData) -> ManifestConfig:
    """Return the settings for reading a table for a trained model, so that the user need not repeat them.

    Columns that the training run named are used again if this table has them. The model's outputs determine whether
    a clip may have several labels, and which columns of numbers are targets.
    """
    columns = open_table(table_path, optional=dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": FILE_ALIASES}).header
    header = HeaderIndex(columns)
    training_settings = trained_model.run_settings
    overrides: dict[str, Any] = {}
    column_settings = ("group_column", "label_column") if trained_model.outputs else ("group_column",)
    for setting in column_settings:
        if setting in training_settings and header.matches([training_settings[setting]]):
            overrides |= trained_model.inherit(setting)
    if any(name in trained_model.streams for name in training_settings.get("covariates", ())):
        overrides |= trained_model.inherit("covariates")
    has_single_label_output = trained_model.list_classes("classification", "ordinal")
    if trained_model.list_classes("multilabel") and not has_single_label_output and not config.ordinal:
        overrides["multilabel"] = True
    if not (config.targets or config.progression):
        overrides["targets"] = _find_target_columns(columns, trained_model)
    return replace(config, **overrides)


def _find_target_columns(columns: Sequence[str], trained_model: NewData) -> tuple[str, ...]:
    """Return the columns of the numbers that a model predicts: by name, else as the user mapped them, or by synonym."""
    header = HeaderIndex(columns)
    targets = []
    for name in trained_model.list_classes("regression"):
        term = find_term(name)
        synonyms = [column for column in columns if term and find_term(split_header(column)[0]) is term]
        mapped_columns = [column for column in columns if {name.lower(), column.lower()} <= trained_model.mapped_names]
        targets += [name] if header.matches([name]) else mapped_columns or synonyms
    return tuple(dict.fromkeys(targets))


@contextmanager
def _append_notes_to_errors(table: Table) -> Iterator[None]:
    """Append the table reader's notes to a `DataError`, since what it skipped or guessed may be the cause."""
    try:
        yield
    except DataError as error:
        if not table.notes:
            raise
        notes = [f"Note: {note}." for note in table.notes[:_MAX_NOTES_IN_ERROR]]
        raise type(error)("\n".join([str(error), *notes])) from None


class _RowMasks(NamedTuple):
    """The content of a row's mask cell.

    Attributes:
        files: the mask files; None if there are none.
        are_empty: whether the cell is the word "none", which declares that there is nothing to segment.
        are_of_one_slice: whether the files record no slice positions, so that they cannot serve a stack.
    """

    files: Media | None
    are_empty: bool
    are_of_one_slice: bool


@dataclass(frozen=True)
class _RowReader:
    """A converter from manifest rows to cases.

    Attributes:
        listing: receives the reason for each skipped clip. Its root is the path of the table.
        covariates: the columns that become numeric input streams.
        mask_plan: how masks are read; None if they are not.
        target_columns: the label columns.
        point_column: the keypoint column, if there is one.
        needs_mask: whether masks are the only annotation, so that a row without one is skipped.
    """

    listing: Listing
    covariates: Sequence[str]
    mask_plan: MaskPlan | None = None
    target_columns: Sequence[TargetColumn] = ()
    point_column: PointColumn | None = None
    needs_mask: bool = False

    def read(self, rows: Sequence[ManifestRow]) -> tuple[list[Case], list[ManifestRow]]:
        """Return the cases, and the row of each. The errors of all rows are raised together as one `DataError`."""
        cases_with_rows: list[tuple[Case, ManifestRow]] = []
        with collect_data_errors() as checked:
            for row in rows:
                with checked():
                    cases_with_rows += [(case, row) for case in self._read_row(row)]
        return [case for case, _ in cases_with_rows], [row for _, row in cases_with_rows]

    @property
    def _table_path(self) -> Path:
        return self.listing.root

    def _read_row(self, row: ManifestRow) -> list[Case]:
        """Return the case of a row, or one for each of its slices. Unreadable clips are recorded as skipped."""
        name = row.cells.get("case_id") or _make_default_name(row.cells["file"])
        clips = self._locate_clips(row)
        mask_cell = row.cells.get("mask", "") if self.mask_plan else ""
        if self.needs_mask and not mask_cell:
            self.listing.skip_unannotated(name, f"row {row.number} has no mask")
            return []
        masks = self._locate_masks(row, mask_cell)
        has_points = self.point_column and row.cells.get("points")
        is_row_of_one_slice = _get_metadata_cell(row, "slice") or has_points or masks.are_of_one_slice
        if len(clips) > 1 and is_row_of_one_slice:
            raise self._make_several_cines_error(row, clips, masks.files)

        cases: list[Case] = []
        for clip in clips:
            case = self._read_clip(row, name, clip, masks, is_only_clip=len(clips) == 1)
            if case is None:
                continue
            if self.mask_plan and masks.files:
                # At least one slice must have masks, so they are required of the last one if no earlier one has any.
                is_optional = clip is not clips[-1] or any("mask" in earlier.streams for earlier in cases)
                with self._name_row_in_errors(row, clip, name):
                    case = attach_masks(case, masks.files, self.mask_plan, clip, optional=is_optional)
            elif self.mask_plan and masks.are_empty:
                case = join_masks(case, [], self.mask_plan)
            cases.append(case)
        return cases

    def _read_clip(self, row: ManifestRow, name: str, clip: Media, masks: _RowMasks, is_only_clip: bool) -> Case | None:
        """Return a clip as a case, still without masks; None if it or its masks are unreadable, which is recorded."""
        case_id = name if is_only_clip and row.cells.get("case_id") else clip.format_name(name)
        try:
            info = clip.read_header()
            if masks.files is not None:
                require_readable(masks.files)
            elif masks.are_empty:
                image_size(clip.source())  # empty masks need the size of a frame
        except DataError as error:
            self.listing.skipped[case_id] = str(error)
            return None
        case = replace(_make_case(row, self._table_path, name, clip, info, self.target_columns), case_id=case_id)
        case = self._add_covariates_and_points(case, row, clip)
        is_reordered = list(clip.frame_indices) != sorted(clip.frame_indices)
        is_annotated_by_frame = case.points or row.cells.get("frame_labels") or masks.are_of_one_slice
        if is_reordered and is_annotated_by_frame:
            return replace(case, notes=(*case.notes, _REORDERED_NOTE))
        return case

    def _locate_masks(self, row: ManifestRow, mask_cell: str) -> _RowMasks:
        are_empty = mask_cell == "none" and not (self._table_path.parent / mask_cell).exists()
        if not mask_cell or are_empty:
            return _RowMasks(files=None, are_empty=are_empty, are_of_one_slice=False)
        files = _locate(self._table_path, row, "mask", locate_masks)
        return _RowMasks(files, are_empty=False, are_of_one_slice=not has_slice_positions(files))

    def _locate_clips(self, row: ManifestRow) -> list[Media]:
        find_clips = functools.partial(
            locate_all, cine=_get_metadata_cell(row, "cine"), masks=row.cells.get("mask", "")
        )
        clips = _locate(self._table_path, row, "file", find_clips)
        return [class_lists.take_listed_frames(clip, row) for clip in clips]

    def _add_covariates_and_points(self, case: Case, row: ManifestRow, clip: Media) -> Case:
        covariate_streams = _make_covariate_streams(row, self._table_path, self.covariates)
        case = replace(case, streams={**case.streams, **covariate_streams})
        return case if self.point_column is None else self.point_column.add_to(case, row.number, clip, self._table_path)

    def _make_several_cines_error(
        self, row: ManifestRow, clips: Sequence[Media], mask_files: Media | None
    ) -> DataError:
        labels = join_truncated([clip.label for clip in clips], 20)
        nifti_advice = f" {SINGLE_PHASE_ADVICE}" if mask_files and mask_files.reader == "nifti" else ""
        return DataError(
            f"{self._table_path}, row {row.number}: the file column names {len(clips)} cines, but the row describes "
            f"one slice. Say which in a column cine: {labels}.{nifti_advice}"
        )

    @contextmanager
    def _name_row_in_errors(self, row: ManifestRow, clip: Media, name: str) -> Iterator[None]:
        """Prefix a `DataError` with the row. If the case's name is a pseudonym, it replaces the path of the clip."""
        try:
            yield
        except DataError as error:
            problem = str(error).replace(str(clip.origin), name) if is_pseudonym(name) else error
            raise DataError(f"{self._table_path}, row {row.number}: {problem}") from None


def _get_metadata_cell(row: ManifestRow, column: str) -> str:
    """Return the cell of a metadata column, whose name may be in lower, title or upper case."""
    return row.extra.get(column) or row.extra.get(column.title()) or row.extra.get(column.upper(), "")


def _make_default_name(file: str) -> str:
    """Return the path without its suffix, or the folder of a glob; only the last component if outside the data."""
    path = Path(file)
    path = path.parent if "*" in path.name or "?" in path.name else path.with_name(strip_media_suffix(path))
    return path.name if path.is_absolute() or ".." in path.parts else path.as_posix()


def _locate[T](table_path: Path, row: ManifestRow, column: str, find: Callable[[Path, str], T]) -> T:
    """Find the files a cell names, relative to the table."""
    try:
        return find(table_path.parent, row.cells[column])
    except (DataError, ValueError) as error:
        # Paths may identify patients, so they are not shown if the case ids are pseudonyms.
        reason = "no clip is there" if is_pseudonym(row.cells.get("case_id", "")) else error
        raise DataError(f"{table_path}, row {row.number}, column {column}: {reason}. Correct the path.") from None


def _make_case(
    row: ManifestRow, table_path: Path, name: str, clip: Media, info: CineInfo, columns: Sequence[TargetColumn]
) -> Case:
    """Return the case of a row, without its masks. Values in the table take precedence over the file's header."""
    cells = row.cells
    fps_values = [float(value) for value in cells.get("fps", "").split()]
    fps = fps_values[0] if fps_values else None
    spacing = [float(value) for value in cells.get("spacing_mm", "").split()]
    notes: list[Note] = []  # the target columns append to it too
    if fps is not None and info.fps and _is_frame_interval(fps, info.fps):
        notes.append(
            Remark("guess", "the column fps seems to hold the seconds between two frames: give frames per second")
        )
    info_with_fps = info if fps is None else replace(info, fps=fps, times_s=())
    all_cells = cells | row.extra
    targets: dict[str, Target] = {}
    frame_targets: dict[str, tuple[float, ...]] = {}
    for column in columns:
        target, per_frame = column.read(all_cells, info_with_fps, f"{table_path}, row {row.number}", notes)
        if target is not None:
            targets[column.output.name] = target
        if per_frame:
            frame_targets[column.output.name] = per_frame
    return info.case(
        case_id=name,
        group_id=cells.get("group_id") or info.patient or cells.get("study_id") or name,
        streams={"video": clip.source()},
        split=cells.get("split") or None,
        fps=fps,
        spacing=(spacing[0], spacing[-1]) if spacing else None,
        targets=targets,
        frame_targets=frame_targets,
        metadata=row.extra,
        study_id=cells.get("study_id", ""),
        stratum=cells.get("stratum", ""),
        view=cells.get("view", ""),
        visit_time=cells.get("visit_time", ""),
        notes=notes,
    )


def _is_frame_interval(table_fps: float, header_fps: float) -> bool:
    """Return whether the table's frame rate is below 0.5, and within 2% of the reciprocal of the header's."""
    return table_fps < 0.5 and abs(table_fps * header_fps - 1) < 0.02


def _make_covariate_streams(row: ManifestRow, table_path: Path, names: Sequence[str]) -> dict[str, Source]:
    """Return a stream of one number for each covariate."""
    streams = {}
    for name in names:
        if name not in row.extra:
            raise make_column_error(table_path, name, "covariates", list(row.extra))
        value = float(row.extra[name] or "nan")
        streams[name] = Source(reader="", kind="numbers", options=(value,))
    return streams
