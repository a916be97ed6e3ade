"""Turn a case's metadata and recording properties into categories from which a label might be predicted.

A column holds one text (a "cell") per case; "" is an empty cell. Each distinct cell is a category. A numeric column is
also divided into "bands", ranges with equally many cases, because few patients have exactly the same age, for example.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from medvid.evaluation.cells import read_numbers, unify_cells
from medvid.measuring.names import name_key
from medvid_core.arrays import Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError

NUM_BANDS = 4
"""A numeric column is also tested after binning it into this many quantile bands."""

MAX_COLUMNS = 100
"""The limit on tested metadata columns: each one makes the tests of all others stricter and slower."""

PROPERTIES = ("frame size", "frame rate", "pixel size", "number of frames")
"""The properties of the recording itself that are tested."""


class ColumnKey(NamedTuple):
    """A column, and whether its categories are its bands instead of its distinct cells."""

    name: str
    in_bands: bool


def read_columns(cases: Sequence[Case], required_column: str = "") -> dict[str, list[str]]:
    """Return the cell of each case in the metadata, the stratum and the view, with one spelling for each value.

    Of more than `MAX_COLUMNS`, it keeps ``required_column`` and those with the fewest values, such as site and machine.
    """
    names = list(dict.fromkeys(name for case in cases for name in case.metadata))
    if len(names) > MAX_COLUMNS:
        counts = {name: len({case.metadata.get(name, "") for case in cases}) for name in names}
        varying_names = [name for name in names if counts[name] > 1]
        names = sorted(varying_names, key=lambda name: (name != required_column, counts[name]))
    columns = {"view": [case.view for case in cases]}
    columns |= {name: [case.metadata.get(name, "") for case in cases] for name in sorted(names[:MAX_COLUMNS])}
    if any(case.stratum for case in cases):
        columns["stratum"] = [case.stratum for case in cases]
    return {name: unify_cells(cells) for name, cells in columns.items()}


def categorise(cases: Sequence[Case], columns: Mapping[str, Sequence[str]]) -> dict[ColumnKey, Integers]:
    """Return the category of each case [N] in these columns and in the `PROPERTIES`. Missing values form a category."""
    serial_columns = {name for name, cells in columns.items() if _are_serial_numbers(cells, cases)}
    properties_by_case = [_read_properties(case) for case in cases]
    property_columns = dict(zip(PROPERTIES, zip(*properties_by_case, strict=True), strict=True))
    categories = {}
    for name, cells in {**property_columns, **columns}.items():
        distinct_cells, cell_categories = np.unique(cells, return_inverse=True)
        categories[ColumnKey(name, in_bands=False)] = cell_categories
        if len(distinct_cells) <= NUM_BANDS or name in serial_columns:
            continue
        numbers = read_numbers(cells)
        if numbers is not None:
            categories[ColumnKey(name, in_bands=True)] = _divide_into_bands(numbers)
    return categories


def _divide_into_bands(numbers: Floats) -> Integers:
    """Return the index of each number's band, from 0; NaN gets the index `NUM_BANDS`."""
    inner_edges = np.nanquantile(numbers, np.linspace(0, 1, NUM_BANDS + 1)[1:-1])
    return np.where(np.isnan(numbers), NUM_BANDS, np.searchsorted(inner_edges, numbers))


def _read_properties(case: Case) -> tuple[str, str, str, str]:
    """Return the `PROPERTIES` of a case; empty where they are unknown."""
    size = ""
    with contextlib.suppress(DataError):  # reported where the case is read
        size = "{}x{}".format(*image_size(case.streams["video"]))
    rate = f"{case.fps:.3g}" if case.fps else ""
    spacing = f"{case.spacing[0]:.3g}" if case.spacing else ""
    return size, rate, spacing, str(case.frames)


def _are_serial_numbers(values: Sequence[str], cases: Sequence[Case]) -> bool:
    """Return whether values are integers that no two patients share, so that their order has no meaning."""
    value_patient_pairs = {(value, case.group_id) for value, case in zip(values, cases, strict=True) if value}
    are_integers = all(name_key(value).isdecimal() for value, _ in value_patient_pairs)
    return are_integers and len(value_patient_pairs) == len({value for value, _ in value_patient_pairs})
