"""Stratified sampling of splits, grouped by patient, with every class in every split where possible.

Each case has a *stratum*, such as its class or the quartile of its target (`medvid.cohort.strata`). `PatientPool`
samples whole patients several times, and keeps the sample that covers the most classes and whose strata are closest in
proportion to those of all cases (`compute_imbalance`).

The array shapes use these letters::

    N   cases                 K   classes
    G   groups (patients)     J   features to balance, such as "is in the first quartile"
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.cohort.identity.stable_names import name_cases_stably, name_groups_stably
from medvid.cohort.patient_groups import list_group_ids
from medvid.cohort.split_data import find_classes
from medvid.cohort.strata import build_balance_features, compute_imbalance, compute_strata, encode_labels
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

# The priorities of groups in `_order_for_class_coverage`. The lowest number is sampled first.
_SAMPLE_FIRST = 0
_SAMPLE_NEXT = 1
_RESERVE_FOR_OTHER_SPLITS = 2
_RESERVE_FOR_TRAINING = 3


@dataclass(frozen=True)
class PatientPool:
    """The table from which splits are sampled, with one row for each of N cases.

    Attributes:
        groups: the index of each case's group (usually its patient), which stays in one split, [N].
        strata: the stratum of each case, [N].
        has_class: which of K classes occur in each case, [N,K].
        balance_features: J features from 0 to 1 whose means should be equal in all splits, [N,J].
        weights: the weight of each case in those means, [N].
        config: the seed and the number of attempts.
    """

    groups: Integers
    strata: Sequence[str]
    has_class: Bools
    balance_features: Floats
    weights: Floats
    config: SplitConfig

    @classmethod
    def from_cases(
        cls, cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Sequence[CaseContent], config: SplitConfig
    ) -> PatientPool:
        """Build the pool of some cases.

        Args:
            cases: the cases to split.
            outputs: what is predicted.
            contents: the content of each case, see `medvid.cohort.contents.CaseContent.from_case`.
            config: the grouping, the stratification and the sampling settings.
        """
        case_strata = compute_strata(cases, outputs, contents, config.stratify)
        # "Stable" names do not depend on the pseudonym key, so that every user gets the same splits.
        if config.group == "none":
            groups = [case.recording or name for case, name in zip(cases, name_cases_stably(cases), strict=True)]
        else:
            groups = name_groups_stably(cases)
        _, group_indices = encode_labels(groups)
        return cls(
            groups=group_indices,
            strata=list(map("_".join, case_strata)),
            has_class=_tabulate_classes(contents),
            balance_features=build_balance_features(case_strata, contents),
            weights=np.array([content.annotated for content in contents], np.float64).clip(1),
            config=config,
        )

    @staticmethod
    def find_training_only(cases: Sequence[Case], config: SplitConfig) -> Bools:
        """Return which cases, [N], belong to a group whose only annotations are masks that a model has predicted."""
        if not any(case.model_labelled for case in cases):
            return np.zeros(len(cases), bool)
        groups = list_group_ids(cases, config)
        manual_cases = (case.drop_model_labels() for case in cases)
        has_manual_annotation = [
            bool(case.mask_count or case.targets or case.frame_targets or case.points) for case in manual_cases
        ]
        model_labelled_groups = {group for group, case in zip(groups, cases, strict=True) if case.model_labelled}
        training_only_groups = model_labelled_groups - set(itertools.compress(groups, has_manual_annotation))
        return np.array([group in training_only_groups for group in groups], bool)

    def sample_split(
        self, is_training: Bools, fraction: float, seed_offset: int, must_train: Bools | None = None
    ) -> Bools:
        """Sample a split of whole groups from the training cases, and return which cases are in it, [N].

        The best of several attempts is kept: the one with the fewest classes missing from training, then the fewest
        missing from the split, then the lowest imbalance (`compute_imbalance`). A sampled group returns to training if
        none of its classes would be trained on.

        Args:
            is_training: the training cases, [N].
            fraction: the fraction of their groups to sample. If above 0, at least one is sampled, but one is left.
            seed_offset: the index of the split or fold. Together with ``split.seed``, it seeds the sampling.
            must_train: training cases that are never sampled, and do not count towards the fraction, [N].
        """
        must_train = np.zeros(len(is_training), bool) if must_train is None else must_train & is_training
        is_eligible = is_training & ~must_train
        groups = self._collect_groups(is_eligible)
        num_groups = len(groups.has_class)
        max_sampled = num_groups if must_train.any() else num_groups - 1  # training must keep a group
        num_wanted = max(round(fraction * num_groups), 1)
        num_sampled = min(num_wanted, max_sampled) if fraction > 0 else 0
        rng = np.random.default_rng([self.config.seed, seed_offset])
        is_sampled = groups.sample_best(num_sampled, self.config.attempts, rng)

        # A sampled group goes back to training if it has classes, but training would have none of them.
        is_class_trained = groups.has_class[~is_sampled].any(0) | self.has_class[must_train].any(0)
        has_trained_class = (groups.has_class & is_class_trained).any(1)
        has_no_class = ~groups.has_class.any(1)
        is_sampled &= has_trained_class | has_no_class

        is_in_split = np.zeros(len(is_eligible), bool)
        is_in_split[is_eligible] = is_sampled[groups.group_of_case]
        return is_in_split

    def _collect_groups(self, is_eligible: Bools) -> _EligibleGroups:
        """Return the groups of the eligible cases, [N], numbered from 0."""
        distinct_groups, group_of_case = np.unique(self.groups[is_eligible], return_inverse=True)
        group_has_class = np.zeros((len(distinct_groups), self.has_class.shape[1]), bool)
        case_indices, class_indices = np.nonzero(self.has_class[is_eligible])
        group_has_class[group_of_case[case_indices], class_indices] = True
        return _EligibleGroups(
            group_has_class, group_of_case, self.balance_features[is_eligible], self.weights[is_eligible]
        )

    def imbalance(self, fold: Integers) -> float:
        """Return the imbalance of an assignment of cases to folds, [N]; see `compute_imbalance`."""
        return compute_imbalance(fold, self.balance_features, self.weights)


def _tabulate_classes(contents: Sequence[CaseContent]) -> Bools:
    """Return which classes occur in each case, [N,K]. A row is built only once for each distinct set of classes."""
    class_sets, class_set_of_case = encode_labels([content.classes for content in contents], key=sorted)
    class_names = sorted(frozenset[str]().union(*class_sets))
    rows = np.array([[name in classes for name in class_names] for classes in class_sets], bool)
    return rows[class_set_of_case]


@dataclass(frozen=True)
class _EligibleGroups:
    """The G groups from which one split is sampled, with their M cases.

    Attributes:
        has_class: which of K classes occur in each group, [G,K].
        group_of_case: the index of each case's group, [M].
        case_features: the features to balance, [M,J].
        case_weights: the weight of each case, [M].
    """

    has_class: Bools
    group_of_case: Integers
    case_features: Floats
    case_weights: Floats

    def sample_best(self, num_sampled: int, attempts: int, rng: np.random.Generator) -> Bools:
        """Sample ``num_sampled`` groups several times, and return the sample with the lowest cost, [G]."""
        num_groups = len(self.has_class)
        num_attempts = max(1, attempts) if num_sampled > 0 else 0
        best_sample = np.zeros(num_groups, bool)
        best_cost = (np.inf, np.inf, np.inf)
        for _ in range(num_attempts):
            order = _order_for_class_coverage(rng.permutation(num_groups), self.has_class)
            is_sampled = np.zeros(num_groups, bool)
            is_sampled[order[:num_sampled]] = True
            cost = self._compute_cost(is_sampled)
            if cost < best_cost:
                best_sample = is_sampled
                best_cost = cost
        return best_sample

    def _compute_cost(self, is_sampled: Bools) -> tuple[float, float, float]:
        """Return the three criteria by which samples [G] are ranked, the most important first."""
        # A product of booleans, [G] @ [G,K], tells for each class whether any of the selected groups has it.
        is_class_in_train = ~is_sampled @ self.has_class
        is_class_in_split = is_sampled @ self.has_class
        classes_missing_from_train = int((~is_class_in_train).sum())
        classes_missing_from_split = int((~is_class_in_split).sum())
        is_case_sampled = is_sampled[self.group_of_case]
        imbalance = compute_imbalance(is_case_sampled.astype(np.int64), self.case_features, self.case_weights)
        # rounded, so that differences in the last bit do not change the choice on another machine
        return classes_missing_from_train, classes_missing_from_split, round(imbalance, 9)


def _order_for_class_coverage(order: Integers, group_has_class: Bools) -> Integers:
    """Reorder groups for sampling: one group of each class comes first, and those that other splits need come last.

    Args:
        order: a permutation of the G groups, [G].
        group_has_class: which classes occur in each, [G,K].
    """
    # Example: the groups a, b, c, d, e all have one class, and come in this order. Then a is sampled first, b and c
    # follow, d is reserved for another split, and e for training. A later rule overrides an earlier one.
    priority = np.full(len(order), _SAMPLE_NEXT, np.int8)
    positions_by_class = [np.flatnonzero(column) for column in group_has_class.take(order, 0).T if column.any()]
    for positions in positions_by_class:
        priority[positions[0]] = _SAMPLE_FIRST
    for positions in positions_by_class:
        later_positions = positions[1:]
        priority[later_positions[-2:]] = _RESERVE_FOR_OTHER_SPLITS
    for positions in positions_by_class:
        priority[positions[-1]] = _RESERVE_FOR_TRAINING
    return order[np.argsort(priority, kind="stable")]


def order_cases(cases: Sequence[Case]) -> list[int]:
    """Return the indices of the cases in an order that depends neither on the given one nor on the pseudonym key."""
    return sorted(range(len(cases)), key=name_cases_stably(cases).__getitem__)


def list_contents(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent]
) -> list[CaseContent]:
    """Return the content of each case: its entry in ``contents`` (by case id), or else the classes of its targets."""
    return [contents.get(case.case_id) or CaseContent(find_classes(case, outputs)) for case in cases]
