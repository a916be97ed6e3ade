"""Landmark metrics: the distance between predicted and true points, and the length error of lines between points."""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.gather import compute_cached
from medvid_core.arrays import Floats
from medvid_core.metrics import CaseMetric, ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric
from medvid_standard.metrics.point_distances import compute_line_lengths, compute_point_distances, get_distance_unit


class PointError(CaseMetric):
    """Mean distance between predicted and true points (mean radial error): per video, then over all videos.

    Each point is a sub-metric. The distance is in mm if the size of a pixel is known, else in pixels of the recording,
    and the sub-metric ``mm`` or ``pixels`` repeats it under its unit. The two are never averaged: if both occur, the
    main value covers only the cases in mm.
    """

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the mean over the frames in which a point is known."""
        row: dict[str, float] = {}
        for output in self.outputs:
            if output.name not in case.true_frames:
                continue
            errors = compute_point_distances(output, case)
            value = mean(errors.ravel())
            row |= {self.column(output): value, self.column(output, get_distance_unit(case)): value}
            if len(output.classes) > 1:
                row |= {
                    self.column(output, name): mean(point_errors)
                    for name, point_errors in zip(output.classes, errors.T, strict=True)
                }
        return row

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the mean over cases."""
        summary = super().summarise(_select_cases_of_one_unit(cases))
        return summary or {self.column(output): math.nan for output in self.outputs}


class MedianPointError(OutputMetric):
    """The median distance of the points of all videos, which a few gross errors do not change."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the median, in the unit of `PointError`."""
        pooled = _pool_distances(cases, output)
        return {"": float(np.median(pooled)) if len(pooled) else math.nan}


class PCK(OutputMetric):
    """Percentage of correct keypoints, as a fraction: within 5 mm or pixels; also ``within-2`` and ``within-10``."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the fraction for each distance."""
        pooled = _pool_distances(cases, output)
        max_distances = {"": 5, "within-2": 2, "within-10": 10}
        return {name: mean((pooled <= limit).astype(float)) for name, limit in max_distances.items()}


def _pool_distances(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return the distances of all known points in all frames of the cases, [N]."""

    def measure(case: ScoredCase) -> Floats:
        errors = compute_point_distances(output, case)
        return errors[~np.isnan(errors)]

    key = ("known distances", output.name)
    return np.concatenate(
        [[], *(compute_cached(case, key, partial(measure, case)) for case in _select_cases_of_one_unit(cases))]
    )


class LengthError(CaseMetric):
    """Mean absolute error of the length of each line, from ``NAME_start`` to ``NAME_end``; sub-metrics: each line.

    Lengths are compared in the frames in which both ends are known. Units as in `PointError`; nothing without lines.
    """

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the error of each line, and their mean."""
        row: dict[str, float] = {}
        for output in self.outputs:
            if output.name not in case.true_frames:
                continue
            predicted = compute_line_lengths(output, case, case.predicted[output.name])
            true = compute_line_lengths(output, case, case.true_frames[output.name])
            errors = {self.column(output, line): mean(abs(predicted[line] - true[line])) for line in true}
            if errors:
                value = mean(list(errors.values()))
                row |= {self.column(output): value, self.column(output, get_distance_unit(case)): value, **errors}
        return row

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the mean over cases."""
        return super().summarise(_select_cases_of_one_unit(cases))


def _select_cases_of_one_unit(cases: Sequence[ScoredCase]) -> Sequence[ScoredCase]:
    """Return the cases in mm if there are any, and otherwise all cases, which are then in pixels."""
    return [case for case in cases if get_distance_unit(case) == "mm"] or cases
