"""Detect swapped classes: data that number or name their classes in a different order than the model.

The Hungarian algorithm finds the assignment of true to predicted classes with the best F1 scores. A warning is given
if that assignment is much better than the present one, and the gain is significant across patients.

For example, if the data call the myocardium ``lv`` and the ventricle ``myocardium``, a good model gets a Dice score
near 0 in both. The warning then suggests ``evaluate.map=[data/lv:myocardium,data/myocardium:lv]``.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import linear_sum_assignment

from medvid.settings.parsing import quote_setting
from medvid.statistics.jackknife import compute_gain_p_value
from medvid.statistics.permutation import SIGNIFICANCE_LEVEL
from medvid_core.arrays import Floats, Integers
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of

_MIN_SCORE = 0.6
_MIN_GAIN = 0.3
"""A swap is reported only if it raises the mean F1 of its classes to `_MIN_SCORE`, and by at least `_MIN_GAIN`."""
_NUM_PERMUTATIONS = 2000
_AGREEMENT_TOLERANCE = 0.25
"""Agreements that differ by less than this fraction of one patient count as equal, so stray pixels decide nothing."""


class _ClassCounts(NamedTuple):
    """Counts of labels or pixels for each of P patients.

    Attributes:
        confusion: the confusion matrix of each patient, with the true classes in the rows, [P,K,K].
        true: how often each class is true, [P,K].
        predicted: how often it is predicted, [P,K].
    """

    confusion: Floats
    true: Floats
    predicted: Floats


class _Swap(NamedTuple):
    """Another order of the classes, with the mean F1 score (for masks, Dice) of the classes that it moves.

    Attributes:
        reassignment: true class → the predicted class that fits it, such as ``{1: 2, 2: 1}``.
        score_before: the score in the present order.
        score_after: the score after the reassignment.
    """

    reassignment: dict[int, int]
    score_before: float
    score_after: float


def warn_of_exchanged_classes(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield a note for each output whose result would be far better, and not by chance, with some classes exchanged."""
    for output in outputs:
        if len(output.classes) <= 1:
            continue
        counts = _count_by_patient(rows, output)
        if counts is None:
            continue
        first_class = 1 if _is_mask(output) else 0  # the background is never reassigned
        swap = _find_better_order(counts, first_class)
        if swap is not None and _is_significant(swap, counts, output, first_class):
            yield _describe_swap(swap, output)


def _is_mask(output: OutputSpec) -> bool:
    return find_mask_output([output]) is not None


def _find_better_order(counts: _ClassCounts, first_class: int) -> _Swap | None:
    """Return the best order of the classes from ``first_class`` on; None unless it is much better than the present."""
    confusion = counts.confusion.sum(0)
    true_counts = counts.true.sum(0)
    predicted_counts = counts.predicted.sum(0)
    # f1_scores[i, j] is the F1 score if the true class i is taken for the predicted class j.
    f1_scores = 2 * confusion / np.maximum(true_counts[:, None] + predicted_counts, 1)
    reassignment = _find_best_reassignment(f1_scores, first_class)
    old_classes = [old for old in reassignment if true_counts[old]]  # only those that occur in the data
    if not old_classes:
        return None
    new_classes = [reassignment[old] for old in old_classes]
    score_before = f1_scores[old_classes, old_classes].mean()
    score_after = f1_scores[old_classes, new_classes].mean()
    if score_after < max(_MIN_SCORE, score_before + _MIN_GAIN):
        return None
    return _Swap(reassignment, score_before, score_after)


def _find_best_reassignment(f1_scores: Floats, first_class: int) -> dict[int, int]:
    """Return true class → predicted class for the classes that move in the assignment with the best total score."""
    tie_breaker = 1e-6 * np.eye(len(f1_scores))  # favours the present order
    _, assignment = linear_sum_assignment((f1_scores + tie_breaker)[first_class:, first_class:], maximize=True)
    return {old: new for old, new in enumerate(assignment + first_class, first_class) if old != new}


def _is_significant(swap: _Swap, counts: _ClassCounts, output: OutputSpec, first_class: int) -> bool:
    """Return whether a swap passes the permutation test and, for classes of single frames, the test of kappa too."""
    num_movable_classes = counts.true.shape[1] - first_class
    alpha = SIGNIFICANCE_LEVEL / math.comb(num_movable_classes, 2)  # Bonferroni correction for the pairs of classes
    if not _passes_permutation_test(counts, swap.reassignment, alpha):
        return False
    if task_of(output).belongs_to == "frame":
        return _has_significant_kappa(counts, swap.reassignment, alpha)
    return True


def _describe_swap(swap: _Swap, output: OutputSpec) -> str:
    classes = output.classes
    moved_classes = " and ".join(classes[old] for old in swap.reassignment)
    score_name = "Dice" if _is_mask(output) else "F1 score"
    rules = [f"data/{classes[old]}:{classes[new]}" for old, new in swap.reassignment.items()]
    return (
        f"In the output {output.name}, the classes {moved_classes} look exchanged: "
        f"in another order their {score_name} would be {swap.score_after:.2f}, not {swap.score_before:.2f}. "
        f"Look at the annotations; if they are exchanged, set {quote_setting('evaluate.map', rules)}."
    )


def _normalise_counts(counts: _ClassCounts, reassignment: Mapping[int, int]) -> tuple[Floats, Floats]:
    """Return the confusion [P,M,M] and predicted counts [P,M] of the M moved classes, normalised per patient.

    Predicted classes come in their new order, and patients without any of the classes are excluded.
    """
    old_classes = list(reassignment)
    new_classes = list(reassignment.values())
    confusion = counts.confusion[:, old_classes][:, :, new_classes]
    has_classes = confusion.any((1, 2))
    confusion = confusion[has_classes]
    predicted = counts.predicted[has_classes][:, new_classes]
    return confusion / confusion.sum((1, 2), keepdims=True), predicted / predicted.sum(1, keepdims=True)


def _passes_permutation_test(counts: _ClassCounts, reassignment: Mapping[int, int], alpha: float) -> bool:
    """Return whether the swapped predictions fit their own patients better than other patients (permutation test).

    A model that guesses, or always predicts one class, fails this test. Structures that appear in the same image pass
    it with few patients.
    """
    confusion, predicted = _normalise_counts(counts, reassignment)
    true = confusion.sum(2)
    agreement = np.trace(confusion, axis1=1, axis2=2).sum()
    # The agreement by chance pairs the true classes of each patient with the predicted classes of a random patient.
    rng = np.random.default_rng(0)
    permuted = np.array([(true * rng.permutation(predicted)).sum() for _ in range(_NUM_PERMUTATIONS)])
    return bool(np.mean(permuted >= agreement - _AGREEMENT_TOLERANCE) < alpha)


def _has_significant_kappa(counts: _ClassCounts, reassignment: Mapping[int, int], alpha: float) -> bool:
    """Return whether the agreement beyond chance is significant across patients; one video may agree by luck."""
    confusion, _ = _normalise_counts(counts, reassignment)

    def compute_excess_agreement(indices: Integers) -> float:
        pooled = confusion[indices].mean(0)
        chance_agreement = pooled.sum(1) @ pooled.sum(0)
        return float(np.trace(pooled) - chance_agreement)  # the numerator of Cohen's kappa

    return compute_gain_p_value(np.arange(len(confusion)), compute_excess_agreement) < alpha


def _count_by_patient(rows: Sequence[CaseRow], output: OutputSpec) -> _ClassCounts | None:
    """Return the counts of all patients; None if the output has no classes to exchange, or nothing is known."""
    counts_by_patient: dict[str, list[_ClassCounts]] = {}
    for row in rows:
        if counts := _count_in_case(row, output):
            counts_by_patient.setdefault(row["group_id"], []).append(counts)
    if not counts_by_patient:
        return None
    patients = counts_by_patient.values()
    return _ClassCounts(
        confusion=np.array([np.sum([case.confusion for case in cases], 0) for cases in patients], np.float64),
        true=np.array([np.sum([case.true for case in cases], 0) for cases in patients], np.float64),
        predicted=np.array([np.sum([case.predicted for case in cases], 0) for cases in patients], np.float64),
    )


def _count_in_case(row: CaseRow, output: OutputSpec) -> _ClassCounts | None:
    """Return the counts of one case, without the patient axis; None if it has no known classes of this output."""
    if not _is_mask(output):
        return None if row.scored is None else _count_labels(row.scored, output)
    if row.pixels is None:
        return None
    confusion = row.pixels.astype(np.float64)
    return _ClassCounts(confusion=confusion, true=confusion.sum(1), predicted=confusion.sum(0))


def _count_labels(case: ScoredCase, output: OutputSpec) -> _ClassCounts | None:
    """Count the true and predicted classes of a case's frames, or of the case as a whole; None if it has none."""
    task = task_of(output)
    is_multiclass = task.exclusive
    is_multilabel = task.several and task.belongs_to == "clip"
    if task.numeric or not (is_multiclass or is_multilabel):
        return None
    labels = case.true_frames.get(output.name, case.true.get(output.name))
    if labels is None:
        return None
    probabilities = np.atleast_2d(case.get_weighted(output.name))
    is_known = ~np.isnan(np.ravel(labels))
    # `true` and `predicted` hold 0 or 1, [N,K], with a row for each labelled frame, or one row for the whole case.
    if is_multiclass:
        one_hot = np.eye(len(output.classes))
        true = one_hot[np.ravel(labels)[is_known].astype(int)]
        predicted = one_hot[task.decide(probabilities)[is_known]]
    else:
        true = np.nan_to_num(labels)[None]
        predicted = ((probabilities > 0.5) & is_known).astype(float)
    return _ClassCounts(confusion=true.T @ predicted, true=true.sum(0), predicted=predicted.sum(0))
