"""The user's table of labels. Errors name rows and columns, never an id.

An id may have lost its leading zeros, if it fits only one patient and no other id has kept them. If the table has the
column ``split``, cines without a value in it are left out.
"""

import contextlib
import re
import unicodedata
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from medvid.formatting import counted
from medvid_clinic.collect.records import LOOSE, hidden
from medvid_clinic.collect.studies import File
from medvid_clinic.measurements import quantity_named
from medvid_core.errors import ConfigError, DataError, did_you_mean, few, quoted
from medvid_core.remarks import Note
from medvid_standard.tables import (
    Header,
    Table,
    TableColumn,
    column_key,
    id_key,
    measurements,
    open_table,
    readings,
    rows_named,
    strip_decimal_zeros,
)

_EXAMS = ("study", "exam", "examination", "echo", "tte", "scan", "acquisition", "visit", "procedure")
_KEYS = {
    "file": ("file", "filename", "path", "filepath"),
    "uid": ("studyinstanceuid", "studyuid"),
    "accession": ("accessionnumber", "accession", "accessionno", "accessionnr", "accno", "accnumber"),
    "patient": (
        "patientid",
        "mrn",
        "medicalrecordnumber",
        "patid",
        "patientenid",
        "patientnumber",
        "patientno",
        "patientmrn",
    ),
    "date": (
        *(name for exam in _EXAMS for name in (f"{exam}date", f"dateof{exam}", f"{exam}datetime")),
        *("untersuchungsdatum", "date", "datum"),
    ),
    "study": ("studyid",),
}
"""What a row can be joined on, the best first → names of such a column."""

_IDS = ("accession", "patient")
_COPIED = ("label", "anomaly", "split", "view", "stratum")
_RESERVED = ("file", "cine", "case_id", "group_id", "study_id", "visit_time")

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
        loose: key → the key that ignores case and leading zeros.
        padded: whether any id begins with a zero, so that no spreadsheet has removed them.
        notes: remarks on the table.
    """

    table: Path
    on: dict[str, str]
    columns: dict[str, str]
    others: list[str]
    rows: dict[Key, list[tuple[int, Cells]]]
    loose: dict[Key, Key] = field(default_factory=dict)
    padded: bool = False
    notes: list[Note] = field(default_factory=list)


def read_labels(table: Path, on: Sequence[str] = (), columns: Sequence[str] = ()) -> Labels:
    """Read a table with a row per study, patient or file.

    Args:
        table: a table in any format that `open_table` reads.
        on: words ``KIND`` or ``KIND=COLUMN``; default: the best kind that has a column.
        columns: words ``COLUMN`` or ``NAME=COLUMN``; default: known labels and measurements, as others may hold names.

    Raises:
        DataError: a column is missing or a cell is unreadable. ConfigError: a word does not fit.
    """
    named = [word.partition("=")[2] for word in on if "=" in word]
    header = open_table(
        table,
        (),
        {kind: names for kind, names in _KEYS.items() if kind != "date"} | {name: (name,) for name in named},
        literal=True,
    ).header
    if not (keys := _keys(header, on)):
        raise DataError(
            f"{table} has no column for {' and '.join(on) or 'StudyInstanceUID, AccessionNumber, PatientID or file'}. "
            f"Say which column names the study, as in --on accession=COLUMN; kinds: {', '.join(_KEYS)}."
        )
    copied = _columns(table, header, columns)
    taken = (*keys.values(), *copied.values())
    read = open_table(table, taken)
    ids = {kind: _ids(kind, read.column(column)) for kind, column in keys.items()}
    values = {name: _values(name, read.column(column)) for name, column in copied.items()}
    rows, loose = defaultdict(list), {}
    for number, _ in read.rows:
        texts = {kind: of_kind.get(number, "") for kind, of_kind in ids.items()}
        key = tuple(_hidden(kind, text) for kind, text in texts.items())
        loose[key] = tuple(_hidden(kind, id_key(text) if kind in _IDS else text) for kind, text in texts.items())
        rows[key].append((number, {name: of_name.get(number, "") for name, of_name in values.items()}))
    padded = any(re.fullmatch(r"0\d+", text) for kind in _IDS for text in ids.get(kind, {}).values())
    others = [name for name in header if name not in taken]
    notes = [*read.notes, *(_dates_ignored(read, others) if list(keys) == ["patient"] else ())]
    return Labels(table, keys, copied, others, dict(rows), loose, padded, notes)


def _dates_ignored(table: Table, others: Sequence[str]) -> list[str]:
    """Return a note if rows are joined on the patient alone although a column may hold the day of the study."""
    for name in others:
        cells = [row[name] for _, row in table.rows[:20] if row.get(name)]
        dated = re.search("date|datum", column_key(name)) or (cells and all(map(readings, cells)))
        if dated and not re.search("birth|born|dob|geb|naiss", column_key(name)):
            return [
                "dates were not compared: a row labels every study of its patient, whatever its date. If "
                f"{name} is the day of the study, add --on patient {quoted(f'date={name}')}"
            ]
    return []


def _find(header: Sequence[str], names: Sequence[str]) -> str:
    """The column with the first of these names, however it is spelt; empty without one."""
    return names[0] if names[0] in header else next(iter(Header(header).matches(names)), "")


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
    listing = f"Columns found: {few(header, 40)}."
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


def _path(text: str) -> str:
    return unicodedata.normalize("NFC", text).replace("\\", "/").removeprefix("./")


def _ids(kind: str, column: TableColumn) -> dict[int, str]:
    """The cells of a column to join on, as the export would spell them."""
    if kind == "date":
        return {number: str(moment.date()) for number, moment in column.dates().items()}
    column.check_ids()
    spell = _path if kind == "file" else str if kind == "study" else strip_decimal_zeros
    return {number: spell(text) for number, text in column.texts.items()}


def _hidden(kind: str, text: str) -> str:
    return hidden(text) if text and kind not in ("file", "study") else text


def _values(name: str, column: TableColumn) -> dict[int, str]:
    """The cells as the manifest reads them: decimals with a point, a measurement without its unit."""
    if quantity := quantity_named(name):
        values = measurements(column, quantity.name, quantity.unit)
        return {number: f"{value:.10g}" for number, value in values.items()}
    if name not in _COPIED and any("," in text for text in column.texts.values()):
        with contextlib.suppress(DataError):  # it holds text, or the manifest will name the cell
            return {number: f"{value:.10g}" for number, value in column.numbers().items()}
    texts = {number: unicodedata.normalize("NFKC", text) for number, text in column.texts.items()}
    if name != "label":
        return texts
    meant = column.classes(texts=list(texts.values()))
    return {number: meant[text] for number, text in texts.items()}


def join(labels: Labels, files: Sequence[File]) -> tuple[dict[str, Cells], list[Note]]:
    """Return the cells of each used file that has a row, by its path, and remarks.

    A row fits a study if it fits any of its files.

    Raises:
        DataError: no row fits, rows contradict each other, or an id stands for several patients.
    """
    owners: dict[Key, dict[str, str]] = defaultdict(dict)  # key → study or file → patient

    def unit(file: File) -> str:
        return (file.copy_of or file.name) if "file" in labels.on else file.study

    keyed = [(file, *_keys_of(file, labels)) for file in files]
    fitting, notes = _fitting(labels, {key: (loose, file.group) for file, key, loose in keyed if all(key)})
    for file, key, _ in keyed:
        for row_key in fitting.get(key, ()):
            owners[row_key][unit(file)] = file.group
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
            f"No row of {labels.table} fits a usable cine by {' and '.join(labels.on.values())}. Ids must match, "
            "and an anonymised export has new ones. Choose another column with "
            "--on KIND=COLUMN."
        )
    return found, [*_remarks(labels, owners, [key for _, key, _ in keyed]), *notes, *map(str, labels.notes)]


def _keys_of(file: File, labels: Labels) -> tuple[Key, Key]:
    """The key of a file, and the one that ignores case and leading zeros."""
    ids = {**file.record.ids, "study": file.study, "file": _path(file.name)}
    return (
        tuple(ids.get(kind, "") for kind in labels.on),
        tuple(ids.get(LOOSE + kind if kind in _IDS else kind, "") for kind in labels.on),
    )


def _fitting(labels: Labels, export: Mapping[Key, tuple[Key, str]]) -> tuple[dict[Key, list[Key]], list[str]]:
    """The keys of the rows that fit each key of the export (given with its loose key and patient), and remarks.

    Ids that differ in case or leading zeros fit if only one patient comes into question, unless the table
    shows that it spells ids as the export does, zeros included.

    Raises:
        DataError: the table has no leading zeros, and the export has ids that differ only in these.
    """
    alike: dict[Key, list[Key]] = defaultdict(list)
    for key, (loose, _) in export.items():
        alike[loose].append(key)
    faithful = labels.padded and any(key in export for key in labels.rows)
    fitting: dict[Key, list[Key]] = defaultdict(list)
    joined, apart = [], []
    for key, rows in labels.rows.items():
        candidates = alike.get(labels.loose.get(key, key), [])
        patients = {export[each][1] for each in candidates}
        if len(patients) > 1 and not faithful and not all(each in labels.rows for each in candidates):
            raise DataError(
                f"{labels.table}, row {rows[0][0]} fits {len(patients)} patients whose ids differ only in case or "
                "leading zeros. Export the table again with the ids as text, or join on another column with --on."
            )
        if key in export:
            fitting[key].append(key)
        elif len(patients) == 1 and not faithful:
            for each in candidates:
                fitting[each].append(key)
            joined += [number for number, _ in rows]
        elif candidates:
            apart += [number for number, _ in rows]
    told = ((joined, "they were joined"), (apart, "they were not joined, since other rows keep their zeros"))
    return fitting, [
        f"ids in {rows_named(rows)} of the table differ from the export's only in case or leading zeros: {outcome}"
        for rows, outcome in told
        if rows
    ]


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


def _remarks(labels: Labels, owners: Mapping[Key, Mapping[str, str]], export: Sequence[Key]) -> list[str]:
    notes = [f"labels joined on {' and '.join(labels.on.values())}"]
    if lost := sorted(number for key, rows in labels.rows.items() if key not in owners for number, _ in rows):
        which = few([str(number) for number in lost])
        notes.append(f"no file fits {counted(len(lost), 'row')} of the table ({which})")
    if list(labels.on) == ["patient", "date"]:
        patients = {patient for patient, _ in export if patient}
        if late := [
            n for key, rows in labels.rows.items() if key not in owners and key[0] in patients for n, _ in rows
        ]:
            notes.append(f"the export has the patient of {rows_named(late)}, but no study of that day")
    if several := sum(len(units) > 1 for units in owners.values()):
        notes.append(f"several studies of a patient share the labels of {counted(several, 'row')}")
    if labels.others:
        notes.append(f"not copied (see --columns): {few(labels.others, 40)}")
    return notes
