"""Measurements in the structured reports of ultrasound machines and workstations (PS3.16, TID 5200 and 5300).

Biplane values are preferred, then those from 3D. Values that were measured under stress or by an algorithm are left
out, and estimates from one diameter get their own columns.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

from medvid_clinic.measurements import BY_CODE, METHODS, QUANTITIES
from medvid_standard.formats import code_of, is_rest, numbers, view_of

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_NAME, _VALUE = "ConceptNameCodeSequence", "ConceptCodeSequence"
_METHOD, _VIEW, _STAGE, _SELECTED, _ALGORITHM = "370129005", "111031", "18139-6", "121404", "111001"
_FACTORS = {"%": {"%": 1.0}, "cm": {"cm": 1.0, "mm": 0.1, "m": 100.0}, "mL": {"ml": 1.0, "cm3": 1.0, "l": 1000.0}}
_BY_METHOD = {"": "", METHODS["biplane"]: "biplane", METHODS["teichholz"]: "teichholz", "125206": "cube"}
_PREFERRED = ("biplane", "3d", "", "a4c", "a2c", "single_plane", "2d", "m_mode", "other")
_FROM_DIAMETERS = ("teichholz", "teichholz_m_mode", "cube")


class Measured(NamedTuple):
    """One number of a report.

    Attributes:
        name: of its `medvid_clinic.measurements.Quantity`.
        method: empty if the report names none.
        value: in the unit of the quantity.
        selected: whether the report chose it among several.
        unusable: why it is no label; empty if it is one.
    """

    name: str
    method: str
    value: float
    selected: bool
    unusable: str


def measurements(item: Dataset, inherited: Mapping[str, Dataset]) -> Iterator[Measured]:
    """Yield the known numbers in an item and below it. Modifiers, by code, hold for everything in their container."""
    children = item.get("ContentSequence") or ()
    own = {code_of(child, _NAME): child for child in children if child.get("ValueType") in ("CODE", "TEXT")}
    context = {**inherited, **own}
    if item.get("ValueType") != "NUM":  # numbers below a number are what it was computed from
        for child in children:
            yield from measurements(child, context)
    elif known := BY_CODE.get(code_of(item, _NAME)):
        quantity, method = known
        for measured in item.get("MeasuredValueSequence") or ():
            factor = _FACTORS[quantity.unit].get(code_of(measured, "MeasurementUnitsCodeSequence").lower(), 0.0)
            # machines also name a formula for the diameters that go into it
            method = method or ("" if quantity.unit == "cm" else _method(context))
            for value in numbers(measured.get("NumericValue")):
                unusable = _unusable(context, value * factor, quantity.unit) if factor else "in an unknown unit"
                yield Measured(quantity.name, method, value * factor, _SELECTED in own, unusable)


def _method(context: Mapping[str, Dataset]) -> str:
    code = code_of(context[_METHOD], _VALUE) if _METHOD in context else ""
    if code == METHODS["a4c"]:
        view = view_of(context[_VIEW], _VALUE) if _VIEW in context else ""
        return view if view in ("a4c", "a2c") else "single_plane"
    return _BY_METHOD.get(code, "other")


def _unusable(context: Mapping[str, Dataset], value: float, unit: str) -> str:
    if _ALGORITHM in context:  # such as medvid's own results, back from the PACS
        return "made by an algorithm"
    if _STAGE in context and not is_rest(code_of(context[_STAGE], _VALUE)):
        return "taken under stress"
    return "impossible" if value <= 0 or (unit == "%" and value > 100) else ""


def columns_of(found: Sequence[Measured]) -> dict[str, str]:
    """Return a study's measurements as cells: of the best method, the selected value or else the mean.

    Volumes and ejection fractions that were estimated from one diameter get columns of their own.
    """
    cells = {}
    for name in (quantity.name for quantity in QUANTITIES):
        values = {}
        for method in (*_PREFERRED, *_FROM_DIAMETERS):
            mine = [each for each in found if (each.name, each.method, each.unusable) == (name, method, "")]
            if chosen := [each for each in mine if each.selected] or mine:
                values[method] = f"{fmean(each.value for each in chosen):g}"
        for method, value in values.items():
            if method in _FROM_DIAMETERS:
                cells[f"{name}_{method}"] = value
            elif name not in cells:
                cells |= {name: value, f"{name}_method": method or "not stated"}
    return cells
