"""The two tables that ``data collect`` writes for a folder of DICOM files. No other output contains paths.

- The manifest has a row for each usable cine (video), with pseudonyms of its patient and study, its labels from the
  user's table, and the measurements from the study's structured reports. Training reads it as a data set.
- ``files.csv`` has a row for every file, and says whether it is used, and why.
"""

import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid_clinic.collect.export_file import ExportFile
from medvid_clinic.collect.label_join import join_labels
from medvid_clinic.collect.labels import Cells, LabelTable
from medvid_clinic.collect.records import ALWAYS_EXCLUDED, Record
from medvid_clinic.collect.reports import ReportMeasurement, build_measurement_columns
from medvid_clinic.measurements import find_quantity
from medvid_core.remarks import Note
from medvid_standard.formats import clip_reader


def exclude_unusable_names(root: Path, records: Mapping[str, Record]) -> None:
    """Exclude cines whose file names would prevent reading them through a manifest."""
    for name, record in records.items():
        may_be_used = record.pixel_hash or record.has_frame_positions  # as a cine, or as a frame of an MR slice
        if not may_be_used:
            continue
        has_format_suffix = Path(name).suffix[1:2].isalpha()  # such as .avi, but not the .12 that ends a UID
        has_misleading_suffix = has_format_suffix and clip_reader(root / name) != "dicom"
        # Surrogate code points (D800 to DFFF) are how Python represents the bytes of a name that is not valid UTF-8.
        is_not_utf8 = re.search(r"[\ud800-\udfff]", name)
        ends_in_space = re.search(r"\s$", name)
        if has_misleading_suffix or is_not_utf8 or ends_in_space:
            reason = "rename it: its path is not UTF-8, or ends in a space or like another format"
            record.exclusions = {ALWAYS_EXCLUDED: reason}
            record.pixel_hash = ""
            record.has_frame_positions = False


def make_case_id(file: ExportFile) -> str:
    """Return the pseudonym of a cine; it stays the same when the file is moved."""
    return pseudonym("file", f"{file.study} {file.record.instance or file.record.pixel_hash}")


def make_study_id(file: ExportFile) -> str:
    """Return the pseudonym of a file's study. Each stage of stress is a study, so that stages are never pooled."""
    return f"{file.study}-{file.record.stage[:6]}" if file.record.is_under_stress else file.study


def build_file_rows(files: Sequence[ExportFile]) -> list[Cells]:
    """Return the rows of ``files.csv``; a file with several slices has one for each."""
    return [
        {
            "path": name,
            "kind": file.record.kind,
            "used": "no" if file.exclusion_reason else "yes",
            "reason": _explain_decision(file),
            "copy_of": file.copy_of,
            "frames": str(file.record.frames or ""),
            "case_id": "" if file.exclusion_reason else make_case_id(file),
            "study_id": make_study_id(file),
            "group_id": file.patient_id,
        }
        for file in files
        for name in file.names
    ]


def _explain_decision(file: ExportFile) -> str:
    """Return why a file is excluded; for a used one, the reasons that ``--include`` overrode, or else what it is."""
    if file.exclusion_reason:
        return file.exclusion_reason
    if overridden_reasons := ", ".join(file.record.exclusions.values()):
        return overridden_reasons
    return "an MR cine" if file.record.is_mr else "B-mode at rest"


def build_manifest_rows(
    files: Sequence[ExportFile], root: Path, folder: Path, labels: LabelTable | None
) -> tuple[list[Cells], list[Note]]:
    """Return the rows of a manifest in ``folder`` for the export ``root``, and notes on the labels.

    A manifest needs a split in every row or in none, so this sets ``exclusion_reason`` of the files that lack one.

    Each stage of a stress protocol becomes a study of its own, with the labels of the original study.

    Raises:
        DataError: see `join_labels`.
    """
    used = [file for file in files if not file.exclusion_reason]
    label_cells_by_path: dict[str, Cells] = {}
    notes: list[Note] = []
    if labels and used:
        label_cells_by_path, notes = join_labels(labels, files)
    _exclude_files_without_split(used, label_cells_by_path)
    used = [file for file in used if not file.exclusion_reason]

    report_cells_by_study = _collect_report_cells(files, tuple(labels.label_columns) if labels else ())
    days_by_study = compute_visit_days(used)
    relative_root = _get_relative_root(root, folder)
    is_joined_on_file = labels is not None and "file" in labels.join_columns
    rows = []
    for file in used:
        file_cells = _build_file_cells(file, relative_root, visit_time=days_by_study.get(file.study, ""))
        report_cells = report_cells_by_study.get(make_study_id(file), {})
        label_cells = label_cells_by_path.get(file.name, {})
        # A study's measurements were taken at rest, so a stress cine gets them only from a row that names its file.
        if file.record.is_under_stress and not is_joined_on_file:
            label_cells = {name: cell for name, cell in label_cells.items() if not find_quantity(name)}
        rows.append(file_cells | report_cells | label_cells)
    return rows, notes


def _exclude_files_without_split(files: Sequence[ExportFile], label_cells_by_path: Mapping[str, Cells]) -> None:
    """If the labels give any file a split, exclude the files that get none."""
    if not any("split" in cells for cells in label_cells_by_path.values()):
        return
    for file in files:
        if "split" not in label_cells_by_path.get(file.name, {}):
            file.exclusion_reason = "the table gives it no split"


def _build_file_cells(file: ExportFile, relative_root: str, visit_time: str) -> Cells:
    """Return the cells of a manifest row other than labels and measurements, in the order of the columns."""
    cells = {"file": f"{relative_root}/{file.name}", "case_id": make_case_id(file), "group_id": file.patient_id}
    if file.cine_slice:
        cells["cine"] = file.cine_slice.cine
    return cells | {
        "study_id": make_study_id(file),
        "visit_time": visit_time,
        "view": file.record.view,
        "kind": file.record.kind,
        "stage": "stress" if file.record.is_under_stress else "rest",
        **file.record.metadata,
    }


def _get_relative_root(root: Path, folder: Path) -> str:
    """Return the export's path relative to the manifest, written so that no spreadsheet takes it for a formula."""
    try:
        path = Path(os.path.relpath(root.resolve(), folder.resolve())).as_posix()
    except ValueError:  # another drive
        return root.resolve().as_posix()
    return path if re.match(r"[\w.]", path) else f"./{path}"


def compute_visit_days(files: Sequence[ExportFile]) -> dict[str, str]:
    """Return for each study the days since the patient's first study."""
    first_day_by_patient: dict[str, int] = {}
    days_by_study: dict[str, str] = {}
    visits = {(file.record.day, file.patient_id, file.study) for file in files if file.record.day}
    for day, patient, study in sorted(visits):
        first_day = first_day_by_patient.setdefault(patient, day)
        days_by_study.setdefault(study, str(day - first_day))
    return days_by_study


def _collect_report_cells(files: Sequence[ExportFile], label_columns: Sequence[str]) -> dict[str, Cells]:
    """Return the measurements of each study's structured reports as manifest cells.

    Columns that the table of labels also has get the prefix ``report_``, so that each label has a single source.
    """
    measurements_by_study: dict[str, list[ReportMeasurement]] = defaultdict(list)
    for file in files:
        if file.record.measurements and not file.copy_of:
            measurements_by_study[file.study] += file.record.measurements
    renamed = {name + suffix: f"report_{name}{suffix}" for name in label_columns for suffix in ("", "_method")}
    return {
        study: {renamed.get(name, name): cell for name, cell in build_measurement_columns(measured).items()}
        for study, measured in measurements_by_study.items()
    }
