"""Write predictions as DICOM objects for a hospital's image archive (PACS), for ``predict --format dicom``.

``predict`` creates a `DicomWriter`, which checks all headers first. It then calls `DicomWriter.write` for each case,
and `DicomWriter.finish` at the end. A *cine* is a DICOM video, and the names in capitals stand for pseudonyms::

    _dicom/STUDY/CINE-seg.dcm       the masks, as a Segmentation
    _dicom/STUDY/CINE-overlay.dcm   the video with the predictions drawn on it
    _dicom/STUDY/report.dcm         the structured report of the whole study

Until the report is built, the findings of each case wait in ``findings.json`` in the case's own folder.

A cine's objects are written before its case's folder is marked complete, and reports are built from the complete
folders. An interrupted command can therefore resume, and different processes may predict the cines of one study.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from pydicom.dataset import Dataset

from medvid.cohort.pseudonyms import pseudonym
from medvid.cohort.recordings import video_fingerprint
from medvid.formatting import counted
from medvid.prediction.results import Predicted, PredictRequest
from medvid.reports.studies import choose_leading_video
from medvid.system.folder import remove_partial_writes
from medvid.system.hashes import hash_value
from medvid_clinic.results.cines import REQUIRED_ELEMENTS, SourceCine, is_dicom, read_cine
from medvid_clinic.results.findings import StoredFindings, extract_findings, list_notes
from medvid_clinic.results.objects import ModelIdentity, save_dicom, to_long_string
from medvid_clinic.results.overlay import build_overlay
from medvid_clinic.results.report import CaseFindings, build_report, identify_quantity, supersede
from medvid_clinic.results.segmentation import build_segmentation
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows
from medvid_core.tasks import find_mask_output, task_of
from medvid_standard.formats import dicom, silence_pydicom

FOLDER = "_dicom"
REPORT = "report.dcm"
FINDINGS = "findings.json"

_EVIDENCE = "CurrentRequestedProcedureEvidenceSequence"
_REPORT_ELEMENTS = ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "InstanceNumber", _EVIDENCE)


@dataclass
class _Study:
    """The cases of one study, and what their DICOM headers say about the patient.

    Attributes:
        cases: each with its output folder.
        patient_ids: the values of PatientID.
        names_and_birth_dates: the pairs of name and birth date.
        instance_uids: the values of SOPInstanceUID.
    """

    cases: list[tuple[Case, Path]] = field(default_factory=list)
    patient_ids: set[str] = field(default_factory=set, repr=False)
    names_and_birth_dates: set[tuple[str, str]] = field(default_factory=set, repr=False)
    instance_uids: set[str] = field(default_factory=set, repr=False)

    def add(self, case: Case, folder: Path, cines: Sequence[SourceCine]) -> None:
        """Add a case, and the identifiers in the headers of its cines."""
        self.cases.append((case, folder))
        for file in (file for cine in cines for file in cine.files):
            self.patient_ids.add(str(file.get("PatientID") or "").strip())
            name = str(file.get("PatientName") or "").rstrip("^ ").casefold()
            self.names_and_birth_dates.add((name, str(file.get("PatientBirthDate") or "")))
            self.instance_uids.add(str(file.SOPInstanceUID))

    def has_one_person(self) -> bool:
        """Return whether all files have the same name and birth date, and not both are empty."""
        if len(self.names_and_birth_dates) != 1:
            return False
        ((name, birth_date),) = self.names_and_birth_dates
        return bool(name or birth_date)


class DicomWriter:
    """A `medvid.prediction.results.Writer` of binary Segmentations, overlays and reports.

    Raises:
        ConfigError: the model's masks do not match the original frames.
        DataError: a video is not DICOM; a prediction or a report would mix patients, studies or stress stages; or
            earlier results in the folder are incompatible.
    """

    label_map = False

    def __init__(self, request: PredictRequest) -> None:
        _check_request(request)
        self.request = request
        self.comments = list(request.notes)
        self.model_identity = _identify_model(request)
        # `predict` may hand back prepared copies of the videos, but the headers must be read from the originals.
        self.original_cases = {self._get_video_key(video): case for case, _ in request.cases for video in case.videos}
        self.studies: dict[str, _Study] = {}
        # The number of cases that get no DICOM results, by the unexpected mode that they show, such as M-mode.
        self.skipped_modes = Counter[str]()
        with request.progress:
            for case, folder in request.progress.track(request.cases, "headers"):
                self._add_case(case, folder)
        for name in self.studies:
            self._check_patient(name)
            self._check_earlier_report(name)
        for mode, count in self.skipped_modes.items():
            request.progress.note(
                f"No DICOM results are written for {counted(count, 'case')} of {mode}. If the model is made for that, "
                f"write {mode!r} in the column view of a manifest."
            )

    def write(self, predicted: Predicted) -> None:
        """Write the Segmentation and the overlay of a case, and keep its findings for the report."""
        # A study that is predicted as a whole gets its Segmentation and overlay on one of its videos.
        lead_video = choose_leading_video(predicted.case, predicted.scored) if predicted.scored else predicted.case
        cines = _read_cines(self.original_cases[self._get_video_key(lead_video)])
        cine = next(cine for cine in cines if cine.case.case_id == lead_video.case_id)
        if cine.unexpected_mode:
            return
        findings = extract_findings(predicted, cines, [self._make_cine_pseudonym(source) for source in cines])
        findings.comments += self.comments
        datasets = {}
        with silence_pydicom():
            if masks := find_mask_output(predicted.outputs):
                datasets["seg"] = build_segmentation(
                    cine, predicted.masks, masks.classes, self.model_identity, self.label_map
                )
                if comments := [*predicted.prediction.cautions, *list_notes(predicted)]:
                    datasets["seg"].ImageComments = " ".join(comments)
            if predicted.video:
                datasets["overlay"] = build_overlay(cine, lead_video, predicted, self.model_identity)
            for kind, dataset in datasets.items():
                file_name = f"{self._make_cine_pseudonym(cine)}-{kind}.dcm"
                save_dicom(dataset, self._get_study_folder(cine.study) / file_name)
        write_json(predicted.folder / FINDINGS, asdict(findings))

    def finish(self) -> None:
        """Write the report of each study that has none, or has gained cines."""
        progress = self.request.progress
        num_cines_by_unmeasured_reason = Counter[str]()
        num_reports = 0
        with progress:
            for name in progress.track(list(self.studies), "reports"):
                if entries := self._load_findings(name):
                    self._write_report(name, entries)
                    num_cines_by_unmeasured_reason.update(
                        findings.unmeasured for findings, _ in entries if findings.unmeasured
                    )
                    num_reports += 1
        for reason, count in num_cines_by_unmeasured_reason.items():
            progress.note(f"The left ventricle was not measured in {counted(count, 'cine')}: {reason}.")
        folder = self.request.out / FOLDER
        progress.say(f"dicom    {counted(num_reports, 'report')} in {folder}; the files there identify patients")

    def _get_video_key(self, video: Case) -> tuple[str, ...]:
        """Return the key that maps a predicted video to its original case. Single files may share a case id."""
        return (video.case_id,) if self.request.prepared else (video.case_id, *video.streams["video"].paths)

    def _get_study_folder(self, study: str) -> Path:
        return self.request.out / FOLDER / study

    def _make_cine_pseudonym(self, cine: SourceCine) -> str:
        """Return a pseudonym of a cine that changes with anything that changes its results."""
        identity = [
            str(cine.header.get(keyword)) for keyword in (*REQUIRED_ELEMENTS, "SeriesInstanceUID", "SOPInstanceUID")
        ]
        video = [video_fingerprint(cine.case), cine.view, cine.stage, cine.case.spacing, cine.case.fps]
        return pseudonym("file", hash_value([self.model_identity.digest, identity, video]))

    def _add_case(self, case: Case, folder: Path) -> None:
        """Check that a case can be reported, and add it to its study."""
        cines = _read_cines(case)
        studies = {cine.study for cine in cines}
        stages = {cine.stage for cine in cines}
        for noun, values in (("studies", studies), ("stress stages", stages)):
            if len(values) > 1:
                raise DataError(
                    f"The prediction for {case.case_id} would mix {len(values)} {noun}, say the DICOM headers. Give "
                    "each its own study_id, or set study.pool=none."
                )
        modes = [cine.unexpected_mode for cine in cines]  # such as "M-mode"; empty for a cine that suits the model
        if all(modes):
            self.skipped_modes[modes[0]] += 1
            return
        if any(modes):
            raise DataError(
                f"The prediction for {case.case_id} would mix cines with {max(modes)}. Predict on a manifest from data "
                "collect, or set study.pool=none."
            )
        self._check_stored_findings(folder, cines)
        self.studies.setdefault(cines[0].study, _Study()).add(case, folder, cines)

    def _check_stored_findings(self, folder: Path, cines: Sequence[SourceCine]) -> None:
        """When a command is resumed, check that the findings of a finished case still belong to the same cines."""
        table = folder / "prediction.csv"
        rows = read_rows(table) if table.is_file() else ()
        has_prediction = folder.exists() and not any(row.get("refused") for row in rows)
        if not has_prediction:
            return
        stored_pseudonyms = read_json(folder / FINDINGS).get("cines")
        if stored_pseudonyms != [self._make_cine_pseudonym(cine) for cine in cines]:
            raise DataError(
                f"{folder} was predicted with another header, view, spacing or pseudonym key. Choose another --out."
            )

    def _check_patient(self, name: str) -> None:
        """Reject a study with several patient ids, unless they evidently belong to one person."""
        study = self.studies[name]
        if len(study.patient_ids) <= 1:
            return
        if not study.has_one_person():
            raise DataError(
                f"The videos {join_truncated([case.case_id for case, _ in study.cases])} name one study but "
                "several patients. Predict on each patient's videos separately, each with its own --out."
            )
        self.request.progress.note(
            f"Study {name} has {len(study.patient_ids)} patient ids; its report takes the most frequent one."
        )

    def _check_earlier_report(self, name: str) -> None:
        """Reject a study whose report would replace one by another model, or one that covers other cines."""
        earlier = self._read_earlier_report(name)
        if not earlier:
            return
        all_series = earlier[_EVIDENCE][0].ReferencedSeriesSequence
        reported_uids = {
            file.ReferencedSOPInstanceUID for series in all_series for file in series.ReferencedSOPSequence
        }
        covers_other_cines = not reported_uids <= self.studies[name].instance_uids
        is_by_this_model = earlier.SeriesInstanceUID == self.model_identity.make_uid("reports", name)
        if covers_other_cines or not is_by_this_model:
            raise DataError(
                f"{self._get_study_folder(name) / REPORT} covers other cines of its study, or is by another "
                "model or with other settings. Predict on the whole study at once, or choose another --out."
            )

    def _read_earlier_report(self, study: str) -> Dataset | None:
        path = self._get_study_folder(study) / REPORT
        if not path.exists():
            return None
        with dicom.open_elements(str(path), _REPORT_ELEMENTS) as header:
            list(header.iterall())  # pydicom parses lazily, so this makes it parse everything inside the context
            return header

    def _load_findings(self, study: str) -> list[CaseFindings]:
        """Return the findings of a study's complete cases; copies of a file count once."""
        entries: dict[tuple[str, ...], CaseFindings] = {}
        for case, folder in self.studies[study].cases:
            if stored := read_json(folder / FINDINGS):
                findings = StoredFindings.from_dict(stored)
                cines = _read_cines(case)
                entries[tuple(findings.cines)] = findings, [cines[index] for index in findings.used]
        return list(entries.values())

    def _write_report(self, study: str, entries: Sequence[CaseFindings]) -> None:
        # The UID is derived from the findings, so an earlier report with the same UID is already up to date.
        instance = self.model_identity.make_uid([asdict(findings) for findings, _ in entries])
        earlier = self._read_earlier_report(study)
        if earlier and earlier.SOPInstanceUID == instance:
            return
        with silence_pydicom():
            dataset = build_report(
                entries, self.request.model.outputs, self.model_identity, self.request.model.agreement
            )
            dataset.SOPInstanceUID = instance
            dataset.SeriesInstanceUID = self.model_identity.make_uid("reports", study)
            if earlier:
                supersede(dataset, earlier)
            save_dicom(dataset, self._get_study_folder(study) / REPORT)
        remove_partial_writes(self._get_study_folder(study))


class LabelMapWriter(DicomWriter):
    """A `DicomWriter` that stores masks as label maps."""

    label_map = True


def _read_cines(case: Case) -> list[SourceCine]:
    return [read_cine(video) for video in case.videos]


def _check_request(request: PredictRequest) -> None:
    """Reject inputs that DICOM results cannot refer to, and report which targets get no standard code."""
    outputs = request.model.outputs
    if request.prepared and find_mask_output(outputs):
        raise ConfigError(
            f"{request.model.name} predicts masks of prepared videos, which do not fit the frames of the DICOM files. "
            "Leave --format out."
        )
    if non_dicom_ids := [video.case_id for case, _ in request.cases for video in case.videos if not is_dicom(video)]:
        raise DataError(
            f"DICOM results take patient and study from their source, and these videos are not DICOM: "
            f"{join_truncated(non_dicom_ids)}. Predict on the original DICOM files, or leave --format out."
        )
    numeric = [output for output in outputs if task_of(output).numeric and task_of(output).belongs_to == "clip"]
    uncoded = [
        name for output in numeric for index, name in enumerate(output.classes) if not identify_quantity(output, index)
    ]
    if uncoded:
        request.progress.note(
            "These values are reported without a standard code, as their meaning or unit is unknown: "
            f"{join_truncated(uncoded)}."
        )


def _identify_model(request: PredictRequest) -> ModelIdentity:
    """Return the model's name and version for DICOM. The version includes hashes of the weights and the calibration."""
    model = request.model
    provenance = request.made  # describes the model and the settings
    version = f"{model.version} {provenance['model']['weights'][:8]}"
    if model.calibration:
        version += f" calibration {provenance['model']['calibration'][:8]}"
    return ModelIdentity(to_long_string(model.name), to_long_string(version), hash_value(provenance))
