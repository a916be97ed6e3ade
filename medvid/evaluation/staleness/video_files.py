"""Compare the files of cases with the descriptions that were recorded for an earlier result."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.cohort.recordings import CaseFiles
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, drop_masks
from medvid_core.errors import DataError, join_truncated
from medvid_core.io.json import read_json
from medvid_core.runs.stored import StoredRun

_LEGACY_HASHES_FILE = ".files.json"


def check_video_files(out: Path, cases: Sequence[Case]) -> None:
    """Compare the videos with the hashes that releases up to 0.9.0 kept in the ``out`` of ``cv`` or ``compare``.

    Raises:
        DataError: the folder has runs, and a video has changed.
    """
    if not (out / _LEGACY_HASHES_FILE).is_file():
        return
    runs = StoredRun.find(out)
    damaged = {name for run in runs for name in run.record.get("damaged", ())}
    recorded_files = {
        name: description
        for name, description in read_json(out / _LEGACY_HASHES_FILE).items()
        if runs and name not in damaged
    }
    files = {case.case_id: CaseFiles(drop_masks(case)) for case in cases}
    if changed := list_changed_files(recorded_files, files):
        raise DataError(
            f"The runs in {out} were trained on other frames of {join_truncated(changed)}. Restore them, "
            f"or choose another {spell_option('out')}."
        )


def list_changed_files(recorded_files: Mapping[str, Any], files: Mapping[str, CaseFiles]) -> list[str]:
    """Return the ids of the cases whose files differ from their recorded description. New cases are ignored."""
    return [
        case_id
        for case_id in files
        if case_id in recorded_files and files[case_id].differ_from(recorded_files[case_id])
    ]
