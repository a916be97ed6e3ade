"""Notes for the user on what is blacked out in DICOM files, and on what may still identify a patient."""

import statistics
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from medvid.formatting import counted
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.formats import dicom, series
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.detect import clip_reader
from medvid_standard.formats.marks import BurnedInMarks

MAX_SAMPLED_CASES = 24
"""How many cases are inspected when a command starts. ``data check`` inspects all."""


def find_marks(case: Case) -> BurnedInMarks | None:
    """Return the burned-in annotations of a case's first cine; None if it is not ultrasound DICOM, or unreadable."""
    source = case.streams["video"]
    with suppress(DataError):  # reported when the case is read
        if _is_dicom(case):
            return dicom.find_marks(
                list(dict.fromkeys(source.paths)) if source.reader == series.READER else source.paths[:1]
            )
    return None


def _is_dicom(case: Case) -> bool:
    return any(clip_reader(Path(path)) == "dicom" for path in case.streams["video"].paths[:1])


def notes(cases: Sequence[Case], black_out: bool) -> list[str]:
    """Return notes on a sample of the cases: see `medvid_core.specs.ReaderSpec`."""
    candidates = [case for case in cases if case.study_uid or case.streams["video"].reader in series.DICOM_READERS]
    stride = max(1, -(-len(candidates) // MAX_SAMPLED_CASES))  # division that rounds up
    sample = candidates[::stride]
    marks_by_case = {case.case_id: marks for case in sample if (marks := find_marks(case))}
    lines = text_notes(marks_by_case)
    if not black_out and any(marks.fraction for marks in marks_by_case.values()):
        lines.append(
            "With clip.black_out=false, the model's own preprocessing starts from the frames as recorded, unless it "
            "reads prepared videos, which are always blacked out."
        )
    return [*lines, *patient_id_notes(sample)]


def patient_id_notes(cases: Sequence[Case]) -> list[str]:
    """Warn if one PatientID has several issuers, unless the data set itself names the patients."""
    cases_by_id: dict[str, dict[str, str]] = {}  # PatientID → pseudonym, which includes the issuer → the id of one case
    for case in filter(_is_dicom, cases):
        with suppress(DataError), dicom.open_elements(case.streams["video"].paths[0], ()) as dataset:
            is_issued = header.read_text(dataset, "IssuerOfPatientID") and not header.is_placeholder(dataset)
            if is_issued and case.group_id == header.patient_pseudonym(dataset):
                cases_by_id.setdefault(str(dataset.PatientID).strip(), {}).setdefault(case.group_id, case.case_id)
    return [
        f"The cases {join_truncated(list(case_by_patient.values()))} have the same PatientID but differ in "
        "IssuerOfPatientID, and count as different patients. If they are one, name the patients in the column group_id "
        "of a manifest."
        for case_by_patient in cases_by_id.values()
        if len(case_by_patient) > 1
    ][:1]


def text_notes(marks_by_case: Mapping[str, BurnedInMarks]) -> list[str]:
    """Return how much is blacked out, given the marks of ultrasound cases by id."""
    lines = []
    percentages = [100 * marks.fraction for marks in marks_by_case.values() if marks.fraction]
    num_with_text = sum(marks.text_outside for marks in marks_by_case.values())
    if percentages and len(marks_by_case) == 1:
        lines.append(
            f"Burned-in annotations outside the sector are blacked out. They cover {percentages[0]:.1f} % of the image"
            + (", and include text." if num_with_text else ".")
        )
    elif percentages:
        lines.append(
            f"Burned-in annotations outside the sector are blacked out in {len(percentages)} of "
            f"{counted(len(marks_by_case), 'ultrasound clip')} inspected. They cover "
            f"{statistics.mean(percentages):.1f} % of the image on average, and at most {max(percentages):.1f} %"
            + (f". They include text in {counted(num_with_text, 'clip')}." if num_with_text else ".")
        )
    return lines
