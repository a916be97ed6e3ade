"""Keep each *group* of cases in one split. A group is a patient or, with ``split.group=none``, a recording."""

from collections.abc import Mapping, Sequence

from medvid.cohort.split_data import Splits
from medvid.settings.split import SplitConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError


def list_group_ids(cases: Sequence[Case], config: SplitConfig) -> list[str]:
    """Return the unit that stays in one split, for each case: its patient, or its recording with ``group=none``."""
    return [(case.recording or case.case_id) if config.group == "none" else case.group_id for case in cases]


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
