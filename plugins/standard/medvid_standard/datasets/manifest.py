"""A table that lists the data: one row per clip.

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
from medvid.faults import together
from medvid.measuring.vocabulary import term
from medvid.media.formats import stem
from medvid.statistics.forecasting import SERIES
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.data.readers import image_size
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError, DataError, few, quoted
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.divided_cases import find_undivided_id
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts import class_lists, nnunet_folder
from medvid_standard.datasets.manifest_parts.events.files import names_table
from medvid_standard.datasets.manifest_parts.frame_column import add_frame_labels
from medvid_standard.datasets.manifest_parts.frame_labels import doubts
from medvid_standard.datasets.manifest_parts.labels import Column, find_columns, make_column_error, number_column
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import (
    FILE,
    KNOWN,
    Row,
    is_manifest,
    manifests_in,
    notes_on_patients,
    read_rows,
)
from medvid_standard.datasets.manifest_parts.points import PointColumn, find_points
from medvid_standard.datasets.manifest_parts.private_errors import concealing_errors
from medvid_standard.datasets.manifest_parts.visits import Outlook, list_histories, name_series, next_output
from medvid_standard.datasets.masks.joined_masks import READER as JOINED
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_names import describe_foreign_masks
from medvid_standard.datasets.masks.mask_places import ONE_PHASE
from medvid_standard.datasets.masks.masks import MaskPlan, plan
from medvid_standard.datasets.masks.matching import require_readable, settle, with_masks
from medvid_standard.datasets.media import locate_all, locate_masks, names_its_slices
from medvid_standard.datasets.unused_settings import describe_unused
from medvid_standard.tables import Table, is_table, open_table
from medvid_standard.tables.columns import Header, split_header

__all__ = ["can_read", "index", "unlabelled"]


LAYOUT = "a CSV or Excel table with a column file and a column mask, label, frame_labels, anomaly or points"
_FEW = 3  # more tables in a folder are annotations of single clips
_VISITS = "several visits of a patient (group_id), each with a visit_time and the number to forecast"
_REORDERED = "the DICOM file stores its frames in another order: annotations are taken to count them in order of time"
_SETTINGS_OF_COLUMNS = {
    "mask": tuple(each.name for each in fields(ManifestConfig) if each.name.startswith("mask_")),
    "label": ("labels", "ordinal", "multilabel"),
    "frame_labels": ("frame_classes", "unmarked"),
    "points": ("points", "min_likelihood"),
}


def can_read(root: Path) -> bool:
    """Whether this is a table, or a folder with a ``manifest.csv`` or the like, or with lists of classes."""
    return bool((is_manifest(root) if root.is_file() else manifests_in(root)) or class_lists.find_lists(root))


def hint(root: Path) -> str:
    """Return how to use a table in a folder as a manifest; empty unless the columns of just one resemble one's."""
    paths = (
        [path for path in sorted(root.iterdir()) if is_table(path) and path.suffix != ".txt"] if root.is_dir() else []
    )
    tables = []
    for path in paths if len(paths) <= _FEW else ():
        with suppress(DataError):
            table = open_table(path, optional=dict.fromkeys(KNOWN, ()) | {"file": FILE})
            tables += [table] if table.found or any("file" in column.lower() for column in table.header) else []
    if len(tables) != 1:
        return ""
    path = tables[0].path
    return (
        f"If {path.name} in it lists the clips, call it manifest{path.suffix.lower()} or give --data {quoted(path)}. "
        "It needs a column file, and mask, label, frame_labels, anomaly, points or numbers (dataset.targets); it has "
        f"{tables[0].listing()}."
    )


def index(root: Path | None, config: ManifestConfig) -> Index:
    """List the cases; the header of every video is opened. A video that cannot be read is skipped and named.

    Raises:
        DataError: if the table, a column, a file, a cell or a mask is missing or does not fit; the text names the row.
        ConfigError: if class names and mask values do not fit, or settings contradict each other.
    """
    with concealing_errors(root):
        return _list_cases(root, config)


def _list_cases(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read(root, config)
    listing = Listing(table.path, LAYOUT, notes=table.notes)
    unlabelled_rows = []
    if not table.header:  # the folder or list of another tool, whose test often has no labels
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
    with _explained(table):
        list_cases = _list_forecasts if config.progression else _list_annotated
        cases, outputs = list_cases(table, rows, config, listing)
        if listing.skipped or config.progression:  # a last visit gives only its number
            listing.left_out = _excuse_files([*unlabelled_rows, *rows])
        return listing.make_index(cases, outputs)


def _excuse_files(rows: Sequence[Row]) -> dict[str, str]:
    """Return the files of some rows as `Index.left_out`, so that none of them counts as overlooked."""
    cells = (row.cells.get(column) for row in rows for column in ("file", "mask"))
    return {cell: "" for cell in cells if cell and "*" not in cell}


def _is_labelled(row: Row) -> bool:
    return bool(row.cells.get("label") or row.cells.get("mask"))


def _drop_lone_split(rows: list[Row]) -> list[Row]:
    """Return the rows without a split if all are for training, so that validation and test are drawn."""
    if any(row.cells["split"] != "train" for row in rows):
        return rows
    return [replace(row, cells=row.cells | {"split": ""}) for row in rows]


def _check_settings(table: Table, rows: Sequence[Row], config: ManifestConfig) -> None:
    """Refuse a choice of rows that cannot be applied, and note the settings of columns that are not read."""
    if (config.observers or config.subjects) and not any(
        names_table(row.cells.get("frame_labels", "")) for row in rows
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
    read: Table, rows: Sequence[Row], config: ManifestConfig, listing: Listing
) -> tuple[list[Case], list[OutputSpec]]:
    """Return the clips with their annotations, and the outputs."""
    table = read.path
    has_masks = any(row.cells.get("mask") for row in rows)
    masks = plan(config) if has_masks else None
    if config.classes and not config.labels and not has_masks:
        config = replace(config, labels=tuple(config.classes))
    numbered = [(row.number, row.cells | row.extra) for row in rows]
    has_marks = any(row.cells.get("frame_labels") for row in rows)
    columns = find_columns(numbered, config, table)
    points = find_points(numbered, config.points, table, min_likelihood=config.min_likelihood)
    if masks is None and not columns and points is None and not has_marks:
        purpose = "score" if NewData.get_current() else "learn"
        raise UnannotatedError(
            f"{table} has no mask and no label in any row: there is nothing to {purpose}. Fill the column mask, label, "
            "frame_labels, anomaly or points, or name a column of classes with dataset.label_column=… or columns of "
            f"numbers with dataset.targets=[…]; columns found: {read.listing()}."
        )
    needs_mask = not columns and points is None and not has_marks
    cases, rows_of_cases = _RowReader(listing, config.covariates, masks, columns, points, needs_mask).read(rows)
    read.notes.extend((*notes_on_patients(read, cases), *doubts(cases), *_describe_joined_masks(cases)))
    of_frames: list[OutputSpec] = []
    if has_marks and cases:
        cases, of_frames = add_frame_labels(cases, rows_of_cases, read, config)
    cases, outputs = settle(cases, masks, config)
    outputs += [column.output for column in columns if column.output.name != "anomaly"]
    outputs += [*of_frames, *(column.output for column in columns if column.output.name == "anomaly")]
    outputs += [points.output] if points else []
    names = [output.name for output in outputs]
    if twice := [name for name in names if names.count(name) > 1]:
        raise DataError(f"{table}: two outputs would be called {twice[0]!r}. Rename that action, tier or column.")
    return cases, outputs


def _describe_joined_masks(cases: Sequence[Case]) -> list[Note]:
    """Return a guess if a pattern such as ``a*.png`` also catches the masks of another picture."""
    masks = {Path(case.streams["video"].paths[0]): case.streams.get("mask") for case in cases if case.frames == 1}
    joined = {picture: map(Path, own.paths) for picture, own in masks.items() if own and own.reader == JOINED}
    return describe_foreign_masks(list(masks), joined) if joined else []


def unlabelled(root: Path | None, config: ManifestConfig) -> Index:
    """List the clips of all rows to predict on; annotations are ignored, except for a history of visits.

    Raises:
        DataError: if the table, a file or a cell is missing or does not fit; the text names the row.
        ConfigError: if settings contradict each other.
    """
    with concealing_errors(root):
        return _list_videos(root, config)


def _list_videos(root: Path | None, config: ManifestConfig) -> Index:
    rows, table, config = _read(root, config, annotated=bool(config.progression))
    rows = rows if table.header else _drop_lone_split(rows)
    listing = Listing(table.path, "a table with a column file", notes=table.notes, left_out=_excuse_files(rows))
    if config.progression:
        with _explained(table):
            return listing.make_index(*_list_forecasts(table, rows, config, listing, looks_ahead=True))
    with _explained(table):
        cases, _ = _RowReader(listing, config.covariates).read(rows)
    return listing.make_index(cases)


def _list_forecasts(
    read: Table, rows: Sequence[Row], config: ManifestConfig, listing: Listing, looks_ahead: bool = False
) -> tuple[list[Case], list[OutputSpec]]:
    """List the histories of patients: their clips, joined. If it ``looks_ahead``, also those of future visits."""
    name = config.progression
    table = read.path
    if config.targets:
        raise ConfigError(
            f"dataset.progression={name} forecasts one number, and dataset.targets={list(config.targets)} "
            "names others. Leave one of the two out."
        )
    column = number_column([(row.number, row.extra) for row in rows], name, table, "progression")
    series = _read_series(read, rows, config.series_column)
    recorded: list[Row] = []
    planned: dict[str, list[int]] = {}
    for row in rows:
        if row.cells["file"]:
            recorded.append(replace(row, extra=row.extra | {SERIES: series[row.number]}) if series else row)
        else:
            whose = name_series(row.cells.get("group_id", ""), series.get(row.number, ""))
            planned.setdefault(whose, []).append(row.number)
    clips, rows_of_clips = _RowReader(listing, config.covariates, columns=[column]).read(recorded)
    found = listing.make_index(clips)
    rows_by_id = {clip.case_id: row.number for clip, row in zip(clips, rows_of_clips, strict=True)}
    lines = {clip.case_id: rows_by_id[find_undivided_id(clip.case_id, rows_by_id)] for clip in found.cases}
    known = {name_series(clip.group_id, each) for clip in clips for each in ("", clip.metadata.get(SERIES, ""))}
    for whose in sorted(planned.keys() - known):
        listing.skipped[f"row {planned[whose][0]}"] = "it plans a visit, but no clip has its group_id and series"
    outlook = Outlook(planned, config.horizon) if looks_ahead else None
    cases = list_histories(found.cases, name, read.column("visit_time"), lines, outlook, listing)
    listing.layout = _VISITS
    return cases, [next_output(name)]


def _read_series(table: Table, rows: Sequence[Row], name: str) -> dict[int, str]:
    """Return the series of each row, in one spelling. A planned visit may lack one, and then holds for all."""
    if not name:
        return {}
    if name not in table.found:
        raise make_column_error(table.path, name, "series_column", table.header)
    column = table.column(name)
    if empty := [row.number for row in rows if row.cells["file"] and row.number not in column.texts]:
        raise DataError(f"{column.where(empty[0])}: it is empty. Say which series the clip belongs to.")
    meant = column.unified()
    return {number: meant[text] for number, text in column.texts.items()}


def _read(root: Path | None, config: ManifestConfig, annotated: bool = True) -> tuple[list[Row], Table, ManifestConfig]:
    """Read the table, which is the root itself or the manifest in it; also return the settings that apply to it."""
    if root is None:
        raise DataError(f"No table was given. Name one with --data PATH: {LAYOUT}.")
    if (config.horizon or config.series_column) and not config.progression:
        raise ConfigError("dataset.horizon and dataset.series_column are for forecasts. Set dataset.progression too.")
    if nnunet_folder.can_read(root):
        return nnunet_folder.read_folder(root, config)
    if lists := class_lists.find_lists(root):
        return class_lists.read_lists(lists, config)
    path, *others = (manifests_in(root) or [root / "manifest.csv"]) if root.is_dir() else [root]
    if not path.is_file():
        raise DataError(f"The table {path} does not exist. Name with --data {LAYOUT}, or a folder with manifest.csv.")
    if new := NewData.get_current():
        config = _choose_columns(path, config, new)
    rows, table = read_rows(path, config, annotated)
    if newer := [other.name for other in others if other.stat().st_mtime > path.stat().st_mtime]:
        table.notes.append(f"{path.name} was read, but {newer[0]} is newer: to read that, name it with --data")
    return rows, table, config


def _choose_columns(path: Path, config: ManifestConfig, new: NewData) -> ManifestConfig:
    """Return the settings for a table of new data: what the model needs, and the run's columns if it has them."""
    columns = open_table(path, optional=dict.fromkeys(KNOWN, ()) | {"file": FILE}).header
    header, chosen = Header(columns), dict[str, Any]()
    for setting in ("group_column", "label_column") if new.outputs else ("group_column",):
        if setting in new.of_run and header.matches([new.of_run[setting]]):
            chosen |= new.inherit(setting)
    if any(name in new.streams for name in new.of_run.get("covariates", ())):
        chosen |= new.inherit("covariates")
    if new.list_classes("multilabel") and not new.list_classes("classification", "ordinal") and not config.ordinal:
        chosen["multilabel"] = True
    if not (config.targets or config.progression):
        targets = []
        for name in new.list_classes("regression"):
            aliases = [column for column in columns if term(name) and term(split_header(column)[0]) is term(name)]
            mapped = [column for column in columns if {name.lower(), column.lower()} <= new.mapped]
            targets += [name] if header.matches([name]) else mapped or aliases
        chosen["targets"] = tuple(dict.fromkeys(targets))
    return replace(config, **chosen)


@contextmanager
def _explained(table: Table) -> Iterator[None]:
    """Add to an error what the reader has left out or guessed, since that may be its cause."""
    try:
        yield
    except DataError as error:
        if not table.notes:
            raise
        raise type(error)("\n".join([str(error), *(f"Note: {note}." for note in table.notes[:5])])) from None


@dataclass(frozen=True)
class _RowReader:
    """Makes cases of the rows of a table.

    Attributes:
        listing: receives the reason for each clip that is left out; its root is the table.
        covariates: the columns that become streams of numbers.
        masks: how masks are read; None if they are not.
        columns: the columns of labels.
        points: the column of points, if there is one.
        needs_mask: whether masks are the only annotation, so that a row without one is left out.
    """

    listing: Listing
    covariates: Sequence[str]
    masks: MaskPlan | None = None
    columns: Sequence[Column] = ()
    points: PointColumn | None = None
    needs_mask: bool = False

    def read(self, rows: Sequence[Row]) -> tuple[list[Case], list[Row]]:
        """Return the cases, and the row of each. DataError: with the faults of all rows."""
        found: list[tuple[Case, Row]] = []
        with together() as checked:
            for row in rows:
                with checked():
                    found += [(case, row) for case in self._read_row(row)]
        return [case for case, _ in found], [row for _, row in found]

    def _read_row(self, row: Row) -> list[Case]:
        """Return the case of a row, or one for each of its slices."""
        table = self.listing.root
        name = row.cells.get("case_id") or _default_name(row.cells["file"])
        find_clips = functools.partial(locate_all, cine=_extra(row, "cine"), masks=row.cells.get("mask", ""))
        clips = [class_lists.take_listed_frames(images, row) for images in _locate(table, row, "file", find_clips)]
        cell = row.cells.get("mask", "") if self.masks else ""
        if self.needs_mask and not cell:
            self.listing.skip_unannotated(name, f"row {row.number} has no mask")
            return []
        is_healthy = cell == "none" and not (table.parent / cell).exists()
        drawn = _locate(table, row, "mask", locate_masks) if cell and not is_healthy else None
        counts_frames = drawn is not None and not names_its_slices(drawn)
        where = f"{table}, row {row.number}"
        if len(clips) > 1 and (_extra(row, "slice") or (self.points and row.cells.get("points")) or counts_frames):
            raise DataError(
                f"{where}: the file column names {len(clips)} cines, but the row describes one slice. Say which in a "
                f"column cine: {few([each.label for each in clips], 20)}."
                + (f" {ONE_PHASE}" if drawn and drawn.reader == "nifti" else "")
            )
        cases: list[Case] = []
        for images in clips:
            case_id = name if len(clips) == 1 and row.cells.get("case_id") else images.named(name)
            try:
                info = images.measure()
                if drawn is not None:
                    require_readable(drawn)
                elif is_healthy:
                    image_size(images.source())
            except DataError as error:
                self.listing.skipped[case_id] = str(error)
                continue
            case = _case(row, table, name, images, info, self.columns)
            case = replace(case, case_id=case_id, streams={**case.streams, **_covariates(row, table, self.covariates)})
            if self.points is not None:
                case = self.points.add_to(case, row.number, images, table)
            is_reordered = list(images.stored) != sorted(images.stored)
            if is_reordered and (case.points or row.cells.get("frame_labels") or counts_frames):
                case = replace(case, notes=(*case.notes, _REORDERED))
            if self.masks and drawn:
                # Some slice must have masks: at the latest, the last one.
                is_optional = images is not clips[-1] or any("mask" in each.streams for each in cases)
                try:
                    case = with_masks(case, drawn, self.masks, images, optional=is_optional)
                except DataError as error:
                    problem = str(error).replace(str(images.origin), name) if is_pseudonym(name) else error
                    raise DataError(f"{where}: {problem}") from None
            cases.append(join_masks(case, [], self.masks) if self.masks and is_healthy else case)
        return cases


def _extra(row: Row, column: str) -> str:
    """The cell of a column that is kept as metadata, whether its name is in lower case or in capitals."""
    return row.extra.get(column) or row.extra.get(column.title()) or row.extra.get(column.upper(), "")


def _default_name(file: str) -> str:
    """The path without its ending, or the folder of a glob; only the last part if the path leads out of the data."""
    path = Path(file)
    path = path.parent if "*" in path.name or "?" in path.name else path.with_name(stem(path))
    return path.name if path.is_absolute() or ".." in path.parts else path.as_posix()


def _locate[T](table: Path, row: Row, column: str, find: Callable[[Path, str], T]) -> T:
    """Find the files a cell names, relative to the table."""
    try:
        return find(table.parent, row.cells[column])
    except (DataError, ValueError) as error:
        # a table that names its cases by pseudonyms keeps its paths to itself
        why = "no clip is there" if is_pseudonym(row.cells.get("case_id", "")) else error
        raise DataError(f"{table}, row {row.number}, column {column}: {why}. Correct the path.") from None


def _case(row: Row, table: Path, name: str, images: Media, info: CineInfo, columns: Sequence[Column]) -> Case:
    """The case of a row, without its masks; what the table says takes precedence over the file."""
    cells = row.cells
    fps, spacing = ([float(part) for part in cells.get(key, "").split()] for key in ("fps", "spacing_mm"))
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
        target, of_frames = column.read(whole_row, clip, f"{table}, row {row.number}", notes)
        if target is not None:
            targets[column.output.name] = target
        if of_frames:
            frame_targets[column.output.name] = of_frames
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


def _covariates(row: Row, table: Path, names: Sequence[str]) -> dict[str, Source]:
    """Return a stream of one number for each covariate."""
    found = {}
    for name in names:
        if name not in row.extra:
            raise make_column_error(table, name, "covariates", list(row.extra))
        value = float(row.extra[name] or "nan")
        found[name] = Source(reader="", kind="numbers", options=(value,))
    return found
