"""Patient overlap: find, drop and report the cases of patients who would be both trained on and scored.

A patient may be in two splits of this run, or be *seen*: the initial weights, or the model that made the masks, were
trained on that patient. `Lineage` holds the seen patients. A *namesake* matches one of them by its id alone.
"""

from collections.abc import Sequence
from pathlib import Path

from medvid.cohort.folds import Folds
from medvid.cohort.lineage import Lineage
from medvid.cohort.split_data import Splits
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.split import SplitConfig
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated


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
    labelled_lineage = Lineage(lineage.ancestors)  # without the videos that were trained on without masks
    labelled_lineage.reject_namesakes(cases, tested=splits["test"], config=resolved.config)
    seen_ids = lineage.find_patients(cases, resolved.config)
    unseen_cases = [case for case in splits["test"] if case.case_id not in seen_ids]
    if unseen_cases:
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
        # A case that the fold does not list is unassigned too, but not because of an overlap.
        ids_by_split = Folds.read(Path(config.file), cases).get_split_ids(config.fold)
        fold_ids = set[str]().union(*ids_by_split.values())
        ids = [name for name in ids if name in fold_ids]
    return tuple(ids)


def describe_overlap_ids(ids: Sequence[str]) -> list[str]:
    """Return a note that counts the cases of `find_overlap_ids`, if there are any."""
    note = (
        f"{len(ids)} case(s) are excluded, so that no patient is both trained on and scored: "
        f"{join_truncated(ids)}. To repeat a published split as it is, set split.keep_shared=true."
    )
    return [note] if ids else []
