"""The model selection criterion for metrics that score whole cases, such as those of classification and regression.

A *column* is one named value of a metric, for an output or for one of its classes. The *summary* holds the columns over
all cases. A value is *undefined* if it is NaN. That is penalised only if the predictions are the cause, which is tested
by scoring the targets in their place.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import override

import numpy as np

from medvid.system.background.readers import thread_safe
from medvid_core.arrays import Array
from medvid_core.metrics.base import CaseMetric, Row, mean
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase


class CaseCriterion(CaseMetric):
    """Wraps a case metric. It penalises NaN predictions, and undefined values that perfect predictions would define.

    `summarise` keeps the scored cases in this object, and `criterion`, which is called after it, reads them::

        criterion = the metric's own + penalty × (number of failed columns + fraction of failed cases)
    """

    def __init__(self, metric: CaseMetric, penalty: float) -> None:
        super().__init__(metric.outputs)
        self.name = metric.name
        self.of_alarms = metric.of_alarms
        self._metric = metric
        self._penalty = penalty
        self.thread_safe = thread_safe(metric)
        self._cases: Sequence[ScoredCase] = ()
        self._columns = {
            metric.column(output, class_name) for output in self.outputs for class_name in ("", *output.classes)
        }

    @override
    def per_case(self, case: ScoredCase) -> dict[str, float]:
        return self._metric.per_case(case)

    @override
    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        self._cases = cases
        return self._metric.summarise(cases)

    @override
    def criterion(self, summary: Mapping[str, float]) -> float:
        if math.isnan(value := self._metric.criterion(summary)):
            return value
        value += self._penalty * self._count_failed_columns(summary)
        return value + self._penalty * mean([float(self._has_failed(case)) for case in self._cases])

    def _count_failed_columns(self, summary: Row) -> int:
        """Count the columns of the summary that are undefined, but would be defined with perfect predictions."""
        undefined_columns = (self._columns & summary.keys()) - self._find_defined_columns(summary)
        if not undefined_columns:
            return 0
        perfect_summary = self._metric.summarise([self._with_perfect_predictions(case) for case in self._cases])
        return len(undefined_columns & self._find_defined_columns(perfect_summary))

    def _has_failed(self, case: ScoredCase) -> bool:
        """Return whether a case has a NaN prediction, or lacks a value that a perfect prediction would give it."""
        if any(np.isnan(case.predicted[output.name]).any() for output in self.outputs):
            return True
        defined_if_perfect = self._find_defined_columns(self.per_case(self._with_perfect_predictions(case)))
        defined = self._find_defined_columns(self.per_case(case))
        return bool(defined_if_perfect - defined)

    def _find_defined_columns(self, values: Row) -> set[str]:
        return {name for name in self._columns if not math.isnan(values.get(name, math.nan))}

    def _with_perfect_predictions(self, case: ScoredCase) -> ScoredCase:
        """Return the case with its predictions replaced by its targets, where it has any."""
        predictions = dict(case.predicted)
        for output in self.outputs:
            targets = case.true_frames if task_of(output).belongs_to == "frame" else case.true
            target = targets.get(output.name)
            if target is not None:
                predictions[output.name] = _convert_to_prediction(target, predictions[output.name], len(output.classes))
        return replace(case, predicted=predictions)


def _convert_to_prediction(target: Array, prediction: Array, num_classes: int) -> Array:
    """Return the perfect prediction of a target, in the shape of ``prediction``; ``prediction`` if that is unknown."""
    if target.shape == prediction.shape:
        return np.where(np.isnan(target), prediction, target)
    is_class_index = target.shape == prediction.shape[:-1]
    if not is_class_index:
        return prediction
    num_channels = prediction.shape[-1]
    channels = np.arange(num_channels)
    if num_channels == num_classes:  # one probability per class: class 2 of 4 is [0, 0, 1, 0]
        is_hot = np.equal(target[..., None], channels)
    else:  # ordinal grades, with the probability of exceeding each but the last: grade 2 of 4 is [1, 1, 0]
        is_hot = np.greater(target[..., None], channels)
    return np.asarray(is_hot, np.float64)
