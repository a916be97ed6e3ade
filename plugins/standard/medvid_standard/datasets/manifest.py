"""The manifest layout: a CSV or Excel table with one row per clip.

docs/how-to/own-data.md describes its columns, and `medvid_standard.tables` reads the file. The folders of nnU-Net, and
lists of classes without a header, are read as such rows too.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UnannotatedError
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.faults import collect_data_errors
from medvid.measuring.vocabulary import find_term
from medvid.media.formats import strip_media_suffix
from medvid.statistics.forecasting import SERIES
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.data.readers import image_size
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, join_truncated, shell_quote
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
    Row,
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
from medvid_standard.datasets.masks.mask_alignment import ONE_PHASE
from medvid_standard.datasets.masks.mask_names import describe_foreign_masks
from medvid_standard.datasets.masks.masks import MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.matching import attach_masks, require_readable, resolve_masks
from medvid_standard.datasets.media import has_slice_positions, locate_all, locate_masks
from medvid_standard.datasets.unused_settings import describe_unused
from medvid_standard.tables import Table, is_table, open_table
from medvid_standard.tables.columns import Header, split_header

__all__ = ["can_read", "index", "unlabelled"]


LAYOUT = "a CSV or Excel table with a column file and a column mask, label, frame_labels, anomaly or points"
_MAX_CANDIDATE_TABLES = 3  # a folder with more tables probably has one annotation table per clip
_VISITS_LAYOUT = "several visits of a patient (group_id), each with a visit_time and the number to forecast"
_REORDERED_NOTE = (
    "the DICOM file stores its frames in another order: annotations are taken to count them in order of time"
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
        f"call it manifest{path.suffix.lower()} or give --data {shell_quote(path)}. It needs a column file, "
        f"and mask, label, frame_labels, anomaly, points or numbers (dataset.targets); it has {tables[0].listing()}."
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
            listing.left_out = _list_referenced_files([*unlabelled_rows, *rows])
        return listing.make_index(cases, outputs)


def _list_referenced_files(rows: Sequence[Row]) -> dict[str, str]:
    """Return the files of these rows as `Index.left_out`, so that they are not reported as overlooked."""
    cells = (row.cells.get(column) for row in rows for column in ("file", "mask"))
    return {cell: "" for cell in cells if cell and "*" not in cell}


def _is_labelled(row: Row) -> bool:
    return bool(row.cells.get("label") or row.cells.get("mask"))


def _drop_lone_split(rows: list[Row]) -> list[Row]:
    """Clear the split of all rows if it is always "train", so that validation and test splits are sampled."""
    if any(row.cells["split"] != "train" for row in rows):
        return rows
    return [replace(row, cells=row.cells | {"split": ""}) for row in rows]


def _check_settings(table: Table, rows: Sequence[Row], config: ManifestConfig) -> None:
    """Reject row filters that cannot be applied, and add a note for each setting whose column is not read."""
    if (config.observers or config.subjects) and not any(
        is_table_path(row.cells.get("frame_labels", "")) for row in rows
    ):
        raise DataError(
            f"{table.path}: dataset.observers and dataset.subjects choose rows in tables of time, and none is read. "
            "Set both to [], and remove the unwanted rows from your tables."
        )
    filled = {column for row in rows for column, text in row.cells.items() if text}
    for column, settings in _SETTINGS_OF_COLUMNS.items():
        if column not in filled:
            table.notes.extend(describe_unused(config, f"cells of a column {column}", *settings))
    if "mask" not in filled and (config.labels or "label" not in filled):
        table.notes.extend(describe_unused(config, "masks", "classes"))


def _list_annotated(
    table: Table, rows: Sequence[Row], config: ManifestConfig, listing: Listing
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the clips with their annotations, and the outputs."""
    table_path = table.path
    has_masks = any(row.cells.get("mask") for row in rows)
    masks = make_mask_plan(config) if has_masks else None
    if config.classes and not config.labels and not has_masks:
        config = replace(config, labels=tuple(config.classes))
    numbered_rows = [(row.number, row.cells | row.extra) for row in rows]
    has_frame_labels = any(row.cells.get("frame_labels") for row in rows)
    columns = find_columns(numbered_rows, config, table_path)
    points = find_points(numbered_rows, config.points, table_path, min_likelihood=config.min_likelihood)
    if masks is None and not columns and points is None and not has_frame_labels:
        purpose = "score" if NewData.get_current() else "learn"
        raise UnannotatedError(
            f"{table_path} has no mask and no label in any row: there is nothing to {purpose}. Fill the column mask, "
            "label, frame_labels, anomaly or points, or name a column of classes with dataset.label_column=… or "
            f"columns of numbers with dataset.targets=[…]; columns found: {table.listing()}."
        )
    needs_mask = not columns and points is None and not has_frame_labels
    cases, rows_of_cases = _RowReader(listing, config.covariates, masks, columns, points, needs_mask).read(rows)
    table.notes.extend((*check_patient_ids(table, cases), *check_label_units(cases), *_describe_joined_masks(cases)))
    frame_outputs: list[OutputSpec] = []
    if has_frame_labels and cases:
        cases, frame_outputs = add_frame_labels(cases, rows_of_cases, table, config)
    cases, outputs = resolve_masks(cases, masks, config)
    outputs += [column.output for column in columns if column.output.name != "anomaly"]
    outputs += [*frame_outputs, *(column.output for column in columns if column.output.name == "anomaly")]
    outputs += [points.output] if points else []
    names = [output.name for output in outputs]
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise DataError(
            f"{table_path}: two outputs would be called {duplicates[0]!r}. Rename that action, tier or column."
        )
    return cases, outputs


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
        table.path, "a table with a column file", notes=table.notes, left_out=_list_referenced_files(rows)
    )
    if config.progression:
        with _append_notes_to_errors(table):
            return listing.make_index(*_list_forecasts(table, rows, config, listing, looks_ahead=True))
    with _append_notes_to_errors(table):
        cases, _ = _RowReader(listing, config.covariates).read(rows)
    return listing.make_index(cases)


def _list_forecasts(
    table: Table, rows: Sequence[Row], config: ManifestConfig, listing: Listing, looks_ahead: bool = False
) -> tuple[list[Case], list[OutputSpec]]:
    """List the cases for forecasting: each is a patient's history, the clips of consecutive visits joined together.

    With ``looks_ahead``, there are also cases that forecast future visits, whose targets are unknown.
    """
    name = config.progression
    table_path = table.path
    if config.targets:
        raise ConfigError(
            f"dataset.progression={name} forecasts one number, and dataset.targets={list(config.targets)} "
            "names others. Leave one of the two out."
        )
    column = find_number_column([(row.number, row.extra) for row in rows], name, table_path, "progression")
    series = _read_series(table, rows, config.series_column)
    recorded: list[Row] = []
    planned: dict[str, list[int]] = {}
    for row in rows:
        if row.cells["file"]:
            recorded.append(replace(row, extra=row.extra | {SERIES: series[row.number]}) if series else row)
        else:
            series_name = name_series(row.cells.get("group_id", ""), series.get(row.number, ""))
            planned.setdefault(series_name, []).append(row.number)
    clips, rows_of_clips = _RowReader(listing, config.covariates, columns=[column]).read(recorded)
    clip_index = listing.make_index(clips)
    rows_by_id = {clip.case_id: row.number for clip, row in zip(clips, rows_of_clips, strict=True)}
    row_numbers = {clip.case_id: rows_by_id[find_undivided_id(clip.case_id, rows_by_id)] for clip in clip_index.cases}
    recorded_series = {
        name_series(clip.group_id, clip_series) for clip in clips for clip_series in ("", clip.metadata.get(SERIES, ""))
    }
    for series_name in sorted(planned.keys() - recorded_series):
        listing.skipped[f"row {planned[series_name][0]}"] = "it plans a visit, but no clip has its group_id and series"
    outlook = ForecastTimes(planned, config.horizon) if looks_ahead else None
    cases = list_histories(clip_index.cases, name, table.column("visit_time"), row_numbers, outlook, listing)
    listing.layout = _VISITS_LAYOUT
    return cases, [make_forecast_output(name)]


def _read_series(table: Table, rows: Sequence[Row], name: str) -> dict[int, str]:
    """Return the series of each row number, with spellings unified. A planned visit without one applies to all."""
    if not name:
        return {}
    if name not in table.found:
        raise make_column_error(table.path, name, "series_column", table.header)
    column = table.column(name)
    if empty := [row.number for row in rows if row.cells["file"] and row.number not in column.texts]:
        raise DataError(f"{column.where(empty[0])}: it is empty. Say which series the clip belongs to.")
    canonical = column.unified()
    return {number: canonical[text] for number, text in column.texts.items()}


def _read_manifest(
    root: Path | None, config: ManifestConfig, annotated: bool = True
) -> tuple[list[Row], Table, ManifestConfig]:
    """Read the table, which is the root itself or the manifest in it; also return the settings that apply to it."""
    if root is None:
        raise DataError(f"No table was given. Name one with --data PATH: {LAYOUT}.")
    if (config.horizon or config.series_column) and not config.progression:
        raise ConfigError("dataset.horizon and dataset.series_column are for forecasts. Set dataset.progression too.")
    if nnunet_folder.can_read(root):
        return nnunet_folder.read_folder(root, config)
    if lists := class_lists.find_lists(root):
        return class_lists.read_lists(lists, config)
    path, *others = (find_manifests(root) or [root / "manifest.csv"]) if root.is_dir() else [root]
    if not path.is_file():
        raise DataError(f"The table {path} does not exist. Name with --data {LAYOUT}, or a folder with manifest.csv.")
    if new_data := NewData.get_current():
        config = _choose_columns(path, config, new_data)
    rows, table = read_rows(path, config, annotated)
    if newer := [other.name for other in others if other.stat().st_mtime > path.stat().st_mtime]:
        table.notes.append(f"{path.name} was read, but {newer[0]} is newer: to read that, name it with --data")
    return rows, table, config


def _choose_columns(path: Path, config: ManifestConfig, new_data: NewData) -> ManifestConfig:
    """Return the settings for a table of new data: the model's outputs, and the training run's columns if present."""
    columns = open_table(path, optional=dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": FILE_ALIASES}).header
    header = Header(columns)
    overrides: dict[str, Any] = {}
    for setting in ("group_column", "label_column") if new_data.outputs else ("group_column",):
        if setting in new_data.of_run and header.matches([new_data.of_run[setting]]):
            overrides |= new_data.inherit(setting)
    if any(name in new_data.streams for name in new_data.of_run.get("covariates", ())):
        overrides |= new_data.inherit("covariates")
    if (
        new_data.list_classes("multilabel")
        and not new_data.list_classes("classification", "ordinal")
        and not config.ordinal
    ):
        overrides["multilabel"] = True
    if not (config.targets or config.progression):
        targets = []
        for name in new_data.list_classes("regression"):
            aliases = [
                column
                for column in columns
                if find_term(name) and find_term(split_header(column)[0]) is find_term(name)
            ]
            mapped = [column for column in columns if {name.lower(), column.lower()} <= new_data.mapped]
            targets += [name] if header.matches([name]) else mapped or aliases
        overrides["targets"] = tuple(dict.fromkeys(targets))
    return replace(config, **overrides)


@contextmanager
def _append_notes_to_errors(table: Table) -> Iterator[None]:
    """Append the table reader's notes to a `DataError`, since what it skipped or guessed may be the cause."""
    try:
        yield
    except DataError as error:
        if not table.notes:
            raise
        raise type(error)("\n".join([str(error), *(f"Note: {note}." for note in table.notes[:5])])) from None


@dataclass(frozen=True)
class _RowReader:
    """A converter from manifest rows to cases.

    Attributes:
        listing: receives the reason for each skipped clip. Its root is the path of the table.
        covariates: the columns that become numeric input streams.
        masks: how masks are read; None if they are not.
        columns: the label columns.
        points: the keypoint column, if there is one.
        needs_mask: whether masks are the only annotation, so that a row without one is skipped.
    """

    listing: Listing
    covariates: Sequence[str]
    masks: MaskPlan | None = None
    columns: Sequence[TargetColumn] = ()
    points: PointColumn | None = None
    needs_mask: bool = False

    def read(self, rows: Sequence[Row]) -> tuple[list[Case], list[Row]]:
        """Return the cases, and the row of each. The errors of all rows are raised together as one `DataError`."""
        cases_with_rows: list[tuple[Case, Row]] = []
        with collect_data_errors() as checked:
            for row in rows:
                with checked():
                    cases_with_rows += [(case, row) for case in self._read_row(row)]
        return [case for case, _ in cases_with_rows], [row for _, row in cases_with_rows]

    def _read_row(self, row: Row) -> list[Case]:
        """Return the case of a row, or one for each of its slices."""
        table = self.listing.root
        name = row.cells.get("case_id") or _make_default_name(row.cells["file"])
        find_clips = functools.partial(
            locate_all, cine=_get_metadata_cell(row, "cine"), masks=row.cells.get("mask", "")
        )
        clips = [class_lists.take_listed_frames(images, row) for images in _locate(table, row, "file", find_clips)]
        cell = row.cells.get("mask", "") if self.masks else ""
        if self.needs_mask and not cell:
            self.listing.skip_unannotated(name, f"row {row.number} has no mask")
            return []
        is_healthy = cell == "none" and not (table.parent / cell).exists()
        mask_files = _locate(table, row, "mask", locate_masks) if cell and not is_healthy else None
        masks_use_frame_order = mask_files is not None and not has_slice_positions(mask_files)
        location = f"{table}, row {row.number}"
        if len(clips) > 1 and (
            _get_metadata_cell(row, "slice") or (self.points and row.cells.get("points")) or masks_use_frame_order
        ):
            raise DataError(
                f"{location}: the file column names {len(clips)} cines, but the row describes one slice. Say which in "
                f"a column cine: {join_truncated([clip.label for clip in clips], 20)}."
                + (f" {ONE_PHASE}" if mask_files and mask_files.reader == "nifti" else "")
            )
        cases: list[Case] = []
        for images in clips:
            case_id = name if len(clips) == 1 and row.cells.get("case_id") else images.format_name(name)
            try:
                info = images.read_header()
                if mask_files is not None:
                    require_readable(mask_files)
                elif is_healthy:
                    image_size(images.source())
            except DataError as error:
                self.listing.skipped[case_id] = str(error)
                continue
            case = _make_case(row, table, name, images, info, self.columns)
            case = replace(
                case, case_id=case_id, streams={**case.streams, **_make_covariate_streams(row, table, self.covariates)}
            )
            if self.points is not None:
                case = self.points.add_to(case, row.number, images, table)
            is_reordered = list(images.stored) != sorted(images.stored)
            if is_reordered and (case.points or row.cells.get("frame_labels") or masks_use_frame_order):
                case = replace(case, notes=(*case.notes, _REORDERED_NOTE))
            if self.masks and mask_files:
                # At least one slice must have masks, so they are required of the last one if no earlier one has any.
                is_optional = images is not clips[-1] or any("mask" in earlier.streams for earlier in cases)
                try:
                    case = attach_masks(case, mask_files, self.masks, images, optional=is_optional)
                except DataError as error:
                    problem = str(error).replace(str(images.origin), name) if is_pseudonym(name) else error
                    raise DataError(f"{location}: {problem}") from None
            cases.append(join_masks(case, [], self.masks) if self.masks and is_healthy else case)
        return cases


def _get_metadata_cell(row: Row, column: str) -> str:
    """Return the cell of a metadata column, whose name may be in lower, title or upper case."""
    return row.extra.get(column) or row.extra.get(column.title()) or row.extra.get(column.upper(), "")


def _make_default_name(file: str) -> str:
    """Return the path without its suffix, or the folder of a glob; only the last component if outside the data."""
    path = Path(file)
    path = path.parent if "*" in path.name or "?" in path.name else path.with_name(strip_media_suffix(path))
    return path.name if path.is_absolute() or ".." in path.parts else path.as_posix()


def _locate[T](table: Path, row: Row, column: str, find: Callable[[Path, str], T]) -> T:
    """Find the files a cell names, relative to the table."""
    try:
        return find(table.parent, row.cells[column])
    except (DataError, ValueError) as error:
        # Paths may identify patients, so they are not shown if the case ids are pseudonyms.
        reason = "no clip is there" if is_pseudonym(row.cells.get("case_id", "")) else error
        raise DataError(f"{table}, row {row.number}, column {column}: {reason}. Correct the path.") from None


def _make_case(
    row: Row, table: Path, name: str, images: Media, info: CineInfo, columns: Sequence[TargetColumn]
) -> Case:
    """Return the case of a row, without its masks. Values in the table take precedence over the file's header."""
    cells = row.cells
    fps = [float(value) for value in cells.get("fps", "").split()]
    spacing = [float(value) for value in cells.get("spacing_mm", "").split()]
    targets: dict[str, Target] = {}
    frame_targets: dict[str, tuple[float, ...]] = {}
    clip = replace(info, fps=fps[0], times_s=()) if fps else info
    notes: list[Note] = []
    if fps and info.fps and fps[0] < 0.5 and abs(fps[0] * info.fps - 1) < 0.02:
        notes.append(
            Remark("guess", "the column fps seems to hold the seconds between two frames: give frames per second")
        )
    whole_row = cells | row.extra
    for column in columns:
        target, per_frame = column.read(whole_row, clip, f"{table}, row {row.number}", notes)
        if target is not None:
            targets[column.output.name] = target
        if per_frame:
            frame_targets[column.output.name] = per_frame
    return info.case(
        case_id=name,
        group_id=cells.get("group_id") or info.patient or cells.get("study_id") or name,
        streams={"video": images.source()},
        split=cells.get("split") or None,
        fps=fps[0] if fps else None,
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


def _make_covariate_streams(row: Row, table: Path, names: Sequence[str]) -> dict[str, Source]:
    """Return a stream of one number for each covariate."""
    streams = {}
    for name in names:
        if name not in row.extra:
            raise make_column_error(table, name, "covariates", list(row.extra))
        value = float(row.extra[name] or "nan")
        streams[name] = Source(reader="", kind="numbers", options=(value,))
    return streams
