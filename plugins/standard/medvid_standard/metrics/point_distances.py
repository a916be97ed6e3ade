"""Distances between predicted and true points, and the lengths of lines between points."""

import math

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

LINE_END_SUFFIXES = ("_start", "_end")
"""Two points whose names differ only in these endings are the ends of a line."""


def get_distance_unit(case: ScoredCase) -> str:
    """Return ``mm`` if the size of a pixel is known, else ``pixels``."""
    return "pixels" if np.isnan(case.spacing).any() else "mm"


def compute_point_distances(output: OutputSpec, case: ScoredCase) -> Floats:
    """Return the distance of each point from its true position [T,K], see `get_distance_unit`; NaN if unknown."""
    predicted = case.predicted[output.name]
    true = case.true_frames.get(output.name, np.full(predicted.shape, math.nan))
    return _measure_vectors(predicted - true, case)


def compute_line_lengths(output: OutputSpec, case: ScoredCase, points: Floats) -> dict[str, Floats]:
    """Return the length [T] of each line (see `LINE_END_SUFFIXES`) among points [T,K,2] of a case, see
    `get_distance_unit`.
    """
    start, end = LINE_END_SUFFIXES
    positions = dict(zip(output.classes, points.swapaxes(0, 1), strict=True))
    lines = [name.removesuffix(start) for name in positions if name.endswith(start)]
    return {
        line: _measure_vectors(positions[line + end] - positions[line + start], case)
        for line in lines
        if line + end in positions
    }


def _measure_vectors(vectors: Floats, case: ScoredCase) -> Floats:
    pixel_size = np.array(case.spacing[::-1]) if get_distance_unit(case) == "mm" else np.ones(2)
    norms: Floats = np.hypot(*np.moveaxis(vectors * pixel_size, -1, 0))
    return norms
