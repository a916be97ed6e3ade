"""Write predictions as DICOM objects for a hospital's image archive (PACS), for ``predict --format dicom``.

``predict`` creates a `DicomWriter`, which checks all headers first. It then calls `DicomWriter.write` for each case,
and `DicomWriter.finish` at the end. A *cine* is a DICOM video, and the names in capitals stand for pseudonyms::

    _dicom/STUDY/CINE-seg.dcm       the masks, as a Segmentation
    _dicom/STUDY/CINE-overlay.dcm   the video with the predictions drawn on it
    _dicom/STUDY/report.dcm         the structured report of the whole study

A *case* is what gets one prediction: a single cine, or several that are pooled. Its findings wait in ``findings.json``
in the case's own folder, until ``study.py`` builds the report.

A cine's objects are written before its case's folder is marked complete, and reports are built from the complete
folders. An interrupted command can therefore resume, and different processes may predict the cines of one study.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from pydicom.dataset import Dataset

from medvid.cohort.pseudonyms import pseudonym
from medvid.cohort.recordings import video_fingerprint
from medvid.formatting import counted
from medvid.prediction.results import Predicted, PredictRequest
from medvid.reports.studies import choose_leading_video
from medvid.system.hashes import hash_value
from medvid_clinic.results.cines import REQUIRED_ELEMENTS, SourceCine, is_dicom
from medvid_clinic.results.findings import extract_findings, list_notes
from medvid_clinic.results.objects import ModelIdentity, save_dicom, to_long_string
from medvid_clinic.results.overlay import build_overlay
from medvid_clinic.results.prediction_group import identify_quantity
from medvid_clinic.results.segmentation import build_segmentation
from medvid_clinic.results.study import FINDINGS, Study, read_cines
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows
from medvid_core.tasks import find_mask_output, task_of
from medvid_standard.formats import silence_pydicom

FOLDER = "_dicom"


class DicomWriter:
    """A `medvid.prediction.results.Writer` of binary Segmentations, overlays and reports.

    Raises:
        ConfigError: the model's masks do not match the original frames.
        DataError: a video is not DICOM; a prediction or a report would mix patients, studies or stress stages; or
            earlier results in the folder are incompatible.
    """

    label_map = False

    def __init__(self, request: PredictRequest) -> None:
        _require_dicom_sources(request)
        _note_uncoded_values(request)
        self.request = request
        self.comments = list(request.notes)
        self.model_identity = _identify_model(request)
        # `predict` may hand back preprocessed copies of the videos, but the headers must be read from the originals.
        self.original_cases = {self._get_video_key(video): case for case, _ in request.cases for video in case.videos}
        self.studies: dict[str, Study] = {}  # by pseudonym
        # The number of cases that get no DICOM results, by the unexpected mode that they show, such as M-mode.
        self.skipped_modes = Counter[str]()
        with request.progress:
            for case, folder in request.progress.track(request.cases, "headers"):
                self._add_case(case, folder)
        self._check_studies()

    def write(self, predicted: Predicted) -> None:
        """Write the Segmentation and the overlay of a case, and keep its findings for the report."""
        # A study that is predicted as a whole gets its Segmentation and overlay on one of its videos.
        lead_video = choose_leading_video(predicted.case, predicted.scored) if predicted.scored else predicted.case
        cines = read_cines(self.original_cases[self._get_video_key(lead_video)])
        lead_cine = next(cine for cine in cines if cine.case.case_id == lead_video.case_id)
        if lead_cine.unexpected_mode:
            return
        findings = extract_findings(predicted, cines, [self._make_cine_pseudonym(cine) for cine in cines])
        findings.comments += self.comments
        with silence_pydicom():
            for kind, dataset in self._build_images(predicted, lead_video, lead_cine).items():
                file_name = f"{self._make_cine_pseudonym(lead_cine)}-{kind}.dcm"
                save_dicom(dataset, self._get_study_folder(lead_cine.study) / file_name)
        write_json(predicted.folder / FINDINGS, asdict(findings))

    def finish(self) -> None:
        """Write the report of each study that has none, or has gained cines."""
        progress = self.request.progress
        unmeasured_reasons: list[str] = []  # one for each cine whose left ventricle was not measured
        num_reports = 0
        with progress:
            for study in progress.track(list(self.studies.values()), "reports"):
                case_findings = study.load_findings()
                if not case_findings:
                    continue
                study.write_report(case_findings, self.request)
                unmeasured_reasons += [findings.unmeasured for findings, _ in case_findings if findings.unmeasured]
                num_reports += 1
        for reason, count in Counter(unmeasured_reasons).items():
            progress.note(f"The left ventricle was not measured in {counted(count, 'cine')}: {reason}.")
        folder = self.request.out / FOLDER
        progress.say(f"dicom    {counted(num_reports, 'report')} in {folder}; the files there identify patients")

    def _build_images(self, predicted: Predicted, video: Case, cine: SourceCine) -> dict[str, Dataset]:
        """Return ``seg`` if masks were predicted, and ``overlay`` if an overlay video was drawn."""
        datasets = {}
        if mask_output := find_mask_output(predicted.outputs):
            datasets["seg"] = build_segmentation(
                cine, predicted.masks, mask_output.classes, self.model_identity, self.label_map
            )
            if comments := [*predicted.prediction.cautions, *list_notes(predicted)]:
                datasets["seg"].ImageComments = " ".join(comments)
        if predicted.video:
            datasets["overlay"] = build_overlay(cine, video, predicted, self.model_identity)
        return datasets

    def _get_video_key(self, video: Case) -> tuple[str, ...]:
        """Return the key of a video in ``original_cases``."""
        if self.request.prepared:  # a preprocessed copy has other paths than its original
            return (video.case_id,)
        return (video.case_id, *video.streams["video"].paths)  # single files may share a case id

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
        cines = read_cines(case)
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
        study = cines[0].study
        if study not in self.studies:
            self.studies[study] = Study(study, self._get_study_folder(study), self.model_identity)
        self.studies[study].add(case, folder, cines)

    def _check_studies(self) -> None:
        """Once all headers are read, reject studies that cannot be reported, and tell the user what is unusual."""
        progress = self.request.progress
        for study in self.studies.values():
            study.require_one_patient()
            num_ids = len(study.patient_ids)
            if num_ids > 1:
                progress.note(
                    f"Study {study.pseudonym} has {num_ids} patient ids; its report takes the most frequent one."
                )
            study.require_replaceable_report()
        for mode, count in self.skipped_modes.items():
            progress.note(
                f"No DICOM results are written for {counted(count, 'case')} of {mode}. If the model is made for that, "
                f"write {mode!r} in the column view of a manifest."
            )

    def _check_stored_findings(self, folder: Path, cines: Sequence[SourceCine]) -> None:
        """When a command is resumed, check that the findings of a finished case still belong to the same cines."""
        table = folder / "prediction.csv"
        rows = read_rows(table) if table.is_file() else ()
        was_refused = any(row.get("refused") for row in rows)
        if not folder.exists() or was_refused:
            return
        stored_pseudonyms = read_json(folder / FINDINGS).get("cines")
        if stored_pseudonyms != [self._make_cine_pseudonym(cine) for cine in cines]:
            raise DataError(
                f"{folder} was predicted with another header, view, spacing or pseudonym key. Choose another --out."
            )


class LabelMapWriter(DicomWriter):
    """A `DicomWriter` that stores masks as label maps."""

    label_map = True


def _require_dicom_sources(request: PredictRequest) -> None:
    """Reject predictions that cannot refer to the frames of DICOM files."""
    if request.prepared and find_mask_output(request.model.outputs):
        raise ConfigError(
            f"{request.model.name} predicts masks of prepared videos, which do not fit the frames of the DICOM files. "
            "Leave --format out."
        )
    non_dicom_ids = [video.case_id for case, _ in request.cases for video in case.videos if not is_dicom(video)]
    if non_dicom_ids:
        raise DataError(
            f"DICOM results take patient and study from their source, and these videos are not DICOM: "
            f"{join_truncated(non_dicom_ids)}. Predict on the original DICOM files, or leave --format out."
        )


def _note_uncoded_values(request: PredictRequest) -> None:
    """Tell the user which video-level numbers get no standard code in the report."""
    uncoded = []
    for output in request.model.outputs:
        task = task_of(output)
        if task.numeric and task.belongs_to == "clip":
            uncoded += [name for index, name in enumerate(output.classes) if not identify_quantity(output, index)]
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
