"""Measurements in the structured reports of ultrasound machines and workstations (PS3.16, TID 5200 and 5300).

A DICOM structured report is a tree of *content items*. A numeric item is a measurement, such as an ejection fraction,
and coded items beside or above it (*modifiers*) give its method, view or stress stage. ``data collect`` reads them with
`extract_measurements`, and `build_measurement_columns` chooses one value per study and quantity as a training label.

Biplane values are preferred, then those from 3D. Values that were measured under stress or by an algorithm are
excluded, and estimates from a single diameter get separate columns.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

from medvid_clinic.measurements import METHOD_CODES, QUANTITIES, QUANTITIES_BY_CODE
from medvid_standard.formats import is_rest, parse_numbers, read_code, read_view

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_NAME = "ConceptNameCodeSequence"
_VALUE = "ConceptCodeSequence"

# Concept codes of the modifiers that describe a measurement.
_METHOD = "370129005"
_VIEW = "111031"
_STAGE = "18139-6"
_SELECTED = "121404"
_ALGORITHM = "111001"

_UNIT_FACTORS = {"%": {"%": 1.0}, "cm": {"cm": 1.0, "mm": 0.1, "m": 100.0}, "mL": {"ml": 1.0, "cm3": 1.0, "l": 1000.0}}
"""Unit of a quantity → unit in a report → the factor that converts the latter to the former."""
_METHODS_BY_CODE = {
    "": "",
    METHOD_CODES["biplane"]: "biplane",
    METHOD_CODES["teichholz"]: "teichholz",
    "125206": "cube",
}
_PREFERRED_METHODS = ("biplane", "3d", "", "a4c", "a2c", "single_plane", "2d", "m_mode", "other")
_DIAMETER_METHODS = ("teichholz", "teichholz_m_mode", "cube")


class ReportMeasurement(NamedTuple):
    """One measurement in a structured report.

    Attributes:
        name: the name of its `medvid_clinic.measurements.EchoQuantity`.
        method: the measurement method; empty if the report names none.
        value: in the unit of the quantity.
        selected: whether the report marks it as the one chosen among several.
        unusable: why it cannot be used as a label; empty if it can.
    """

    name: str
    method: str
    value: float
    selected: bool
    unusable: str


def extract_measurements(item: Dataset, inherited: Mapping[str, Dataset]) -> Iterator[ReportMeasurement]:
    """Recursively yield the known measurements of a content item.

    Modifiers such as method and view apply to everything in their container. ``inherited`` holds those of the
    enclosing containers, by concept code.
    """
    children = item.get("ContentSequence") or ()
    modifiers = {read_code(child, _NAME): child for child in children if child.get("ValueType") in ("CODE", "TEXT")}
    context = {**inherited, **modifiers}
    if item.get("ValueType") != "NUM":  # the children of a number are only its inputs, and are skipped
        for child in children:
            yield from extract_measurements(child, context)
    elif quantity_and_method := QUANTITIES_BY_CODE.get(read_code(item, _NAME)):
        quantity, method = quantity_and_method
        for measured in item.get("MeasuredValueSequence") or ():
            factor = _UNIT_FACTORS[quantity.unit].get(read_code(measured, "MeasurementUnitsCodeSequence").lower(), 0.0)
            # Machines also attach the name of a volume formula to the diameters that go into it. That is not how the
            # diameter was measured, so the method modifier of a length is ignored.
            method = method or ("" if quantity.unit == "cm" else _find_method(context))
            for value in parse_numbers(measured.get("NumericValue")):
                converted = value * factor
                reason = _find_exclusion_reason(context, converted, quantity.unit) if factor else "in an unknown unit"
                yield ReportMeasurement(
                    quantity.name, method, converted, selected=_SELECTED in modifiers, unusable=reason
                )


def _find_method(context: Mapping[str, Dataset]) -> str:
    code = read_code(context[_METHOD], _VALUE) if _METHOD in context else ""
    # This code means the method of discs in a single plane. Only the view tells which plane it was.
    if code == METHOD_CODES["a4c"]:
        view = read_view(context[_VIEW], _VALUE) if _VIEW in context else ""
        return view if view in ("a4c", "a2c") else "single_plane"
    return _METHODS_BY_CODE.get(code, "other")


def _find_exclusion_reason(context: Mapping[str, Dataset], value: float, unit: str) -> str:
    if _ALGORITHM in context:  # such as medvid's own results, back from the PACS
        return "made by an algorithm"
    if _STAGE in context and not is_rest(read_code(context[_STAGE], _VALUE)):
        return "taken under stress"
    return "impossible" if value <= 0 or (unit == "%" and value > 100) else ""


def build_measurement_columns(study_measurements: Sequence[ReportMeasurement]) -> dict[str, str]:
    """Return a study's measurements as manifest cells: the best method's selected value, or else its mean.

    Volumes and ejection fractions that were estimated from a single diameter get separate columns.
    """
    cells = {}
    for name in (quantity.name for quantity in QUANTITIES):
        values = {}
        for method in (*_PREFERRED_METHODS, *_DIAMETER_METHODS):
            usable = [
                measurement
                for measurement in study_measurements
                if measurement.name == name and measurement.method == method and not measurement.unusable
            ]
            selected = [measurement for measurement in usable if measurement.selected]
            if usable:
                values[method] = f"{fmean(measurement.value for measurement in selected or usable):g}"
        for method, value in values.items():
            if method in _DIAMETER_METHODS:
                cells[f"{name}_{method}"] = value
            elif name not in cells:
                cells |= {name: value, f"{name}_method": method or "not stated"}
    return cells
