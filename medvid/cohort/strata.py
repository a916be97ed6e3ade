"""Stratified sampling of splits, grouped by patient, with every class in every split where possible.

Each case gets a *stratum*, such as its class or the quartile of its target (`compute_strata`). `PatientPool` then
samples whole patients several times, and keeps the sample that covers the most classes and whose strata are closest in
proportion to those of all cases (`compute_imbalance`).

The array shapes use these letters::

    N   cases                 K   classes
    G   groups (patients)     J   features to balance, such as "is in the first quartile"

`separate_patients`, at the end, is for splits that are not sampled: it removes the overlap between predefined ones.
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.cohort.identity.stable_names import name_cases_stably, name_groups_stably
from medvid.cohort.split_data import Splits, find_classes
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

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
        class_sets, class_set_indices = _encode_labels([content.classes for content in contents], key=sorted)
        class_names = sorted(frozenset[str]().union(*class_sets))
        set_has_class = np.array([[name in classes for name in class_names] for classes in class_sets], bool)
        if config.group == "none":
            groups = [case.recording or name for case, name in zip(cases, name_cases_stably(cases), strict=True)]
        else:
            groups = name_groups_stably(cases)
        _, group_indices = _encode_labels(groups)
        return cls(
            groups=group_indices,
            strata=list(map("_".join, case_strata)),
            has_class=set_has_class[class_set_indices],
            balance_features=_build_balance_features(case_strata, contents),
            weights=np.array([content.annotated for content in contents], np.float64).clip(1),
            config=config,
        )

    @staticmethod
    def find_training_only(cases: Sequence[Case], config: SplitConfig) -> Bools:
        """Return which cases, [N], belong to a group whose only annotations are model-labelled masks."""
        if not any(case.model_labelled for case in cases):
            return np.zeros(len(cases), bool)
        groups = list_group_ids(cases, config)
        manual_cases = (case.drop_model_labels() for case in cases)
        has_annotation = [
            bool(case.mask_count or case.targets or case.frame_targets or case.points) for case in manual_cases
        ]
        model_labelled_groups = {group for group, case in zip(groups, cases, strict=True) if case.model_labelled}
        model_labelled_groups.difference_update(itertools.compress(groups, has_annotation))
        return np.array([group in model_labelled_groups for group in groups], bool)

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
        max_sampled = num_groups if must_train.any() else num_groups - 1
        num_sampled = min(max(round(fraction * num_groups), 1), max_sampled) if fraction > 0 else 0
        rng = np.random.default_rng([self.config.seed, seed_offset])
        is_sampled = groups.sample_best(num_sampled, self.config.attempts, rng)

        # Return the groups to training of which no class would be trained on.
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


def order_cases(cases: Sequence[Case]) -> list[int]:
    """Return the indices of the cases in an order that depends neither on the given one nor on the pseudonym key."""
    return sorted(range(len(cases)), key=name_cases_stably(cases).__getitem__)


def list_contents(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent]
) -> list[CaseContent]:
    """Return the content of each case: its entry in ``contents`` (by case id), or else the classes of its targets."""
    return [contents.get(case.case_id) or CaseContent(find_classes(case, outputs)) for case in cases]


def _encode_labels[T](values: Sequence[T], key: Callable[[T], Any] | None = None) -> tuple[list[T], Integers]:
    """Return the sorted distinct values, and the index of each value among them."""
    distinct = sorted(dict.fromkeys(values), key=key)  # type: ignore[arg-type, type-var, unused-ignore]
    codes = dict(zip(distinct, range(len(distinct)), strict=True))
    return distinct, np.fromiter(map(codes.__getitem__, values), np.int64, len(values))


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
    criteria = [] if output is None else [_stratify_by_target(cases, output)]  # each has one label per case
    if output is None or stratify != "auto":
        criteria += _list_compound_criteria(cases, contents)
    return list(zip(*criteria, strict=True))


def _list_compound_criteria(cases: Sequence[Case], contents: Sequence[CaseContent]) -> list[list[str]]:
    """Return the criteria that ``compound`` adds to the target, each as a list with one label per case."""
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
    quartile_indices = (array > np.quantile(array, (0.25, 0.5, 0.75))[:, None]).sum(0)
    return list(map(labels.__getitem__, quartile_indices.tolist()))


def _build_balance_features(case_strata: Sequence[tuple[str, ...]], contents: Sequence[CaseContent]) -> Floats:
    """Return the features to balance, [N,J]: one-hot strata, and the fraction of frames that contain each class."""
    columns = []
    for criterion in range(len(case_strata[0])):
        distinct, codes = _encode_labels([stratum[criterion] for stratum in case_strata])
        columns += [codes == code for code in range(len(distinct))]
    presence = np.array([content.presence for content in contents], np.float64).T
    return np.array([*columns, *presence], np.float64).reshape(-1, len(case_strata)).T


def separate_patients(splits: Splits, config: SplitConfig, held_out: Sequence[Case] = ()) -> Splits:
    """Remove patient overlap from predefined splits.

    Test patients are dropped from validation and training, and validation patients from training. Patients who are
    ``held_out`` for a later test count as test patients. With ``split.keep_shared``, nothing is dropped.

    Raises:
        DataError: no training case is left.
    """
    if config.keep_shared:
        return splits
    separated = dict(splits)
    assigned_groups = set(list_group_ids([*splits["test"], *held_out], config))
    for split in ("val", "train"):
        groups = list_group_ids(splits[split], config)
        separated[split] = [
            case for case, group in zip(splits[split], groups, strict=True) if group not in assigned_groups
        ]
        assigned_groups.update(groups)
    if splits["train"] and not separated["train"]:
        _reject_shared_recording(splits["train"], {"test": [*splits["test"], *held_out], "validation": splits["val"]})
        raise DataError(
            f"The patients of all {len(splits['train'])} training cases are also validated or tested on. Give each "
            "patient one split, or keep the split as it is (split.keep_shared=true), which makes the result optimistic."
        )
    return separated


def _reject_shared_recording(training: Sequence[Case], other_splits: Mapping[str, Sequence[Case]]) -> None:
    """Raise a `DataError` that names a training case whose recording is also in another split, if there is one."""
    by_recording = {case.recording: case for case in training if case.recording}
    for split, cases in other_splits.items():
        for case in cases:
            if training_case := by_recording.get(case.recording):
                raise DataError(
                    f"The training case {training_case.case_id!r} and the {split} case {case.case_id!r} are the same "
                    "recording, and no training case has a patient of its own. List each recording in only one split."
                )


def list_group_ids(cases: Sequence[Case], config: SplitConfig) -> list[str]:
    """Return the unit that stays in one split, for each case: its patient, or its recording with ``group=none``."""
    return [(case.recording or case.case_id) if config.group == "none" else case.group_id for case in cases]
