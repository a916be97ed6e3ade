"""Find the cases whose files or annotations differ from the hashes that a run has stored.

`staleness` calls these functions. Each description continues a sentence that begins with the run's folder, as in
"FOLDER was trained on different data: the masks of 1 case(s) have changed (…)".
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from medvid.cohort.fingerprints import (
    ANNOTATION_KINDS,
    FILE_KINDS,
    fingerprint_files,
    salt_file_hashes,
)
from medvid.cohort.memory import CaseMemory
from medvid.cohort.recordings import read_sample_frames
from medvid.cohort.split_data import SplitData
from medvid.cohort.unlabelled import add_unlabelled, uses_unlabelled
from medvid.runs.records import read_unlabelled
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import join_truncated
from medvid_core.runs.stored import StoredRun


def describe_changed_files(
    run_hashes: Mapping[str, str], run_recordings: CaseMemory, cases: Sequence[Case], resolved: ResolvedConfig
) -> Iterator[str]:
    """Yield a description for each of the `FILE_KINDS` that has changed in a case that can still be read."""
    config = resolved.config
    case_by_id = {case.case_id: case for case in cases if case.case_id in run_hashes}
    unsalted_hashes = fingerprint_files(list(case_by_id.values()), config.clip.fan_crop, config.data_root)
    current_hashes = salt_file_hashes(unsalted_hashes, run_recordings.salt)
    for kind, changed_ids in _find_changes(run_hashes, current_hashes, FILE_KINDS).items():
        readable_ids = [case_id for case_id in changed_ids if read_sample_frames(case_by_id[case_id]) is not None]
        if readable_ids:
            yield f"was trained on other {kind} of {join_truncated(readable_ids)}."


def describe_changed_annotations(
    run_hashes: Mapping[str, str], current_hashes: Mapping[str, str], is_resumed: bool
) -> Iterator[str]:
    """Yield a description for each of the `ANNOTATION_KINDS` that has changed in some case."""
    for kind, changed_ids in _find_changes(run_hashes, current_hashes, ANNOTATION_KINDS).items():
        is_tolerated = is_resumed and kind not in ("labels", "masks")
        if not is_tolerated:
            change = f"the {kind} of {len(changed_ids)} case(s) have changed ({join_truncated(changed_ids)})"
            yield f"was trained on different data: {change}."


def _find_changes(stored: Mapping[str, str], current: Mapping[str, str], kinds: Sequence[str]) -> dict[str, list[str]]:
    """Return kind → ids of the cases whose hash of that kind has changed. Missing or unreadable cases are ignored.

    Both mappings hold, by case id, a hash of each of the ``kinds``, separated by commas. With the kinds ``labels`` and
    ``masks``, ``{"a": "1f,9c"}`` and ``{"a": "1f,07"}`` give ``{"masks": ["a"]}``.
    """
    differing = sorted(case_id for case_id, hashes in stored.items() if current.get(case_id, hashes) != hashes)
    changes: dict[str, list[str]] = {kind: [] for kind in kinds}
    for case_id in differing:
        for kind, before, now in zip(kinds, stored[case_id].split(","), current[case_id].split(","), strict=True):
            if before and now and before != now:
                changes[kind].append(case_id)
    return {kind: case_ids for kind, case_ids in changes.items() if case_ids}


def list_changed_unlabelled(
    run: StoredRun, run_recordings: CaseMemory, resolved: ResolvedConfig, index: Index
) -> list[str]:
    """Return the ids of the unlabelled training videos that were added, removed or changed since a run."""
    if not uses_unlabelled(resolved):
        return []
    training_ids = set(run.splits["train"])
    splits = {"train": [case for case in index.cases if case.case_id in training_ids]}
    index = replace(index, skipped={**run.record["dataset"].get("skipped", {}), **index.skipped})
    videos = add_unlabelled(resolved, SplitData(index, splits)).unlabelled
    new_or_gone_ids = {video.case_id for video in videos}.symmetric_difference(read_unlabelled(run))
    edited_ids = set(run_recordings.find_changed_ids(videos))
    damaged_ids = set(run.record.get("damaged", ()))
    return sorted((new_or_gone_ids | edited_ids) - damaged_ids)
