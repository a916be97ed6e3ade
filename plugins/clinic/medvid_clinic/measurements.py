"""Echocardiographic measurements with their LOINC codes and UCUM units, for reading and writing structured reports.

The codes are those of DICOM PS3.16, templates 5200 and 5300.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass

from medvid.measuring.vocabulary import find_term, fold_name


@dataclass(frozen=True)
class EchoQuantity:
    """An echocardiographic quantity, such as the ejection fraction.

    Attributes:
        name: its column in a manifest.
        unit: in UCUM.
        site: the structure, as `medvid.measuring.vocabulary` names it.
        codes: method → LOINC code. The empty string is an unspecified method; ``a4c``, ``a2c`` and ``biplane`` are
            the method of discs.
        typical_range: range of a population's mean in that unit; narrow enough to tell cm from mm, and % from a
            fraction.
    """

    name: str
    unit: str
    site: str
    codes: Mapping[str, str]
    typical_range: tuple[float, float]


_EF_CODES = {"": "18043-0", "a4c": "79993-2", "a2c": "79992-4", "biplane": "79991-6", "3d": "79990-8"}
_TEICHHOLZ_CODES = {"teichholz": "77891-0", "teichholz_m_mode": "18049-7"}
_EDV_CODES = {"": "18026-5", "a4c": "79999-9", "a2c": "79998-1", "biplane": "79996-5", "3d": "79995-7"}
_ESV_CODES = {"": "18148-7", "a4c": "80004-5", "a2c": "80003-7", "biplane": "80001-1", "3d": "80000-3"}

EF = EchoQuantity("ejection_fraction", "%", "lv", _EF_CODES | _TEICHHOLZ_CODES, (10, 90))
EDV = EchoQuantity("edv", "mL", "lv", _EDV_CODES, (5, 500))
ESV = EchoQuantity("esv", "mL", "lv", _ESV_CODES, (2, 400))
QUANTITIES = (
    EF,
    EDV,
    ESV,
    EchoQuantity("lvidd", "cm", "lv", {"": "29436-3", "2d": "80007-8", "m_mode": "80008-6"}, (1, 9)),
    EchoQuantity("lvids", "cm", "lv", {"": "29438-9", "2d": "80011-0", "m_mode": "80012-8"}, (0.8, 7)),
    EchoQuantity("lvpwd", "cm", "lv", {"": "18152-9", "2d": "80032-6", "m_mode": "80031-8"}, (0.3, 2.5)),
    EchoQuantity("ivsd", "cm", "septum", {"": "18154-5", "2d": "79969-2", "m_mode": "79968-4"}, (0.3, 2.5)),
    EchoQuantity("la_volume", "mL", "la", {"a4c": "79986-6", "a2c": "79985-8", "biplane": "79983-3"}, (2, 300)),
)

QUANTITIES_BY_CODE = {code: (quantity, method) for quantity in QUANTITIES for method, code in quantity.codes.items()}
"""LOINC code → what is measured, and by which method."""

METHOD_CODES = {
    "a4c": "125208",
    "a2c": "125208",
    "biplane": "125207",
    "teichholz": "125209",
    "teichholz_m_mode": "125209",
}
"""Method → its code as a Measurement Method (scheme DCM, CID 12228)."""


@functools.cache
def find_quantity(name: str) -> EchoQuantity | None:
    """Return the quantity with this name or alias, or None. Its unit may follow the name, as in ``EDV (mL)``."""
    for quantity in QUANTITIES:
        name_without_unit = fold_name(re.sub(r"\W", "", name)).removesuffix(quantity.unit.lower())
        known_term = find_term(name_without_unit, "number")
        if fold_name(quantity.name) == fold_name(known_term.name if known_term else name_without_unit):
            return quantity
    return None
