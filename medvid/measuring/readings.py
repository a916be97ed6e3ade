"""Check clinical values against the ranges of `QUANTITIES`, and withhold those that cannot be right.

A wrong number is worse than none, so each value comes as a `Reading`: a number with its unit, or the reason why there
is none. A value is *possible* if it can occur at all, and *plausible* if it is to be expected in a patient. EDV and ESV
are the left ventricle's volumes at end diastole and end systole, and EF is its ejection fraction.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from medvid.measuring.quantities import QUANTITIES, Quantity, find_quantity, split_unit
from medvid.measuring.reasons import Reason
from medvid.measuring.ventricle import (
    compute_ejection_fraction,
    compute_volume_ml,
)
from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec

UNUSUAL_EF_WARNING = (
    "Few hearts have such an ejection fraction, and a wrong outline can give it too. Check both outlines."
)


@dataclass(frozen=True)
class Reading:
    """A measured value with its unit. If it is withheld, ``reason`` explains why, and the value is NaN."""

    value: float = math.nan
    unit: str = ""
    reason: str = ""


class VentricularFunction(NamedTuple):
    """The ejection fraction of a left ventricle, and its volumes at end diastole and end systole."""

    ef: Reading
    edv: Reading
    esv: Reading

    @property
    def caution(self) -> str:
        """A warning if the ejection fraction is unusual; else empty."""
        is_unusual = not self.ef.reason and not QUANTITIES["ejection_fraction"].is_plausible(self.ef.value)
        return UNUSUAL_EF_WARNING if is_unusual else ""


def validate_value(name: str, value: float, unit: str = "") -> Reading:
    """Return a reading of one of `QUANTITIES`, withheld unless it is plausible. ``unit`` defaults to the quantity's."""
    definition = QUANTITIES[name]
    if definition.is_plausible(value, unit):
        return Reading(value, unit or definition.unit)
    return Reading(reason=Reason.IMPLAUSIBLE if definition.is_possible(value, unit) else Reason.IMPOSSIBLE)


def withhold_function(reason: str) -> VentricularFunction:
    """Return a result in which all three values are withheld for one reason."""
    withheld = Reading(reason=reason)
    return VentricularFunction(ef=withheld, edv=withheld, esv=withheld)


def validate_volumes(edv: float, esv: float, in_ml: bool) -> VentricularFunction:
    """Check two volumes. Without a possible ejection fraction all is withheld; without a scale, only the volumes.

    The scale is rejected if it gives an end-diastolic volume that no human heart has.
    """
    ef = Reading(compute_ejection_fraction(edv, esv) if edv > 0 else math.nan, "%")
    if not QUANTITIES["ejection_fraction"].is_possible(ef.value):
        return withhold_function(Reason.IMPOSSIBLE)
    reason = validate_value("edv", edv).reason if in_ml else Reason.NO_SCALE
    if reason:
        return withhold_function(reason)._replace(ef=ef)
    return VentricularFunction(ef, Reading(edv, "ml"), Reading(esv, "ml"))


def validate_discs(first_view: Floats, second_view: Floats, in_mm: bool) -> VentricularFunction:
    """Check the volumes from two views' discs [2,DISCS+1] at end diastole and systole. For one plane, pass it twice."""
    edv = compute_volume_ml(first_view[0], second_view[0])
    esv = compute_volume_ml(first_view[1], second_view[1])
    return validate_volumes(edv, esv, in_ml=in_mm)


def validate_predicted_number(output: OutputSpec, index: int, value: float) -> Reading:
    """Check the number ``output.classes[index]``, which a model predicts directly. Unknown quantities pass unchanged.

    A model records no units, so the value is checked in each unit that it may have. The reading states a unit only if
    there is just one.
    """
    name = output.classes[index]
    definition = find_quantity(name) or (find_quantity(output.name) if len(output.classes) == 1 else None)
    if not math.isfinite(value):
        return Reading(reason=Reason.NO_ANSWER)
    if definition is None:
        return Reading(value)
    readings = [validate_value(definition.name, value, unit) for unit in _list_likely_units(definition, output, index)]
    if len(readings) == 1:
        return readings[0]
    # The unit is ambiguous or unknown. The value is withheld only if it fails in each unit that it might have.
    fails_in_every_unit = bool(readings) and all(reading.reason for reading in readings)
    return readings[0] if fails_in_every_unit else Reading(value)


def _list_likely_units(definition: Quantity, output: OutputSpec, index: int) -> list[str]:
    """Return the unit in a number's name, as in ``edv_ml``; else those in which its training mean is plausible."""
    known_units = list(definition.sizes)
    _, stated_unit = split_unit(output.classes[index].strip())
    if stated_unit in known_units:
        return [stated_unit]
    training_means = output.center
    if not training_means:
        return known_units
    return [unit for unit in known_units if definition.is_plausible(training_means[index], unit)]
