"""Decisions that need all files of an export: detect duplicates, and group files into studies and patients.

An *export* is a folder of DICOM files from a hospital's archive, and a *cine* is a DICOM video. ``data collect`` first
summarises each file by itself as a `Record`. `select_files` then takes four steps:

1. Exclude the files whose record has a reason against them that ``--include`` does not override.
2. Assign studies. If a StudyInstanceUID is missing, or more than three patients share it, the cines of one patient on
   one day form a study.
3. Exclude duplicates, which have the same SOPInstanceUID or the same pixels as another file.
4. Assign patients. Two ids count as one patient if they share a study or a recording, or the PatientID and the birth
   date.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePosixPath

from medvid.cohort.identity.patient_ids import MAX_PATIENT_IDS_PER_STUDY
from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid_clinic.collect.export_file import ExportFile
from medvid_clinic.collect.patients import assign_patients
from medvid_clinic.collect.records import Record
from medvid_clinic.collect.scan import normalise_dicomdir_path
from medvid_clinic.collect.slices import SliceCine


def select_files(
    records: Mapping[str, Record],
    include: Collection[str],
    dicomdir_paths: Collection[str] = (),
    slices: Sequence[SliceCine] = (),
) -> list[ExportFile]:
    """Decide which files are used, and assign them to studies and patients.

    Args:
        records: the record of each file, by path.
        include: what to use besides B-mode ultrasound cines at rest: ``colour``, ``stress``, ``short``, ``other``.
        dicomdir_paths: the files that a DICOMDIR lists. Among duplicates, these are preferred.
        slices: slices, which replace the entries of their files.
    """
    slice_files = {name for cine_slice in slices for name in cine_slice.files}
    files = [ExportFile(name, record) for name, record in records.items() if name not in slice_files]
    files += [ExportFile(cine_slice.files[0], cine_slice.record, cine_slice=cine_slice) for cine_slice in slices]
    for file in files:
        _apply_exclusions(file, include)
    _assign_studies(files)
    _mark_copies(files, dicomdir_paths)
    assign_patients(files)
    return files


def _apply_exclusions(file: ExportFile, include: Collection[str]) -> None:
    """Exclude a file for the first reason in its record that ``include`` does not override."""
    for option, reason in file.record.exclusions.items():
        if option not in include:
            file.include_option = option
            file.exclusion_reason = reason
            break
    # A single frame of another modality is no cine, but --include other may join it with others into a slice.
    may_join_slice = file.record.has_frame_positions and file.record.kind == "other modality"
    if may_join_slice and "other" not in include:
        file.include_option = "other"


def _assign_studies(files: Sequence[ExportFile]) -> None:
    """Set the study of each file. Without a usable StudyInstanceUID, a study is a patient's day, or else a folder."""
    patients_by_study = defaultdict(set)
    for file in files:
        if file.record.patient:
            patients_by_study[file.record.study].add(file.record.patient)
    for file in files:
        record = file.record
        has_usable_uid = record.study and len(patients_by_study[record.study]) <= MAX_PATIENT_IDS_PER_STUDY
        if has_usable_uid:
            file.study = record.study
        elif record.patient or record.pixel_hash:  # a file that is no cine and names no patient needs no study
            folder = "" if record.patient and record.day else PurePosixPath(file.name).parent
            file.study = pseudonym("study", f"{record.patient} {record.day} {folder}")


def _mark_copies(files: Sequence[ExportFile], dicomdir_paths: Collection[str]) -> None:
    """Exclude cines and reports that repeat the SOPInstanceUID or the pixels of a better-ranked file."""
    cines_and_reports = [file for file in files if file.record.pixel_hash or file.record.measurements]
    best_first = sorted(cines_and_reports, key=lambda file: _rank_duplicate(file, dicomdir_paths))
    best_by_instance: dict[tuple[str, str], ExportFile] = {}
    best_by_pixel_hash: dict[str, ExportFile] = {}
    for file in best_first:
        instance = (file.study, file.record.instance or file.name)
        if instance in best_by_instance:
            original = best_by_instance[instance]
            _exclude_as_copy(file, original, _describe_repeated_instance(file.record, original.record))
            continue
        best_by_instance[instance] = file

        pixel_hash = file.record.pixel_hash
        if pixel_hash in best_by_pixel_hash:
            _exclude_as_copy(file, best_by_pixel_hash[pixel_hash], "the same pixels as another file")
        elif pixel_hash:
            best_by_pixel_hash[pixel_hash] = file


def _rank_duplicate(file: ExportFile, dicomdir_paths: Collection[str]) -> tuple[int, bool, bool, float, str]:
    """Return a sort key that puts the file to keep first. The longest cine wins; the other values break ties."""
    lacks_stress_stage = not file.record.stage  # a workstation's copy may have lost it
    is_outside_dicomdir = normalise_dicomdir_path(file.name) not in dicomdir_paths
    return -file.record.frames, lacks_stress_stage, is_outside_dicomdir, file.record.series, file.name


def _describe_repeated_instance(record: Record, original: Record) -> str:
    if record.pixel_hash == original.pixel_hash and record.measurements == original.measurements:
        return "a copy of another file"
    return "another version of a file, with the same SOPInstanceUID"


def _exclude_as_copy(file: ExportFile, original: ExportFile, reason: str) -> None:
    file.exclusion_reason = reason
    file.include_option = ""
    file.copy_of = original.copy_of or original.name  # the original may itself be a copy


def list_identity_warnings(files: Sequence[ExportFile]) -> list[str]:
    """Return one-line warnings about uncertain patients and studies."""
    used = [file for file in files if not file.exclusion_reason]
    warnings = []

    omitted_mr = [file for file in files if file.record.is_mr and file.include_option == "other"]
    if omitted_mr:
        warnings.append(
            f"The export also holds ultrasound, so the manifest omits {counted(len(omitted_mr), 'MR file')}. For a row "
            "for each slice, add --include other --overwrite."
        )

    merged_patients = {file.patient_id for file in files if file.record.patient not in ("", file.patient_id)}
    if merged_patients:
        warnings.append(
            f"Several ids or issuers were found for {counted(len(merged_patients), 'patient')}, and were joined by "
            "study, recording, or id."
        )

    without_study_uid = [file for file in used if file.study != file.record.study]
    if without_study_uid:
        warnings.append(
            f"The StudyInstanceUID of {counted(len(without_study_uid), 'cine')} is missing or shared by many patients: "
            "such cines are grouped by patient and day, or by folder."
        )

    without_patient_id = [file for file in used if file.patient_id == file.study]  # the patient is named after a study
    if without_patient_id:
        warnings.append(
            f"There is no PatientID in {counted(len(without_patient_id), 'cine')}: each study counts as a patient, so "
            "correct group_id if somebody came twice."
        )

    study_by_name = {file.name: file.study for file in files}
    copies_across_studies = [file for file in files if file.copy_of and study_by_name[file.copy_of] != file.study]
    if copies_across_studies:
        warnings.append(
            f"Another study also holds {counted(len(copies_across_studies), 'cine')}: check in files.csv (copy_of) "
            "that the right one was kept."
        )

    slice_notes = Counter(note for file in used if file.cine_slice for note in file.cine_slice.notes)
    warnings += [f"{note} This concerns {counted(count, 'cine')}." for note, count in slice_notes.items()]
    return warnings
