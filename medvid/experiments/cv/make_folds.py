"""Stratified group k-fold splitting: the folds have similar labels, and no patient is in two of them.

The algorithm is that of scikit-learn's ``StratifiedGroupKFold``: groups are assigned one by one, those with the most
uneven labels first, each to the fold that makes the labels most even over the folds.

A *group* is usually a patient. Each of the N cases has one *stratum*, the label by which it is stratified, but may
contain several *classes*, such as the structures in its masks. An *assignment* gives the fold that tests each case.
`make_folds` is the entry point.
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
    """Return the fold of each case [N]: no group in two folds, labels spread evenly.

    With weights of 1 the result is that of scikit-learn 1.9's ``StratifiedGroupKFold(folds, shuffle=seed is not None,
    random_state=seed)``.

    Args:
        groups: group of each case.
        labels: stratum of each case.
        num_folds: number of folds.
        seed: shuffles the groups first, which breaks ties; with None they keep their order.
        weights: weight of each case, [N].
    """
    group_names, group_of_case = np.unique(np.asarray(groups), return_inverse=True)
    strata, stratum_of_case = np.unique(np.asarray(labels), return_inverse=True)
    counts_by_group = np.zeros((len(group_names), len(strata)))
    np.add.at(counts_by_group, (group_of_case, stratum_of_case), 1.0 if weights is None else weights)
    total_counts = counts_by_group.sum(0)

    counts_by_fold = np.zeros((num_folds, len(strata)))
    fold_of_group = np.zeros(len(group_names), np.int64)
    for group in _order_groups(counts_by_group, seed):
        fold = _choose_fold(counts_by_group[group], counts_by_fold, total_counts)
        counts_by_fold[fold] += counts_by_group[group]
        fold_of_group[group] = fold
    return fold_of_group[group_of_case]


def _order_groups(counts_by_group: Floats, seed: int | None) -> Integers:
    """Return the indices of the groups, those with the most uneven counts [groups,S] first. The seed breaks ties."""
    order = np.arange(len(counts_by_group))
    if seed is not None:
        np.random.RandomState(seed).shuffle(order)
    unevenness = np.std(counts_by_group[order], axis=1)
    return order[np.argsort(-unevenness, kind="stable")]


def _choose_fold(group_counts: Floats, counts_by_fold: Floats, total_counts: Floats) -> int:
    """Return the fold in which a group spreads the S strata most evenly over the folds. The smaller fold wins a tie.

    Args:
        group_counts: the group's number of cases in each stratum, [S].
        counts_by_fold: those of each fold so far, [folds,S]. The group is added on trial, and removed again.
        total_counts: those of all groups, [S].
    """
    num_folds = len(counts_by_fold)
    sizes = counts_by_fold.sum(1)
    spreads = []
    for fold in range(num_folds):
        counts_by_fold[fold] += group_counts
        fractions = counts_by_fold / total_counts  # the fraction of each stratum that each fold holds
        spreads.append(float(np.mean(np.std(fractions, axis=0))))
        counts_by_fold[fold] -= group_counts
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
        contents: the classes that each case contains.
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
    training_only_ids = tuple(case.case_id for case in compress(cases, is_training_only))
    testable_cases = list(compress(cases, ~is_training_only))
    testable_contents = list(compress(contents, ~is_training_only))
    if not testable_cases and training_only_ids:
        raise DataError(f"Only cases that are held out have annotated masks. {_ANNOTATION_ADVICE}")

    pool = PatientPool.from_cases(testable_cases, outputs, testable_contents, config)  # their groups, strata, classes
    require_groups(pool.groups, num_folds, config, _ANNOTATION_ADVICE if training_only_ids else "")
    assignment = _find_best_assignment(pool, num_folds, config)

    ids = np.array([case.case_id for case in testable_cases])
    is_tested_by_fold = [assignment == fold for fold in range(num_folds)]
    return Folds(
        test=tuple(tuple(ids[is_tested].tolist()) for is_tested in is_tested_by_fold),
        val=sample_validation_ids(pool, testable_cases, is_tested_by_fold),
        made_with={"folds": num_folds, **get_fold_settings(config)},
        imbalance=pool.imbalance(assignment),
        training_only=training_only_ids,
    )


def _find_training_only(
    cases: Sequence[Case], num_folds: int, config: SplitConfig, model_labelled: bool, seen_ids: Collection[str]
) -> Bools:
    """Return which cases no fold may test, [N]: *unscorable* ones, which have only pseudo-labels, and *seen* ones.

    Seen cases are tested after all if too few other patients remain, and ``split.keep_shared`` allows it.
    """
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

    is_shuffled = config.attempts > 0
    seeds: Sequence[int | None] = range(config.seed, config.seed + config.attempts) if is_shuffled else [None]
    candidates = [stratified_folds(pool.groups, pool.strata, num_folds, seed, pool.weights) for seed in seeds]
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

    ``contents`` has the classes of each case by its id. ``source`` names the folds in the error.

    Raises:
        DataError: naming fold and class.
    """
    for fold, missing in find_missing_classes(folds, contents, "train").items():
        if exempt.issuperset(missing):
            continue
        class_name = next(name for name in missing if name not in exempt)
        held_out = set(folds.held_out)
        cases_with_class = [
            case_id
            for case_id, content in contents.items()
            if class_name in content.classes and case_id not in held_out
        ]
        advice = (
            "Move those of one patient to another fold or out of 'val', or add" if len(cases_with_class) > 1 else "Add"
        )
        raise DataError(
            f"{source}: no training case of fold {fold} holds {class_name} (cases that do: "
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
