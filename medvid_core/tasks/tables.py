"""Table cells that tasks share."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec

Cells = Mapping[str, str]
"""A line of a table as it is read."""


def read_last(output: OutputSpec, row: Cells) -> Floats | None:
    """Read the previous measurements; None if there are none, as for everything but numbers."""
    if f"last/{ends(output)[0]}" not in row:
        return None
    values = numbers(row, "last", ends(output))
    return None if np.isnan(values).all() else values


def ends(output: OutputSpec) -> list[str]:
    """Return the endings of the columns of numbers; a single column is named after the output."""
    return [f"{output.name}/{label}" for label in output.classes] if len(output.classes) > 1 else [output.name]


def number(cell: str) -> float:
    """Read a number; NaN if the cell is empty."""
    return float(cell) if cell else math.nan


def numbers(row: Cells, start: str, labels: Sequence[str]) -> Floats:
    """Read the numbers of columns with a common beginning."""
    return np.array([number(row[f"{start}/{label}"]) for label in labels])


def index(label: str, classes: Sequence[str]) -> float:
    """Return the index of a class; NaN if none is known."""
    if label and label not in classes:
        raise ValueError(f"{label!r} is none of the classes {', '.join(classes)}")
    return float(classes.index(label)) if label else math.nan
