"""The findings of a study as one Enhanced SR after TID 1500 (PS3.16), with a measurement group (TID 1501) per answer.

A standard code is used only if all that it states is known. Anything else gets a private code that means its name.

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

from medvid.measuring import gate
from medvid.measuring.heart import join_views, pair_views
from medvid.measuring.ventricle import DISCS
from medvid.measuring.vocabulary import folded, term
from medvid.prediction.agreement import Agreement, find_biases, warn_of_measurements
from medvid.prediction.gate import Withheld
from medvid_clinic.measurements import EDV, EF, ESV, METHODS, Quantity, quantity_named
from medvid_clinic.results.cines import Cine
from medvid_clinic.results.findings import Findings
from medvid_clinic.results.objects import Maker, begin, code_of, item, reference
from medvid_core import Value
from medvid_core.specs import OutputSpec
from medvid_core.tasks import ends, task_of

Entry = tuple[Findings, Sequence[Cine]]
"""The findings of a case, and the cines that count for them."""

_UNKNOWN_UNIT = Code("[arb'U]", "UCUM", "arbitrary unit")
_NO_UNIT = Code("1", "UCUM", "no units")


@dataclass
class _Group:
    """A measurement group in the making."""

    title: str
    cines: Sequence[Cine]
    algorithm: sr.AlgorithmIdentification
    comments: list[str] = field(default_factory=list)
    numbers: list[sr.Measurement] = field(default_factory=list)
    classes: list[sr.QualitativeEvaluation] = field(default_factory=list)
    sites: set[str] = field(default_factory=set)

    def add(self, name: Code, value: float, unit: Code, method: Code | None = None) -> None:
        rounded = float(f"{value:.4g}")
        self.numbers.append(sr.Measurement(name, rounded, unit, method=method, algorithm_id=self.algorithm))

    def add_coded(self, quantity: Quantity, value: float, method: str = "") -> None:
        how = _scheme("DCM")[METHODS[method]] if method else None
        self.add(_scheme("LN")[quantity.codes[method]], value, Code(quantity.unit, "UCUM", quantity.unit), how)
        self.sites.add(quantity.site)


@functools.cache
def _scheme(name: str) -> dict[str, Code]:
    """Return the codes that DICOM lists for a coding scheme, by value."""
    listed: Any = CONCEPTS[name].values()
    return {value: Code(value, name, meaning) for each in listed for value, (meaning, _) in each.items()}


def report(entries: Sequence[Entry], outputs: Sequence[OutputSpec], maker: Maker, agreement: Agreement) -> Dataset:
    """Return the report of a study, under the patient id that most of its cines have; ``agreement`` is the model's."""
    algorithm = sr.AlgorithmIdentification(maker.name, maker.version)
    groups = [_of_case(entry, outputs, algorithm) for entry in entries]
    groups += [_of_discs(views, algorithm, agreement) for views in _planes(entries)]
    cines = [cine for _, used in entries for cine in used]
    device = sr.DeviceObserverIdentifyingAttributes(maker.uid("device"), name=maker.name)
    of_heart = any(group.sites for group in groups) or any(cine.is_ultrasound and cine.view for cine in cines)
    (content,) = sr.MeasurementReport(
        sr.ObservationContext(observer_device_context=sr.ObserverContext(codes.DCM.Device, device)),
        procedure_reported=codes.SCT.Echocardiography if of_heart else codes.SCT.ImagingProcedure,
        imaging_measurements=[_content(group, number, maker) for number, group in enumerate(groups, 1)],
    )
    ids = Counter(str(cine.header.get("PatientID")) for cine in cines)
    usual = max(cines, key=lambda cine: ids[str(cine.header.get("PatientID"))])
    made = begin("report", uid.EnhancedSRStorage, usual.header, maker)
    made.update(content)
    made.CompletionFlag, made.VerificationFlag, made.PreliminaryFlag = "COMPLETE", "UNVERIFIED", "PRELIMINARY"
    made.ReferencedPerformedProcedureStepSequence, made.PerformedProcedureCodeSequence = [], []
    files = [file for cine in cines for file in cine.files]
    made.CurrentRequestedProcedureEvidenceSequence, _ = collect_evidence(files, content, made.StudyInstanceUID)
    return made


def supersede(made: Dataset, earlier: Dataset) -> None:
    """Mark a report as the next version of an earlier one."""
    series = item(SeriesInstanceUID=earlier.SeriesInstanceUID, ReferencedSOPSequence=[reference(earlier)])
    made.PredecessorDocumentsSequence = [
        item(StudyInstanceUID=made.StudyInstanceUID, ReferencedSeriesSequence=[series])
    ]
    made.InstanceNumber = earlier.InstanceNumber + 1


def _content(group: _Group, number: int, maker: Maker) -> sr.MeasurementsAndQualitativeEvaluations:
    """Return a group as the template has it. The title names views and stage for viewers that show only text."""
    stage, views = group.cines[0].stage, "+".join(sorted({cine.view.upper() for cine in group.cines} - {""}))
    oddities = sorted({cine.oddity for cine in group.cines})
    title = ", ".join(filter(None, (f"{number}: {group.title}", views, stage, *oddities)))
    parts = [part for cine in group.cines for part in cine.parts()]
    sources = [f"{file.SOPInstanceUID}{taken or ''}" for file, taken in parts]
    content = sr.MeasurementsAndQualitativeEvaluations(
        sr.TrackingIdentifier(maker.uid(group.title, sources), title),
        time_point_context=sr.TimePointContext(stage) if stage else None,
        finding_sites=[sr.FindingSite(code_of(site, term(site))) for site in sorted(group.sites)],
        measurements=group.numbers,
        qualitative_evaluations=group.classes,
        source_images=[
            sr.SourceImageForMeasurementGroup(file.SOPClassUID, file.SOPInstanceUID, taken) for file, taken in parts
        ],
    )
    for comment in group.comments:
        content[0].ContentSequence.append(sr.TextContentItem(codes.DCM.Comment, comment, "CONTAINS"))
    return content


def _of_case(entry: Entry, outputs: Sequence[OutputSpec], algorithm: sr.AlgorithmIdentification) -> _Group:
    """Return what the model itself answered."""
    found, cines = entry
    title = f"Prediction from {len(cines)} cines" if len(cines) > 1 else "Prediction"
    group = _Group(title, cines, algorithm, [*found.cautions, *found.comments])
    if found.unmeasured:
        group.comments.append(f"Left ventricle not measured: {found.unmeasured}.")
    for output in outputs:
        if output.name in found.decided:
            _add_classes(group, output, found)
        elif output.name in found.answers:
            for number, value in enumerate(found.answers[output.name]):
                if value is None:  # a caution gives the reason
                    continue
                quantity = learnt_quantity(output, number)
                is_scan = all(cine.is_ultrasound and not cine.oddity for cine in cines)
                if quantity and is_scan and not gate.judged(quantity.name, value).reason:  # else the unit is in doubt
                    group.add_coded(quantity, value)
                else:
                    group.add(code_of(ends(output)[number]), value, _UNKNOWN_UNIT)
    return group


def learnt_quantity(output: OutputSpec, number: int) -> Quantity | None:
    """Return what a learnt number is; None if that, or its unit, is in doubt.

    A model does not record units, so the mean over its training cases must be typical in the quantity's unit.
    """
    quantity = quantity_named(output.classes[number])
    if quantity is None or "" not in quantity.codes or not output.center:
        return None
    return quantity if quantity.typical[0] <= output.center[number] <= quantity.typical[1] else None


def _add_classes(group: _Group, output: OutputSpec, found: Findings) -> None:
    """Add the chosen class or the presence of each label, and all probabilities."""
    task, decided = task_of(output), found.decided[output.name]
    probabilities = found.answers[output.name]
    if task.exclusive:
        group.classes.append(sr.QualitativeEvaluation(_named(output.name), _named(output.classes[decided[0]])))
    else:
        for name, present, probability in zip(output.classes, decided, probabilities, strict=True):
            if probability is not None:
                value = codes.SCT.Present if present else codes.SCT.Absent
                group.classes.append(sr.QualitativeEvaluation(_named(name), value))
    for name, probability in zip(task.labels(output), probabilities, strict=True):
        if probability is not None:
            group.add(code_of(f"Probability of {name} ({output.name})"), probability, _NO_UNIT)


def _named(name: str) -> Code:
    """Return the code of a class. An alias is too little for a diagnosis: ASD is also adult spinal deformity."""
    known = term(name)
    if known is None:
        return code_of(name)
    vague = known.kind == "structure" or known.name in ("subcostal", "suprasternal")  # their codes say "long axis"
    certain = (known.meaning,) if vague else (known.meaning, known.name)
    return code_of(name, known if folded(name) in map(folded, certain) else None)


def _planes(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Yield each measured cine by itself, and for each stage the pair for biplane volumes.

    The values of one cine are those of the tables. Those of a pair are computed as for ``biplane.csv``.
    """
    yield from ([entry] for entry in entries if entry[0].values)
    stages: dict[str, list[Entry]] = {}
    for found, cines in entries:
        if found.discs:
            stages.setdefault(cines[0].stage, []).append((found, cines))
    for own in stages.values():
        if pair := pair_views([cines[0].view for _, cines in own], [found.discs[0][DISCS] for found, _ in own]):
            yield [own[place] for place in reversed(pair)]


def _of_discs(views: Sequence[Entry], algorithm: sr.AlgorithmIdentification, agreement: Agreement) -> _Group:
    """Return ejection fraction and volumes from the masks of one view, or of two."""
    cines = [used[0] for _, used in views]
    cautions = dict.fromkeys(caution for found, _ in views for caution in found.cautions)
    group = _Group("Measured in masks", cines, algorithm, list(cautions))
    if len(views) == 1:
        method = cines[0].view
        values = views[0][0].values
        further = [value for value in values if value.name not in ("edv", "esv")]
        group.comments += [f"{value.title}: {value.describe()}." for value in further]
    else:
        method = "biplane"
        measured = join_views(*(np.array(found.discs) for found, _ in views))
        values = list(Withheld(find_biases(agreement, biplane=True)).erase_values(measured).values)
    group.comments += dict.fromkeys(text for value in values for text in (*value.caveats, value.caution) if text)
    given = [f"{'biplane/' * (len(views) > 1)}{value.column}" for value in values if not value.withheld]
    group.comments += warn_of_measurements(agreement, given)
    ef, edv, esv = (_find_value(values, name) for name in ("ejection_fraction", "edv", "esv"))
    for quantity, value in ((EF, ef), (EDV, edv), (ESV, esv)):
        if not value.withheld:
            group.add_coded(quantity, value.value, method)
    if edv.withheld:
        group.comments.append(f"No {'ejection fraction or ' if ef.withheld else ''}volumes: {edv.withheld}.")
    elif esv.withheld:
        group.comments.append(f"No end-systolic volume: {esv.withheld}.")
    for found, (cine,) in views:
        largest, smallest = (frame + 1 for frame in _find_value(found.values, "ejection_fraction").frames)
        group.comments.append(f"{cine.view.upper()}: largest in frame {largest}, smallest in frame {smallest}.")
    return group


def _find_value(values: Sequence[Value], name: str) -> Value:
    return next(value for value in values if value.name == name)
