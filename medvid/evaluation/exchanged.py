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


def warn_of_exchanged_classes(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield a note for each output whose result would be far better, and not by chance, with some classes exchanged."""
    for output in outputs:
        counts = _count_by_patient(rows, output) if len(output.classes) > 1 else None
        if counts is None:
            continue
        is_mask = output is find_mask_output([output])
        first_class = 1 if is_mask else 0  # the background is never reassigned

        # f1_scores[i, j] is the F1 score (for masks, Dice) if the true class i is taken for the predicted class j.
        confusion, true, predicted = (values.sum(0) for values in counts)
        f1_scores = 2 * confusion / np.maximum(true[:, None] + predicted, 1)
        reassignment = _find_best_reassignment(f1_scores, first_class)
        present_classes = [old for old in reassignment if true[old]]
        if not present_classes:
            continue
        score_before = f1_scores[present_classes, present_classes].mean()
        score_after = f1_scores[present_classes, [reassignment[old] for old in present_classes]].mean()
        if score_after < max(_MIN_SCORE, score_before + _MIN_GAIN):
            continue

        num_class_pairs = math.comb(len(true) - first_class, 2)
        alpha = SIGNIFICANCE_LEVEL / num_class_pairs  # Bonferroni correction
        if not _passes_permutation_test(counts, reassignment, alpha):
            continue
        if task_of(output).belongs_to == "frame" and not _has_significant_kappa(counts, reassignment, alpha):
            continue
        rules = [f"data/{output.classes[old]}:{output.classes[new]}" for old, new in reassignment.items()]
        yield (
            f"In the output {output.name}, the classes "
            f"{' and '.join(output.classes[old] for old in reassignment)} look exchanged: "
            f"in another order their {'Dice' if is_mask else 'F1 score'} would be {score_after:.2f}, "
            f"not {score_before:.2f}. "
            f"Look at the annotations; if they are exchanged, set {quote_setting('evaluate.map', rules)}."
        )


def _find_best_reassignment(f1_scores: Floats, first_class: int) -> dict[int, int]:
    """Return true class → predicted class for the classes that move in the assignment with the best total score."""
    tie_breaker = 1e-6 * np.eye(len(f1_scores))  # favours the present order
    _, assignment = linear_sum_assignment((f1_scores + tie_breaker)[first_class:, first_class:], maximize=True)
    return {old: new for old, new in enumerate(assignment + first_class, first_class) if old != new}


def _normalise_counts(counts: _ClassCounts, reassignment: Mapping[int, int]) -> tuple[Floats, Floats]:
    """Return the confusion [P,M,M] and predicted counts [P,M] of the reassigned classes, normalised per patient.

    Predicted classes come in their new order, and patients without any of the classes are excluded.
    """
    confusion = counts.confusion[:, list(reassignment)][:, :, list(reassignment.values())]
    has_classes = confusion.any((1, 2))
    confusion = confusion[has_classes]
    predicted = counts.predicted[has_classes][:, list(reassignment.values())]
    return confusion / confusion.sum((1, 2), keepdims=True), predicted / predicted.sum(1, keepdims=True)


def _passes_permutation_test(counts: _ClassCounts, reassignment: Mapping[int, int], alpha: float) -> bool:
    """Return whether the swapped predictions fit their own patients better than other patients (permutation test).

    A model that guesses, or always predicts one class, fails this test. Structures that appear in the same image pass
    it with few patients.
    """
    confusion, predicted = _normalise_counts(counts, reassignment)
    true = confusion.sum(2)
    agreement = np.trace(confusion, axis1=1, axis2=2).sum()
    rng = np.random.default_rng(0)
    permuted = np.array([(true * rng.permutation(predicted)).sum() for _ in range(_NUM_PERMUTATIONS)])
    return bool(np.mean(permuted >= agreement - _AGREEMENT_TOLERANCE) < alpha)


def _has_significant_kappa(counts: _ClassCounts, reassignment: Mapping[int, int], alpha: float) -> bool:
    """Return whether the agreement beyond chance is significant across patients; one video may agree by luck."""
    confusion, _ = _normalise_counts(counts, reassignment)

    def compute_excess_agreement(indices: Integers) -> float:
        pooled = confusion[indices].mean(0)
        return float(np.trace(pooled) - pooled.sum(1) @ pooled.sum(0))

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
    task = task_of(output)
    if output is find_mask_output([output]):
        if row.pixels is None:
            return None
        pixels = row.pixels.astype(np.float64)
        return _ClassCounts(confusion=pixels, true=pixels.sum(1), predicted=pixels.sum(0))
    case = row.scored
    is_multilabel = task.several and task.belongs_to == "clip"
    has_classes = not task.numeric and (task.exclusive or is_multilabel)
    if case is None or not has_classes:
        return None
    if (labels := case.true_frames.get(output.name, case.true.get(output.name))) is None:
        return None
    probabilities = np.atleast_2d(case.get_weighted(output.name))
    is_known = ~np.isnan(np.ravel(labels))
    if task.exclusive:
        one_hot = np.eye(len(output.classes))
        true = one_hot[np.ravel(labels)[is_known].astype(int)]
        predicted = one_hot[task.decide(probabilities)[is_known]]
    else:
        true = np.nan_to_num(labels)[None]
        predicted = ((probabilities > 0.5) & is_known).astype(float)
    return _ClassCounts(confusion=true.T @ predicted, true=true.sum(0), predicted=predicted.sum(0))
