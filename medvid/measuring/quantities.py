"""Well-known clinical quantities: their units, and the values that are possible and plausible."""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass

from medvid.measuring.vocabulary import find_term, fold_name

LENGTH_UNITS = {"mm": 0.1, "cm": 1.0, "m": 100.0}
VOLUME_UNITS = {"ml": 1.0, "l": 1000.0}
RATIO_UNITS = {"%": 1.0, "fraction": 100.0}
"""Units that convert into one another, each with its conversion factor to the usual unit."""

_UNIT_SPELLINGS = {"percent": "%", "pct": "%", "cc": "ml", "cm3": "ml", "cm²": "cm2", "mm²": "mm2", "mm[hg]": "mmhg"}
_UNIT_SUFFIX = re.compile(r"(.+?)[\s_(\[]+(mm2?|cm2?|ml|ms|mmhg|kg|%|percent|pct)[)\]]?", re.IGNORECASE)


@dataclass(frozen=True)
class Quantity:
    """A clinical quantity with its units and ranges, which cover patients of any age.

    Attributes:
        name: as in `medvid.measuring.vocabulary`.
        sizes: the units that it is given in, each with its conversion factor to `unit`.
        possible: no value lies outside these limits, or on them. Such a value is an error, or a code for "unknown".
        plausible: the lowest and highest value to expect, of children and of the very ill too.
    """

    name: str
    sizes: Mapping[str, float]
    possible: tuple[float, float]
    plausible: tuple[float, float]

    @property
    def unit(self) -> str:
        """The unit of both ranges: ``%``, ``ml`` or ``cm``."""
        return next(unit for unit, size in self.sizes.items() if size == 1)

    def is_possible(self, value: float, unit: str = "") -> bool:
        """Whether a value, in one of `sizes` or else in `unit`, can occur at all."""
        return self.possible[0] < value * self.sizes[unit or self.unit] < self.possible[1]

    def is_plausible(self, value: float, unit: str = "") -> bool:
        """Whether a value, in one of `sizes` or else in `unit`, is to be expected in a patient."""
        return self.plausible[0] <= value * self.sizes[unit or self.unit] <= self.plausible[1]


QUANTITIES = {
    definition.name: definition
    for definition in (
        Quantity("ejection_fraction", RATIO_UNITS, (0, 100), (5, 95)),
        Quantity("edv", VOLUME_UNITS, (0, 1500), (2, 1000)),
        Quantity("esv", VOLUME_UNITS, (0, 1400), (1, 900)),
        Quantity("la_volume", VOLUME_UNITS, (0, 4000), (1, 800)),
        Quantity("lvidd", LENGTH_UNITS, (0, 15), (1, 10)),
        Quantity("lvids", LENGTH_UNITS, (0, 14), (0.8, 9)),
        Quantity("ivsd", LENGTH_UNITS, (0, 7), (0.2, 4)),
        Quantity("lvpwd", LENGTH_UNITS, (0, 7), (0.2, 3)),
    )
}
_BY_NAME = {fold_name(name): definition for name, definition in QUANTITIES.items()}


def normalise_unit(unit: str) -> str:
    """Return the usual spelling of a unit."""
    return _UNIT_SPELLINGS.get(unit.strip().lower(), unit.strip().lower())


def split_unit(name: str) -> tuple[str, str]:
    """Return ``lvidd`` and ``mm`` for ``lvidd_mm`` or ``lvidd (mm)``; the unit is empty if the name holds none."""
    match = _UNIT_SUFFIX.fullmatch(name)
    return (match[1], normalise_unit(match[2])) if match else (name, "")


@functools.cache
def find_quantity(name: str) -> Quantity | None:
    """Return the quantity that a column or an output is named after, as in ``LVEF`` or ``EDV (mL)``; else None.

    A name with a unit of another kind, such as ``ef_ms``, means something else.
    """
    base_name, unit = split_unit(name.strip())
    entry = find_term(base_name, "number")
    definition = _BY_NAME.get(fold_name(entry.name if entry else base_name))
    return definition if definition and (not unit or unit in definition.sizes) else None
