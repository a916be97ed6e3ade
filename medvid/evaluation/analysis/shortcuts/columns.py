"""Turn a case's metadata and recording properties into categories from which a label might be predicted."""

import contextlib
from collections.abc import Mapping, Sequence

import numpy as np

from medvid.evaluation.cells import read_numbers, unify_cells
from medvid.measuring.names import name_key
from medvid_core.arrays import Integers
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError

NUM_BANDS = 4
"""A numeric column is also tested after binning it into this many quantile bands."""

MAX_COLUMNS = 100
"""The limit on tested metadata columns: each one makes the tests of all others stricter and slower."""

PROPERTIES = ("frame size", "frame rate", "pixel size", "number of frames")
"""The properties of the recording itself that are tested."""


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


def categorise(cases: Sequence[Case], columns: Mapping[str, Sequence[str]]) -> dict[tuple[str, bool], Integers]:
    """Return the category of each case [N], by column and whether it is in bands; a missing value is a category too.

    The `PROPERTIES` are added to the columns.
    """
    serial_columns = {name for name, cells in columns.items() if _are_serial_numbers(cells, cases)}
    properties = zip(*map(_read_properties, cases), strict=True)
    texts = {**dict(zip(PROPERTIES, properties, strict=True)), **columns}
    categories = {}
    for name, cells in texts.items():
        distinct, categories[name, False] = np.unique(cells, return_inverse=True)
        needs_bands = len(distinct) > NUM_BANDS and name not in serial_columns
        if needs_bands and (numbers := read_numbers(cells)) is not None:
            edges = np.nanquantile(numbers, np.linspace(0, 1, NUM_BANDS + 1)[1:-1])
            categories[name, True] = np.where(np.isnan(numbers), NUM_BANDS, np.searchsorted(edges, numbers))
    return categories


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
