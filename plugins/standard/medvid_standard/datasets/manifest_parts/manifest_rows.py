"""The rows of a manifest, with one spelling for each patient, class and number."""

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
from medvid.evaluation.analysis.shortcuts.columns import MOST_COLUMNS
from medvid.measuring.names import id_key, plain
from medvid.measuring.quantities import quantity
from medvid.media.files import FileVersion
from medvid.media.formats import stem
from medvid.settings.parsing import quoted_setting
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, did_you_mean, few
from medvid_core.remarks import Remark
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.labels import make_column_error, split_labels
from medvid_standard.datasets.manifest_parts.listed_videos import list_videos
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import Table, TableColumn, column_key, is_table, open_table
from medvid_standard.tables.columns import rows_named, split_header
from medvid_standard.tables.numbers import factor, parse
from medvid_standard.tables.ranges import checked, note_other_scale
from medvid_standard.tables.spellings import is_placeholder, listed
from medvid_standard.tables.table import OTHER_SUFFIXES, SUFFIXES

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

FILE = ("filename", "filepath", "path", "video", "videofile", "videopath", "clip")
"""Other names of the column ``file``."""

PATHS = ("file", "mask", "points", "frame_labels")
_IDS = {"group_id": "patient", "study_id": "study"}
KNOWN = (*PATHS, *_IDS, "label", "anomaly", "case_id", "split", "fps", "spacing_mm", "stratum", "view", "visit_time")
SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
SPLITS |= dict.fromkeys(("val", "valid", "validation", "validate", "dev"), "val")

_VAGUE = frozenset(("id", "caseid", "case", "casenumber", "caseno", "name", "group"))
_FEW_GROUPS = 4


@dataclass(frozen=True)
class Row:
    """One row of a manifest: its number, the cells of `KNOWN` columns, and the others."""

    number: int
    cells: dict[str, str]
    extra: dict[str, str] = field(default_factory=dict)


def manifests_in(folder: Path) -> list[Path]:
    """Return the tables of a folder that are called ``manifest``, the preferred format first."""
    order = [each for suffix in (*SUFFIXES, *OTHER_SUFFIXES) for each in (suffix, suffix.upper())]
    paths = (folder / f"{name}{suffix}" for suffix in order for name in ("manifest", "Manifest", "MANIFEST"))
    found = {path.suffix.lower(): path for path in reversed(list(paths)) if path.is_file() and _lists_clips(path)}
    return list(reversed(found.values()))


def is_manifest(path: Path) -> bool:
    """Whether a file that the user names is meant as a manifest."""
    return is_table(path) and (path.suffix.lower() != ".txt" or _lists_clips(path))


def _lists_clips(path: Path) -> bool:
    """Whether a table may be a manifest; other files of that name come with downloads, as lists of checksums."""
    return path.suffix == ".csv" or _has_files(FileVersion.of(str(path)))


@functools.lru_cache(maxsize=8)
def _has_files(file: FileVersion) -> bool:
    path = Path(file.path)
    try:
        table = open_table(path, optional={"file": (*FILE, *MEDIA_COLUMN)})
    except DataError:
        return path.suffix.lower() != ".txt"  # reading it will say what is wrong
    return bool(table.found) and len(table.header) > (path.suffix.lower() == ".txt")


def read_rows(path: Path, config: ManifestConfig, annotated: bool = True) -> tuple[list[Row], Table]:
    """Read a manifest; without ``annotated``, its labels and targets are neither needed nor checked.

    Raises:
        DataError: a column is missing, or cells cannot be understood or contradict each other.
    """
    numbers = [*config.covariates, *((*config.targets, config.progression) if annotated else ())]
    numbers = list(dict.fromkeys(filter(None, numbers)))
    if (new := NewData.get_current()) and not (config.labels or config.classes):  # a class may be called None or NA
        config = replace(config, labels=new.list_classes("classification", "ordinal", "multilabel"))
    classes = tuple(config.labels or config.classes)
    table = _open(path, config, numbers, annotated)
    rows = dict(table.rows)
    for number, cells in table.rows:
        is_planned = config.progression and cells.get("visit_time") and not cells.get(config.progression)
        if not cells["file"] and not is_planned:
            why = ", but a measured visit needs a picture" if config.progression else ""
            raise DataError(f"{path}, row {number}: the column file is empty{why}. Name the clip, or remove the row.")
        cells |= {name: respell_path(path.parent, cells[name]) for name in PATHS if cells.get(name)}
    _complete_files(table)
    _put(rows, "split", _splits(table.column("split")))
    for name, kind in _IDS.items():
        _put(rows, name, _ids(table.column(name), kind, rows))
    table.column("case_id").check_ids()
    for name in ("view", "stratum"):
        column = table.column(name)
        meant = column.unified()
        _put(rows, name, {number: meant[text] for number, text in column.texts.items()})
    if annotated:
        _put(rows, "label", _labels(table.column("label"), classes, config.multilabel))
        if not table.column("stratum").texts:  # a column that is partly filled must not be completed by labels
            for cells in rows.values():
                cells["stratum"] = cells.get("label", "")
    for name, most, unit in (("fps", 1, "fps"), ("spacing_mm", 2, "mm")):
        _put(rows, name, _scales(table.column(name), most, unit))
    _note_excluded(table)
    for name in numbers:
        if name in table.found:
            _put(rows, name, _numbers(table, name, alone=len(numbers) == 1))
    _share_patients(list(rows.values()))
    if is_identifying(config.group_column):  # as metadata, its cells are concealed wherever the cases go
        for cells in rows.values():
            cells[config.group_column] = cells["group_id"]
    if annotated and len(table.header) - len(table.found) > MOST_COLUMNS:
        table.notes.append(
            Remark(
                "note", f"{path.name}: only the {MOST_COLUMNS} columns with the fewest values are tried as shortcuts"
            )
        )
    known = frozenset(KNOWN)
    planned = [(number, cells) for number, cells in table.rows if not cells["file"]]
    return [
        Row(number, {k: v for k, v in cells.items() if k in known}, {k: v for k, v in cells.items() if k not in known})
        for number, cells in (*_without_repeats(table, ["label", *_IDS, "split", *numbers]), *planned)
    ], table


def _open(path: Path, config: ManifestConfig, numbers: Sequence[str], annotated: bool) -> Table:
    """Read the table; the columns that settings name are matched before the usual ones."""
    chosen = {"label": config.label_column if annotated else "label", "group_id": config.group_column}
    named = {name: column for name, column in chosen.items() if column != name}
    wanted: dict[str, Sequence[str]] = {
        "file": ("file", *FILE, *MEDIA_COLUMN),
        **{name: (column,) for name, column in named.items()},
    }
    wanted |= {name: (name,) for name in (*numbers, *KNOWN, config.series_column) if name and name not in wanted}
    keep = {"label": (*config.labels, *config.classes), "mask": ("none", "None", "NONE")}
    table = open_table(path, (), wanted, keep=keep, literal=True, decimals=(*numbers, "fps"))
    if not table.header:
        raise DataError(f"{path} is empty. It must be a table with a header and one row for each clip.")
    for name, column in named.items():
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
        if name not in named and table.found.get(name, name).lower() != name:
            _doubt(table, name)
    return table


def _doubt(table: Table, name: str) -> None:
    """Keep a column as metadata if it is not what its name suggests.

    "Case ID" often names a patient or an admission, and stored runs and folds know the clips by their files. A "Study
    ID" that all rows share is that of a trial, and a "Group ID" may be its arm.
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
    """Find the clips that are named without ending or leading zeros, or in another case, if only one file fits."""

    @functools.cache
    def names_in(folder: Path) -> dict[str, set[str]]:
        names: dict[str, set[str]] = {}
        with suppress(OSError):
            for path in folder.iterdir():
                for key in () if is_table(path) else (path.name, stem(path)):
                    names.setdefault(key.casefold(), set()).add(path.name)
                    if key.isdecimal():  # a spreadsheet makes 7 of 007
                        names.setdefault(key.lstrip("0") or "0", set()).add(path.name)
        return names

    completed, base = {}, str(table.path.parent)
    for number, cells in table.rows:
        if not os.path.lexists(os.path.join(base, cells["file"])):
            path = Path(cells["file"].replace("\\", "/"))
            fitting = names_in(table.path.parent / path.parent).get(path.name.casefold(), set())
            if len(fitting) == 1:
                completed[number] = cells["file"] = path.with_name(*fitting).as_posix()
    if completed:
        table.column("file").note(
            f"in {rows_named(completed)} the only file with that name, apart from ending, case and leading zeros, "
            "was taken"
        )


def _put(rows: Mapping[int, dict[str, str]], name: str, texts: Mapping[int, str]) -> None:
    """Replace the cells of a column; those without a new text become empty."""
    for number, cells in rows.items():
        if name in cells:
            cells[name] = texts.get(number, "")


def _splits(column: TableColumn) -> dict[int, str]:
    for number, text in column.texts.items():
        if text.lower() not in SPLITS:
            raise DataError(
                f"{column.table}, row {number}: the split {text.lower()!r} is not train, val or test."
                f"{did_you_mean(text.lower(), SPLITS.values())}"
            )
    return {number: SPLITS[text.lower()] for number, text in column.texts.items()}


def _ids(column: TableColumn, kind: str, rows: Mapping[int, Mapping[str, str]]) -> dict[int, str]:
    """The ids in one spelling each; two spellings on two sides of a split are refused."""
    ids = column.ids(kind)
    first: dict[str, int] = {}
    for number, name in ids.items():
        if split := rows[number].get("split"):
            other = first.setdefault(name, number)
            written = column.texts[other], column.texts[number]
            if rows[other]["split"] != split and written[0] != written[1]:
                raise DataError(
                    f"{column.where(number)}: {listed(written)} look like one {kind}, but are in "
                    f"{rows[other]['split']} (row {other}) and {split}. Put both on one side, or give them ids that "
                    "differ in more than case and zeros."
                )
    return ids


def _labels(column: TableColumn, classes: Sequence[str], multilabel: bool) -> dict[int, str]:
    """Return the name of each row's class, or its labels in one order. Nothing later sees how they were typed."""
    parts = {number: split_labels(text) if multilabel else [text] for number, text in column.texts.items()}
    meant = column.classes(classes, "labels", [part for each in parts.values() for part in each])
    labels = {}
    for number, written in parts.items():
        names = sorted({meant[part] for part in written})
        if all(names):
            labels[number] = "|".join(names) or "|"  # a bar alone: none applies
    return labels


def _numbers(table: Table, name: str, alone: bool) -> dict[int, str]:
    """The cells of a column of numbers as Python reads them."""
    column = table.column(name)
    beside = [each for each in (f"{name}_unit".lower(), "unit" * alone) if each in table.rows[0][1]]
    known = quantity(name) or quantity(column.name)
    units = {number: text.lower() for number, text in table.column(beside[0]).texts.items()} if beside else {}
    if beside == ["unit"]:  # it may be a hospital's ward
        units = {number: unit for number, unit in units.items() if known and unit in known.sizes}
    found = {}
    for number, value in checked(column, column.numbers(), known, units).items():
        text = column.texts[number]
        found[number] = text if text.isascii() and text.isdecimal() else repr(value)
    return found


def _scales(column: TableColumn, most: int, unit: str) -> dict[int, str]:
    """Frame rates or pixel sizes in ``unit``, as Python reads them and separated by spaces."""
    stated = split_header(column.name)[1] or unit
    found = {row: _positive(text, most, unit, stated, column.where(row)) for row, text in column.texts.items()}
    note_other_scale(column, {row: values[0] for row, values in found.items() if values})
    return {row: " ".join(map(repr, values)) for row, values in found.items()}


def _positive(text: str, most: int, unit: str, stated: str, where: str) -> list[float]:
    r"""Read up to ``most`` positive numbers, as in ``0.3``, ``0,3 x 0,4 mm``, ``[0.3, 0.4]`` or ``0.3\0.4``.

    They are converted to ``unit`` from their own, or else from the one that is ``stated`` in the header.
    """
    if stated == "fps" and (ratio := re.fullmatch(r"([1-9]\d{0,8})/([1-9]\d{0,8})", text)):
        return [int(ratio[1]) / int(ratio[2])]  # as ffprobe prints a rate
    parts = [] if is_placeholder(text) else re.split(r",? +(?=[\d.])|[x×\\;]", plain(text).lower().strip("[]()"))
    numbers = [parse(part.strip()) for part in parts if part.strip()]
    written = next((number.unit for number in numbers if number and number.unit), stated)
    if (scale := factor(written, unit)) is None:
        raise DataError(f"{where}: the unit of {text[:60]!r} is {written}. Write it in {unit}.")
    # in a frame rate, 1,000 may be a thousand
    values = [each.value for each in numbers if each and not (unit == "fps" and each.unsure and each.mark == ",")]
    if len(values) != len(numbers) or len(values) > most or min(values, default=1) <= 0:
        raise DataError(f"{where}: {text[:60]!r} is not {'one number' if most == 1 else 'one or two numbers'} above 0.")
    return [value * scale for value in values]


def _note_excluded(table: Table) -> None:
    """Say that rows are used although a column marks them as excluded."""
    for name in table.header:
        if column_key(name) in ("exclude", "excluded"):
            column = table.column(name)
            if rows := [row for row, text in column.texts.items() if text.lower() in ("1", "x", "y", "yes", "true")]:
                column.note(
                    Remark("guess", f"marked, but used all the same: {rows_named(rows)}. Remove rows to leave them out")
                )


def _share_patients(rows: Sequence[dict[str, str]]) -> None:
    """Give a study's patient to all its rows, or a split could divide it; merged cells fill only the first row."""
    patients: dict[str, set[str]] = {}
    for cells in rows:
        if cells.get("study_id") and cells.get("group_id"):
            patients.setdefault(cells["study_id"], set()).add(cells["group_id"])
    for cells in rows:
        if len(named := patients.get(cells.get("study_id", ""), set())) == 1:
            (cells["group_id"],) = named


def _without_repeats(table: Table, answers: Sequence[str]) -> list[tuple[int, dict[str, str]]]:
    """Leave out rows that repeat another. One file may be several cases, if they have names of their own."""
    cases: dict[tuple[str, str], tuple[int, dict[str, str]]] = {}
    files: dict[str, tuple[int, dict[str, str]]] = {}
    repeated, contradicting = [], []
    for number, cells in table.rows:
        if not cells["file"]:  # a planned visit
            continue
        file = os.path.normpath(cells["file"])
        earlier, same = cases.setdefault((file, cells.get("case_id", "")), (number, cells))
        first, other = files.setdefault(file, (number, cells))
        if earlier != number:
            used = (name for name in table.found if name != "file" and same.get(name) != cells.get(name))
            if differing := [table.found[name] for name in used]:
                raise DataError(
                    f"{table.path}: rows {earlier} and {number} name the same file but differ in {few(differing)}. "
                    "Remove one, or give each a case_id if both are meant."
                )
            repeated.append(number)
        elif differing := [name for name in answers if len({other.get(name), cells.get(name)} - {"", None}) > 1]:
            contradicting.append(f"rows {first} and {number} ({table.found[differing[0]]})")
    if repeated:
        table.notes.append(
            Remark("note", f"{table.path.name}: left out as repeats of earlier rows: {rows_named(repeated)}")
        )
    if contradicting:
        table.notes.append(f"{table.path.name}: the same file has different values in {few(contradicting)}")
    return list(cases.values())


def is_trial_arm(table: Table) -> bool:
    """Whether ``group_id`` has a few values only, and either repeats the label or is coarser than a patient column."""
    groups, labels = table.column("group_id").texts, table.column("label").texts
    if (count := len(set(groups.values()))) > _FEW_GROUPS:
        return False
    if any(len(set(table.column(name).texts.values())) > count for name in filter(names_patients, table.header)):
        return True
    pairs = {(group, labels.get(number)) for number, group in groups.items()}
    return len(groups) > 2 * count and len(pairs) == count == len({label for _, label in pairs if label})


def notes_on_patients(table: Table, cases: Sequence[Case]) -> list[str]:
    """Return notes if only some clips name their patient, or if a column of a vague name may join clips."""
    notes = []
    named = set(table.column("group_id").texts.values())
    if named and (alone := [c.case_id for c in cases if c.group_id == c.case_id and c.group_id not in named]):
        column = table.found["group_id"]  # NA may be a gap, but also somebody's initials
        notes.append(
            f"{column} is empty or NA for {len(alone)} case(s), each taken for a patient of its own: {few(alone)}"
        )
    one_by_one = len({case.group_id for case in cases}) == len(cases)
    for name in table.header:
        certain = names_patients(name)
        if not certain and (named or column_key(name) not in _VAGUE):
            continue
        cells = ((case.metadata.get(name, ""), case.group_id) for case in cases)
        written = [(text, group) for text, group in cells if text and not is_placeholder(text)]
        pairs = {(id_key(text), group) for text, group in written}
        least = _FEW_GROUPS + 1 if column_key(name) == "group" else 1  # a "group" with few values is a trial's arm
        if not certain and least <= len(dict(pairs)) < len(pairs):
            notes.append(
                f"clips with the same {name} count as different patients: the result may be too optimistic. Keep them "
                f"together with {quoted_setting('dataset.group_column', name)}"
            )
            break
        if certain and one_by_one and not named and 0 < len(written) < len(cases):
            notes.append(
                f"{name} is empty for some clips, each of which counts as a patient. If an empty cell means the "
                "patient above, fill it in"
            )
            break
    return notes
