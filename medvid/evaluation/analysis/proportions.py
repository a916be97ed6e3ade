"""Count the patients behind a proportion, such as a recall, as the sample size for Wilson's interval.

If 12 of 40 patients have the class ``ill``, then ``recall/ill`` rests on 12 patients, and ``accuracy`` on 40.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from medvid.evaluation.gather import stack_predictions
from medvid.statistics.intervals import (
    PROPORTION_METRICS,
)
from medvid_core.metrics import CaseMetric, Metric, ScoredCase
from medvid_core.tasks import task_of

_PER_CLASS_PROPORTIONS = ("balanced-accuracy", "precision", "recall", "recall-absent-zero")


def count_denominator_patients(metric: Metric | CaseMetric, inputs_by_patient: Iterable[Sequence[Any]]) -> Counter[str]:
    """Count the patients in the denominator of each of a metric's proportions; other values count 0.

    Args:
        metric: the metric, which may have several values, such as ``recall/ill`` and ``recall/healthy``.
        inputs_by_patient: for each patient, the rows or scored cases that ``metric.summarise`` takes.
    """
    counts = Counter[str]()
    if metric.name not in PROPORTION_METRICS:
        return counts
    for inputs in inputs_by_patient:
        if isinstance(metric, CaseMetric) and metric.name in _PER_CLASS_PROPORTIONS:
            counts.update(_list_class_columns(metric, inputs))
        else:  # a patient counts for each value that is defined on their cases alone
            counts.update(name for name, value in metric.summarise(inputs).items() if not math.isnan(value))
    return counts


def _list_class_columns(metric: CaseMetric, cases: Sequence[ScoredCase]) -> Iterator[str]:
    """Yield the column of each class that is true (for precision: predicted) in some cases.

    The mean over classes is not a proportion, so its column is not yielded.
    """
    for output in metric.outputs:
        predicted, true = stack_predictions(cases, output, weighted=True)
        classes = task_of(output).decide(predicted) if metric.name == "precision" else true
        if output.task != "multilabel":  # a class index for each case, [N]
            yield from {metric.column(output, output.classes[int(index)]) for index in classes}
        elif metric.name != "balanced-accuracy":  # for a label, it is the mean of two proportions
            is_positive = (classes == 1) & ~np.isnan(true)  # [N,K]
            for label in np.compress(is_positive.any(0), output.classes):
                yield metric.column(output, label if len(output.classes) > 1 else "")
