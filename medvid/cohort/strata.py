"""The strata of cases, and a measure of how evenly splits or folds share them.

A *stratum* has one label for each criterion, such as ``("malignant",)`` or ``("malignant", "quarter 2", "high")``.
`compute_strata` assigns them, `build_balance_features` turns them into J numbers for each of the N cases, and
`compute_imbalance` compares the means of these between folds. `medvid.cohort.patient_pool` minimises the imbalance.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def compute_strata(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Sequence[CaseContent], stratify: str
) -> list[tuple[str, ...]]:
    """Return the stratum of each case, as a tuple with one label per criterion. ``stratify`` selects the criteria.

    - ``auto``: the first case-level target among the outputs: its class, grade or labels, or the quartile of its value.
      Without such a target, as for masks, it is the same as ``compound``.
    - ``compound`` (Vivim's ovarian extension): that target, `Case.stratum`, the quartile of the number of annotated
      frames and, for each mask class, whether the case has more or less of it than the median.
    - ``none``: all cases are in one stratum.
    """
    if stratify == "none":
        return [() for _ in cases]
    case_level_outputs = (output for output in outputs if task_of(output).of_cases and _has_target(cases, output))
    output = next(case_level_outputs, None)
    # Each criterion is a list with one label per case.
    if output is None:
        criteria = _list_compound_criteria(cases, contents)
    elif stratify == "auto":
        criteria = [_stratify_by_target(cases, output)]
    else:
        criteria = [_stratify_by_target(cases, output), *_list_compound_criteria(cases, contents)]
    return list(zip(*criteria, strict=True))


def _list_compound_criteria(cases: Sequence[Case], contents: Sequence[CaseContent]) -> list[list[str]]:
    """Return the criteria that ``compound`` adds to the target, each as a list with one label per case."""
    # ``shares`` is the fraction of pixels of each mask class, and ``annotated`` the number of frames with a mask.
    has_masks = bool(contents and contents[0].shares)
    pairs = zip(cases, contents, strict=True)
    frame_counts = [content.annotated if has_masks else case.frames for case, content in pairs]
    criteria = [[case.stratum for case in cases], _label_quartiles(frame_counts)]
    if has_masks:
        pixel_fractions = np.array([content.shares for content in contents])  # [cases, classes]
        for class_fractions in pixel_fractions.T:
            is_high = class_fractions > np.median(class_fractions)
            criteria.append(["high" if above else "low" for above in is_high.tolist()])
    return criteria


def _has_target(cases: Sequence[Case], output: OutputSpec) -> bool:
    return any(output.name in case.targets or output.name in case.frame_targets for case in cases)


def _stratify_by_target(cases: Sequence[Case], output: OutputSpec) -> list[str]:
    """Return the stratum label of each case's target; ``unknown`` if it has none."""
    if task_of(output).numeric:
        targets = (case.targets.get(output.name, np.nan) for case in cases)
        values = [
            target if type(target) is float else float(np.asarray(target, np.float64).flat[0]) for target in targets
        ]
        quartiles = iter(_label_quartiles([value for value in values if not math.isnan(value)]))
        return ["unknown" if math.isnan(value) else next(quartiles) for value in values]
    stratum = task_of(output).stratum
    return [stratum(case, output) for case in cases]


def _label_quartiles(values: Sequence[float]) -> list[str]:
    """Return the label of each value's quartile. Equal values get the same label."""
    if not len(values):
        return []
    array = np.asarray(values, np.float64)
    labels = [f"quarter {number}" for number in (1, 2, 3, 4)]
    boundaries = np.quantile(array, (0.25, 0.5, 0.75))
    quartile_indices = (array > boundaries[:, None]).sum(0)  # how many boundaries each value exceeds
    return list(map(labels.__getitem__, quartile_indices.tolist()))


def build_balance_features(case_strata: Sequence[tuple[str, ...]], contents: Sequence[CaseContent]) -> Floats:
    """Return the features to balance, [N,J]: one-hot strata, and the fraction of frames that contain each class."""
    columns = []
    for criterion in range(len(case_strata[0])):
        distinct, codes = encode_labels([stratum[criterion] for stratum in case_strata])
        columns += [codes == code for code in range(len(distinct))]
    presence = np.array([content.presence for content in contents], np.float64).T  # [classes,N]
    return np.array([*columns, *presence], np.float64).reshape(-1, len(case_strata)).T


def encode_labels[T](values: Sequence[T], key: Callable[[T], Any] | None = None) -> tuple[list[T], Integers]:
    """Return the sorted distinct values, and the index of each value among them."""
    distinct = sorted(dict.fromkeys(values), key=key)  # type: ignore[arg-type, type-var, unused-ignore]
    codes = dict(zip(distinct, range(len(distinct)), strict=True))
    return distinct, np.fromiter(map(codes.__getitem__, values), np.int64, len(values))


def compute_imbalance(fold: Integers, features: Floats, weights: Floats) -> float:
    """Return how much each fold, and its complement, differ from the whole data set; 0 means perfectly balanced.

    For a fold, this is Σ_j |mean of feature j in the fold - mean in all cases|, plus the same sum for all other folds
    together. The result is the average over the folds.

    Args:
        fold: the fold of each case, [N].
        features: the features to balance, from 0 to 1, [N,J].
        weights: the weight of each case, [N].
    """
    overall_mean = weights @ features / weights.sum()

    def measure_distance(is_member: Bools) -> float:
        member_weights = weights[is_member]
        mean = member_weights @ features.compress(is_member, 0) / member_weights.sum()
        return float(np.abs(mean - overall_mean).sum())

    fold_masks = [fold == fold_index for fold_index in np.unique(fold)]
    distances = [measure_distance(mask) for mask in fold_masks]
    if len(fold_masks) > 1:
        # with two folds, each is the complement of the other
        complements = distances[::-1] if len(fold_masks) == 2 else [measure_distance(~mask) for mask in fold_masks]
        distances = [distance for pair in zip(distances, complements, strict=True) for distance in pair]
    return float(np.sum(distances) / len(fold_masks))
