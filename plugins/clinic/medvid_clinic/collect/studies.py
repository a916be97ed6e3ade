"""Decisions that need all files of an export: detect duplicates, and group files into studies and patients.

An *export* is a folder of DICOM files from a hospital's archive, and a *cine* is a DICOM video. ``data collect`` first
summarises each file by itself as a `Record`. `select_files` then takes four steps:

1. Exclude the files whose record has a reason against them that ``--include`` does not override.
2. Assign studies. If a StudyInstanceUID is missing, or more than three patients share it, the cines of one patient on
   one day form a study.
3. Exclude duplicates, which have the same SOPInstanceUID or the same pixels as another file.
4. Assign patients. Two ids count as one patient if they share a study or a recording, or the PatientID and the birth
   date.

In a `Record`, ``pixels`` is the hash of the pixel data, ``person`` that of PatientID and birth date, and ``unissued``
the pseudonym that the patient would have without an IssuerOfPatientID.

In the manifest (``tables.py``), each stage of a stress protocol then becomes a study of its own, with the labels of the
original one. Its measurements come only from a table that names its files.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from medvid.cohort.identity.patient_ids import MAX_PATIENT_IDS_PER_STUDY
from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid_clinic.collect.records import Record
from medvid_clinic.collect.scan import normalise_dicomdir_path
from medvid_clinic.collect.slices import SliceCine


@dataclass(slots=True)
class ExportFile:
    """A file of the export, with the decision whether to use it.

    Attributes:
        name: its path relative to the root.
        record: its summary.
        exclusion_reason: why it is excluded; empty if it is used.
        include_option: the value of ``--include`` that overrides this reason, if any.
        copy_of: for a duplicate, the file that is kept instead.
        study: pseudonym of its study.
        patient_id: pseudonym of its patient.
        cine_slice: set if this entry represents a slice instead of a whole file; ``name`` is then its first file.
    """

    name: str
    record: Record
    exclusion_reason: str = ""
    include_option: str = ""
    copy_of: str = ""
    study: str = ""
    patient_id: str = ""
    cine_slice: SliceCine | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The paths of all files that this entry represents."""
        return self.cine_slice.files if self.cine_slice else (self.name,)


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
        exclusions = ((option, reason) for option, reason in file.record.against.items() if option not in include)
        file.include_option, file.exclusion_reason = next(exclusions, ("", ""))
        # A single frame of another modality is no cine, but --include other may join it with others into a slice.
        may_join_slice = file.record.placed and file.record.kind == "other modality"
        if may_join_slice and "other" not in include:
            file.include_option = "other"
    _assign_studies(files)
    _mark_copies(files, dicomdir_paths)
    _join_patients(files)
    return files


def _assign_studies(files: Sequence[ExportFile]) -> None:
    """Set the study of each file. Without a usable StudyInstanceUID, a study is a patient's day, or else a folder."""
    patients = defaultdict(set)
    for file in files:
        if file.record.patient:
            patients[file.record.study].add(file.record.patient)
    for file in files:
        record = file.record
        if record.study and len(patients[record.study]) <= MAX_PATIENT_IDS_PER_STUDY:
            file.study = record.study
        elif record.patient or record.pixels:
            folder = "" if record.patient and record.day else PurePosixPath(file.name).parent
            file.study = pseudonym("study", f"{record.patient} {record.day} {folder}")


def _mark_copies(files: Sequence[ExportFile], dicomdir_paths: Collection[str]) -> None:
    """Exclude files that repeat the SOPInstanceUID or the pixels of a better-ranked file."""

    def rank(file: ExportFile) -> tuple[object, ...]:
        """Prefer the longest cine, then one with its stress stage, which a workstation's copy may have lost."""
        record = file.record
        return (
            -record.frames,
            not record.stage,
            normalise_dicomdir_path(file.name) not in dicomdir_paths,
            record.series,
            file.name,
        )

    # The files are visited from the best-ranked down, so the first one with a UID or with some pixels is the one kept.
    first_by_instance: dict[tuple[str, str], ExportFile] = {}
    first_by_pixels: dict[str, ExportFile] = {}
    for file in sorted((file for file in files if file.record.pixels or file.record.measured), key=rank):
        record = file.record
        original = first_by_instance.setdefault((file.study, record.instance or file.name), file)
        is_identical = (original.record.pixels, original.record.measured) == (record.pixels, record.measured)
        reason = "a copy of another file" if is_identical else "another version of a file, with the same SOPInstanceUID"
        if original is file and record.pixels:
            original = first_by_pixels.setdefault(record.pixels, file)
            reason = "the same pixels as another file"
        if original is not file:
            file.exclusion_reason = reason
            file.include_option = ""
            file.copy_of = original.copy_of or original.name


class _DisjointSets:
    """A union-find structure over strings. Each string starts in a set of its own."""

    def __init__(self) -> None:
        self._parents: dict[str, str] = {}

    def find_root(self, name: str) -> str:
        """Return the string that represents the set of ``name``."""
        while (parent := self._parents.get(name, name)) != name:
            self._parents[name] = self._parents.get(parent, parent)  # shortens later searches
            name = parent
        return name

    def merge(self, first: str, second: str) -> None:
        """Merge the sets of two strings."""
        self._parents[self.find_root(first)] = self.find_root(second)


def _join_patients(files: Sequence[ExportFile]) -> None:
    """Set the patient of each file, merging ids that share a study or a recording (union-find).

    Merging is the safe choice: a wrong merge costs little, whereas a missed one leaks a patient across splits.
    """
    identities = _DisjointSets()
    # Link each study to its patient ids and to the hashes of its pixels. Studies that share any of these are merged.
    for file in files:
        for identifier in filter(None, (file.record.patient, file.record.person, file.record.pixels)):
            identities.merge(file.study, identifier)

    # An id without an issuer matches that id from any issuer. If both birth dates are known, `person` decides instead.
    num_files_by_id = Counter(file.record.patient for file in files if file.record.patient)
    ids_with_birth_date = {file.record.patient for file in files if file.record.person}
    for file in files:
        id_variants = {file.record.patient, file.record.unissued}
        do_both_occur = id_variants <= num_files_by_id.keys()
        have_both_birth_dates = id_variants <= ids_with_birth_date
        if do_both_occur and not have_both_birth_dates:
            identities.merge(file.record.unissued, file.record.patient)

    # Each patient is named after their most frequent id or, without any, after a study.
    name_by_root: dict[str, str] = {}
    for patient_id, _ in num_files_by_id.most_common():
        name_by_root.setdefault(identities.find_root(patient_id), patient_id)
    for file in files:
        file.patient_id = name_by_root.setdefault(identities.find_root(file.study), file.study)


def list_identity_warnings(files: Sequence[ExportFile]) -> list[str]:
    """Return one-line warnings about uncertain patients and studies."""
    used = [file for file in files if not file.exclusion_reason]
    study_of = {file.name: file.study for file in files}
    # Each check is (the affected items, the noun by which they are counted, the warning with {} for their count).
    checks = (
        (
            [file for file in files if file.record.is_mr and file.include_option == "other"],
            "MR file",
            "The export also holds ultrasound, so the manifest omits {}. For a row for each slice, add "
            "--include other --overwrite.",
        ),
        (
            {file.patient_id for file in files if file.record.patient not in ("", file.patient_id)},
            "patient",
            "Several ids or issuers were found for {}, and were joined by study, recording, or id.",
        ),
        (
            [file for file in used if file.study != file.record.study],
            "cine",
            "The StudyInstanceUID of {} is missing or shared by many patients: such cines are grouped by patient and "
            "day, or by folder.",
        ),
        (
            [file for file in used if file.patient_id == file.study],
            "cine",
            "There is no PatientID in {}: each study counts as a patient, so correct group_id if somebody came twice.",
        ),
        (
            [file for file in files if file.copy_of and study_of[file.copy_of] != file.study],
            "cine",
            "Another study also holds {}: check in files.csv (copy_of) that the right one was kept.",
        ),
    )
    slice_notes = Counter(note for file in used if file.cine_slice for note in file.cine_slice.notes)
    return [
        *(warning.format(counted(len(affected), noun)) for affected, noun, warning in checks if affected),
        *(f"{note} This concerns {counted(count, 'cine')}." for note, count in slice_notes.items()),
    ]
