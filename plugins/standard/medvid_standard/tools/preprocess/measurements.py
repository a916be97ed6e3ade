"""Write what a preprocessor has measured in each video (its *assessment*) into the output folder.

The folder gets ``measurements.csv`` with a row for each video, a subfolder for each measured video, and a page that
shows them all. ``measurements.json`` says which videos these are: ``{"recordings": [FINGERPRINT, ...]}``.
"""

from collections.abc import Mapping
from pathlib import Path

from medvid.cohort.preparation import PreparedCases
from medvid.reports.assessment import write_assessment
from medvid.reports.gallery import write_gallery
from medvid.system.file_names import make_safe_names
from medvid.system.progress import Progress
from medvid_core.errors import DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows, write_rows

_TABLE_FILE = "measurements.csv"
_FINGERPRINTS_FILE = "measurements.json"


def write_measurements(
    prepared: PreparedCases, skipped: Mapping[str, str], fingerprints: Mapping[str, str], out: Path, progress: Progress
) -> None:
    """Write the files, unless nothing was measured.

    Args:
        prepared: the preprocessed cases.
        skipped: the reason for each excluded case, by case id.
        fingerprints: a hash of each case's video, by case id.
        out: the output folder.
        progress: shows a bar, and the paths of the table and the page.

    Raises:
        DataError: ``out`` holds the measurements of other videos, or is a file.
    """
    assessments = {case_id: case.assessment for case_id, case in sorted(prepared.cases.items()) if case.assessment}
    if not any(assessment.measurements for assessment in assessments.values()):
        return
    _require_replaceable(out, fingerprints)
    out.mkdir(parents=True, exist_ok=True)
    write_json(out / _FINGERPRINTS_FILE, {"recordings": [fingerprints.get(case_id, "") for case_id in assessments]})

    folder_names = make_safe_names(list(assessments))
    assessment_by_folder = dict(zip(folder_names, assessments.values(), strict=True))
    with progress:
        for folder in progress.track(list(assessment_by_folder), "pages"):
            write_assessment(assessment_by_folder[folder], out / folder)

    table = out / _TABLE_FILE
    measured_rows = [{"folder": folder, **assessment.row} for folder, assessment in assessment_by_folder.items()]
    skipped_rows = [{"case_id": case_id, "cautions": reason} for case_id, reason in skipped.items()]
    write_rows(table, [*measured_rows, *skipped_rows])
    progress.say(f"list     {table}")

    measured_rows_as_text = list(read_rows(table))[: len(measured_rows)]
    page = write_gallery(out, measured_rows_as_text, skipped, "measurement")
    progress.say(f"page     {page}")


def _require_replaceable(out: Path, fingerprints: Mapping[str, str]) -> None:
    """Raise `DataError` if ``out`` is a file, or holds a table of videos that are not all among the present ones."""
    earlier_fingerprints = read_json(out / _FINGERPRINTS_FILE).get("recordings") if out.is_dir() else None
    covers_earlier_videos = earlier_fingerprints and set(earlier_fingerprints) <= set(fingerprints.values())
    holds_other_table = (out / _TABLE_FILE).exists() and not covers_earlier_videos
    if out.is_file() or holds_other_table:
        raise DataError(
            f"{out} holds the measurements of other videos, or something else. Choose another --out. The prepared "
            "videos are kept."
        )
