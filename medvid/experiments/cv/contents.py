"""Read the label statistics of each case (`CaseContent`), and cache them in the folder of the cross-validation.

The statistics, such as the classes in a case's masks, are needed to stratify the folds. They include a hash of the
masks, so the cache also reveals masks that were edited after some folds had been trained.
"""

from collections.abc import Sequence
from pathlib import Path

from medvid.cohort.contents import CaseContent
from medvid.cohort.splits.scanning import find_damaged_masks
from medvid.evaluation.staleness.data import can_score_new_annotations, list_train_and_val_ids
from medvid.experiments.cv.folders import FINAL, find_fold_runs
from medvid.system.progress import Progress
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output

CONTENTS = "contents.json"
"""The file next to the folds that caches the `CaseContent` of every case. A case is read again if its files change."""


def read_contents(
    out: Path, cases: Sequence[Case], outputs: Sequence[OutputSpec], progress: Progress
) -> dict[str, CaseContent]:
    """Return the contents of each case, except those with unusable masks; only files changed since are read again.

    Raises:
        DataError: masks differ from those with which models in the folder were trained, or none can be used.
    """
    if find_mask_output(outputs) is None:
        return {case.case_id: CaseContent.from_case(case, outputs) for case in cases}
    cache_path = out / CONTENTS
    cached_contents = _read_cached_contents(cache_path)
    CaseContent.add_to_cache(cached_contents.values())
    progress.say(f"looking  at the contents of {len(cases)} cases", "once")
    scanned_cases = zip(progress.track(cases, "cases"), CaseContent.scan_cases(cases, outputs), strict=True)
    contents = {case.case_id: content for case, content in scanned_cases}
    edited_ids = [
        case_id
        for case_id, content in contents.items()
        if case_id in cached_contents and cached_contents[case_id].digest != content.digest
    ]
    if edited_ids:
        _reject_edited_training_masks(out, edited_ids)
    if contents != cached_contents:
        out.mkdir(parents=True, exist_ok=True)
        write_json(cache_path, {case_id: content.to_dict() for case_id, content in contents.items()})
    damaged_ids = find_damaged_masks(contents)
    return {case_id: content for case_id, content in contents.items() if case_id not in damaged_ids}


def _read_cached_contents(cache_path: Path) -> dict[str, CaseContent]:
    """Return the contents that an earlier call has stored, by case id; empty if there is no such file."""
    try:
        return {case_id: CaseContent.from_dict(data) for case_id, data in read_json(cache_path).items()}
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(f"{cache_path} is damaged: {error!r}. Remove it to go on without it.") from error


def _reject_edited_training_masks(out: Path, edited_ids: Sequence[str]) -> None:
    """Raise a `DataError` if a run in the folder was trained on one of the cases whose masks were edited.

    An edited test mask is accepted, provided that the run can be scored again with it.
    """
    for run in (*find_fold_runs(out), *StoredRun.find(out, FINAL)):
        frozen_ids = list_train_and_val_ids(run) if can_score_new_annotations(run) else set(edited_ids)
        if conflicts := [case_id for case_id in edited_ids if case_id in frozen_ids]:
            raise DataError(
                f"The masks of {len(conflicts)} case(s), e.g. {conflicts[0]!r}, are not those on which {run} was "
                "trained, and results on different masks cannot be pooled. "
                f"Choose another {spell_option('out')}, or restore the files "
                "and the settings. If these are unchanged, this release of medvid reads the masks differently."
            )
