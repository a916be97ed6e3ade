"""Read the positions in a table of keypoints (see `point_tables`), without the points that are missing or unreliable.

    x      y    visibility  outside  likelihood
    112.5  40   1           0        0.9           used
    98     171  0           0        0.9           hidden
    98     171  1           1        0.9           outside the image
    -1     -1   1           0        0.9           a *placeholder*, which tools write for a missing point
    98     171  1           0        0.1           excluded if ``min_likelihood`` is above 0.1

Only ``x`` and ``y`` are required. Values are keyed by the number of their row in the file. Functions with a parameter
``notes`` append warnings for the user to that list, possibly the same one for many rows.
"""

import math
from collections.abc import Collection, Mapping

from medvid_core.data.cases import Point
from medvid_core.remarks import Note
from medvid_standard.tables import ParsedTable
from medvid_standard.tables.numbers import parse_number_cell

_FLAG_BY_WORD = dict.fromkeys(("true", "yes", "y", "visible", "occluded", "wahr"), 1.0)
_FLAG_BY_WORD |= dict.fromkeys(("false", "no", "n", "invisible", "not visible", "hidden", "absent", "falsch"), 0.0)
_COCO_VISIBILITY_FLAGS = {0, 1, 2}  # not labelled, occluded, visible


def read_positions(table: ParsedTable, min_likelihood: float, notes: list[Note]) -> dict[int, Point]:
    """Return (x, y) by row, without points that are hidden, outside, placeholders or below ``min_likelihood``."""
    x_by_row = table.column("x").numbers("px")
    y_by_row = table.column("y").numbers("px")
    if x_by_row.keys() != y_by_row.keys():
        notes.append("Points with only one of x and y are excluded.")
    visibilities, likelihoods = _read_visibilities_and_likelihoods(table, notes)
    outside_flags = _read_numbers_or_flags(table, "outside", notes)
    if min_likelihood and x_by_row and not likelihoods:
        notes.append(
            "The setting dataset.min_likelihood has no effect on a table of points without a column likelihood."
        )

    positions = {}
    for row, x in x_by_row.items():
        is_hidden = visibilities.get(row, 1) <= 0
        if row not in y_by_row or is_hidden or outside_flags.get(row):
            continue
        y = y_by_row[row]
        if _is_placeholder(x, y, is_flagged_visible=row in visibilities):
            notes.append(f"Points at {x:g},{y:g} are treated as missing, and are excluded.")
        elif min_likelihood and likelihoods.get(row, math.inf) < min_likelihood:
            notes.append(f"Points with a likelihood below {min_likelihood:g} are excluded (dataset.min_likelihood).")
        else:
            positions[row] = x, y
    if not min_likelihood:
        notes += _describe_low_likelihoods(table, likelihoods, positions)
    return positions


def _describe_low_likelihoods(
    table: ParsedTable, likelihoods: Mapping[int, float], used_rows: Collection[int]
) -> list[str]:
    """Return a warning if any point is used although its likelihood is below one half, or 50 percent."""
    are_percentages = max(likelihoods.values(), default=0) > 50
    low_likelihood = 50 if are_percentages else 0.5
    if not any(likelihoods[row] < low_likelihood for row in used_rows if row in likelihoods):
        return []
    header = table.found.get("likelihood") or table.found.get("visibility", "likelihood")
    warning = (
        f"Points with a low likelihood (column {header}) are used like all others: to exclude them, add "
        f"dataset.min_likelihood={low_likelihood:g}."
    )
    return [warning]


def _is_placeholder(x: float, y: float, *, is_flagged_visible: bool) -> bool:
    """Return whether a position is what tools write for a missing point, such as 0,0 or -1,-1."""
    if x != y:
        return False
    if x == 0:
        return not is_flagged_visible  # a visible point may really lie in the corner
    return x < 0 and x.is_integer()


def _read_visibilities_and_likelihoods(
    table: ParsedTable, notes: list[Note]
) -> tuple[dict[int, float], dict[int, float]]:
    """Return the visibility and the likelihood of each row that has one."""
    visibilities = _read_numbers_or_flags(table, "visibility", notes)
    likelihoods = _read_numbers_or_flags(table, "likelihood", notes)
    is_header_v = table.found.get("visibility", "").lower() == "v"
    if is_header_v and not set(visibilities.values()) <= _COCO_VISIBILITY_FLAGS:
        visibilities = {}  # this v is something else, such as a velocity
    if not likelihoods and any(0 < value < 1 for value in visibilities.values()):
        likelihoods = visibilities  # MediaPipe's visibility is a probability
    return visibilities, likelihoods


def _read_numbers_or_flags(table: ParsedTable, column_name: str, notes: list[Note]) -> dict[int, float]:
    """Read a column of numbers, or of words such as true (1) and false (0). Other words only cause a warning."""
    column = table.column(column_name)
    values = {}
    for row, text in column.texts.items():
        if text.lower() in _FLAG_BY_WORD:
            values[row] = _FLAG_BY_WORD[text.lower()]
        elif (number := parse_number_cell(text)) is not None:
            values[row] = number.value
        else:
            notes.append(
                f"The column {column.name} has cells that are no number, true or false: their points are used."
            )
    return values
