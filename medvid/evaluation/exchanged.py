"""Notice data that number or name their classes in another order than the model does."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import linear_sum_assignment

from medvid.settings.parsing import quoted_setting
from medvid.statistics.jackknife import find_p_of_gain
from medvid.statistics.permutation import SIGNIFICANT
from medvid_core.arrays import Floats, Integers
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of

_LEAST_SCORE = 0.6
_LEAST_GAIN = 0.3
"""An exchange is worth a note if it raises the mean F1 score of its classes to this value, and by this much."""
_PERMUTATIONS = 2000
_STRAY = 0.25
"""An agreement that differs by less than this fraction of one patient counts as equal: stray pixels decide nothing."""


class _Counts(NamedTuple):
    """The labels or pixels of P patients.

    Attributes:
        both: how often each true class meets each predicted one, [P,K,K].
        true: how often each class is true, [P,K].
        predicted: how often it is predicted, [P,K].
    """

    both: Floats
    true: Floats
    predicted: Floats


def warn_of_exchanged_classes(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield a note for each output whose result would be far better, and not by chance, with some classes exchanged."""
    for output in outputs:
        if len(output.classes) < 2 or (counts := _count_by_patient(rows, output)) is None:
            continue
        both, true, predicted = (values.sum(0) for values in counts)
        is_mask = output is masks_of([output])
        first = int(is_mask)  # the background stays
        scores = 2 * both / np.maximum(true[:, None] + predicted, 1)
        # of equally good orders, the present one wins
        _, best = linear_sum_assignment((scores + 1e-6 * np.eye(len(true)))[first:, first:], maximize=True)
        moved = {old: new for old, new in enumerate(best + first, first) if old != new}
        held = [old for old in moved if true[old]]
        if not held:
            continue
        before = scores[held, held].mean()
        after = scores[held, [moved[old] for old in held]].mean()
        if after < max(_LEAST_SCORE, before + _LEAST_GAIN):
            continue
        level = SIGNIFICANT / math.comb(len(true) - first, 2)  # any two classes might have looked exchanged
        is_of_frames = task_of(output).belongs_to == "frame"
        if _follows_patients(counts, moved, level) and (
            not is_of_frames or _has_significant_kappa(counts, moved, level)
        ):
            rules = [f"data/{output.classes[old]}:{output.classes[new]}" for old, new in moved.items()]
            yield (
                f"{output.name}: {' and '.join(output.classes[old] for old in moved)} look exchanged: in another order "
                f"their {'Dice' if is_mask else 'F1 score'} would be {after:.2f}, not {before:.2f}. Look at the "
                f"annotations; if they are exchanged, set {quoted_setting('evaluate.map', rules)}"
            )


def _list_fractions(counts: _Counts, moved: Mapping[int, int]) -> tuple[Floats, Floats]:
    """Return `_Counts.both` [P,M,M] and `_Counts.predicted` [P,M] of the moved classes, with a sum of 1 per patient.

    Predicted classes come in their new order, and patients without any of the classes are left out.
    """
    both = counts.both[:, list(moved)][:, :, list(moved.values())]
    has_classes = both.any((1, 2))
    both = both[has_classes]
    predicted = counts.predicted[has_classes][:, list(moved.values())]
    return both / both.sum((1, 2), keepdims=True), predicted / predicted.sum(1, keepdims=True)


def _follows_patients(counts: _Counts, moved: Mapping[int, int], level: float) -> bool:
    """Whether the exchanged predictions fit their own patients better than other patients, by a permutation test.

    A model that guesses, or that always gives one class, fails this. Structures that share an image need few patients.
    """
    both, predicted = _list_fractions(counts, moved)
    true = both.sum(2)
    agreement = np.trace(both, axis1=1, axis2=2).sum()
    random = np.random.default_rng(0)
    permuted = np.array([(true * random.permutation(predicted)).sum() for _ in range(_PERMUTATIONS)])
    return bool(np.mean(permuted >= agreement - _STRAY) < level)


def _has_significant_kappa(counts: _Counts, moved: Mapping[int, int], level: float) -> bool:
    """Whether the agreement beyond chance holds over patients: the few segments of one video may agree by luck."""
    both, _ = _list_fractions(counts, moved)

    def measure_excess(indices: Integers) -> float:
        pooled = both[indices].mean(0)
        return float(np.trace(pooled) - pooled.sum(1) @ pooled.sum(0))

    return find_p_of_gain(np.arange(len(both)), measure_excess) < level


def _count_by_patient(rows: Sequence[CaseRow], output: OutputSpec) -> _Counts | None:
    """Return the counts of all patients; None if the output has no classes to exchange, or nothing is known."""
    by_patient: dict[str, list[tuple[Floats, Floats, Floats]]] = {}
    for row in rows:
        if counts := _count_in_case(row, output):
            by_patient.setdefault(row["group_id"], []).append(counts)
    sums = [[np.sum(values, 0) for values in zip(*cases, strict=True)] for cases in by_patient.values()]
    return _Counts(*(np.array(values, np.float64) for values in zip(*sums, strict=True))) if sums else None


def _count_in_case(row: CaseRow, output: OutputSpec) -> tuple[Floats, Floats, Floats] | None:
    """Return the fields of `_Counts` for one case."""
    task = task_of(output)
    if output is masks_of([output]):
        if row.pixels is None:
            return None
        pixels = row.pixels.astype(np.float64)
        return pixels, pixels.sum(1), pixels.sum(0)
    case = row.scored
    if case is None or task.numeric or not (task.exclusive or (task.several and task.belongs_to == "clip")):
        return None
    if (labels := case.true_frames.get(output.name, case.true.get(output.name))) is None:
        return None
    probabilities = np.atleast_2d(case.get_weighted(output.name))
    known = ~np.isnan(np.ravel(labels))
    if task.exclusive:
        one_hot = np.eye(len(output.classes))
        true = one_hot[np.ravel(labels)[known].astype(int)]
        predicted = one_hot[task.decide(probabilities)[known]]
    else:
        true = np.nan_to_num(labels)[None]
        predicted = ((probabilities > 0.5) & known).astype(float)
    return true.T @ predicted, true.sum(0), predicted.sum(0)
