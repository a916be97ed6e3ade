"""Write the predictions for a study as a DICOM structured report (Enhanced SR; PS3.16, TID 1500).

``writer.py`` calls `build_report` with the findings of each case. The report has these measurement groups (TID 1501)::

    Prediction          one per case: predicted numbers, classes and probabilities
    Measured in masks   one per measured cine (video): ejection fraction and volumes of the left ventricle
    Measured in masks   one per pair of apical views: the same by the biplane method

A *case* is a single cine, or several that were pooled for one prediction. Predictions for single frames, and points,
become a comment. A later report names the earlier one as its predecessor.
"""

from collections import Counter
from collections.abc import Sequence

from highdicom import sr
from highdicom.sr.utils import collect_evidence
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.sr.codedict import codes

from medvid.measuring.vocabulary import find_term
from medvid.prediction.agreement import Agreement
from medvid_clinic.results.cines import SourceCine
from medvid_clinic.results.findings import CaseFindings
from medvid_clinic.results.measurement_group import MeasurementGroup
from medvid_clinic.results.objects import ModelIdentity, create_result_object, make_code, make_item, make_reference
from medvid_clinic.results.prediction_group import build_prediction_group
from medvid_clinic.results.volume_groups import build_volume_groups
from medvid_core.specs import OutputSpec


def build_report(
    entries: Sequence[CaseFindings], outputs: Sequence[OutputSpec], model: ModelIdentity, agreement: Agreement
) -> Dataset:
    """Return the report of a study, under the patient id that most of its cines have.

    ``agreement`` says how well the model's measurements agreed with the reference when the model was tested.
    """
    algorithm = sr.AlgorithmIdentification(model.name, model.version)
    groups = [build_prediction_group(entry, outputs, algorithm) for entry in entries]
    groups += build_volume_groups(entries, algorithm, agreement)
    cines = [cine for entry in entries for cine in entry.cines]
    device = sr.DeviceObserverIdentifyingAttributes(model.make_uid("device"), name=model.name)
    has_cardiac_measurements = any(group.sites for group in groups)
    has_echo_view = any(cine.is_ultrasound and cine.view for cine in cines)
    is_echocardiography = has_cardiac_measurements or has_echo_view
    (content,) = sr.MeasurementReport(
        sr.ObservationContext(observer_device_context=sr.ObserverContext(codes.DCM.Device, device)),
        procedure_reported=codes.SCT.Echocardiography if is_echocardiography else codes.SCT.ImagingProcedure,
        imaging_measurements=[_build_group_content(group, number, model) for number, group in enumerate(groups, 1)],
    )
    dataset = create_result_object("report", uid.EnhancedSRStorage, _choose_patient_header(cines), model)
    dataset.update(content)
    dataset.CompletionFlag = "COMPLETE"
    dataset.VerificationFlag = "UNVERIFIED"
    dataset.PreliminaryFlag = "PRELIMINARY"
    dataset.ReferencedPerformedProcedureStepSequence = []
    dataset.PerformedProcedureCodeSequence = []
    files = [file for cine in cines for file in cine.files]
    dataset.CurrentRequestedProcedureEvidenceSequence, _ = collect_evidence(files, content, dataset.StudyInstanceUID)
    return dataset


def _choose_patient_header(cines: Sequence[SourceCine]) -> Dataset:
    """Return the header to copy patient and study from: that of a cine with the study's commonest patient id."""
    id_counts = Counter(str(cine.header.get("PatientID")) for cine in cines)
    return max(cines, key=lambda cine: id_counts[str(cine.header.get("PatientID"))]).header


def supersede(dataset: Dataset, earlier: Dataset) -> None:
    """Mark a report as the next version of an earlier one."""
    series = make_item(SeriesInstanceUID=earlier.SeriesInstanceUID, ReferencedSOPSequence=[make_reference(earlier)])
    dataset.PredecessorDocumentsSequence = [
        make_item(StudyInstanceUID=dataset.StudyInstanceUID, ReferencedSeriesSequence=[series])
    ]
    dataset.InstanceNumber = earlier.InstanceNumber + 1


def _build_group_content(
    group: MeasurementGroup, number: int, model: ModelIdentity
) -> sr.MeasurementsAndQualitativeEvaluations:
    """Convert a group to TID 1501. The title includes views and stress stage, for viewers that show only text."""
    stage = group.cines[0].stage
    views = "+".join(sorted({cine.view.upper() for cine in group.cines} - {""}))
    non_sector_contents = sorted({cine.non_sector_content for cine in group.cines})  # such as M-mode
    title_parts = (f"{number}: {group.title}", views, stage, *non_sector_contents)
    title = ", ".join(part for part in title_parts if part)  # such as "3: Measured in masks, A2C+A4C"
    source_frames = [source for cine in group.cines for source in cine.list_source_frames()]
    sources = [f"{file.SOPInstanceUID}{frame_numbers or ''}" for file, frame_numbers in source_frames]
    content = sr.MeasurementsAndQualitativeEvaluations(
        sr.TrackingIdentifier(model.make_uid(group.title, sources), title),
        time_point_context=sr.TimePointContext(stage) if stage else None,
        finding_sites=[sr.FindingSite(make_code(site, find_term(site))) for site in sorted(group.sites)],
        measurements=group.numbers,
        qualitative_evaluations=group.classes,
        source_images=[
            sr.SourceImageForMeasurementGroup(file.SOPClassUID, file.SOPInstanceUID, frame_numbers)
            for file, frame_numbers in source_frames
        ],
    )
    for comment in group.comments:
        content[0].ContentSequence.append(sr.TextContentItem(codes.DCM.Comment, comment, "CONTAINS"))
    return content
