"""Stratified group k-fold splitting: the folds have similar labels, and no patient is in two of them.

The algorithm is that of scikit-learn's ``StratifiedGroupKFold``: groups are assigned one by one, those with the most
uneven labels first, each to the fold that makes the labels most even over the folds.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds import Folds, require_groups, sample_validation_ids
from medvid.cohort.patient_groups import list_group_ids
from medvid.cohort.patient_pool import PatientPool
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.specs import OutputSpec

_ANNOTATION_ADVICE = (
    "Annotate or correct a frame in more videos, or score model-labelled masks too (evaluate.model_labelled=true)."
)


def stratified_folds(
    groups: npt.ArrayLike, labels: npt.ArrayLike, num_folds: int, seed: int | None = None, weights: Floats | None = None
) -> Integers:
    """Return the fold of each row [N]: no group in two folds, labels spread evenly.

    With weights of 1 the result is that of scikit-learn 1.9's ``StratifiedGroupKFold(folds, shuffle=seed is not None,
    random_state=seed)``.

    Args:
        groups: group of each row.
        labels: label of each row.
        num_folds: number of folds.
        seed: shuffles the groups first, which breaks ties; with None they keep their order.
        weights: weight of each row, [N].
    """
    group_names, group_indices = np.unique(np.asarray(groups), return_inverse=True)
    classes, class_indices = np.unique(np.asarray(labels), return_inverse=True)
    group_counts = np.zeros((len(group_names), len(classes)))
    np.add.at(group_counts, (group_indices, class_indices), 1.0 if weights is None else weights)
    order = np.arange(len(group_names))
    if seed is not None:
        np.random.RandomState(seed).shuffle(order)
    order = order[np.argsort(-np.std(group_counts[order], axis=1), kind="stable")]
    class_totals = group_counts.sum(0)
    fold_counts = np.zeros((num_folds, len(classes)))
    fold_of_group = np.zeros(len(group_names), np.int64)
    for group in order:
        fold = _choose_fold(group_counts[group], fold_counts, class_totals)
        fold_counts[fold] += group_counts[group]
        fold_of_group[group] = fold
    return fold_of_group[group_indices]


def _choose_fold(group_counts: Floats, fold_counts: Floats, class_totals: Floats) -> int:
    """Return the fold in which a group makes the class fractions vary least over the folds; the smaller wins a tie.

    Args:
        group_counts: the group's number of rows of each class, [K].
        fold_counts: those of each fold so far, [folds,K]. The group is added to each fold on trial, and removed again.
        class_totals: those of all groups, [K].
    """
    num_folds = len(fold_counts)
    sizes = fold_counts.sum(1)
    spreads = []
    for fold in range(num_folds):
        fold_counts[fold] += group_counts
        spreads.append(float(np.mean(np.std(fold_counts / class_totals, axis=0))))
        fold_counts[fold] -= group_counts
    best = 0
    for fold in range(1, num_folds):
        wins_tie = np.isclose(spreads[fold], spreads[best]) and sizes[fold] < sizes[best]
        if spreads[fold] < spreads[best] or wins_tie:
            best = fold
    return best


def make_folds(
    cases: Sequence[Case],
    outputs: Sequence[OutputSpec],
    contents: Sequence[CaseContent],
    num_folds: int,
    config: SplitConfig,
    model_labelled: bool = False,
    seen_ids: Collection[str] = (),
) -> Folds:
    """Divide cases into folds, and take the validation cases of each from the other folds.

    ``config.attempts`` shuffles are tried, with seeds from ``config.seed`` on; with 0 attempts, groups are not
    shuffled. The best has the fewest classes missing from training splits, then from test splits, and then the lowest
    `imbalance`. Validation cases are sampled as in `PatientPool.sample_split`.

    Args:
        cases: the cases to divide.
        outputs: the outputs to predict.
        contents: contents of each case, see `CaseContent.from_case`.
        num_folds: number of folds.
        config: seed, fraction of validation groups, grouping, attempts.
        model_labelled: whether masks made by a model (pseudo-labels) are scored. If not, groups that have only such
            masks are used for training in every fold.
        seen_ids: ids of the cases on whose patients the initial weights were trained. Every fold trains on them. If
            fewer other patients than folds remain, ``split.keep_shared`` allows them to be tested.

    Raises:
        ConfigError: fewer than two folds.
        DataError: fewer groups than folds.
    """
    if num_folds < 2:
        raise ConfigError(f"{spell_option('folds')} {num_folds} cannot be used: it must be at least 2.")
    is_training_only = _find_training_only(cases, num_folds, config, model_labelled, seen_ids)
    training_only = tuple(case.case_id for case in compress(cases, is_training_only))
    cases = list(compress(cases, ~is_training_only))
    contents = list(compress(contents, ~is_training_only))
    if not cases and training_only:
        raise DataError(f"Only cases that are held out have annotated masks. {_ANNOTATION_ADVICE}")
    pool = PatientPool.from_cases(cases, outputs, contents, config)
    require_groups(pool.groups, num_folds, config, _ANNOTATION_ADVICE if training_only else "")
    assignment = _find_best_assignment(pool, num_folds, config)
    ids = np.array([case.case_id for case in cases])
    test_masks = [assignment == fold for fold in range(num_folds)]
    return Folds(
        test=tuple(tuple(ids[is_tested].tolist()) for is_tested in test_masks),
        val=sample_validation_ids(pool, cases, test_masks),
        made_with={"folds": num_folds, **get_fold_settings(config)},
        imbalance=pool.imbalance(assignment),
        training_only=training_only,
    )


def _find_training_only(
    cases: Sequence[Case], num_folds: int, config: SplitConfig, model_labelled: bool, seen_ids: Collection[str]
) -> Bools:
    """Return which cases no fold may test, [N]. `make_folds` explains the arguments."""
    has_only_pseudo_labels = PatientPool.find_training_only(cases, config)
    is_unscorable: Bools = has_only_pseudo_labels & (not model_labelled)
    if not seen_ids:
        return is_unscorable
    is_seen = np.array([case.case_id in seen_ids for case in cases], bool)
    is_untestable: Bools = is_unscorable | is_seen
    testable_groups = set(compress(list_group_ids(cases, config), ~is_untestable))
    if len(testable_groups) >= num_folds:
        return is_untestable
    if config.allows_shared_patients:
        return is_unscorable
    raise DataError(
        f"Fewer than {num_folds} patients can be tested: {spell_option('weights')}, or the model that made the masks, "
        f"was trained on the others. Add new patients, choose fewer {spell_option('folds')}, or test on all anyway "
        "(split.keep_shared=true), which makes the result optimistic."
    )


def _find_best_assignment(pool: PatientPool, num_folds: int, config: SplitConfig) -> Integers:
    """Return the fold of each case [N], from the best of ``config.attempts`` shuffles."""

    def compute_cost(assignment: Integers) -> tuple[int, int, float]:
        missing_from_train, missing_from_test = _count_missing_classes(assignment, pool.has_class)
        return missing_from_train, missing_from_test, pool.imbalance(assignment)

    seeds: list[int | None] = [config.seed + attempt for attempt in range(config.attempts)]
    candidates = [stratified_folds(pool.groups, pool.strata, num_folds, seed, pool.weights) for seed in seeds or [None]]
    return min(candidates, key=compute_cost)


def get_fold_settings(config: SplitConfig) -> dict[str, Any]:
    """Return the settings that determine folds."""
    return {key: getattr(config, key) for key in ("val", "seed", "group", "stratify", "attempts")}


def _count_missing_classes(assignment: Integers, has_class: Bools) -> tuple[int, int]:
    """Return the numbers of classes missing from the training splits and from the test splits, summed over folds.

    Args:
        assignment: the fold of each case, [N].
        has_class: whether a case contains a class, [N,K].
    """
    missing_from_train = 0
    missing_from_test = 0
    for fold in np.unique(assignment):
        missing_from_train += int((~has_class[assignment != fold].any(0)).sum())
        missing_from_test += int((~has_class[assignment == fold].any(0)).sum())
    return missing_from_train, missing_from_test


def check_classes(
    folds: Folds, contents: Mapping[str, CaseContent], source: str, exempt: frozenset[str] = frozenset()
) -> None:
    """Check that the training split of every fold has every class of the data, except the ``exempt`` ones.

    Raises:
        DataError: naming fold and class.
    """
    for fold, missing in find_missing_classes(folds, contents, "train").items():
        if exempt.issuperset(missing):
            continue
        label = next(name for name in missing if name not in exempt)
        held_out = set(folds.held_out)
        cases_with_class = [
            name for name, content in contents.items() if label in content.classes and name not in held_out
        ]
        advice = (
            "Move those of one patient to another fold or out of 'val', or add" if len(cases_with_class) > 1 else "Add"
        )
        raise DataError(
            f"{source}: no training case of fold {fold} holds {label} (cases that do: "
            f"{join_truncated(cases_with_class)}). {advice} patients who have it, or leave the class out."
        )


def find_missing_classes(folds: Folds, contents: Mapping[str, CaseContent], split: str) -> dict[int, list[str]]:
    """Return, for each fold whose ``split`` lacks classes of the data, the names of these classes."""

    def collect_classes(case_ids: Iterable[str]) -> frozenset[str]:
        return frozenset[str]().union(*(contents[case_id].classes for case_id in case_ids if case_id in contents))

    all_classes = collect_classes(case_id for test_ids in folds.test for case_id in test_ids)
    missing_by_fold = {}
    for fold in range(len(folds.test)):
        if missing := sorted(all_classes - collect_classes(folds.get_split_ids(fold)[split])):
            missing_by_fold[fold] = missing
    return missing_by_fold
