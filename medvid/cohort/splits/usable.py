"""Split the cases of a run in which some are *unusable*: unreadable, or failed in preprocessing.

Unusable cases are in no split. The run is refused if their loss empties a split, or leaves a class without a training
case. To detect that, the splits are first *planned* as if all cases were usable, and compared with the final ones.

A *file of folds* is a stored cross-validation split, which ``split.file`` names. A patient is *seen* if the initial
weights, or the model that made the masks, were trained on that patient; `Lineage` holds these patients.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds import Folds
from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.split_data import Splits
from medvid.cohort.splits.assignment import SPLIT_NAMES, has_predefined_splits, restore_splits, split_cases
from medvid.faults import summarise_failures
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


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
    are_all_usable = prepared is None and not has_skipped_cases
    if are_all_usable and not config.file:
        return split_subset(cases), ()

    available_by_id = {case.case_id: case for case in cases} if prepared is None else prepared
    usable_by_id = {case_id: case for case_id, case in available_by_id.items() if case_id not in index.skipped}
    unusable_cases = [case for case in cases if case.case_id not in usable_by_id]

    # 1. Plan the splits as if all cases were usable. Step 3 compares the final splits with this plan.
    plan = _plan_splits(resolved, cases, usable_by_id, split_subset, is_preprocessed=prepared is not None)

    # 2. Remove the unusable cases. A fold is kept without them; otherwise the remaining cases are split anew.
    splits = plan.splits
    follows_folds = bool(plan.ids_in_folds)
    if unusable_cases and not follows_folds:
        splits = split_subset([case for case in cases if case.case_id in usable_by_id], training=False)
    splits = _keep_usable_cases(splits, usable_by_id)

    # 3. Check that this has not emptied a split, or taken a class out of training.
    _check_splits_left(plan.splits, splits, unusable_cases, index)
    lost_training_cases = plan.select_potential_training_cases(unusable_cases)
    check_classes_left(lost_training_cases, splits["train"], outputs, index.skipped)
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
    # The file omits the cases that were unusable when it was made. Such a case looks usable until its preprocessing
    # fails again, so cases that the file omits are passed to ``split_subset`` only after preprocessing.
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
        # ``case.split`` is the split that the data set predefines, or None. If all predefined validation cases are
        # unusable, others are sampled from training, but these do not count as a replacement.
        predefined_splits = {case.split for case in planned_splits[split]}
        has_case_left = any(case.split in predefined_splits for case in splits[split])
        if planned_splits[split] and not has_case_left:
            raise DataError(
                f"No {split} case is left, as {len(unusable_cases)} of {len(index.cases)} case(s) cannot be used: "
                f"{_summarise_reasons(index.skipped, [case.case_id for case in unusable_cases])} Repair or replace "
                "some, or divide the cases differently."
            )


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
                    f"{_summarise_reasons(reasons, ids)} Repair or replace some, or exclude the class."
                )


def _summarise_reasons(reasons: Mapping[str, str], ids: Sequence[str]) -> str:
    """Return a sentence on why the first few of these cases are unusable, given case id → reason."""
    return summarise_failures({name: reasons[name] for name in ids}) + "."
