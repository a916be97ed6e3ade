"""Make the folds of a cross-validation: whole patients, balanced in content.

The division follows scikit-learn's ``StratifiedGroupKFold``: groups are assigned one by one, those with the most uneven
labels first, each to the fold that makes the labels most even over the folds.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid.cohort.contents import Content
from medvid.cohort.folds import Folds, draw_validation_ids, require_groups
from medvid.cohort.strata import PatientPool, groups_of
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.specs import OutputSpec

_DRAW = "Draw or correct a frame in more videos, or score model-labelled masks too (evaluate.model_labelled=true)."


def stratified_folds(
    groups: npt.ArrayLike, labels: npt.ArrayLike, folds: int, seed: int | None = None, weights: Floats | None = None
) -> Integers:
    """Return the fold of each row [N]: no group in two folds, labels spread evenly.

    With weights of 1 the result is that of scikit-learn 1.9's ``StratifiedGroupKFold(folds, shuffle=seed is not None,
    random_state=seed)``.

    Args:
        groups: group of each row.
        labels: label of each row.
        folds: number of folds.
        seed: shuffles the groups first, which decides between equal ones; None: they keep their order.
        weights: weight of each row, [N].
    """
    names, of_group = np.unique(np.asarray(groups), return_inverse=True)
    classes, of_label = np.unique(np.asarray(labels), return_inverse=True)
    counts = np.zeros((len(names), len(classes)))
    np.add.at(counts, (of_group, of_label), 1.0 if weights is None else weights)
    order = np.arange(len(names))
    if seed is not None:
        np.random.RandomState(seed).shuffle(order)
    order = order[np.argsort(-np.std(counts[order], axis=1), kind="stable")]
    total = counts.sum(0)
    filled = np.zeros((folds, len(classes)))
    chosen = np.zeros(len(names), np.int64)
    for group in order:
        spreads = []
        sizes = filled.sum(1)
        for fold in range(folds):
            filled[fold] += counts[group]
            spreads.append(float(np.mean(np.std(filled / total, axis=0))))
            filled[fold] -= counts[group]
        best = 0
        for fold in range(1, folds):
            smaller = np.isclose(spreads[fold], spreads[best]) and sizes[fold] < sizes[best]
            best = fold if spreads[fold] < spreads[best] or smaller else best
        filled[best] += counts[group]
        chosen[group] = best
    return chosen[of_group]


def make_folds(
    cases: Sequence[Case],
    outputs: Sequence[OutputSpec],
    contents: Sequence[Content],
    count: int,
    config: SplitConfig,
    model_labelled: bool = False,
    learnt: Collection[str] = (),
) -> Folds:
    """Divide cases into folds, and take the validation cases of each from the other folds.

    ``config.attempts`` shuffles are tried, with seeds from ``config.seed`` on. Among those in which the fewest folds
    train, then test, without a class, the most even is chosen (`imbalance`); with 0 attempts, groups are not
    shuffled. Validation cases are drawn as in `PatientPool.draw_part`.

    Args:
        cases: the cases to divide.
        outputs: the outputs to predict.
        contents: contents of each case, see `Content.of`.
        count: number of folds.
        config: seed, fraction of validation groups, grouping, attempts.
        model_labelled: whether such masks are scored. If not, every fold trains on the groups that have nothing else.
        learnt: ids of the cases whose patients the initial weights have learnt from. Every fold trains on them. If
            fewer other patients than folds are left, ``split.keep_shared`` lets them be tested.

    Raises:
        ConfigError: fewer than two folds. DataError: fewer groups than folds.
    """
    if count < 2:
        raise ConfigError(f"--folds {count} cannot be used: it must be at least 2.")
    staying = PatientPool.training_only(cases, config) & (not model_labelled)
    unfit = staying | np.array([case.case_id in learnt for case in cases], bool)
    if learnt and len(set(compress(groups_of(cases, config), ~unfit))) >= count:
        staying = unfit
    elif learnt and not config.allows_shared:
        raise DataError(
            f"Fewer than {count} patients can be tested: --weights, or the model that made the masks, has learnt from "
            "the others. Add new patients, choose fewer --folds, or test on all anyway (split.keep_shared=true), which "
            "makes the result optimistic."
        )
    training_only = tuple(case.case_id for case in compress(cases, staying))
    cases = list(compress(cases, ~staying))
    contents = list(compress(contents, ~staying))
    if not cases and training_only:
        raise DataError(f"Only cases that are held out have drawn masks. {_DRAW}")
    pool = PatientPool.of(cases, outputs, contents, config)
    require_groups(pool.groups, count, config, _DRAW if training_only else "")
    seeds: list[int | None] = [config.seed + number for number in range(config.attempts)]
    tried = [stratified_folds(pool.groups, pool.labels, count, seed, pool.weights) for seed in seeds or [None]]
    fold = min(tried, key=lambda fold: (*_lacking(fold, pool.holds), pool.imbalance(fold)))
    ids = np.array([case.case_id for case in cases])
    tested = [fold == number for number in range(count)]
    return Folds(
        test=tuple(tuple(ids[is_tested].tolist()) for is_tested in tested),
        val=draw_validation_ids(pool, cases, tested),
        made_with={"folds": count, **made_with(config)},
        imbalance=pool.imbalance(fold),
        training_only=training_only,
    )


def made_with(config: SplitConfig) -> dict[str, Any]:
    """Return the settings that determine folds."""
    return {key: getattr(config, key) for key in ("val", "seed", "group", "stratify", "attempts")}


def _lacking(fold: Integers, holds: Bools) -> tuple[int, int]:
    """Return the number of classes missing in training and in test, summed over folds."""
    numbers = np.unique(fold)
    train = sum(int((~holds[fold != number].any(0)).sum()) for number in numbers)
    return train, sum(int((~holds[fold == number].any(0)).sum()) for number in numbers)


def check_classes(
    folds: Folds, contents: Mapping[str, Content], where: str, exempt: frozenset[str] = frozenset()
) -> None:
    """Refuse a fold that would train without a class that is in the data, except for exempt classes.

    Raises:
        DataError: naming fold and class.
    """
    for number, missing in lacking(folds, contents, "train").items():
        if exempt.issuperset(missing):
            continue
        label = next(name for name in missing if name not in exempt)
        held_out = set(folds.held_out)
        holders = [name for name, content in contents.items() if label in content.classes and name not in held_out]
        move = "Move those of one patient to another fold or out of 'val', or add" if len(holders) > 1 else "Add"
        raise DataError(
            f"{where}: no training case of fold {number} holds {label} (cases that do: "
            f"{few(holders)}). {move} patients who have it, or leave the class out."
        )


def lacking(folds: Folds, contents: Mapping[str, Content], part: str) -> dict[int, list[str]]:
    """Return, by fold, the classes in the data that a part lacks; only folds that lack any."""

    def classes(names: Iterable[str]) -> frozenset[str]:
        return frozenset[str]().union(*(contents[name].classes for name in names if name in contents))

    everything = classes(name for names in folds.test for name in names)
    found = {number: sorted(everything - classes(folds.ids(number)[part])) for number in range(len(folds.test))}
    return {number: missing for number, missing in found.items() if missing}
