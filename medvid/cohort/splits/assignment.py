"""Assign each case to the train, validation or test split: keep the predefined splits, and sample the others.

For example, with the patients A to J, ``split.test=0.2`` and ``split.val=0.1``::

    the data set predefines    train        val           test
    nothing                    the other 7  1, sampled    2, sampled
    train A-H, test I and J    the other 7  1, sampled    I and J
    all three splits           as given     as given      as given

Terms:
    group: the unit that stays in one split: a patient or, with ``split.group=none``, a recording.
    seen: the initial weights, or the model that made the masks, were trained on this patient (`medvid.cohort.lineage`).
    model-labelled: a mask that a model has predicted, and that no person has corrected.
    file of folds: a stored cross-validation split, which ``split.file`` names.
    assignment: the split of each of the N cases, as an array [N] of indices into `SPLIT_NAMES`.
"""

import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds import split_by_file
from medvid.cohort.model_labels import scores_manual_masks_only
from medvid.cohort.patient_groups import list_group_ids, separate_patients
from medvid.cohort.patient_pool import PatientPool, list_contents, order_cases
from medvid.cohort.split_data import Splits
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.specs import OutputSpec

SPLIT_NAMES = ("train", "val", "test")
_TRAIN, _VAL, _TEST = range(len(SPLIT_NAMES))
"""The indices into `SPLIT_NAMES` that an assignment holds."""


def split_cases(
    cases: Sequence[Case],
    config: SplitConfig,
    training: bool = True,
    outputs: Sequence[OutputSpec] = (),
    contents: Mapping[str, CaseContent] | None = None,
    model_labelled: bool = False,
    seen_ids: Collection[str] = (),
    earlier_test_ids: Collection[str] = (),
) -> Splits:
    """Return the cases of each split. The result depends only on the arguments, and not on the order of the cases.

    If the data set predefines its splits, they are used. A patient who is in several stays only in the first of test,
    validation and training. If there is no validation split, one is sampled from the training patients.

    Otherwise, `PatientPool` samples first the test split and then the validation split. It tries to have every class
    in every split; a rare class goes to training first, then to test, and to validation last.

    With ``config.file``, the splits are those of a fold (`medvid.cohort.folds`), and the data set's own are ignored.

    Args:
        cases: the cases to split.
        config: how to split them.
        training: whether there must be a training case; a folder with only test cases can still be scored.
        outputs: all outputs of the data, so that models that predict different outputs get the same splits.
        contents: the classes of each case, by case id; None: they are taken from the targets.
        model_labelled: whether model-labelled masks are scored. If not, a group with only these stays in training.
        seen_ids: ids of the cases whose patients the initial weights were trained on. They stay out of a sampled test
            split, unless nobody else can be tested.
        earlier_test_ids: ids of an earlier run's test cases. Those that can still be tested replace a sampled test
            split.

    Raises:
        DataError: a split is unknown, only some cases have a split, there is no training case, or no group can be held
            out for the test.
    """
    if config.file:
        return split_by_file(cases, config, outputs, contents or {}, model_labelled)
    is_predefined = has_predefined_splits(cases)
    if is_predefined:
        cases = _drop_overlapping_cases(cases, config)
    order = order_cases(cases)  # a canonical order, so that sampling does not depend on the given one
    ordered = [cases[index] for index in order]
    case_contents = list_contents(ordered, outputs, contents or {})

    # A case without a predefined split starts in training.
    assignment = np.array([SPLIT_NAMES.index(case.split or "train") for case in ordered], np.int8)
    fractions = _choose_sampling_fractions(config, is_predefined, has_validation=_VAL in assignment)
    if ordered and any(fractions.values()):
        pool = PatientPool.from_cases(ordered, outputs, case_contents, config)
        constraints = _find_constraints(ordered, config, model_labelled, seen_ids, earlier_test_ids)
        assignment = _sample_splits(pool, assignment, fractions, constraints)

    needs_sampled_test = training and config.test and not is_predefined and len(cases) > 1
    if needs_sampled_test and _TEST not in assignment:
        raise _explain_missing_test(ordered, case_contents, config)

    assignment_in_given_order = np.empty_like(assignment)
    assignment_in_given_order[order] = assignment
    splits = {
        split: list(itertools.compress(cases, (assignment_in_given_order == index).tolist()))
        for index, split in enumerate(SPLIT_NAMES)
    }
    if training and not splits["train"]:
        raise DataError("There is no training case: every case is in val or test.")
    return splits


def _drop_overlapping_cases(cases: Sequence[Case], config: SplitConfig) -> list[Case]:
    """Return the cases, in order, without those that `separate_patients` removes from their predefined splits."""
    predefined = {split: [case for case in cases if case.split == split] for split in SPLIT_NAMES}
    separated = separate_patients(predefined, config)
    remaining_ids = {case.case_id for members in separated.values() for case in members}
    return [case for case in cases if case.case_id in remaining_ids]


def _choose_sampling_fractions(config: SplitConfig, is_predefined: bool, has_validation: bool) -> dict[str, float]:
    """Return the splits to sample, in order, each as a fraction of the groups that are in training at its turn."""
    if not is_predefined:
        return {"test": config.test, "val": config.val / (1 - config.test)}
    return {} if has_validation else {"val": config.val}


class _SamplingConstraints(NamedTuple):
    """Restrictions on sampling, as boolean arrays over the N cases.

    Attributes:
        must_train: the case has to stay in training, because its group has no annotation that is scored.
        is_untestable: ``must_train`` holds, or the case's patient is seen.
        stays_in_test: an earlier run tested the case, and it can be tested again.
    """

    must_train: Bools
    is_untestable: Bools
    stays_in_test: Bools


def _find_constraints(
    cases: Sequence[Case],
    config: SplitConfig,
    model_labelled: bool,
    seen_ids: Collection[str],
    earlier_test_ids: Collection[str],
) -> _SamplingConstraints:
    """Return the restrictions on sampling these cases. The arguments are those of `split_cases`."""
    has_only_model_labels = PatientPool.find_training_only(cases, config)
    must_train = has_only_model_labels & scores_manual_masks_only(cases, model_labelled)
    is_untestable = must_train
    if seen_ids:
        is_untestable = must_train | np.array([case.case_id in seen_ids for case in cases], bool)
    stays_in_test = np.array([case.case_id in earlier_test_ids for case in cases], bool) & ~is_untestable
    return _SamplingConstraints(must_train, is_untestable, stays_in_test)


def _sample_splits(
    pool: PatientPool, assignment: NDArray[np.int8], fractions: Mapping[str, float], constraints: _SamplingConstraints
) -> NDArray[np.int8]:
    """Return the split index of each case, [N], after each split in ``fractions`` is sampled from training."""
    assignment = assignment.copy()
    for seed_offset, (split, fraction) in enumerate(fractions.items()):
        is_training = assignment == _TRAIN
        if split != "test":
            is_in_split = pool.sample_split(is_training, fraction, seed_offset, constraints.must_train)
        elif constraints.stays_in_test.any():
            earlier_test_groups = pool.groups[constraints.stays_in_test]
            is_in_split = np.isin(pool.groups, earlier_test_groups)
        else:
            is_in_split = _sample_test(pool, is_training, fraction, seed_offset, constraints)
        assignment[is_in_split] = SPLIT_NAMES.index(split)
    return assignment


def _sample_test(
    pool: PatientPool, is_training: Bools, fraction: float, seed_offset: int, constraints: _SamplingConstraints
) -> Bools:
    """Return which of the pool's N cases are sampled for the test, [N]; see `PatientPool.sample_split`.

    If the first sample contains an untestable case, the same number of groups is sampled again, from the testable
    groups only. If this second sample is empty, the first is kept.
    """
    is_untestable = constraints.is_untestable
    is_sampled = pool.sample_split(is_training, fraction, seed_offset, constraints.must_train)
    if not is_untestable[is_sampled].any() or is_untestable.all():
        return is_sampled
    num_sampled_groups = len(set(pool.groups[is_sampled]))
    num_testable_groups = len(set(pool.groups[~is_untestable]))
    testable_fraction = num_sampled_groups / num_testable_groups
    is_resampled = pool.sample_split(is_training, testable_fraction, seed_offset, must_train=is_untestable)
    return is_resampled if is_resampled.any() else is_sampled


def _explain_missing_test(cases: Sequence[Case], contents: Sequence[CaseContent], config: SplitConfig) -> DataError:
    """Return the error that explains why no group can be held out."""
    groups = set(list_group_ids(cases, config))
    if len(groups) == 1:
        first = cases[0]
        last = cases[-1]
        if first.recording and first.recording == last.recording:
            relation = "the same recording"
        elif first.study_uid and first.study_uid == last.study_uid:
            relation = "of the same study"
        else:
            relation = "of one patient"
        return DataError(
            f"All {len(cases)} cases are {relation} (group {first.group_id!r}), so that none can "
            "be held out for the test. Add other patients, hold none out (split.test=0), or divide the clips of this "
            "one (split.group=none), knowing that the result says nothing about other patients."
        )
    names = sorted(set[str]().union(*(content.classes for content in contents)))
    return DataError(
        f"No patient can be held out for the test: each of the {len(groups)} has a class that no other patient has, "
        f"and training would lack it ({join_truncated(names)}). Add patients, or hold none out (split.test=0)."
    )


def has_predefined_splits(cases: Sequence[Case]) -> bool:
    """Whether the data set assigns every case to a split.

    Raises:
        DataError: it assigns only some of them, or uses an unknown split.
    """
    split_names = {case.split for case in cases}
    if None in split_names and len(split_names) > 1:
        example = next(case.case_id for case in cases if case.split is None)
        raise DataError(f"Some cases name a split and some do not (e.g. {example!r}). Give every case one, or none.")
    if unknown := split_names - {None, *SPLIT_NAMES}:
        case = next(case for case in cases if case.split in unknown)
        raise DataError(f"Case {case.case_id!r} has split {case.split!r}; it must be one of train, val, test.")
    return bool(split_names - {None})


def restore_splits(cases: Sequence[Case], recorded: Mapping[str, Sequence[str]]) -> Splits:
    """Return the cases of each split, by the case ids that a run has recorded in ``splits.json``.

    Cases added after the run are in no split: splitting again could turn a training case of the run into a test case.
    """
    by_id = {case.case_id: case for case in cases}
    return {split: [by_id[name] for name in recorded.get(split, ()) if name in by_id] for split in SPLIT_NAMES}
