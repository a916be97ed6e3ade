"""The user's table of labels. Errors name rows and columns, never an id."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_clinic.collect.records import date_of, hidden
from medvid_clinic.collect.studies import File
from medvid_clinic.measurements import quantity_named
from medvid_core.errors import ConfigError, DataError, counted, did_you_mean, few
from medvid_standard.datasets.tables import fill, number_in, read_lines, whole

_KEYS = {
    "file": ("file", "filename", "path"),
    "uid": ("studyinstanceuid", "studyuid"),
    "accession": ("accessionnumber", "accession", "accessionno"),
    "patient": ("patientid", "mrn"),
    "date": ("studydate", "examdate", "date"),
    "study": ("studyid",),
}
"""What a row can be joined on, the best first → names of such a column."""

_COPIED = ("label", "anomaly", "split", "view", "stratum")
_RESERVED = ("file", "case_id", "group_id", "study_id", "visit_time")
_TITLE_LINES = 10

Key = tuple[str, ...]
Cells = dict[str, str]


@dataclass(frozen=True)
class Labels:
    """A table of labels.

    Attributes:
        table: its file.
        on: what it is joined on → the column that holds it.
        columns: column of the manifest → column of the table.
        others: the columns that are not used.
        rows: hidden key → number and cells of each row with that key.
    """

    table: Path
    on: dict[str, str]
    columns: dict[str, str]
    others: list[str]
    rows: dict[Key, list[tuple[int, Cells]]]


def read_labels(table: Path, on: Sequence[str] = (), columns: Sequence[str] = ()) -> Labels:
    """Read a table with a row per study, patient or file.

    Args:
        table: a CSV file; lines above its header are skipped.
        on: words ``KIND`` or ``KIND=COLUMN``; default: the best kind that has a column.
        columns: words ``COLUMN`` or ``NAME=COLUMN``; default: known labels and measurements, as others may hold names.

    Raises:
        DataError: a column is missing or a cell is unreadable. ConfigError: a word does not fit.
    """
    lines = read_lines(table)
    start = next((k for k, (_, cells) in enumerate(lines[:_TITLE_LINES]) if _keys(cells, on)), None)
    if start is None:
        raise DataError(
            f"{table} has no column for {' and '.join(on) or 'StudyInstanceUID, AccessionNumber, PatientID or file'}. "
            f"Say which column names the study, as in --on accession=COLUMN; kinds: {', '.join(_KEYS)}."
        )
    header = lines[start][1]
    keys = _keys(header, on)
    copied = _columns(table, header, columns)
    taken = (*keys.values(), *copied.values())
    if twice := [name for name in taken if header.count(name) > 1]:
        raise DataError(f"{table} has the column {twice[0]!r} more than once. Rename or remove one.")
    rows = defaultdict(list)
    for number, line in lines[start + 1 :]:
        if line != header:  # tables that were pasted together repeat it
            cells, where = fill(table, header, number, line), f"{table}, row {number}"
            key = tuple(_key(kind, cells[column], f"{where}, column {column}") for kind, column in keys.items())
            rows[key].append((number, {name: _cell(name, cells[column], where) for name, column in copied.items()}))
    return Labels(table, keys, copied, [name for name in header if name and name not in taken], dict(rows))


def _plain(name: str) -> str:
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFC", name).casefold())


def _find(header: Sequence[str], names: Sequence[str]) -> str:
    """The column with the first of these names, however it is spelt; empty without one."""
    alike = (column for name in names for column in header if _plain(column) == _plain(name))
    return names[0] if names[0] in header else next(alike, "")


def _keys(header: Sequence[str], on: Sequence[str]) -> dict[str, str]:
    """The columns to join on, by kind; empty if the line lacks them."""
    if not on:
        found = [kind for kind, names in _KEYS.items() if _find(header, names)]
        on = [kind for kind in found if kind != "date"][:1]
        on += ["date"] if on == ["patient"] and "date" in found else []
    keys = {}
    for kind, _, column in (word.partition("=") for word in on):
        if kind not in _KEYS:
            raise ConfigError(f"--on {kind}: write KIND or KIND=COLUMN, where KIND is one of {', '.join(_KEYS)}.")
        keys[kind] = _find(header, [column] if column else _KEYS[kind])
    return keys if all(keys.values()) else {}


def _usual_name(column: str) -> str:
    """What the manifest calls a column; empty if it knows no such label."""
    quantity = quantity_named(column)
    return quantity.name if quantity else _find(_COPIED, [column])


def _columns(table: Path, header: Sequence[str], words: Sequence[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    listing = f"Columns found: {', '.join(header)}."
    for word in words or filter(_usual_name, header):
        name, _, wanted = word.rpartition("=")
        if not (column := _find(header, [wanted])):
            raise DataError(f"{table} has no column {wanted!r}.{did_you_mean(wanted, header)} {listing}")
        name = name or _usual_name(column) or re.sub(r"\W+", "_", column).strip("_")
        if name.lower() in _RESERVED or name in found:
            raise ConfigError(
                f"{table}: {column!r} would be a second column {name} in the manifest. Choose or rename columns with "
                "--columns NAME=COLUMN."
            )
        found[name] = column
    if not found:
        raise DataError(
            f"{table} has no column label and no known measurement. Name what to copy: --columns label=COLUMN for "
            f"classes, --columns COLUMN for numbers. {listing}"
        )
    return found


def _key(kind: str, text: str, where: str) -> str:
    if kind == "file":
        return unicodedata.normalize("NFC", text).replace("\\", "/").removeprefix("./")
    if kind == "study" or not text:
        return text
    if kind == "date":
        if (date := date_of(text)) is None:
            raise DataError(f"{where}: the date is ambiguous or invalid. Write it as year-month-day: 2020-12-31.")
        return hidden(str(date))
    if re.fullmatch(r"\d[.,]\d+[Ee]\+\d+", text):
        raise DataError(f"{where}: a spreadsheet has rounded the id. Export the table again with this column as text.")
    return hidden(whole(re.sub(r"""^="(.*)"$|^'""", r"\1", text)))  # both are Excel's ways to mark text


def _cell(name: str, text: str, where: str) -> str:
    """A cell as the manifest reads it: decimals with a point, a measurement without its unit."""
    quantity, text = quantity_named(name), unicodedata.normalize("NFKC", text)
    if quantity:
        text = re.sub(rf"\s*{quantity.unit}$", "", text, flags=re.IGNORECASE)
    if name not in _COPIED and re.fullmatch(r"-?\d+,(\d\d?|\d{4,})", text):  # 1,234 may be a thousand
        text = text.replace(",", ".")
    return f"{number_in({name: text}, name, where):.10g}" if quantity and text else text


def join(labels: Labels, files: Sequence[File]) -> tuple[dict[str, Cells], list[str]]:
    """Return the cells of each used file that has a row, by its path, and remarks.

    A row fits a study if it fits any of its files.

    Raises:
        DataError: no row fits, rows contradict each other, or an id stands for several patients.
    """
    owners: dict[Key, dict[str, str]] = defaultdict(dict)  # key → study or file → patient

    def unit(file: File) -> str:
        return (file.copy_of or file.name) if "file" in labels.on else file.study

    for file in files:
        ids = {**file.record.ids, "study": file.study, "file": _key("file", file.name, "")}
        key = tuple(ids.get(kind, "") for kind in labels.on)
        if all(key) and key in labels.rows:
            owners[key][unit(file)] = file.group
    rows: dict[str, list[tuple[int, Cells]]] = defaultdict(list)
    for key, units in owners.items():
        if (patients := len(set(units.values()))) > 1:
            raise DataError(
                f"{labels.table}, row {labels.rows[key][0][0]} fits {patients} patients. Remove the row, or join on "
                "more, as in --on accession patient."
            )
        for name in units:
            rows[name] += labels.rows[key]
    cells = {name: _merged(labels, mine) for name, mine in rows.items()}
    found = {file.name: cells[unit(file)] for file in files if not file.reason and unit(file) in cells}
    if not found:
        raise DataError(
            f"No row of {labels.table} fits a usable cine by {' and '.join(labels.on.values())}. Ids must match "
            "exactly, with case and leading zeros, and an anonymised export has new ones. Choose another column with "
            "--on KIND=COLUMN."
        )
    return found, _remarks(labels, owners)


def _merged(labels: Labels, rows: Sequence[tuple[int, Cells]]) -> Cells:
    found: dict[str, tuple[int, str]] = {}
    for number, cells in rows:
        for name, cell in cells.items():
            if cell and found.setdefault(name, (number, cell))[1] != cell:
                raise DataError(
                    f"{labels.table}: rows {found[name][0]} and {number} fit the same cines but differ in "
                    f"{labels.columns[name]}. Remove one, or tell them apart, as in --on patient date=COLUMN."
                )
    return {name: cell for name, (_, cell) in found.items()}


def _remarks(labels: Labels, owners: Mapping[Key, Mapping[str, str]]) -> list[str]:
    notes = [f"labels joined on {' and '.join(labels.on.values())}"]
    if lost := sorted(number for key, rows in labels.rows.items() if key not in owners for number, _ in rows):
        which = few([str(number) for number in lost])
        notes.append(f"no file fits {counted(len(lost), 'row')} of the table ({which}): case and leading zeros count")
    if several := sum(len(units) > 1 for units in owners.values()):
        notes.append(f"several studies of a patient share the labels of {counted(several, 'row')}")
    if labels.others:
        notes.append(f"not copied (see --columns): {', '.join(labels.others)}")
    return notes
