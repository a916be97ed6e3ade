"""The model selection criterion for metrics of masks, in which a missed structure counts as a large error.

A *column* is one named value of a metric, such as ``hd95`` or ``hd95/liver``. A *row* holds the columns of one case,
and the *summary* holds them over all cases. The *plain* values are the metric's own, which are NaN for a missed
structure. In the *penalised* values, a large error replaces such a NaN; `FramePenaliser` computes it.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, cast, override

import numpy as np
from torch import Tensor

from medvid.system.background.readers import thread_safe
from medvid.training.criterion.frame_penalty import FramePenaliser
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.metrics.base import Metric, Row, compute_frame_values
from medvid_core.metrics.scored_frames import ScoredFrames


class MaskCriterion(Metric):
    """Wraps a mask metric. It reports the plain values, and selects checkpoints by the penalised ones.

    The scorer calls the methods in this order:

    1. `per_frame` returns each column twice, plain and penalised::

        {"hd95": [2.0, nan], "hd95//charged/hd95": [2.0, 61.0]}

    2. `per_case` returns the plain row. If any frame was penalised, the penalised row is attached to it::

        {"hd95": 2.0, "hd95//charged/": array({"hd95": 31.5})}

    3. `across` detaches the penalised rows, and stores their summary in this object.
    4. `summarise` returns the metric's own summary, which is reported.
    5. `criterion` reads the stored, penalised summary.
    """

    def __init__(self, metric: Metric, penalty: float) -> None:
        super().__init__(metric.outputs)
        self.name = metric.name
        self.every_frame = metric.every_frame
        self.thread_safe = thread_safe(metric)
        self._metric = metric
        self._penalty = penalty
        self._prefix = f"{metric.name}//charged/"  # marks the penalised values; no column of a metric begins like this
        self._penalised_summary: dict[str, float] = {}

    @override
    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        values = compute_frame_values(self._metric, frames)
        # Only the columns with one number per frame are penalised.
        penalised = {name: column.double().clone() for name, column in values.items() if column.ndim == 1}
        true_positives, false_positives, false_negatives, _ = frames.confusion.unbind(-1)  # each [frame, class]
        is_class_missed = (true_positives + false_positives == 0) & (false_negatives > 0)
        has_miss = is_class_missed.any(1).tolist()
        for position in frames.labelled.nonzero()[:, 0].tolist():
            penaliser = FramePenaliser(self._metric, self._penalty, frames, position)
            frame_values = {name: float(column[position]) for name, column in penalised.items()}
            for name, value in penaliser.penalise(frame_values, has_miss[position]).items():
                if name in penalised:
                    penalised[name][position] = value
        return {**values, **{self._prefix + name: column for name, column in penalised.items()}}

    @override
    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        plain = {name: column for name, column in values.items() if not name.startswith(self._prefix)}
        penalised = {name: values.get(self._prefix + name, column) for name, column in plain.items()}
        if all(np.array_equal(plain[name], penalised[name], equal_nan=True) for name in plain):
            return self._metric.per_case(plain)
        # The penalised row is wrapped in a 0-d object array. Arrays in a row are gathered from all processes for
        # `across`, but unlike numbers, they appear in no table.
        row = dict(self._metric.per_case(plain))
        row[self._prefix] = np.array(dict(self._metric.per_case(penalised)))
        return row

    @override
    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        penalised_values = [self._detach_penalised_values(row) for row in rows]
        self._penalised_summary = {}
        if any(penalised_values):
            penalised_rows = [row | values for row, values in zip(rows, penalised_values, strict=True)]
            self._metric.across(penalised_rows, cases)
            self._penalised_summary = summarise([_drop_arrays(row) for row in penalised_rows], [self._metric])
        self._metric.across(rows, cases)

    def _detach_penalised_values(self, row: dict[str, Any]) -> dict[str, Any]:
        """Remove from a case's row the penalised values that `per_case` has attached, and return them.

        If the case misses a class altogether, and its value is undefined even so, it gets the fixed penalty.
        """
        penalised: dict[str, Any] = row.pop(self._prefix).item() if self._prefix in row else {}
        is_still_undefined = math.isnan((row | penalised).get(self.name, 0.0))
        if is_still_undefined and _misses_a_class(cast(CaseRow, row)):
            penalised[self.name] = self._penalty
        return penalised

    @override
    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        return self._metric.summarise(rows)

    @override
    def criterion(self, summary: Mapping[str, float]) -> float:
        if math.isnan(summary.get(self.name, math.nan)):  # no case has a value, and the penalties do not make one up
            return self._metric.criterion(summary)
        return self._metric.criterion({**summary, **self._penalised_summary})


def _drop_arrays(row: Mapping[str, Any]) -> CaseRow:
    return CaseRow((name, value) for name, value in row.items() if not isinstance(value, np.ndarray))


def _misses_a_class(row: CaseRow) -> bool:
    """Return whether a case's pixel confusion matrix has a foreground class that is present but never predicted."""
    if row.pixels is None:
        return False
    is_present = row.pixels[1:].any(1)  # rows are true classes, columns predicted ones; class 0 is the background
    is_predicted = row.pixels[:, 1:].any(0)
    return bool(np.any(is_present & ~is_predicted))
