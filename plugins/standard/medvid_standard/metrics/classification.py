"""Metrics of classes, labels and grades of whole cases.

Conventions:

- The predicted class is the most probable one. A label is predicted where p > 0.5, and the predicted grade is the
  number of thresholds with p > 0.5. Decisions use the probabilities of `ScoredCase.get_weighted`.
- Every case counts the same. Of two classes, the diseased one is positive.
- With more classes, each is scored one-vs-rest, and the value is the unweighted mean over classes (macro). For
  multilabel outputs it is the mean over labels.
- A metric that needs cases with and without a class (AUROC) is NaN if either is missing. Means skip NaN.
- A metric with values per case is their mean.
- ``score`` returns the main value under ``""``, and sub-metrics, such as one per class, under their names.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from medvid.evaluation.decisions import (
    compute_f1,
    compute_precision,
    compute_recall,
    count_class_confusions,
    iterate_label_problems,
    list_binary_problems,
)
from medvid.evaluation.gather import stack_predictions
from medvid.statistics.curves import auroc, average_precision
from medvid_core.arrays import Floats, Integers
from medvid_core.metrics import ScoredCase, compute_confusion_matrix, mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.metrics import segmentation
from medvid_standard.metrics.base import MetricValues, OutputMetric, average_classes, build_for_masks_or_cases


class Accuracy(OutputMetric):
    """Fraction of cases whose class or grade is correct; for multilabel outputs, the fraction of correct labels."""

    is_mean = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over cases."""
        predicted, true = stack_predictions(cases, output, weighted=True)
        is_correct = np.where(np.isnan(true), math.nan, task_of(output).decide(predicted) == true)
        return {"": mean([mean(row) for row in is_correct] if output.task == "multilabel" else is_correct)}


class MacroAverage(OutputMetric):
    """The mean over classes, or labels, of a rate such as F1; sub-metrics: each class.

    Args:
        rate: takes a confusion matrix [K,K], and returns the value of each class [K].
        outputs: what is predicted.
    """

    def __init__(self, rate: Callable[[Integers], Floats], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.rate = rate

    def score_label(self, counts: Integers) -> float:
        """Return the value of a label, given its confusion matrix [2,2]: by default, that of its presence."""
        _, rate_of_presence = self.rate(counts)
        return float(rate_of_presence)

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over classes, and each class."""
        if output.task != "multilabel":
            return average_classes(output.classes, self.rate(count_class_confusions(output, cases)).tolist())
        binary_tasks = iterate_label_problems(output, *stack_predictions(cases, output, weighted=True))
        values = [self.score_label(compute_confusion_matrix(true, scores > 0.5, 2)) for _, scores, true in binary_tasks]
        return average_classes(output.classes, values)


class BalancedAccuracy(MacroAverage):
    """Mean recall over the classes that occur."""

    def score_label(self, counts: Integers) -> float:
        """Return the mean of sensitivity and specificity."""
        return mean(self.rate(counts))


class RecallAbsentZero(MacroAverage):
    """Macro recall as in scikit-learn (``zero_division=0``): a class that is predicted but never true counts 0."""

    def score_label(self, counts: Integers) -> float:
        """Return 0 for a label that is never true, predicted or not."""
        negative_counts, positive_counts = counts
        is_never_true = negative_counts.any() and not positive_counts.any()
        return 0.0 if is_never_true else super().score_label(counts)


def _recall_or_zero(counts: Integers) -> Floats:
    """Return the recall of each class [K], given a confusion matrix with true classes as rows."""
    is_predicted_but_never_true = (counts.sum(0) > 0) & (counts.sum(1) == 0)
    return np.where(is_predicted_but_never_true, 0.0, compute_recall(counts))


build_f1 = partial(MacroAverage, compute_f1)
build_balanced_accuracy = partial(BalancedAccuracy, compute_recall)
build_recall_absent_zero = partial(RecallAbsentZero, _recall_or_zero)
build_precision = partial(
    build_for_masks_or_cases,
    "precision",
    of_masks=segmentation.build_precision,
    of_cases=partial(MacroAverage, compute_precision),
)
build_recall = partial(
    build_for_masks_or_cases,
    "recall",
    of_masks=segmentation.build_recall,
    of_cases=partial(MacroAverage, compute_recall),
)


class AUROC(OutputMetric):
    """Area under the ROC curve; with several classes, the one-vs-rest mean, and each class as a sub-metric.

    A class that all cases or no cases have is skipped; NaN if that holds for every class.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over classes, and each class."""
        binary_tasks = list_binary_problems(output, *stack_predictions(cases, output))
        return average_classes(output.classes, [auroc(scores, true) for _, scores, true in binary_tasks])


class AveragePrecision(OutputMetric):
    """Average precision; with several classes, the one-vs-rest mean, and each class as a sub-metric.

    The sub-metric ``prevalence`` is what random scores would reach. Both means run over the classes that some cases
    have and others lack; NaN if there is none.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over classes, each class, and the prevalence of each."""
        binary_tasks = list_binary_problems(output, *stack_predictions(cases, output))
        precisions = {name: average_precision(scores, true) for name, scores, true in binary_tasks}
        prevalences = {
            name: math.nan if math.isnan(precisions[name]) else float(true.mean()) for name, _, true in binary_tasks
        }
        metric_values = {"": mean(list(precisions.values())), "prevalence": mean(list(prevalences.values()))}
        if len(binary_tasks) > 1:
            metric_values |= precisions | {f"prevalence/{name}": prevalence for name, prevalence in prevalences.items()}
        return metric_values


class GradeMAE(OutputMetric):
    """Mean absolute difference between predicted and true grade, in grades."""

    is_mean = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over cases."""
        predicted, true = stack_predictions(cases, output)
        return {"": mean(np.abs(task_of(output).decide(predicted) - true))}


class Kappa(OutputMetric):
    """Cohen's kappa with quadratic weights, 1 - Σ w O / Σ w E with w = (i - j)² (Cohen, Psychological Bulletin 1968).

    O counts the cases of grade i predicted as j, E those expected by chance from the margins. NaN if E contains no
    disagreement: all cases have one grade and are predicted as such.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return kappa over all cases, at most 1, 0 by chance."""
        predicted, true = stack_predictions(cases, output)
        counts = compute_confusion_matrix(true, task_of(output).decide(predicted), len(output.classes))
        grades = np.arange(len(counts))
        weights = (grades[:, None] - grades) ** 2
        expected_disagreement = (weights * np.outer(counts.sum(1), counts.sum(0))).sum()  # times the number of cases
        if not expected_disagreement:
            return {"": math.nan}
        observed_disagreement = (weights * counts).sum() * counts.sum()
        return {"": float(1 - observed_disagreement / expected_disagreement)}
