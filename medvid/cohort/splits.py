"""Train, validation and test splits, grouped by patient: all cases of a patient are in the same split.

- `split_cases` keeps the splits that the data set or a file of folds predefines, and samples the others.
- `split_usable_cases` does that for a run in which some cases are *unusable*: unreadable, or failed in preprocessing.
- `describe_missing_classes` reports which classes a split lacks.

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
"""

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from medvid.cohort.contents import MAX_SCANNED_MASKS, CaseContent
from medvid.cohort.folds import Folds, split_by_file
from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.model_labels import scores_manual_masks_only
from medvid.cohort.split_data import Splits, list_classes
from medvid.cohort.strata import PatientPool, list_contents, list_group_ids, order_cases, separate_patients
from medvid.faults import summarise_failures
from medvid.runs.flaws import Flaw
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

SPLIT_NAMES = ("train", "val", "test")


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

    If the data set predefines its splits, they are used, without the cases that `separate_patients` removes. If it has
    no validation split, one is sampled from the training patients.

    Otherwise, `PatientPool` samples first the test split and then the validation split. Where possible, every class
    is in training, then in test, then in validation. With ``config.file``, the splits are those of a fold
    (`medvid.cohort.folds`), and the data set's own are ignored.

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
    order = order_cases(cases)
    ordered = [cases[index] for index in order]
    case_contents = list_contents(ordered, outputs, contents or {})

    # Each case's split, as an index into `SPLIT_NAMES`. A case without a predefined split starts in training.
    assignment = np.array([SPLIT_NAMES.index(case.split or "train") for case in ordered], np.int8)
    fractions = _choose_sampling_fractions(config, is_predefined, has_validation=SPLIT_NAMES.index("val") in assignment)
    if ordered and any(fractions.values()):
        pool = PatientPool.from_cases(ordered, outputs, case_contents, config)
        constraints = _find_constraints(ordered, config, model_labelled, seen_ids, earlier_test_ids)
        assignment = _sample_splits(pool, assignment, fractions, constraints)

    needs_sampled_test = training and config.test and not is_predefined and len(cases) > 1
    if needs_sampled_test and SPLIT_NAMES.index("test") not in assignment:
        raise _explain_missing_test(ordered, case_contents, config)

    assignment[order] = assignment.copy()  # back to the order of `cases`
    splits = {
        split: list(itertools.compress(cases, (assignment == index).tolist()))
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
        is_untestable: the case has to stay in training, or its patient is seen.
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
    must_train = PatientPool.find_training_only(cases, config) & scores_manual_masks_only(cases, model_labelled)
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
        is_training = assignment == SPLIT_NAMES.index("train")
        if split != "test":
            is_in_split = pool.sample_split(is_training, fraction, seed_offset, constraints.must_train)
        elif constraints.stays_in_test.any():
            is_in_split = np.isin(pool.groups, pool.groups[constraints.stays_in_test])
        else:
            is_in_split = _sample_test(pool, is_training, fraction, seed_offset, constraints)
        assignment[is_in_split] = SPLIT_NAMES.index(split)
    return assignment


def _sample_test(
    pool: PatientPool, is_training: Bools, fraction: float, seed_offset: int, constraints: _SamplingConstraints
) -> Bools:
    """Return which of the pool's N cases are sampled for the test, [N]; see `PatientPool.sample_split`.

    If the first sample contains an untestable case, the same number of groups is sampled again, from the testable ones
    only. The first sample is kept if that gives none.
    """
    is_untestable = constraints.is_untestable
    is_sampled = pool.sample_split(is_training, fraction, seed_offset, constraints.must_train)
    if is_untestable[is_sampled].any() and not is_untestable.all():
        testable_fraction = len(set(pool.groups[is_sampled])) / len(set(pool.groups[~is_untestable]))
        is_resampled = pool.sample_split(is_training, testable_fraction, seed_offset, is_untestable)
        if is_resampled.any():
            return is_resampled
    return is_sampled


def split_usable_cases(
    resolved: ResolvedConfig,
    index: Index,
    prepared: Mapping[str, Case] | None,
    recorded_splits: Mapping[str, Sequence[str]],
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, CaseContent],
) -> tuple[Splits, tuple[str, ...]]:
    """Return the splits of a run, and the ids of cases that a file of folds lists but that cannot be used.

    Args:
        resolved: the configuration, whose ``split`` section defines the splits.
        index: the data set; cases in its ``skipped`` cannot be used.
        prepared: the cases that could be preprocessed, by id; None: they are not preprocessed, or not yet.
        recorded_splits: split → case ids of a resumed run, which keeps its splits; empty for a new run.
        outputs: what is predicted.
        contents: the classes of each case, by case id.

    Raises:
        DataError: as in `split_cases`; or without the unusable cases, a split is empty or a class has no training case.
    """
    config = resolved.config.split
    cases = index.cases
    if recorded_splits:
        if prepared is not None:
            cases = tuple(prepared[case.case_id] for case in cases if case.case_id in prepared)
        return restore_splits(cases, recorded_splits), ()

    split_subset = partial(
        split_cases,
        config=config,
        outputs=index.outputs,
        contents=contents,
        model_labelled=resolved.config.evaluate.model_labelled,
        seen_ids=_find_seen_ids(resolved, cases),
        earlier_test_ids=find_earlier_test(resolved, cases),
    )
    has_skipped_cases = bool(index.skipped) and any(case.case_id in index.skipped for case in cases)
    if prepared is None and not config.file and not has_skipped_cases:
        return split_subset(cases), ()

    available_by_id = {case.case_id: case for case in cases} if prepared is None else prepared
    usable_by_id = {case_id: case for case_id, case in available_by_id.items() if case_id not in index.skipped}
    unusable_cases = [case for case in cases if case.case_id not in usable_by_id]

    # 1. Plan the splits with the unusable cases in them, to find out later what their loss takes away.
    plan = _plan_splits(resolved, cases, usable_by_id, split_subset, is_preprocessed=prepared is not None)

    # 2. Remove the unusable cases. A fold is kept without them; otherwise the remaining cases are split anew.
    splits = plan.splits
    if unusable_cases and not plan.ids_in_folds:
        splits = split_subset([case for case in cases if case.case_id in usable_by_id], training=False)
    splits = _keep_usable_cases(splits, usable_by_id)

    # 3. Check that this has not emptied a split, or taken a class out of training.
    _check_splits_left(plan.splits, splits, unusable_cases, index)
    check_classes_left(plan.select_potential_training_cases(unusable_cases), splits["train"], outputs, index.skipped)
    return splits, plan.list_unusable_fold_ids(usable_by_id)


def _plan_splits(
    resolved: ResolvedConfig,
    cases: Sequence[Case],
    usable_ids: Collection[str],
    split_subset: Callable[[Sequence[Case]], Splits],
    is_preprocessed: bool,
) -> _PlannedSplits:
    """Split the cases with ``split_subset``, as if the unusable ones could be used."""
    folds_file = resolved.config.split.file
    if not folds_file:
        return _PlannedSplits(split_subset(cases), ids_in_folds=set())
    ids_in_folds = _read_ids_in_folds(Path(folds_file), cases)
    # The file omits the cases that were unusable when it was made. Such a case may look usable until its preprocessing
    # fails again. So a case that is not in the file counts only once preprocessing is done.
    awaits_preprocessing = not is_preprocessed and resolved.config.preprocess.name != NO_PREPROCESSOR
    planned_ids = ids_in_folds if awaits_preprocessing else {*ids_in_folds, *usable_ids}
    return _PlannedSplits(split_subset([case for case in cases if case.case_id in planned_ids]), ids_in_folds)


@dataclass(frozen=True)
class _PlannedSplits:
    """The splits that a run would have if all its cases were usable.

    Attributes:
        splits: the cases of each split.
        ids_in_folds: the case ids that the file of folds assigns; empty without such a file.
    """

    splits: Splits
    ids_in_folds: set[str]

    def select_potential_training_cases(self, cases: Sequence[Case]) -> list[Case]:
        """Return the cases that are planned for training, or that nothing reserves for another split."""
        training_ids = {case.case_id for case in self.splits["train"]}

        def is_unreserved(case: Case) -> bool:
            return case.case_id not in self.ids_in_folds and case.split in (None, "train")

        return [case for case in cases if case.case_id in training_ids or is_unreserved(case)]

    def list_unusable_fold_ids(self, usable_ids: Collection[str]) -> tuple[str, ...]:
        """Return the sorted ids of the planned cases that the file of folds lists, but that are not usable."""
        planned_ids = {case.case_id for members in self.splits.values() for case in members}
        return tuple(sorted(self.ids_in_folds & (planned_ids - set(usable_ids))))


def _find_seen_ids(resolved: ResolvedConfig, cases: Sequence[Case]) -> set[str]:
    """Return the ids of the cases that must not be tested, because their patients are seen.

    Raises:
        NamesakesError: the test split is sampled, and some cases match a seen patient by their id alone.
    """
    config = resolved.config
    lineage = Lineage.from_run_inputs(resolved.weights_file, config.data_root)
    samples_test_split = config.split.test and not config.split.file and not has_predefined_splits(cases)
    if samples_test_split:
        lineage.reject_namesakes(cases, tested=cases, config=config)
    return lineage.find_untestable(cases, config)


def _read_ids_in_folds(path: Path, cases: Sequence[Case]) -> set[str]:
    """Return the ids of all cases that a file of folds assigns to a split."""
    folds = Folds.read(path, cases)
    return set[str]().union(*folds.test, *folds.val, folds.held_out, folds.training_only)


def _keep_usable_cases(splits: Splits, usable_by_id: Mapping[str, Case]) -> Splits:
    """Return the splits with only the usable cases, each in its preprocessed version if it has one."""
    return {
        split: [usable_by_id[case.case_id] for case in members if case.case_id in usable_by_id]
        for split, members in splits.items()
    }


def _check_splits_left(planned_splits: Splits, splits: Splits, unusable_cases: Sequence[Case], index: Index) -> None:
    """Raise a `DataError` if a split was planned, but has no case now that the unusable ones are removed."""
    for split in SPLIT_NAMES:
        # Other cases cannot replace those of a predefined split. A sampled case has None as its ``split``.
        predefined_splits = {case.split for case in planned_splits[split]}
        has_case_left = any(case.split in predefined_splits for case in splits[split])
        if planned_splits[split] and not has_case_left:
            raise DataError(
                f"No {split} case is left, as {len(unusable_cases)} of {len(index.cases)} case(s) cannot be used: "
                f"{summarise_reasons(index.skipped, [case.case_id for case in unusable_cases])} Repair or replace "
                "some, or divide the cases differently."
            )


def _explain_missing_test(cases: Sequence[Case], contents: Sequence[CaseContent], config: SplitConfig) -> DataError:
    """Return the error that explains why no group can be held out."""
    if len(groups := set(list_group_ids(cases, config))) == 1:
        first = cases[0]
        last = cases[-1]
        relation = "of the same study" if first.study_uid and first.study_uid == last.study_uid else "of one patient"
        if first.recording and first.recording == last.recording:
            relation = "the same recording"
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


def has_patient_overlap(splits: Splits) -> bool:
    """Whether a patient is in two splits, as ``split.group=none`` and ``split.keep_shared`` allow."""
    groups = [{case.group_id for case in cases} for cases in splits.values()]
    return len(set().union(*groups)) < sum(map(len, groups))


def drop_seen_test_patients(splits: Splits, resolved: ResolvedConfig, cases: Sequence[Case]) -> Splits:
    """Drop the test patients that the initial weights, or the model that made the masks, were trained on.

    Raises:
        DataError: no test case is left, or some match a training patient by their id alone.
    """
    if not splits["test"] or resolved.config.split.allows_shared_patients:
        return splits
    lineage = Lineage.from_run_inputs(resolved.weights_file, resolved.config.data_root)
    Lineage(lineage.ancestors).reject_namesakes(cases, splits["test"], resolved.config)
    seen_ids = lineage.find_patients(cases, resolved.config)
    if unseen_cases := [case for case in splits["test"] if case.case_id not in seen_ids]:
        return {**splits, "test": unseen_cases}
    raise DataError(
        f"No patient can be tested: {spell_option('weights')}, or the model that made the masks, was trained on the "
        f"patients of all {len(splits['test'])} test case(s). Add new patients, hold none out (split.test=0), or test "
        "on these anyway (split.keep_shared=true), which makes the result optimistic."
    )


def find_overlap_ids(cases: Sequence[Case], splits: Splits, config: SplitConfig) -> tuple[str, ...]:
    """Return the ids of the usable cases that were dropped from their split to avoid patient overlap."""
    assigned_ids = {case.case_id for members in splits.values() for case in members}
    ids = [case.case_id for case in cases if case.case_id not in assigned_ids]
    if ids and config.file:
        fold_ids = set[str]().union(*Folds.read(Path(config.file), cases).get_split_ids(config.fold).values())
        ids = [name for name in ids if name in fold_ids]
    return tuple(ids)


def describe_overlap_ids(ids: Sequence[str]) -> list[str]:
    """Return a note that counts the cases of `find_overlap_ids`, if there are any."""
    note = (
        f"{len(ids)} case(s) are excluded, so that no patient is both trained on and scored: "
        f"{join_truncated(ids)}. To repeat a published split as it is, set split.keep_shared=true"
    )
    return [note] if ids else []


class _MissingClassRule(NamedTuple):
    """How a class that is missing from one split is reported.

    Attributes:
        title: the split's name in messages.
        consequence: what it means that the split lacks the class.
        min_patients: how many patients must have the class for sampling to put one of them into this split.
    """

    title: str
    consequence: str
    min_patients: int


_MISSING_CLASS_RULES = {
    "train": _MissingClassRule("training", "the model cannot learn it", min_patients=1),
    "test": _MissingClassRule("test", "the result says nothing about it", min_patients=2),
    "val": _MissingClassRule("validation", "the best weights are chosen without it", min_patients=3),
}


def describe_missing_classes(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent], random_split: bool
) -> list[Note]:
    """Return one note per split that lacks classes: which ones, the consequence, and the remedy.

    Args:
        splits: the cases of each split.
        outputs: what is predicted.
        contents: the classes of each case, by case id.
        random_split: whether the splits were sampled, and not predefined by the data or a file.
    """
    all_classes = set(list_classes(outputs))
    if all(not cases or _contains_all_classes(cases, contents, all_classes) for cases in splits.values()):
        return []
    patients_by_split = {split: _find_patients_by_class(cases, contents) for split, cases in splits.items()}
    is_subsampled = any(content.annotated > MAX_SCANNED_MASKS for content in contents.values())
    qualifier = f" in the {MAX_SCANNED_MASKS} masks of each video that were scanned" if is_subsampled else ""
    unreported_classes = list_classes(outputs)
    optional_classes = CaseContent.list_optional_classes(outputs)
    notes = []
    for split, rule in _MISSING_CLASS_RULES.items():
        missing = [name for name in unreported_classes if name not in patients_by_split[split]]
        if split == "train":
            missing = [name for name in missing if name not in optional_classes]
        if not splits[split] or not missing:
            continue
        unreported_classes = [name for name in unreported_classes if name not in missing]
        num_patients = min(_count_patients_with_class(name, patients_by_split) for name in missing)
        remedy = _advise_on_missing_class(split, num_patients, random_split)
        note = f"no {rule.title} case holds {join_truncated(missing)}{qualifier}: {rule.consequence}. {remedy}"
        notes.append(Flaw.UNTESTED_CLASSES.make_warning(note) if split == "test" else note)
    return notes


def _count_patients_with_class(class_name: str, patients_by_split: Mapping[str, Mapping[str, set[str]]]) -> int:
    """Count the patients who have a class, given split → class → patients."""
    return len(set[str]().union(*(patients.get(class_name, ()) for patients in patients_by_split.values())))


def _advise_on_missing_class(split: str, num_patients: int, random_split: bool) -> str:
    """Return the remedy for a split that lacks a class which ``num_patients`` patients of the data set have."""
    rule = _MISSING_CLASS_RULES[split]
    if num_patients < rule.min_patients:
        return "Add patients who have it"
    if not random_split:
        return f"Put some who have it into the {rule.title} split"
    if split == "train":
        return "Add patients who have it, or hold nobody out (split.test=0 split.val=0)"
    return f"Hold out more patients (split.{split})"


def _contains_all_classes(cases: Sequence[Case], contents: Mapping[str, CaseContent], classes: set[str]) -> bool:
    """Whether each of the classes occurs in some case. It returns early, usually after a few cases."""
    for case in cases:
        classes = classes - contents[case.case_id].classes
        if not classes:
            return True
    return False


def _find_patients_by_class(cases: Sequence[Case], contents: Mapping[str, CaseContent]) -> dict[str, set[str]]:
    """Return, by class, the patients whose cases contain it."""
    patients_by_class: dict[str, set[str]] = {}
    for case in cases:
        for name in contents[case.case_id].classes:
            patients_by_class.setdefault(name, set()).add(case.group_id)
    return patients_by_class


def check_classes_left(
    unusable_cases: Sequence[Case], training: Sequence[Case], outputs: Sequence[OutputSpec], reasons: Mapping[str, str]
) -> None:
    """Check that no class occurs only in unusable cases. Mask classes are not checked.

    Args:
        unusable_cases: cases that cannot be used and would have been trained on.
        training: cases that are trained on.
        outputs: what is predicted.
        reasons: id of a case → why it cannot be used.

    Raises:
        DataError: naming class, cases and reasons.
    """
    if not unusable_cases:
        return
    for output in outputs:
        trained_classes = {name for case in training for name in task_of(output).classes_in(case, output)}
        for name in output.classes:
            ids = [case.case_id for case in unusable_cases if name in task_of(output).classes_in(case, output)]
            if ids and name not in trained_classes:
                raise DataError(
                    f"No training case is left that holds {output.name}: {name}, as {len(ids)} cannot be used: "
                    f"{summarise_reasons(reasons, ids)} Repair or replace some, or exclude the class."
                )


def summarise_reasons(reasons: Mapping[str, str], ids: Sequence[str]) -> str:
    """Return a sentence on why the first few of these cases are skipped; only the first reason if they are long."""
    return summarise_failures({name: reasons[name] for name in ids}) + "."
