"""Write the predictions for a study as a DICOM structured report (Enhanced SR; PS3.16, TID 1500).

``writer.py`` calls `build_report` with the findings of each case. The report has these measurement groups (TID 1501)::

    Prediction          one per case: predicted numbers, classes and probabilities
    Measured in masks   one per measured cine (video): ejection fraction and volumes of the left ventricle
    Measured in masks   one per pair of apical views: the same by the biplane method

A standard code is used only if everything that it implies is known. Anything else gets a private code for its name.

Biplane values take each view's cine with the longest ventricle, both at rest or under the same stress. Predictions for
single frames, and points, become a comment. A later report names the earlier one as its predecessor.
"""

import functools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from highdicom import sr
from highdicom.sr.utils import collect_evidence
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.sr.codedict import CONCEPTS, codes  # type: ignore[attr-defined]
from pydicom.sr.coding import Code

from medvid.measuring.heart import join_views, pair_views
from medvid.measuring.readings import validate_value
from medvid.measuring.ventricle import NUM_DISCS
from medvid.measuring.vocabulary import find_term, fold_name
from medvid.prediction.agreement import Agreement, find_biases, warn_of_measurements
from medvid.prediction.withholding import Withheld
from medvid_clinic.measurements import EDV, EF, ESV, METHOD_CODES, EchoQuantity, find_quantity
from medvid_clinic.results.cines import SourceCine
from medvid_clinic.results.findings import StoredFindings
from medvid_clinic.results.objects import ModelIdentity, create_result_object, make_code, make_item, make_reference
from medvid_core import Value
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_column_suffixes, task_of

CaseFindings = tuple[StoredFindings, Sequence[SourceCine]]
"""The findings of a case, and the cines that contributed to them."""

_UNKNOWN_UNIT = Code("[arb'U]", "UCUM", "arbitrary unit")
_NO_UNIT = Code("1", "UCUM", "no units")


@dataclass
class _MeasurementGroup:
    """The contents of a measurement group, collected before it is converted to SR content items.

    Attributes:
        title: its name in the report.
        cines: the videos that its results come from.
        algorithm: the model, which each measurement names.
        comments: warnings and other text.
        numbers: the numeric results.
        classes: the categorical results.
        sites: the anatomical structures that its standard measurements belong to.
    """

    title: str
    cines: Sequence[SourceCine]
    algorithm: sr.AlgorithmIdentification
    comments: list[str] = field(default_factory=list)
    numbers: list[sr.Measurement] = field(default_factory=list)
    classes: list[sr.QualitativeEvaluation] = field(default_factory=list)
    sites: set[str] = field(default_factory=set)

    def add(self, name: Code, value: float, unit: Code, method: Code | None = None) -> None:
        """Add a number, rounded to four significant digits."""
        rounded = float(f"{value:.4g}")
        self.numbers.append(sr.Measurement(name, rounded, unit, method=method, algorithm_id=self.algorithm))

    def add_coded(self, quantity: EchoQuantity, value: float, method: str = "") -> None:
        """Add a known quantity with its standard LOINC code, which depends on the method of measurement."""
        method_code = _load_coding_scheme("DCM")[METHOD_CODES[method]] if method else None
        self.add(
            _load_coding_scheme("LN")[quantity.codes[method]],
            value,
            Code(quantity.unit, "UCUM", quantity.unit),
            method_code,
        )
        self.sites.add(quantity.site)


@functools.cache
def _load_coding_scheme(name: str) -> dict[str, Code]:
    """Return the codes that DICOM lists for a coding scheme, by value."""
    concepts: Any = CONCEPTS[name].values()
    return {value: Code(value, name, meaning) for concept in concepts for value, (meaning, _) in concept.items()}


def build_report(
    entries: Sequence[CaseFindings], outputs: Sequence[OutputSpec], model: ModelIdentity, agreement: Agreement
) -> Dataset:
    """Return the report of a study, under the patient id that most of its cines have; ``agreement`` is the model's."""
    algorithm = sr.AlgorithmIdentification(model.name, model.version)
    groups = [_build_prediction_group(entry, outputs, algorithm) for entry in entries]
    groups += [_build_volume_group(views, algorithm, agreement) for views in _iterate_view_sets(entries)]
    cines = [cine for _, used in entries for cine in used]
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
    group: _MeasurementGroup, number: int, model: ModelIdentity
) -> sr.MeasurementsAndQualitativeEvaluations:
    """Convert a group to TID 1501. The title includes views and stress stage, for viewers that show only text."""
    stage = group.cines[0].stage
    views = "+".join(sorted({cine.view.upper() for cine in group.cines} - {""}))
    non_sector_contents = sorted({cine.non_sector_content for cine in group.cines})
    title = ", ".join(filter(None, (f"{number}: {group.title}", views, stage, *non_sector_contents)))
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


def _build_prediction_group(
    entry: CaseFindings, outputs: Sequence[OutputSpec], algorithm: sr.AlgorithmIdentification
) -> _MeasurementGroup:
    """Return the group with the model's direct predictions for a case, as opposed to measurements of its masks."""
    findings, cines = entry
    title = f"Prediction from {len(cines)} cines" if len(cines) > 1 else "Prediction"
    group = _MeasurementGroup(title, cines, algorithm, [*findings.cautions, *findings.comments])
    if findings.unmeasured:
        group.comments.append(f"Left ventricle not measured: {findings.unmeasured}.")
    for output in outputs:
        has_predicted_classes = output.name in findings.decided
        if has_predicted_classes:
            _add_classes(group, output, findings)
        elif output.name in findings.answers:  # the predicted values
            _add_numbers(group, output, findings.answers[output.name])
    return group


def _add_numbers(group: _MeasurementGroup, output: OutputSpec, values: Sequence[float | None]) -> None:
    """Add the predicted values of a regression output, with standard codes where their meaning is certain."""
    for index, value in enumerate(values):
        if value is None:  # withheld; a warning gives the reason
            continue
        quantity = identify_quantity(output, index)
        is_sector_scan = all(cine.is_ultrasound and not cine.non_sector_content for cine in group.cines)
        # An implausible value suggests another unit, so it gets no standard code.
        if quantity and is_sector_scan and not validate_value(quantity.name, value).reason:
            group.add_coded(quantity, value)
        else:
            group.add(make_code(list_column_suffixes(output)[index]), value, _UNKNOWN_UNIT)


def identify_quantity(output: OutputSpec, index: int) -> EchoQuantity | None:
    """Return the quantity that a regression target represents; None if its meaning or unit is uncertain.

    A model does not record units, so the mean over its training cases must be typical in the quantity's unit. For
    example, an ejection fraction with a mean of 55 is in %, and one with a mean of 0.55 gets no standard code.
    """
    quantity = find_quantity(output.classes[index])
    # `codes` are by method of measurement. A prediction has no method, so it needs the code under the empty key.
    if quantity is None or "" not in quantity.codes or not output.center:
        return None
    low, high = quantity.typical_range
    training_mean = output.center[index]
    return quantity if low <= training_mean <= high else None


def _add_classes(group: _MeasurementGroup, output: OutputSpec, findings: StoredFindings) -> None:
    """Add the chosen class or the presence of each label, and all probabilities."""
    task = task_of(output)
    decided = findings.decided[output.name]
    probabilities = findings.answers[output.name]
    if task.exclusive:
        group.classes.append(
            sr.QualitativeEvaluation(_get_class_code(output.name), _get_class_code(output.classes[decided[0]]))
        )
    else:
        for name, present, probability in zip(output.classes, decided, probabilities, strict=True):
            if probability is not None:
                value = codes.SCT.Present if present else codes.SCT.Absent
                group.classes.append(sr.QualitativeEvaluation(_get_class_code(name), value))
    for name, probability in zip(task.labels(output), probabilities, strict=True):
        if probability is not None:
            group.add(make_code(f"Probability of {name} ({output.name})"), probability, _NO_UNIT)


def _get_class_code(name: str) -> Code:
    """Return the standard code of a class with an unambiguous name, and else a private code.

    An abbreviation is not enough: ASD may be an atrial septal defect or an adult spinal deformity.
    """
    known_term = find_term(name)
    if known_term is None:
        return make_code(name)
    # The codes of these two views imply "long axis", which their names do not.
    is_name_ambiguous = known_term.kind == "structure" or known_term.name in ("subcostal", "suprasternal")
    exact_names = (known_term.meaning,) if is_name_ambiguous else (known_term.meaning, known_term.name)
    is_exact_name = fold_name(name) in map(fold_name, exact_names)
    return make_code(name, known_term if is_exact_name else None)


def _iterate_view_sets(entries: Sequence[CaseFindings]) -> Iterator[list[CaseFindings]]:
    """Yield the cines of each volume measurement: each measured cine alone, then a biplane pair per stress stage.

    The values of one cine are those of the tables. Those of a pair are computed as for ``biplane.csv``.
    """
    yield from ([(findings, cines)] for findings, cines in entries if findings.values)
    stages: dict[str, list[CaseFindings]] = {}
    for findings, cines in entries:
        if findings.discs:  # the ventricle's diameters for Simpson's method of discs
            stages.setdefault(cines[0].stage, []).append((findings, cines))
    for stage_entries in stages.values():
        views = [cines[0].view for _, cines in stage_entries]
        # discs[0] is the ventricle at end diastole, and its last entry, after the discs, is its length.
        ventricle_lengths = [findings.discs[0][NUM_DISCS] for findings, _ in stage_entries]
        if pair := pair_views(views, ventricle_lengths):
            yield [stage_entries[index] for index in reversed(pair)]


def _build_volume_group(
    views: Sequence[CaseFindings], algorithm: sr.AlgorithmIdentification, agreement: Agreement
) -> _MeasurementGroup:
    """Return ejection fraction and volumes from the masks of one view, or of two."""
    cines = [used[0] for _, used in views]
    cautions = dict.fromkeys(caution for findings, _ in views for caution in findings.cautions)
    group = _MeasurementGroup("Measured in masks", cines, algorithm, list(cautions))
    if len(views) == 1:
        method = cines[0].view
        findings, _ = views[0]
        values = findings.values
        other_values = [value for value in values if value.name not in ("edv", "esv")]
        group.comments += [f"{value.title}: {value.describe()}." for value in other_values]
    else:
        method = "biplane"
        biplane_measurements = join_views(*(np.array(findings.discs) for findings, _ in views))
        # Values that were biased when the model was tested are withheld.
        withholding = Withheld(find_biases(agreement, biplane=True))
        values = list(withholding.erase_values(biplane_measurements).values)
    group.comments += dict.fromkeys(text for value in values for text in (*value.caveats, value.caution) if text)
    prefix = "biplane/" if len(views) > 1 else ""
    reported_columns = [f"{prefix}{value.column}" for value in values if not value.withheld]
    group.comments += warn_of_measurements(agreement, reported_columns)
    _add_volumes(group, values, method)
    group.comments += [_describe_measured_frames(findings, cine) for findings, (cine,) in views]
    return group


def _add_volumes(group: _MeasurementGroup, values: Sequence[Value], method: str) -> None:
    """Add the ejection fraction and the end-diastolic and end-systolic volumes, or the reason for withholding them."""
    ef = _find_value(values, "ejection_fraction")
    edv = _find_value(values, "edv")
    esv = _find_value(values, "esv")
    for quantity, value in ((EF, ef), (EDV, edv), (ESV, esv)):
        if not value.withheld:
            group.add_coded(quantity, value.value, method)
    if edv.withheld:
        group.comments.append(f"No {'ejection fraction or ' if ef.withheld else ''}volumes: {edv.withheld}.")
    elif esv.withheld:
        group.comments.append(f"No end-systolic volume: {esv.withheld}.")


def _describe_measured_frames(findings: StoredFindings, cine: SourceCine) -> str:
    """Say in which frames the ventricle is largest and smallest. DICOM counts frames from 1."""
    largest, smallest = _find_value(findings.values, "ejection_fraction").frames
    return f"{cine.view.upper()}: largest in frame {largest + 1}, smallest in frame {smallest + 1}."


def _find_value(values: Sequence[Value], name: str) -> Value:
    return next(value for value in values if value.name == name)
