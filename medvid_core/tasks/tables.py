"""Helpers with which tasks parse the cells of ``cases.csv`` and ``frames.csv``."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec

Cells = Mapping[str, str]
"""A row of a CSV file: the text of each cell, by column."""


def read_last(output: OutputSpec, row: Cells) -> Floats | None:
    """Parse the measurements of the previous visit; None if there are none, as for all tasks but regression."""
    if f"last/{ends(output)[0]}" not in row:
        return None
    values = numbers(row, "last", ends(output))
    return None if np.isnan(values).all() else values


def ends(output: OutputSpec) -> list[str]:
    """Return the suffixes of a regression output's columns: ``OUTPUT/LABEL``, or ``OUTPUT`` for a single number."""
    return [f"{output.name}/{label}" for label in output.classes] if len(output.classes) > 1 else [output.name]


def number(cell: str) -> float:
    """Read a number; NaN if the cell is empty."""
    return float(cell) if cell else math.nan


def numbers(row: Cells, prefix: str, labels: Sequence[str]) -> Floats:
    """Parse the columns ``PREFIX/LABEL`` as numbers, one for each label."""
    return np.array([number(row[f"{prefix}/{label}"]) for label in labels])


def index(label: str, classes: Sequence[str]) -> float:
    """Return the index of a class name; NaN for an empty cell."""
    if label and label not in classes:
        raise ValueError(f"{label!r} is none of the classes {', '.join(classes)}")
    return float(classes.index(label)) if label else math.nan
