"""What is known of a case besides its pictures, as categories from which a label might be guessed."""

import contextlib
from collections.abc import Mapping, Sequence

import numpy as np

from medvid.evaluation.cells import read_numbers, unify_cells
from medvid.measuring.names import name_key
from medvid_core.arrays import Integers
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError

BANDS = 4
"""A column of numbers is also tried in this many bands with equally many cases."""

MOST_COLUMNS = 100
"""Most columns of metadata that are tried: each one makes the tests of all others stricter and longer."""

PROPERTIES = ("frame size", "frame rate", "pixel size", "number of frames")
"""What is tried of the recording itself."""


def read_columns(cases: Sequence[Case], always: str = "") -> dict[str, list[str]]:
    """Return the cell of each case in the metadata, the stratum and the view, with one spelling for each value.

    Of more than `MOST_COLUMNS`, those with the fewest values are taken, such as site and machine, and ``always``.
    """
    names = list(dict.fromkeys(name for case in cases for name in case.metadata))
    if len(names) > MOST_COLUMNS:
        counts = {name: len({case.metadata.get(name, "") for case in cases}) for name in names}
        names = sorted((name for name in names if counts[name] > 1), key=lambda name: (name != always, counts[name]))
    columns = {"view": [case.view for case in cases]}
    columns |= {name: [case.metadata.get(name, "") for case in cases] for name in sorted(names[:MOST_COLUMNS])}
    if any(case.stratum for case in cases):
        columns["stratum"] = [case.stratum for case in cases]
    return {name: unify_cells(cells) for name, cells in columns.items()}


def categorise(cases: Sequence[Case], columns: Mapping[str, Sequence[str]]) -> dict[tuple[str, bool], Integers]:
    """Return the category of each case [N], by column and whether it is in bands; a missing value is a category too.

    The `PROPERTIES` are added to the columns.
    """
    unordered = {name for name, cells in columns.items() if _are_serial_numbers(cells, cases)}
    properties = zip(*map(_read_properties, cases), strict=True)
    texts = {**dict(zip(PROPERTIES, properties, strict=True)), **columns}
    categories = {}
    for name, cells in texts.items():
        distinct, categories[name, False] = np.unique(cells, return_inverse=True)
        if len(distinct) > BANDS and name not in unordered and (numbers := read_numbers(cells)) is not None:
            edges = np.nanquantile(numbers, np.linspace(0, 1, BANDS + 1)[1:-1])
            categories[name, True] = np.where(np.isnan(numbers), BANDS, np.searchsorted(edges, numbers))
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
    """Whether values are whole numbers that no two patients share: their order says only how they were listed."""
    owned = {(value, case.group_id) for value, case in zip(values, cases, strict=True) if value}
    are_whole = all(name_key(value).isdecimal() for value, _ in owned)
    return are_whole and len(owned) == len({value for value, _ in owned})
