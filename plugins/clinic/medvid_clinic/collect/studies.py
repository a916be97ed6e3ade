"""What only all files together can tell: copies, studies and patients.

Two ids count as one patient if they share a study or a recording, or the PatientID and the birth date. If a
StudyInstanceUID is missing, or more than three patients share it, the cines of one patient on one day form a study.
Each step of a stress protocol is a study, with the labels of the original one. Its measurements come only from a table
that names its files.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from medvid.cohort.identity import MOST_SPELLINGS
from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid_clinic.collect.records import Record
from medvid_clinic.collect.scan import on_disc
from medvid_clinic.collect.slices import Slice


@dataclass(slots=True)
class File:
    """A file and the verdict on it.

    Attributes:
        name: its path from the root.
        record: what it is.
        reason: why it is left out; empty if it is used.
        option: the word of ``--include`` that overrules this reason, if any.
        copy_of: the file that is kept in its place.
        study: pseudonym of its study.
        group: pseudonym of its patient.
        part: if it stands for some frames of one file or of several, these; ``name`` is then the first file.
    """

    name: str
    record: Record
    reason: str = ""
    option: str = ""
    copy_of: str = ""
    study: str = ""
    group: str = ""
    part: Slice | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The paths of all files that it stands for."""
        return self.part.files if self.part else (self.name,)


def judge(
    records: Mapping[str, Record], include: Collection[str], listed: Collection[str] = (), slices: Sequence[Slice] = ()
) -> list[File]:
    """Decide which files are used.

    Args:
        records: by path.
        include: what to use besides B-mode ultrasound cines at rest: ``colour``, ``stress``, ``short``, ``other``.
        listed: the files that a DICOMDIR lists; of equal files, such a one is taken for the original.
        slices: they take the place of their files.
    """
    taken = {name for each in slices for name in each.files}
    files = [File(name, record) for name, record in records.items() if name not in taken]
    files += [File(each.files[0], each.record, part=each) for each in slices]
    for file in files:
        against = (each for each in file.record.against.items() if each[0] not in include)
        file.option, file.reason = next(against, ("", ""))
        if file.record.placed and file.record.kind == "other modality" and "other" not in include:
            file.option = "other"
    _name_studies(files)
    _mark_copies(files, listed)
    _join_patients(files)
    return files


def _name_studies(files: Sequence[File]) -> None:
    """Without a usable StudyInstanceUID, a study is one day of a patient, or else a folder."""
    patients = defaultdict(set)
    for file in files:
        if file.record.patient:
            patients[file.record.study].add(file.record.patient)
    for file in files:
        record = file.record
        if record.study and len(patients[record.study]) <= MOST_SPELLINGS:
            file.study = record.study
        elif record.patient or record.pixels:
            folder = "" if record.patient and record.day else PurePosixPath(file.name).parent
            file.study = pseudonym("study", f"{record.patient} {record.day} {folder}")


def _mark_copies(files: Sequence[File], listed: Collection[str]) -> None:
    def rank(file: File) -> tuple[object, ...]:
        """The longest first; then one that names its stage, which a workstation's copy may have lost."""
        record = file.record
        return -record.frames, not record.stage, on_disc(file.name) not in listed, record.series, file.name

    objects: dict[tuple[str, str], File] = {}
    pictures: dict[str, File] = {}
    for file in sorted((file for file in files if file.record.pixels or file.record.measured), key=rank):
        record = file.record
        first = objects.setdefault((file.study, record.instance or file.name), file)
        same = (first.record.pixels, first.record.measured) == (record.pixels, record.measured)
        reason = "a copy of another file" if same else "another version of a file, with the same SOPInstanceUID"
        if first is file and record.pixels:
            first, reason = pictures.setdefault(record.pixels, file), "the same pixels as another file"
        if first is not file:
            file.reason, file.option, file.copy_of = reason, "", first.copy_of or first.name


def _join_patients(files: Sequence[File]) -> None:
    """Patient ids that share a study or a recording are one patient: a wrong join costs little, a wrong split leaks."""
    parents: dict[str, str] = {}

    def root(name: str) -> str:
        while (parent := parents.get(name, name)) != name:
            parents[name] = parents.get(parent, parent)
            name = parent
        return name

    for file in files:
        for shared in filter(None, (file.record.patient, file.record.person, file.record.pixels)):
            parents[root(file.study)] = root(shared)
    # An id without issuer is that of any issuer, unless both birth dates are known: then `person` has decided.
    has_birth_date = {file.record.patient for file in files if file.record.person}
    patients = {file.record.patient for file in files if file.record.patient}
    for record in (file.record for file in files):
        pair = {record.patient, record.unissued}
        if pair <= patients and not pair <= has_birth_date:
            parents[root(record.unissued)] = root(record.patient)
    counts = Counter(file.record.patient for file in files if file.record.patient)
    names: dict[str, str] = {}
    for patient, _ in counts.most_common():  # the usual spelling names the group
        names.setdefault(root(patient), patient)
    for file in files:
        file.group = names.setdefault(root(file.study), file.study)


def remarks(files: Sequence[File]) -> list[str]:
    """Return what was doubtful about patients and studies, a line each."""
    used = [file for file in files if not file.reason]
    study_of = {file.name: file.study for file in files}
    found = (
        (
            [file for file in files if file.record.is_mr and file.option == "other"],
            "MR file",
            "left out, as the export also holds ultrasound: for a row for each slice, add --include other --overwrite",
        ),
        (
            {file.group for file in files if file.record.patient not in ("", file.group)},
            "patient",
            "with several ids or issuers: joined by study, recording, or id",
        ),
        (
            [file for file in used if file.study != file.record.study],
            "cine",
            "whose StudyInstanceUID is missing or shared by many patients: grouped by patient and day, or by folder",
        ),
        (
            [file for file in used if file.group == file.study],
            "cine",
            "without PatientID: each study counts as a patient, so correct group_id if somebody came twice",
        ),
        (
            [file for file in files if file.copy_of and study_of[file.copy_of] != file.study],
            "cine",
            "also found in another study: check in files.csv (copy_of) that the right one was kept",
        ),
    )
    doubts = Counter(note for file in used if file.part for note in file.part.notes)
    return [
        *(f"{counted(len(which), noun)} {what}" for which, noun, what in found if which),
        *(f"{note} ({counted(count, 'cine')})" for note, count in doubts.items()),
    ]
