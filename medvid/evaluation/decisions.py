"""Decide the classes of cases and frames, and count how the decisions turn out."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid.evaluation.gather import together
from medvid.measuring.vocabulary import find_normal
from medvid.statistics.curves import auroc
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase, confusion
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Question = tuple[str, Floats, Bools]
"""A yes-or-no question: its name ("" for the only one), the probabilities [N] and the ground truth [N]."""


def precision_of(counts: npt.NDArray[Any]) -> Floats:
    """Return the precision of each class [K].

    0 for a class that was never predicted, as in scikit-learn: otherwise never predicting a rare class would go
    unpunished. NaN if the class never occurs either.
    """
    called = counts.sum(0)
    total = counts.sum(0) + counts.sum(1)
    return np.where(total > 0, np.diagonal(counts) / np.maximum(called, 1), math.nan)


def recall_of(counts: npt.NDArray[Any]) -> Floats:
    """Return the recall of each class [K]; NaN for a class that is never true."""
    return _divide(np.diagonal(counts), counts.sum(1))


def f1_of(counts: npt.NDArray[Any]) -> Floats:
    """Return F1 = 2 TP / (2 TP + FP + FN) of each class [K]; NaN for a class that never occurs."""
    return _divide(2 * np.diagonal(counts), counts.sum(0) + counts.sum(1))


def _divide(part: npt.NDArray[Any], whole: npt.NDArray[Any]) -> Floats:
    return np.where(whole > 0, part / np.maximum(whole, 1), math.nan)


@dataclass(frozen=True)
class ClassResult:
    """The results of one class against all others: it is the positive one.

    Attributes:
        name: the class or label.
        count: how often it is true.
        precision: share of its predictions that are right; 0 if it was never predicted, NaN if it never occurs either.
        recall: share of its cases that were detected (sensitivity); NaN if it is never true.
        specificity: share of the other cases that were not predicted as this class; NaN if there are no others.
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


def class_results(
    counts: npt.NDArray[Any], classes: Sequence[str], frames: npt.NDArray[np.int64] | None = None
) -> list[ClassResult]:
    """Return the results of every class of a confusion matrix [K,K], rows true.

    Args:
        counts: the matrix.
        classes: their names.
        frames: number of annotated frames that contain each class, [K]; None: not counted.
    """
    true = counts.sum(1)
    negatives = counts.sum() - true
    false_positives = counts.sum(0) - np.diagonal(counts)
    specificities = _divide(negatives - false_positives, negatives)
    rates = np.stack([precision_of(counts), recall_of(counts), specificities, f1_of(counts)], 1).tolist()
    holding = [None] * len(classes) if frames is None else frames.tolist()
    return [
        ClassResult(name, int(count), precision, recall, specificity, f1, frames=held)
        for name, count, (precision, recall, specificity, f1), held in zip(classes, true, rates, holding, strict=True)
    ]


def ranked_results(output: OutputSpec, cases: Sequence[ScoredCase]) -> list[ClassResult]:
    """Return the results of every class, or every label, including the AUROC of its probability."""
    predicted, true = together(cases, output)
    weighted, _ = together(cases, output, weighted=True)
    if output.task == "multilabel":
        asked = list(ask_about_labels(output, predicted, true))
        deciding = ask_about_labels(output, weighted, true)
        results = [class_results(confusion(y, p > 0.5, 2), ("", name))[1] for name, p, y in deciding]
    else:
        asked = [(name, predicted[:, k], true == k) for k, name in enumerate(output.classes)]
        results = class_results(confusion(true, task_of(output).decide(weighted), len(output.classes)), output.classes)
    return [replace(result, auroc=auroc(p, y)) for result, (_, p, y) in zip(results, asked, strict=True)]


def ask_about_labels(output: OutputSpec, predicted: Floats, true: Floats) -> Iterator[Question]:
    """Yield every label of a multilabel output, with the cases for which it is known."""
    for number, label in enumerate(output.classes):
        known = ~np.isnan(true[:, number])
        yield label, predicted[known, number], true[known, number] > 0.5


def known_frames(case: ScoredCase, output: OutputSpec) -> tuple[Integers, Integers]:
    """Return true and predicted class of the annotated frames [T] each; empty if there is none."""
    if output.name not in case.true_frames:
        nothing = np.zeros(0, dtype=np.int64)
        return nothing, nothing
    true = case.true_frames[output.name]
    known = ~np.isnan(true)
    return true[known].astype(np.int64), case.get_weighted(output.name)[known].argmax(-1)


def confusion_of(output: OutputSpec, cases: Sequence[ScoredCase]) -> Integers:
    """Return the confusion matrix of classes, grades, or classes of frames, [K,K], rows true."""
    size = len(output.classes)
    if task_of(output).belongs_to == "frame":
        pairs = [known_frames(case, output) for case in cases]
        return sum((confusion(*pair, size) for pair in pairs), np.zeros((size, size), np.int64))
    predicted, true = together(cases, output, weighted=True)
    return confusion(true, task_of(output).decide(predicted), size)


def questions(output: OutputSpec, predicted: Floats, true: Floats) -> list[Question]:
    """Return every class against all others (only the positive one if there are two), or every label."""
    if output.task == "multilabel":
        found = list(ask_about_labels(output, predicted, true))
    elif len(output.classes) == 2:
        positive = 1 - find_normal(output.classes)
        found = [("", predicted[:, positive], true == positive)]
    else:
        found = [(name, predicted[:, k], true == k) for k, name in enumerate(output.classes)]
    return [("", *found[0][1:])] if len(found) == 1 else found
