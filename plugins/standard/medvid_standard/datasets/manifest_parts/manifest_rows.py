"""Read and validate the rows of a manifest, normalising the spelling of patients, classes and numbers."""

import functools
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.identity import names_patients
from medvid.cohort.new_data import NewData
from medvid.evaluation.analysis.shortcuts.columns import MAX_COLUMNS
from medvid.measuring.names import id_key, normalise_characters
from medvid.measuring.quantities import find_quantity
from medvid.media.files import FileVersion
from medvid.media.formats import strip_media_suffix
from medvid.settings.parsing import quote_setting
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Remark
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.labels import make_column_error, split_labels
from medvid_standard.datasets.manifest_parts.listed_videos import list_videos
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import Table, TableColumn, column_key, is_table, open_table
from medvid_standard.tables.columns import format_rows, split_header
from medvid_standard.tables.numbers import conversion_factor, parse_number_cell
from medvid_standard.tables.ranges import drop_impossible_values, note_other_scale
from medvid_standard.tables.spellings import is_placeholder, quote_spellings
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

_AMBIGUOUS_ID_COLUMNS = frozenset(("id", "caseid", "case", "casenumber", "caseno", "name", "group"))
_MAX_TRIAL_ARMS = 4


@dataclass(frozen=True)
class Row:
    """One row of a manifest: its line number, the cells of `KNOWN_COLUMNS` columns, and all other cells (``extra``)."""

    number: int
    cells: dict[str, str]
    extra: dict[str, str] = field(default_factory=dict)


def find_manifests(folder: Path) -> list[Path]:
    """Return the tables of a folder that are called ``manifest``, the preferred format first."""
    suffixes = [variant for suffix in (*SUFFIXES, *OTHER_SUFFIXES) for variant in (suffix, suffix.upper())]
    paths = (folder / f"{name}{suffix}" for suffix in suffixes for name in ("manifest", "Manifest", "MANIFEST"))
    by_suffix = {path.suffix.lower(): path for path in reversed(list(paths)) if path.is_file() and _lists_clips(path)}
    return list(reversed(by_suffix.values()))


def is_manifest(path: Path) -> bool:
    """Return whether a file that the user names is meant as a manifest."""
    return is_table(path) and (path.suffix.lower() != ".txt" or _lists_clips(path))


def _lists_clips(path: Path) -> bool:
    """Return whether a table may be a manifest; other files of that name come with downloads, as lists of checksums."""
    return path.suffix == ".csv" or _has_files(FileVersion.of(str(path)))


@functools.lru_cache(maxsize=8)
def _has_files(file: FileVersion) -> bool:
    path = Path(file.path)
    try:
        table = open_table(path, optional={"file": (*FILE_ALIASES, *MEDIA_COLUMN)})
    except DataError:
        return path.suffix.lower() != ".txt"  # reading it later reports what is wrong
    min_columns = 2 if path.suffix.lower() == ".txt" else 1
    return bool(table.found) and len(table.header) >= min_columns


def read_rows(path: Path, config: ManifestConfig, annotated: bool = True) -> tuple[list[Row], Table]:
    """Read a manifest; without ``annotated``, its labels and targets are neither needed nor checked.

    Raises:
        DataError: a column is missing, or cells cannot be understood or contradict each other.
    """
    numeric_columns = [*config.covariates, *((*config.targets, config.progression) if annotated else ())]
    numeric_columns = list(dict.fromkeys(filter(None, numeric_columns)))
    if (new_data := NewData.get_current()) and not (
        config.labels or config.classes
    ):  # a class may be called None or NA
        config = replace(config, labels=new_data.list_classes("classification", "ordinal", "multilabel"))
    classes = tuple(config.labels or config.classes)
    table = _open_manifest(path, config, numeric_columns, annotated)
    rows = dict(table.rows)
    for number, cells in table.rows:
        is_planned = config.progression and cells.get("visit_time") and not cells.get(config.progression)
        if not cells["file"] and not is_planned:
            detail = ", but a measured visit needs a picture" if config.progression else ""
            raise DataError(
                f"{path}, row {number}: the column file is empty{detail}. Name the clip, or remove the row."
            )
        cells |= {name: respell_path(path.parent, cells[name]) for name in PATH_COLUMNS if cells.get(name)}
    _complete_files(table)
    _replace_column(rows, "split", _normalise_splits(table.column("split")))
    for name, kind in _ID_COLUMNS.items():
        _replace_column(rows, name, _normalise_ids(table.column(name), kind, rows))
    table.column("case_id").check_ids()
    for name in ("view", "stratum"):
        column = table.column(name)
        canonical = column.unified()
        _replace_column(rows, name, {number: canonical[text] for number, text in column.texts.items()})
    if annotated:
        _replace_column(rows, "label", _normalise_labels(table.column("label"), classes, config.multilabel))
        if not table.column("stratum").texts:  # a column that is partly filled must not be completed by labels
            for cells in rows.values():
                cells["stratum"] = cells.get("label", "")
    for name, max_values, unit in (("fps", 1, "fps"), ("spacing_mm", 2, "mm")):
        _replace_column(rows, name, _normalise_scales(table.column(name), max_values, unit))
    _note_excluded(table)
    for name in numeric_columns:
        if name in table.found:
            _replace_column(rows, name, _normalise_numbers(table, name, is_only_number=len(numeric_columns) == 1))
    _propagate_patients(list(rows.values()))
    if is_identifying(config.group_column):  # as metadata, its cells are pseudonymised wherever the cases go
        for cells in rows.values():
            cells[config.group_column] = cells["group_id"]
    if annotated and len(table.header) - len(table.found) > MAX_COLUMNS:
        table.notes.append(
            Remark("note", f"{path.name}: only the {MAX_COLUMNS} columns with the fewest values are tried as shortcuts")
        )
    planned_visits = [(number, cells) for number, cells in table.rows if not cells["file"]]
    recorded = _drop_duplicate_rows(table, ["label", *_ID_COLUMNS, "split", *numeric_columns])
    return [_make_row(number, cells) for number, cells in (*recorded, *planned_visits)], table


def _make_row(number: int, cells: Mapping[str, str]) -> Row:
    known_cells = {column: text for column, text in cells.items() if column in KNOWN_COLUMNS}
    extra_cells = {column: text for column, text in cells.items() if column not in KNOWN_COLUMNS}
    return Row(number, known_cells, extra_cells)


def _open_manifest(path: Path, config: ManifestConfig, numeric_columns: Sequence[str], annotated: bool) -> Table:
    """Read the table; the columns that settings name are matched before the usual ones."""
    configured = {"label": config.label_column if annotated else "label", "group_id": config.group_column}
    renamed = {name: column for name, column in configured.items() if column != name}
    aliases: dict[str, Sequence[str]] = {
        "file": ("file", *FILE_ALIASES, *MEDIA_COLUMN),
        **{name: (column,) for name, column in renamed.items()},
    }
    aliases |= {
        name: (name,)
        for name in (*numeric_columns, *KNOWN_COLUMNS, config.series_column)
        if name and name not in aliases
    }
    keep = {"label": (*config.labels, *config.classes), "mask": ("none", "None", "NONE")}
    table = open_table(path, (), aliases, keep=keep, literal=True, decimals=(*numeric_columns, "fps"))
    if not table.header:
        raise DataError(f"{path} is empty. It must be a table with a header and one row for each clip.")
    for name, column in renamed.items():
        if name not in table.found:
            raise make_column_error(path, column, f"{name.removesuffix('_id')}_column", table.header)
    table = list_videos(table, config)
    if "file" not in table.found:
        raise DataError(
            f"{path} has no column 'file'.{did_you_mean('file', table.header)} Columns found: {table.listing()}. "
            "Rename the column that holds the path of each clip to 'file'."
        )
    if not table.rows:
        raise DataError(f"{path} has a header and no rows. Add one row for each clip.")
    for name in ("case_id", "study_id", "group_id"):
        if name not in renamed and table.found.get(name, name).lower() != name:
            _demote_misleading_column(table, name)
    return table


def _demote_misleading_column(table: Table, name: str) -> None:
    """Keep a column as metadata if it is not what its name suggests.

    "Case ID" often identifies a patient or an admission, and stored runs and folds identify the clips by their files.
    A "Study ID" that all rows share is that of a clinical trial, and a "Group ID" may be the trial's arm.
    """
    column = table.column(name)
    if name == "case_id":
        column.note(Remark("note", "the clips are named by their files; to name them by this column, call it case_id"))
    elif name == "group_id" and is_trial_arm(table):
        column.note("it seems to name groups of patients, and is not used; if it names the patient, call it group_id")
    elif name == "study_id" and len(column.texts) > 2 and len(set(column.texts.values())) == 1:
        column.note(f"it is the same in every row, and is not taken for {name}")
    else:
        return
    del table.found[name]
    for _, cells in table.rows:
        cells[column.name] = cells.pop(name)


def _complete_files(table: Table) -> None:
    """Complete file names that lack the suffix or leading zeros, or differ in case, if exactly one file matches."""

    @functools.cache
    def names_in(folder: Path) -> dict[str, set[str]]:
        names: dict[str, set[str]] = {}
        with suppress(OSError):
            for path in folder.iterdir():
                if is_table(path):
                    continue
                for key in (path.name, strip_media_suffix(path)):
                    names.setdefault(key.casefold(), set()).add(path.name)
                    if key.isdecimal():  # a spreadsheet turns 007 into 7
                        names.setdefault(key.lstrip("0") or "0", set()).add(path.name)
        return names

    completed = {}
    base = str(table.path.parent)
    for number, cells in table.rows:
        if not os.path.lexists(os.path.join(base, cells["file"])):
            path = Path(cells["file"].replace("\\", "/"))
            matches = names_in(table.path.parent / path.parent).get(path.name.casefold(), set())
            if len(matches) == 1:
                completed[number] = cells["file"] = path.with_name(*matches).as_posix()
    if completed:
        table.column("file").note(
            f"in {format_rows(completed)} the only file with that name, apart from ending, case and leading zeros, "
            "was taken"
        )


def _replace_column(rows: Mapping[int, dict[str, str]], name: str, texts: Mapping[int, str]) -> None:
    """Replace the cells of a column; those without a new text become empty."""
    for number, cells in rows.items():
        if name in cells:
            cells[name] = texts.get(number, "")


def _normalise_splits(column: TableColumn) -> dict[int, str]:
    for number, text in column.texts.items():
        if text.lower() not in SPLITS:
            raise DataError(
                f"{column.table}, row {number}: the split {text.lower()!r} is not train, val or test."
                f"{did_you_mean(text.lower(), SPLITS.values())}"
            )
    return {number: SPLITS[text.lower()] for number, text in column.texts.items()}


def _normalise_ids(column: TableColumn, kind: str, rows: Mapping[int, Mapping[str, str]]) -> dict[int, str]:
    """Return the id of each row in a canonical spelling. Raises if two spellings of one id are in different splits."""
    ids = column.ids(kind)
    first_row: dict[str, int] = {}
    for number, name in ids.items():
        if split := rows[number].get("split"):
            other = first_row.setdefault(name, number)
            spellings = column.texts[other], column.texts[number]
            if rows[other]["split"] != split and spellings[0] != spellings[1]:
                raise DataError(
                    f"{column.where(number)}: {quote_spellings(spellings)} look like one {kind}, but are in "
                    f"{rows[other]['split']} (row {other}) and {split}. Put both on one side, or give them ids that "
                    "differ in more than case and zeros."
                )
    return ids


def _normalise_labels(column: TableColumn, classes: Sequence[str], multilabel: bool) -> dict[int, str]:
    """Return the canonical class name of each row, or its sorted labels joined by ``|``."""
    labels_by_row = {number: split_labels(text) if multilabel else [text] for number, text in column.texts.items()}
    all_labels = [label for row_labels in labels_by_row.values() for label in row_labels]
    canonical = column.classes(classes, "labels", all_labels)
    labels = {}
    for number, row_labels in labels_by_row.items():
        names = sorted({canonical[label] for label in row_labels})
        if all(names):
            labels[number] = "|".join(names) or "|"  # a bar alone: none applies
    return labels


def _normalise_numbers(table: Table, name: str, is_only_number: bool) -> dict[int, str]:
    """Return the cells of a numeric column in a form that `float` can parse.

    Units may be in a column ``<name>_unit`` or, if this is the only numeric column, in a column ``unit``.
    """
    column = table.column(name)
    candidates = (f"{name}_unit".lower(), "unit" if is_only_number else "")
    unit_columns = [candidate for candidate in candidates if candidate in table.rows[0][1]]
    known_quantity = find_quantity(name) or find_quantity(column.name)
    units = {}
    if unit_columns:
        units = {number: text.lower() for number, text in table.column(unit_columns[0]).texts.items()}
    if unit_columns == ["unit"]:  # it may also mean a hospital ward
        units = {number: unit for number, unit in units.items() if known_quantity and unit in known_quantity.sizes}
    texts = {}
    for number, value in drop_impossible_values(column, column.numbers(), known_quantity, units).items():
        text = column.texts[number]
        texts[number] = text if text.isascii() and text.isdecimal() else repr(value)
    return texts


def _normalise_scales(column: TableColumn, max_values: int, unit: str) -> dict[int, str]:
    """Return frame rates or pixel sizes, converted to ``unit``, as numbers separated by spaces."""
    header_unit = split_header(column.name)[1] or unit
    values_by_row = {
        row: _parse_positive_numbers(text, max_values, unit, header_unit, column.where(row))
        for row, text in column.texts.items()
    }
    note_other_scale(column, {row: values[0] for row, values in values_by_row.items() if values})
    return {row: " ".join(map(repr, values)) for row, values in values_by_row.items()}


def _parse_positive_numbers(text: str, max_values: int, unit: str, header_unit: str, location: str) -> list[float]:
    r"""Read up to ``max_values`` positive numbers, as in ``0.3``, ``0,3 x 0,4 mm``, ``[0.3, 0.4]`` or ``0.3\0.4``.

    They are converted to ``unit`` from the unit in the cell or, without one, from ``header_unit``.
    """
    if header_unit == "fps" and (ratio := re.fullmatch(r"([1-9]\d{0,8})/([1-9]\d{0,8})", text)):
        return [int(ratio[1]) / int(ratio[2])]  # as ffprobe prints a rate
    tokens = (
        []
        if is_placeholder(text)
        else re.split(r",? +(?=[\d.])|[x×\\;]", normalise_characters(text).lower().strip("[]()"))
    )
    numbers = [parse_number_cell(token.strip()) for token in tokens if token.strip()]
    cell_unit = next((number.unit for number in numbers if number and number.unit), header_unit)
    if (scale := conversion_factor(cell_unit, unit)) is None:
        raise DataError(f"{location}: the unit of {text[:60]!r} is {cell_unit}. Write it in {unit}.")
    # in a frame rate, 1,000 may be a thousand
    values = [
        number.value for number in numbers if number and not (unit == "fps" and number.unsure and number.mark == ",")
    ]
    if len(values) != len(numbers) or len(values) > max_values or min(values, default=1) <= 0:
        raise DataError(
            f"{location}: {text[:60]!r} is not {'one number' if max_values == 1 else 'one or two numbers'} above 0."
        )
    return [value * scale for value in values]


def _note_excluded(table: Table) -> None:
    """Warn that rows are used although a column marks them as excluded."""
    for name in table.header:
        if column_key(name) in ("exclude", "excluded"):
            column = table.column(name)
            if rows := [row for row, text in column.texts.items() if text.lower() in ("1", "x", "y", "yes", "true")]:
                column.note(
                    Remark(
                        "guess", f"marked, but used all the same: {format_rows(rows)}. Remove rows to leave them out"
                    )
                )


def _propagate_patients(rows: Sequence[dict[str, str]]) -> None:
    """Copy a study's patient to all its rows, so that no split divides it. Merged cells fill only the first row."""
    patients: dict[str, set[str]] = {}
    for cells in rows:
        if cells.get("study_id") and cells.get("group_id"):
            patients.setdefault(cells["study_id"], set()).add(cells["group_id"])
    for cells in rows:
        if len(study_patients := patients.get(cells.get("study_id", ""), set())) == 1:
            (cells["group_id"],) = study_patients


def _drop_duplicate_rows(table: Table, checked_columns: Sequence[str]) -> list[tuple[int, dict[str, str]]]:
    """Return the rows without duplicates. One file may be several cases if they have different case ids.

    Such cases get a warning if they differ in one of the ``checked_columns``.
    """
    cases: dict[tuple[str, str], tuple[int, dict[str, str]]] = {}
    files: dict[str, tuple[int, dict[str, str]]] = {}
    repeated = []
    contradicting = []
    for number, cells in table.rows:
        if not cells["file"]:  # a planned visit
            continue
        file = os.path.normpath(cells["file"])
        earlier, earlier_cells = cases.setdefault((file, cells.get("case_id", "")), (number, cells))
        first, first_cells = files.setdefault(file, (number, cells))
        if earlier != number:
            conflicts = (name for name in table.found if name != "file" and earlier_cells.get(name) != cells.get(name))
            if differing := [table.found[name] for name in conflicts]:
                raise DataError(
                    f"{table.path}: rows {earlier} and {number} name the same file but differ in "
                    f"{join_truncated(differing)}. Remove one, or give each a case_id if both are meant."
                )
            repeated.append(number)
        elif differing := [
            name for name in checked_columns if len({first_cells.get(name), cells.get(name)} - {"", None}) > 1
        ]:
            contradicting.append(f"rows {first} and {number} ({table.found[differing[0]]})")
    if repeated:
        table.notes.append(
            Remark("note", f"{table.path.name}: left out as repeats of earlier rows: {format_rows(repeated)}")
        )
    if contradicting:
        table.notes.append(f"{table.path.name}: the same file has different values in {join_truncated(contradicting)}")
    return list(cases.values())


def is_trial_arm(table: Table) -> bool:
    """Whether ``group_id`` has a few values only, and either repeats the label or is coarser than a patient column."""
    groups = table.column("group_id").texts
    labels = table.column("label").texts
    if (count := len(set(groups.values()))) > _MAX_TRIAL_ARMS:
        return False
    if any(len(set(table.column(name).texts.values())) > count for name in filter(names_patients, table.header)):
        return True
    pairs = {(group, labels.get(number)) for number, group in groups.items()}
    return len(groups) > 2 * count and len(pairs) == count == len({label for _, label in pairs if label})


def check_patient_ids(table: Table, cases: Sequence[Case]) -> list[str]:
    """Return warnings if only some clips have a patient, or if an ambiguously named column may identify patients."""
    notes = []
    patient_ids = set(table.column("group_id").texts.values())
    unassigned = [case.case_id for case in cases if case.group_id == case.case_id and case.group_id not in patient_ids]
    if patient_ids and unassigned:
        column = table.found["group_id"]  # NA may be a gap, but also somebody's initials
        notes.append(
            f"{column} is empty or NA for {len(unassigned)} case(s), each taken for a patient of its own: "
            f"{join_truncated(unassigned)}"
        )
    has_one_clip_per_patient = len({case.group_id for case in cases}) == len(cases)
    for name in table.header:
        is_patient_column = names_patients(name)
        if not is_patient_column and (patient_ids or column_key(name) not in _AMBIGUOUS_ID_COLUMNS):
            continue
        cells = ((case.metadata.get(name, ""), case.group_id) for case in cases)
        filled = [(text, group) for text, group in cells if text and not is_placeholder(text)]
        pairs = {(id_key(text), group) for text, group in filled}
        min_groups = (
            _MAX_TRIAL_ARMS + 1 if column_key(name) == "group" else 1
        )  # a "group" with few values is a trial's arm
        if not is_patient_column and min_groups <= len(dict(pairs)) < len(pairs):
            notes.append(
                f"clips with the same {name} count as different patients: the result may be too optimistic. Keep them "
                f"together with {quote_setting('dataset.group_column', name)}"
            )
            break
        if is_patient_column and has_one_clip_per_patient and not patient_ids and 0 < len(filled) < len(cases):
            notes.append(
                f"{name} is empty for some clips, each of which counts as a patient. If an empty cell means the "
                "patient above, fill it in"
            )
            break
    return notes
