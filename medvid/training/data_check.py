"""Check that a run could start on the data, before time is spent on downloads or planning. Imports no torch."""

import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from medvid.settings.resolved import ResolvedConfig
from medvid.training.request import TrainingRequest
from medvid_core.errors import DataError
from medvid_core.runs.stored import StoredRun

if TYPE_CHECKING:
    from medvid_core.data.cases import Case


class CheckedData(NamedTuple):
    """What `medvid.planning` needs to know from the check.

    Attributes:
        test_ids: the ids of the test cases; none for a cross-validation, which tests each case in one fold.
        seconds: how long it took to index and check the data.
    """

    test_ids: frozenset[str]
    seconds: float


def check_data(
    resolved: ResolvedConfig, options: TrainingRequest, folds: int, is_val_split_planned: bool
) -> CheckedData:
    """Index and split the data, and raise a MedvidError if a run could not start on them.

    Args:
        resolved: the settings so far.
        options: the user's command line, or the arguments of the Python call.
        folds: the number of cross-validation folds; 0 for a single run.
        is_val_split_planned: whether a plan will choose ``split.val`` later.
    """
    from medvid.cohort.folds import require_groups
    from medvid.cohort.index import check_processes_have_same_data, index_data
    from medvid.cohort.patient_groups import list_group_ids
    from medvid.cohort.splits.checks import require_readable
    from medvid.cohort.splits.opening import open_data
    from medvid.media.fan import check_fans
    from medvid.system.devices import create_accelerator

    accelerator = create_accelerator(resolved.config.train.precision)  # a missing device is reported first
    started_at = time.monotonic()
    index = index_data(resolved)
    check_processes_have_same_data(accelerator, index.cases)
    test_cases: Sequence[Case] = ()
    # `--print-config` shows the settings even for data on which a run could not start.
    with suppress(DataError) if options.print_config else nullcontext():
        splits = open_data(_drop_undecided_splits(resolved, folds, is_val_split_planned), index).splits
        test_cases = () if folds > 1 else splits["test"]
        require_readable(splits["train"])
        if _must_create_folds(resolved, options.out, folds):
            patient_ids = list_group_ids(index.cases, resolved.config.split)
            require_groups(patient_ids, folds, resolved.config.split)
        check_fans([case for cases in splits.values() for case in cases], resolved.config.clip.fan_crop)
    return CheckedData(frozenset(case.case_id for case in test_cases), seconds=time.monotonic() - started_at)


def _drop_undecided_splits(resolved: ResolvedConfig, folds: int, is_val_split_planned: bool) -> ResolvedConfig:
    """Set to 0 the splits that the plan or the folds decide later. ``split.val`` does not affect the test split."""
    split = resolved.config.split
    if folds > 1:
        split = replace(split, val=0.0, test=0.0)
    elif is_val_split_planned:
        split = replace(split, val=0.0)
    return replace(resolved, config=replace(resolved.config, split=split))


def _must_create_folds(resolved: ResolvedConfig, out: Path | None, folds: int) -> bool:
    """Return whether folds are certain to be created. An existing folds file may hold fewer than ``folds``."""
    if folds <= 1 or not out:
        return False
    has_folds_file = resolved.config.split.file or StoredRun(out).folds_file.is_file()
    return not has_folds_file
