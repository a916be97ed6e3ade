"""One DICOM study among the predictions: its cases, the checks on its headers, and its structured report.

``writer.py`` adds each case to its `Study` before anything is predicted, and has the report written at the end.
A *cine* is a DICOM video. A *case* is what gets one prediction: a single cine, or several that are pooled.
"""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from pydicom.dataset import Dataset

from medvid.prediction.results import PredictRequest
from medvid.system.folder import remove_partial_writes
from medvid_clinic.results.cines import SourceCine, read_cine
from medvid_clinic.results.findings import CaseFindings, StoredFindings
from medvid_clinic.results.objects import ModelIdentity, save_dicom
from medvid_clinic.results.report import build_report, supersede
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.io.json import read_json
from medvid_standard.formats import dicom, silence_pydicom

REPORT = "report.dcm"
FINDINGS = "findings.json"
"""The file in a case's output folder in which its findings wait for the report."""

_EVIDENCE = "CurrentRequestedProcedureEvidenceSequence"  # lists the files that a report is about
_REPORT_ELEMENTS = ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "InstanceNumber", _EVIDENCE)


class Study:
    """The cases that share one structured report.

    Args:
        pseudonym: the study's name in folders and messages.
        folder: where its DICOM objects are written.
        model_identity: the model and its settings, from which the report's UIDs are derived.
    """

    def __init__(self, pseudonym: str, folder: Path, model_identity: ModelIdentity) -> None:
        self.pseudonym = pseudonym
        self.folder = folder
        self.model_identity = model_identity
        self.cases: list[tuple[Case, Path]] = []  # each with its output folder
        # The distinct values in the headers of all its files:
        self.patient_ids: set[str] = set()
        self.names_and_birth_dates: set[tuple[str, str]] = set()
        self.instance_uids: set[str] = set()

    def add(self, case: Case, case_folder: Path, cines: Sequence[SourceCine]) -> None:
        """Add a case, and the identifiers in the headers of its cines."""
        self.cases.append((case, case_folder))
        for cine in cines:
            for header in cine.files:
                self.patient_ids.add(str(header.get("PatientID") or "").strip())
                name = str(header.get("PatientName") or "").rstrip("^ ").casefold()  # DOE^JANE^^ is Doe^Jane
                self.names_and_birth_dates.add((name, str(header.get("PatientBirthDate") or "")))
                self.instance_uids.add(str(header.SOPInstanceUID))

    def require_one_patient(self) -> None:
        """Raise a DataError if there are several patient ids, unless they evidently belong to one person."""
        if len(self.patient_ids) > 1 and not self._names_one_person():
            raise DataError(
                f"The videos {join_truncated([case.case_id for case, _ in self.cases])} name one study but "
                "several patients. Predict on each patient's videos separately, each with its own --out."
            )

    def _names_one_person(self) -> bool:
        """Return whether all files have the same name and birth date, and not both are empty."""
        if len(self.names_and_birth_dates) != 1:
            return False
        ((name, birth_date),) = self.names_and_birth_dates
        return bool(name or birth_date)

    def require_replaceable_report(self) -> None:
        """Raise a DataError if the folder holds a report by another model, or one that covers other cines."""
        earlier = self._read_earlier_report()
        if not earlier:
            return
        all_series = earlier[_EVIDENCE][0].ReferencedSeriesSequence
        reported_uids = {
            file.ReferencedSOPInstanceUID for series in all_series for file in series.ReferencedSOPSequence
        }
        covers_other_cines = not reported_uids <= self.instance_uids
        is_by_this_model = earlier.SeriesInstanceUID == self._make_series_uid()
        if covers_other_cines or not is_by_this_model:
            raise DataError(
                f"{self.folder / REPORT} covers other cines of its study, or is by another "
                "model or with other settings. Predict on the whole study at once, or choose another --out."
            )

    def load_findings(self) -> list[CaseFindings]:
        """Return the findings of each finished case, with the cines that they rest on. Copies of a file count once."""
        findings_by_cines: dict[tuple[str, ...], CaseFindings] = {}
        for case, case_folder in self.cases:
            stored = read_json(case_folder / FINDINGS)
            if not stored:
                continue
            findings = StoredFindings.from_dict(stored)
            cines = read_cines(case)
            used_cines = [cines[index] for index in findings.used]
            findings_by_cines[tuple(findings.cines)] = CaseFindings(findings, used_cines)
        return list(findings_by_cines.values())

    def write_report(self, case_findings: Sequence[CaseFindings], request: PredictRequest) -> None:
        """Write the report on the result of `load_findings`. It supersedes an earlier report with other findings."""
        # The UID is derived from the findings, so an earlier report with the same UID is already up to date.
        instance_uid = self.model_identity.make_uid([asdict(findings) for findings, _ in case_findings])
        earlier = self._read_earlier_report()
        if earlier and earlier.SOPInstanceUID == instance_uid:
            return
        with silence_pydicom():
            report = build_report(case_findings, request.model.outputs, self.model_identity, request.model.agreement)
            report.SOPInstanceUID = instance_uid
            report.SeriesInstanceUID = self._make_series_uid()
            if earlier:
                supersede(report, earlier)
            save_dicom(report, self.folder / REPORT)
        remove_partial_writes(self.folder)

    def _make_series_uid(self) -> str:
        """Return the UID of the series that holds this model's reports on this study."""
        return self.model_identity.make_uid("reports", self.pseudonym)

    def _read_earlier_report(self) -> Dataset | None:
        path = self.folder / REPORT
        if not path.exists():
            return None
        with dicom.open_elements(str(path), _REPORT_ELEMENTS) as header:
            list(header.iterall())  # pydicom parses lazily, so this makes it parse everything inside the context
            return header


def read_cines(case: Case) -> list[SourceCine]:
    """Read the DICOM headers of each video of a case."""
    return [read_cine(video) for video in case.videos]
