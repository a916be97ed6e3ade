"""Confusion matrices and per-class precision, recall, specificity, F1 and AUROC, for cases and for frames.

``counts`` is a confusion matrix [K,K] with the true classes in the rows and the predicted ones in the columns.

*Weighted* probabilities are the model's before they are corrected for the class weights of training. They decide which
class is predicted. AUROC is computed from the corrected probabilities.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid.evaluation.gather import stack_predictions
from medvid.measuring.vocabulary import find_normal
from medvid.statistics.curves import auroc
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase, compute_confusion_matrix
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

BinaryProblem = tuple[str, Floats, Bools]
"""A binary classification problem: its name ("" if it is the only one), probabilities [N] and ground truth [N]."""


def compute_precision(counts: npt.NDArray[Any]) -> Floats:
    """Return the precision of each class [K].

    0 for a class that was never predicted, as in scikit-learn: otherwise never predicting a rare class would go
    unpunished. NaN if the class never occurs either.
    """
    predicted_counts = counts.sum(0)
    total = counts.sum(0) + counts.sum(1)
    return np.where(total > 0, np.diagonal(counts) / np.maximum(predicted_counts, 1), math.nan)


def compute_recall(counts: npt.NDArray[Any]) -> Floats:
    """Return the recall of each class [K]; NaN for a class that is never true."""
    return _divide(np.diagonal(counts), counts.sum(1))


def compute_f1(counts: npt.NDArray[Any]) -> Floats:
    """Return F1 = 2 TP / (2 TP + FP + FN) of each class [K]; NaN for a class that never occurs."""
    return _divide(2 * np.diagonal(counts), counts.sum(0) + counts.sum(1))


def _divide(numerator: npt.NDArray[Any], denominator: npt.NDArray[Any]) -> Floats:
    return np.where(denominator > 0, numerator / np.maximum(denominator, 1), math.nan)


@dataclass(frozen=True)
class ClassResult:
    """The one-vs-rest results of a class.

    Attributes:
        name: the class or label.
        count: its support, that is, how often it is the true class.
        precision: fraction of its predictions that are correct; 0 if it is never predicted, NaN if never true either.
        recall: fraction of its cases that were detected (sensitivity); NaN if it is never true.
        specificity: fraction of the other cases that were not predicted as this class; NaN if there are no others.
        f1: 2 TP / (2 TP + FP + FN); NaN for a class that never occurs.
        auroc: computed from its probability; NaN if it has none, or is always or never true.
        frames: for masks, the number of annotated frames that contain it; None: not counted.
    """

    name: str
    count: int
    precision: float
    recall: float
    specificity: float
    f1: float
    auroc: float = math.nan
    frames: int | None = None


def compute_class_results(
    counts: npt.NDArray[Any], classes: Sequence[str], frames: npt.NDArray[np.int64] | None = None
) -> list[ClassResult]:
    """Return the one-vs-rest results of every class of a confusion matrix.

    Args:
        counts: the confusion matrix [K,K], with the true classes in the rows.
        classes: the class names.
        frames: number of annotated frames that contain each class, [K]; None: not counted.
    """
    true_counts = counts.sum(1)
    negatives = counts.sum() - true_counts
    false_positives = counts.sum(0) - np.diagonal(counts)
    specificities = _divide(negatives - false_positives, negatives)
    rates = np.stack([compute_precision(counts), compute_recall(counts), specificities, compute_f1(counts)], 1).tolist()
    frame_counts = [None] * len(classes) if frames is None else frames.tolist()
    return [
        ClassResult(name, int(count), precision, recall, specificity, f1, frames=frame_count)
        for name, count, (precision, recall, specificity, f1), frame_count in zip(
            classes, true_counts, rates, frame_counts, strict=True
        )
    ]


def compute_class_results_with_auroc(output: OutputSpec, cases: Sequence[ScoredCase]) -> list[ClassResult]:
    """Return the results of every class, or every label, including the AUROC of its probability."""
    predicted, true = stack_predictions(cases, output)
    weighted, _ = stack_predictions(cases, output, weighted=True)
    if output.task == "multilabel":
        problems = list(iterate_label_problems(output, predicted, true))
        results = [_compute_label_result(problem) for problem in iterate_label_problems(output, weighted, true)]
    else:
        problems = _list_one_vs_rest_problems(output, predicted, true)
        predicted_classes = task_of(output).decide(weighted)
        counts = compute_confusion_matrix(true, predicted_classes, len(output.classes))
        results = compute_class_results(counts, output.classes)
    return [
        replace(result, auroc=auroc(probabilities, is_positive))
        for result, (_, probabilities, is_positive) in zip(results, problems, strict=True)
    ]


def _compute_label_result(problem: BinaryProblem) -> ClassResult:
    """Return the result of one label of a multilabel output, at the threshold 0.5."""
    label, probabilities, is_positive = problem
    counts = compute_confusion_matrix(is_positive, probabilities > 0.5, 2)
    _, positive_result = compute_class_results(counts, classes=("", label))
    return positive_result


def _list_one_vs_rest_problems(output: OutputSpec, predicted: Floats, true: Floats) -> list[BinaryProblem]:
    return [(name, predicted[:, index], true == index) for index, name in enumerate(output.classes)]


def iterate_label_problems(output: OutputSpec, predicted: Floats, true: Floats) -> Iterator[BinaryProblem]:
    """Yield a binary problem for each label of a multilabel output, using the cases in which that label is known."""
    for index, label in enumerate(output.classes):
        is_known = ~np.isnan(true[:, index])
        yield label, predicted[is_known, index], true[is_known, index] > 0.5


def select_annotated_frames(case: ScoredCase, output: OutputSpec) -> tuple[Integers, Integers]:
    """Return true and predicted class of the annotated frames [T] each; empty if there is none."""
    if output.name not in case.true_frames:
        empty = np.zeros(0, dtype=np.int64)
        return empty, empty
    true = case.true_frames[output.name]
    is_known = ~np.isnan(true)
    return true[is_known].astype(np.int64), case.get_weighted(output.name)[is_known].argmax(-1)


def count_class_confusions(output: OutputSpec, cases: Sequence[ScoredCase]) -> Integers:
    """Return the confusion matrix of classes, grades, or classes of frames, [K,K], rows true."""
    num_classes = len(output.classes)
    if task_of(output).belongs_to == "frame":
        counts = np.zeros((num_classes, num_classes), np.int64)
        for case in cases:
            true_classes, predicted_classes = select_annotated_frames(case, output)
            counts = counts + compute_confusion_matrix(true_classes, predicted_classes, num_classes)
        return counts
    predicted, true = stack_predictions(cases, output, weighted=True)
    return compute_confusion_matrix(true, task_of(output).decide(predicted), num_classes)


def list_binary_problems(output: OutputSpec, predicted: Floats, true: Floats) -> list[BinaryProblem]:
    """Return the one-vs-rest problem of each class (of two classes only the positive one), or of each label."""
    if output.task == "multilabel":
        problems = list(iterate_label_problems(output, predicted, true))
    elif len(output.classes) == 2:
        positive = 1 - find_normal(output.classes)  # the index of the class that is not the healthy one
        problems = [("", predicted[:, positive], true == positive)]
    else:
        problems = _list_one_vs_rest_problems(output, predicted, true)
    if len(problems) == 1:
        _, probabilities, is_positive = problems[0]
        return [("", probabilities, is_positive)]
    return problems
