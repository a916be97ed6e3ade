"""Helpers with which tasks parse the cells of ``cases.csv`` and ``frames.csv``."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec

Cells = Mapping[str, str]
"""A row of a CSV file: the text of each cell, by column."""


def parse_previous_values(output: OutputSpec, row: Cells) -> Floats | None:
    """Parse the measurements of the previous visit; None if there are none, as for all tasks but regression."""
    if f"last/{list_column_suffixes(output)[0]}" not in row:
        return None
    values = parse_numbers(row, "last", list_column_suffixes(output))
    return None if np.isnan(values).all() else values


def list_column_suffixes(output: OutputSpec) -> list[str]:
    """Return the suffixes of a regression output's columns: ``OUTPUT/LABEL``, or ``OUTPUT`` for a single number."""
    return [f"{output.name}/{label}" for label in output.classes] if len(output.classes) > 1 else [output.name]


def parse_number(cell: str) -> float:
    """Read a number; NaN if the cell is empty."""
    return float(cell) if cell else math.nan


def parse_numbers(row: Cells, prefix: str, labels: Sequence[str]) -> Floats:
    """Parse the columns ``PREFIX/LABEL`` as numbers, one for each label."""
    return np.array([parse_number(row[f"{prefix}/{label}"]) for label in labels])


def parse_class_index(label: str, classes: Sequence[str]) -> float:
    """Return the index of a class name; NaN for an empty cell."""
    if label and label not in classes:
        raise ValueError(f"{label!r} is none of the classes {', '.join(classes)}")
    return float(classes.index(label)) if label else math.nan
