"""Read the three tables of MIMIC-IV-ECHO, and the measurements in its reports."""

import csv
import gzip
import itertools
import math
import operator
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean

from medvid_core.errors import DataError
from medvid_standard.formats import parse_numbers

# The file names of the tables, without their suffix.
RECORDS = "echo-record-list"
STUDIES = "echo-study-list"
MEASUREMENTS = "structured-measurement"

FIELDS = {
    "ejection_fraction": ("rest_biplane_lvef", "rest_lvef", "biplane_lvef", "lvef_3d", "lvef lvef_upper"),
    "edv": ("biplane_lvedv", "lvedv_3d"),
    "esv": ("biplane_lvesv", "lvesv_3d"),
    "lvidd": ("lvedd",),
    "lvids": ("lvesd",),
    "ivsd": ("septal_thickness",),
    "lvpwd": ("inf_lat_thickness",),
    "la_volume": ("la_vol",),
}
"""Measurement → the report fields that hold it, in order of preference.

``"lvef lvef_upper"`` is a range: the mean of those two fields is taken.
"""

_WALL_FIELDS = ("septal_thickness", "inf_lat_thickness")
_MAX_WALL_CM = 3  # larger wall thicknesses were entered in mm
_PLAUSIBLE_RANGES: dict[str, tuple[float, float]] = {
    **dict.fromkeys(" ".join(FIELDS["ejection_fraction"]).split(), (5, 90)),
    **dict.fromkeys((*FIELDS["edv"], *FIELDS["esv"]), (1, 1000)),
    **dict.fromkeys(_WALL_FIELDS, (0.2, 5)),
    "lvedd": (2, 10),
    "lvesd": (0.8, 9),
    "la_vol": (5, 400),
    "sinus_diam": (1.5, 8),
    "tapse": (0.3, 4),
    "av_pk_vel": (0.4, 7),
    "av_mean_grad": (0.5, 150),
    "tr_velocity": (0.8, 7),
}


def find_table(root: Path, name: str) -> Path | None:
    """Return the path of a table, with ``-`` or ``_`` in its name, gzipped or not, in ``root`` or ``root/meta``."""
    variants = itertools.product(("", "meta"), (name, name.replace("-", "_")), (".csv", ".csv.gz"))
    paths = (root / folder / f"{stem}{suffix}" for folder, stem, suffix in variants)
    return next((path for path in paths if path.is_file()), None)


def iterate_rows(root: Path, name: str, *columns: str) -> Iterator[tuple[str, ...]]:
    """Yield two or more columns of a table, by name. It is streamed, since it may have millions of rows.

    Raises:
        DataError: the table is missing or cut off, or lacks a column.
    """
    if (path := find_table(root, name)) is None:
        raise DataError(f"{root} has no {name}.csv or {name}.csv.gz. Download it from MIMIC-IV-ECHO 1.0 or later.")
    open_file = gzip.open if path.suffix == ".gz" else open
    try:
        with open_file(path, "rt", encoding="utf-8-sig", newline="") as file:
            header_line = next(file, "")
            delimiter = max(",;\t", key=header_line.count)
            lines = csv.reader(itertools.chain([header_line], file), delimiter=delimiter, strict=True)
            header = [column.strip().lower() for column in next(lines, [])]
            if absent := [column for column in columns if column not in header]:
                raise DataError(
                    f"{path} has no column {absent[0]}; it has {', '.join(header)}. Use the table of MIMIC-IV-ECHO 1.0 "
                    "or later, or rename the column."
                )
            pick_cells = operator.itemgetter(*(header.index(column) for column in columns))
            yield from (pick_cells(line) for line in lines if line)
    except (EOFError, IndexError, UnicodeDecodeError, csv.Error, gzip.BadGzipFile, zlib.error) as error:
        raise DataError(f"{path} is cut off or damaged. Download it again.") from error


def get_measurement(report: Mapping[str, str], name: str) -> tuple[float | None, str]:
    """Return a measurement and the field that it came from, or None and the reason why it is missing.

    ``name`` is a key of `FIELDS`, or the name of a report field.
    """
    reason = "not filled in"
    for source in FIELDS.get(name, (name,)):
        source_fields = source.split()  # one field, or the two ends of a range
        filled_fields = [field for field in source_fields if field in report]
        values = [value for field in filled_fields for value in _parse_plausible_values(field, report[field])]
        if values:
            return fmean(values), f"from {source_fields[0]}"
        if filled_fields:
            reason = "implausible or not a number"
    return None, reason


def _parse_plausible_values(field: str, text: str) -> list[float]:
    low, high = _PLAUSIBLE_RANGES.get(field, (-math.inf, math.inf))
    values = parse_numbers(text)
    if field in _WALL_FIELDS:
        values = [value / 10 if value > _MAX_WALL_CM else value for value in values]
    return [value for value in values if low <= value <= high]
