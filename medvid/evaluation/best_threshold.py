"""Segmentation metrics at the optimal data set scale (ODS): the one threshold that is best for all cases together.

A *curve* [N] holds a metric's value at each of N thresholds. For a metric ``ods`` and the classes ``lv`` and ``la``,
the row of a case has these columns::

    ods                          the mean over the classes
    ods/lv, ods/la               the value of each class at its best threshold
    ods/lv/curve, ods/la/curve   the curve of each class; the suffix is `Metric.CURVE`

With a single class, there are only ``ods`` and ``ods/curve``.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import CaseMetric, Metric, ScoredFrames, mean
from medvid_core.specs import OutputSpec


def name_class_values(
    name: str, values: Tensor, outputs: tuple[OutputSpec, ...], case: Case | None = None
) -> dict[str, Tensor]:
    """Split per-class values [T,classes] into named columns: ``name`` (the mean, ignoring NaN) and ``name/class``.

    Classes that are not annotated in ``case`` are set to NaN.
    """
    if case is not None and case.unknown_classes:
        unknown_columns = torch.tensor(case.unknown_classes, device=values.device) - 1  # the background has no column
        values = values.index_fill(1, unknown_columns, torch.nan)
    classes = next(output for output in outputs if output.task == "segmentation").classes
    if len(classes) == 1:
        return {name: values[:, 0]}
    return {name: values.nanmean(1), **{f"{name}/{label}": values[:, i] for i, label in enumerate(classes[1:])}}


class BestOfCurve(Metric):
    """The maximum over thresholds of a curve that is averaged over frames, then over cases.

    All cases share one threshold per class; each case's value is that of its own curve at this threshold, so that the
    result is their mean. A single case, or `summarise` alone, uses the maximum of its own curve.
    """

    def curve(self, frames: ScoredFrames) -> Tensor:
        """Return the value of each frame and class at each threshold, [T,classes,N]; NaN where undefined."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the curves of each frame, [T,N]."""
        return name_class_values(self.name, self.curve(frames), self.outputs, frames.case)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the maximum of a case's own curves; ``…/curve`` [N] is for `across` and `at_best_thresholds`."""
        curves = {name: _average_curves(list(values[name])) for name in self._list_class_columns(values)}
        maxima = {name: float(curve.max()) for name, curve in curves.items()}
        return {
            **self._average_classes(maxima),
            **maxima,
            **{f"{name}{Metric.CURVE}": curve for name, curve in curves.items()},
        }

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Replace each case's values by those at the threshold that is best for all."""
        scored_rows = [row for row in rows if self.name in row]
        if not scored_rows:
            return
        for column in self._list_class_columns(scored_rows[0]):
            curves = [row[f"{column}{Metric.CURVE}"] for row in scored_rows]
            best_index = int(np.argmax(_average_curves(curves)))
            for row, curve in zip(scored_rows, curves, strict=True):
                row[column] = float(curve[best_index])
        for row in scored_rows:
            row |= self._average_classes({column: row[column] for column in self._list_class_columns(row)})

    def _list_class_columns(self, row: Mapping[str, Any]) -> list[str]:
        """Return this metric's per-class columns of a row, or its only column if there is a single class."""
        metric_columns = [name for name in row if name.split("/")[0] == self.name and not name.endswith(Metric.CURVE)]
        class_columns = [name for name in metric_columns if name != self.name]
        return class_columns or metric_columns

    def _average_classes(self, values: Mapping[str, float]) -> dict[str, float]:
        return {self.name: mean(list(values.values()))} if values else {}


def at_best_thresholds(
    metrics: Sequence[Metric | CaseMetric],
    rows: Sequence[Mapping[str, float]],
    curves: Sequence[Mapping[str, Floats]],
) -> list[dict[str, float]]:
    """Return rows with every `BestOfCurve` at the threshold that is best for these cases together.

    Use this for cases that were scored one by one or as part of a larger set, whose best threshold may differ.

    Args:
        metrics: all metrics; those that are not a `BestOfCurve` are ignored.
        rows: the metric values of each case.
        curves: the curves of the same cases, by column name.
    """
    rows_with_curves: list[dict[str, Any]] = [
        {**row, **case_curves} for row, case_curves in zip(rows, curves, strict=True)
    ]
    for metric in metrics:
        if isinstance(metric, BestOfCurve):
            metric.across([row for row, case_curves in zip(rows_with_curves, curves, strict=True) if case_curves], ())
    return [{name: value for name, value in row.items() if not name.endswith(Metric.CURVE)} for row in rows_with_curves]


def _average_curves(curves: Sequence[Floats]) -> Floats:
    """Return the mean [N] of the curves at each threshold, ignoring NaN; NaN where no curve is defined."""
    return np.array([mean(values) for values in np.stack(curves).T])
