"""The group "Prediction" of a DICOM structured report: the numbers, classes and probabilities of one case.

A *case* is a single cine (video), or several that were pooled for one prediction. A standard code (LOINC or SNOMED CT)
is used only if everything that it implies is known. Anything else gets a private code for its name.
"""

from collections.abc import Sequence

from highdicom import sr
from pydicom.sr.codedict import codes
from pydicom.sr.coding import Code

from medvid.measuring.readings import validate_value
from medvid.measuring.vocabulary import find_term, fold_name
from medvid_clinic.measurements import EchoQuantity, find_quantity
from medvid_clinic.results.findings import CaseFindings, StoredFindings
from medvid_clinic.results.measurement_group import MeasurementGroup
from medvid_clinic.results.objects import make_code
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_column_suffixes, task_of

_UNKNOWN_UNIT = Code("[arb'U]", "UCUM", "arbitrary unit")
_NO_UNIT = Code("1", "UCUM", "no units")


def build_prediction_group(
    entry: CaseFindings, outputs: Sequence[OutputSpec], algorithm: sr.AlgorithmIdentification
) -> MeasurementGroup:
    """Return the group with the model's direct predictions for a case, as opposed to measurements of its masks."""
    findings, cines = entry
    title = f"Prediction from {len(cines)} cines" if len(cines) > 1 else "Prediction"
    group = MeasurementGroup(title, cines, algorithm, comments=[*findings.cautions, *findings.comments])
    if findings.unmeasured:
        group.comments.append(f"Left ventricle not measured: {findings.unmeasured}.")
    for output in outputs:
        has_predicted_classes = output.name in findings.decided
        if has_predicted_classes:
            _add_classes(group, output, findings)
        elif output.name in findings.answers:  # the predicted values
            _add_numbers(group, output, findings.answers[output.name])
    return group


def _add_numbers(group: MeasurementGroup, output: OutputSpec, values: Sequence[float | None]) -> None:
    """Add the predicted values of a regression output, with standard codes where their meaning is certain."""
    for index, value in enumerate(values):
        if value is None:  # withheld; a warning gives the reason
            continue
        quantity = identify_quantity(output, index)
        is_sector_scan = all(cine.is_ultrasound and not cine.non_sector_content for cine in group.cines)
        # An implausible value suggests another unit, so it gets no standard code.
        if quantity and is_sector_scan and _is_plausible(quantity, value):
            group.add_standard_quantity(quantity, value)
        else:
            target_name = list_column_suffixes(output)[index]
            group.add_number(make_code(target_name), value, _UNKNOWN_UNIT)


def _is_plausible(quantity: EchoQuantity, value: float) -> bool:
    return not validate_value(quantity.name, value).reason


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


def _add_classes(group: MeasurementGroup, output: OutputSpec, findings: StoredFindings) -> None:
    """Add the chosen class or the presence of each label, and all probabilities."""
    task = task_of(output)
    decided = findings.decided[output.name]
    probabilities = findings.answers[output.name]
    has_one_class = task.exclusive  # as opposed to multilabel
    if has_one_class:
        class_name = output.classes[decided[0]]
        group.classes.append(sr.QualitativeEvaluation(_get_class_code(output.name), _get_class_code(class_name)))
    else:
        for name, present, probability in zip(output.classes, decided, probabilities, strict=True):
            if probability is not None:
                value = codes.SCT.Present if present else codes.SCT.Absent
                group.classes.append(sr.QualitativeEvaluation(_get_class_code(name), value))
    for name, probability in zip(task.labels(output), probabilities, strict=True):
        if probability is not None:
            group.add_number(make_code(f"Probability of {name} ({output.name})"), probability, _NO_UNIT)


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
