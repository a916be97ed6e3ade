"""Choose the columns of the user's table of labels, and read their cells, for ``labels.py``.

*Join columns* say which files a row belongs to. *Label columns* are copied to the manifest. By default::

    MRN            StudyDate      label          PatientName
    join column    join column    label column   not copied
    (patient)      (date)

``--on`` chooses other join columns, and ``--columns`` other label columns.
"""

import contextlib
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path

from medvid_clinic.measurements import find_quantity
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_standard.tables import (
    HeaderIndex,
    TableColumn,
    open_table,
    read_measurements,
    strip_decimal_zeros,
)

_EXAM_SYNONYMS = ("study", "exam", "examination", "echo", "tte", "scan", "acquisition", "visit", "procedure")
JOIN_COLUMN_NAMES = {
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
        *(name for exam in _EXAM_SYNONYMS for name in (f"{exam}date", f"dateof{exam}", f"{exam}datetime")),
        *("untersuchungsdatum", "date", "datum"),
    ),
    "study": ("studyid",),
}
"""Kind of join key → the usual names of its column. The most specific kind comes first."""

_DEFAULT_LABEL_COLUMNS = ("label", "anomaly", "split", "view", "stratum")
_RESERVED_COLUMNS = ("file", "cine", "case_id", "group_id", "study_id", "visit_time")


def read_header(table: Path, on: Sequence[str]) -> list[str]:
    """Return the header of the table. It is recognised by the usual names of join columns, and those in ``--on``."""
    usual_names = {kind: names for kind, names in JOIN_COLUMN_NAMES.items() if kind != "date"}
    explicit_columns = [argument.partition("=")[2] for argument in on if "=" in argument]
    explicit_names = {name: (name,) for name in explicit_columns}
    return open_table(table, (), usual_names | explicit_names, literal=True).header


def find_join_columns(header: Sequence[str], on: Sequence[str]) -> dict[str, str]:
    """Return the columns to join on, by kind of key; empty if the header lacks one of them."""
    keys = {}
    for argument in on or _choose_default_kinds(header):
        kind, _, column = argument.partition("=")
        if kind not in JOIN_COLUMN_NAMES:
            raise ConfigError(
                f"--on {kind}: write KIND or KIND=COLUMN, where KIND is one of {', '.join(JOIN_COLUMN_NAMES)}."
            )
        keys[kind] = _find_column(header, [column] if column else JOIN_COLUMN_NAMES[kind])
    return keys if all(keys.values()) else {}


def _choose_default_kinds(header: Sequence[str]) -> list[str]:
    """Return the most specific kind of key that has a column. A date only narrows down a patient."""
    available = [kind for kind, names in JOIN_COLUMN_NAMES.items() if _find_column(header, names)]
    best_kind = next((kind for kind in available if kind != "date"), None)
    if best_kind is None:
        return []
    if best_kind == "patient" and "date" in available:
        return ["patient", "date"]
    return [best_kind]


def _find_column(header: Sequence[str], names: Sequence[str]) -> str:
    """Return the column that matches one of the names, ignoring its spelling; empty if there is none."""
    if names[0] in header:
        return names[0]
    return next(iter(HeaderIndex(header).matches(names)), "")


def select_label_columns(table: Path, header: Sequence[str], arguments: Sequence[str]) -> dict[str, str]:
    """Return the columns to copy, as name in the manifest → name in the table."""
    columns: dict[str, str] = {}
    listing = f"Columns found: {join_truncated(header, 40)}."
    for argument in arguments or filter(_get_manifest_name, header):
        name, _, wanted = argument.rpartition("=")
        if not (column := _find_column(header, [wanted])):
            raise DataError(f"{table} has no column {wanted!r}.{did_you_mean(wanted, header)} {listing}")
        name = name or _get_manifest_name(column) or re.sub(r"\W+", "_", column).strip("_")
        if name.lower() in _RESERVED_COLUMNS or name in columns:
            raise ConfigError(
                f"{table}: {column!r} would be a second column {name} in the manifest. Choose or rename columns with "
                "--columns NAME=COLUMN."
            )
        columns[name] = column
    if not columns:
        raise DataError(
            f"{table} has no column label and no known measurement. Name what to copy: --columns label=COLUMN for "
            f"classes, --columns COLUMN for numbers. {listing}"
        )
    return columns


def _get_manifest_name(column: str) -> str:
    """Return the manifest's name for a column; empty if it is no known label or measurement."""
    quantity = find_quantity(column)
    return quantity.name if quantity else _find_column(_DEFAULT_LABEL_COLUMNS, [column])


def read_ids(kind: str, column: TableColumn) -> dict[int, str]:
    """Return the cells of a join column by row number, normalised to the spelling of the export."""
    if kind == "date":
        return {number: str(moment.date()) for number, moment in column.dates().items()}
    column.check_ids()
    if kind == "study":
        return dict(column.texts)
    normalise = normalise_path if kind == "file" else strip_decimal_zeros
    return {number: normalise(text) for number, text in column.texts.items()}


def normalise_path(text: str) -> str:
    """Return a path with forward slashes, without a leading ``./``, and in one Unicode form."""
    return unicodedata.normalize("NFC", text).replace("\\", "/").removeprefix("./")


def read_values(name: str, column: TableColumn) -> dict[int, str]:
    """Return the cells of a label column by row number, with decimal points and without units."""
    if quantity := find_quantity(name):
        values = read_measurements(column, quantity.name, quantity.unit)
        return {number: f"{value:.10g}" for number, value in values.items()}
    if name not in _DEFAULT_LABEL_COLUMNS and any("," in text for text in column.texts.values()):
        with contextlib.suppress(DataError):  # not numeric: if it should be, reading the manifest reports the cell
            return {number: f"{value:.10g}" for number, value in column.numbers().items()}
    texts = {number: unicodedata.normalize("NFKC", text) for number, text in column.texts.items()}
    if name != "label":
        return texts
    class_names = column.classes(texts=list(texts.values()))
    return {number: class_names[text] for number, text in texts.items()}
