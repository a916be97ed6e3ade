"""Measurements in the structured reports of ultrasound machines and workstations (PS3.16, TID 5200 and 5300).

A DICOM structured report is a tree of *content items*. A numeric item is a measurement, such as an ejection fraction,
and coded items beside or above it (*modifiers*) give its method, view or stress stage. ``data collect`` reads them with
`extract_measurements`, and `build_measurement_columns` chooses one value per study and quantity as a training label.

Biplane values are preferred, then those from 3D. Values that were measured under stress or by an algorithm are
excluded, and estimates from a single diameter get separate columns.
"""

from collections import defaultdict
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
_PREFERRED_METHODS = ("biplane", "3d", "", "a4c", "a2c", "single_plane", "2d", "m_mode", "other")  # "": not stated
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
    if item.get("ValueType") == "NUM":  # the children of a number are only its inputs, and are skipped
        yield from _read_numeric_item(item, context, is_selected=_SELECTED in modifiers)
        return
    for child in children:
        yield from extract_measurements(child, context)


def _read_numeric_item(item: Dataset, context: Mapping[str, Dataset], is_selected: bool) -> Iterator[ReportMeasurement]:
    """Yield the values of a numeric item, if its quantity is known. ``context`` holds the modifiers that apply."""
    code = read_code(item, _NAME)
    if code not in QUANTITIES_BY_CODE:
        return
    quantity, method = QUANTITIES_BY_CODE[code]  # the method is empty unless the code itself implies one
    # Machines also attach the name of a volume formula to the diameters that go into it. That is not how the diameter
    # was measured, so the method modifier of a length is ignored.
    is_length = quantity.unit == "cm"
    for measured in item.get("MeasuredValueSequence") or ():
        report_unit = read_code(measured, "MeasurementUnitsCodeSequence").lower()
        factor = _UNIT_FACTORS[quantity.unit].get(report_unit)
        if not method and not is_length:
            method = _find_method(context)
        for number in parse_numbers(measured.get("NumericValue")):
            value = number * (factor or 0.0)
            reason = "in an unknown unit" if factor is None else _find_exclusion_reason(context, value, quantity.unit)
            yield ReportMeasurement(quantity.name, method, value, selected=is_selected, unusable=reason)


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

    Volumes and ejection fractions that were estimated from a single diameter get separate columns. For example::

        {"ejection_fraction": "55", "ejection_fraction_method": "biplane", "ejection_fraction_teichholz": "61"}
    """
    cells = {}
    for quantity in QUANTITIES:
        name = quantity.name
        usable_by_method = defaultdict(list)
        for measurement in study_measurements:
            if measurement.name == name and not measurement.unusable:
                usable_by_method[measurement.method].append(measurement)

        best_method = next((method for method in _PREFERRED_METHODS if method in usable_by_method), None)
        if best_method is not None:
            cells[name] = _format_mean(usable_by_method[best_method])
            cells[f"{name}_method"] = best_method or "not stated"
        for method in _DIAMETER_METHODS:
            if method in usable_by_method:
                cells[f"{name}_{method}"] = _format_mean(usable_by_method[method])
    return cells


def _format_mean(measurements: Sequence[ReportMeasurement]) -> str:
    """Return the mean of the measurements that the report marks as selected, or of all if it marks none."""
    selected = [measurement for measurement in measurements if measurement.selected]
    return f"{fmean(measurement.value for measurement in selected or measurements):g}"
