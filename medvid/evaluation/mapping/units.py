"""Convert the data's numbers to the model's unit.

A unit comes from a rule, from a column of the data, from the end of the number's name (``lvidd_mm``), or from the range
of a well-known number, in this order. The model's range is the mean of its training cases.

For example, a model with a mean ejection fraction of 55 predicts percent. If the data hold 0.35 and 0.6, they are
plausible only as fractions, so each is multiplied by 100. If the values fit several units, the user must name one.

Throughout, the unit "" means that the unit is unknown. ``format_rule`` turns a rule such as ``data/lvidd@mm`` into the
``evaluate.map`` setting that an error message suggests.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.formatting import counted
from medvid.measuring.quantities import (
    LENGTH_UNITS,
    RATIO_UNITS,
    VOLUME_UNITS,
    find_quantity,
    normalise_unit,
    split_unit,
)
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError

_UNIT_FAMILIES = (
    LENGTH_UNITS,
    VOLUME_UNITS,
    RATIO_UNITS,
    {"mm2": 0.01, "cm2": 1.0},
    {"cm/s": 1.0, "m/s": 100.0},
    {"ms": 1.0, "s": 1000.0},
    {"g": 1.0, "kg": 1000.0},
    {"mmhg": 1.0, "kpa": 7.50062},
)
"""Families of units that convert into one another, each with its relative size."""
_OUTLIER_FRACTION = 0.05
"""If at most this fraction of the values is plausible in some unit, they count as outliers, not as that unit."""
_MAX_MEAN_RATIO = 5
"""If the means of model and data differ by this factor or more, a note suggests that their units differ."""


def read_unit(case: Case, name: str, is_only_number: bool) -> str:
    """Return a number's unit from the column ``<name>_unit`` or, for the data's only number, ``unit``; or nothing."""
    own_unit = normalise_unit(case.metadata.get(f"{name}_unit".lower(), ""))
    if own_unit:
        return own_unit
    general_unit = normalise_unit(case.metadata.get("unit", ""))
    is_known_unit = any(general_unit in sizes for sizes in _UNIT_FAMILIES)  # "unit" may also mean a hospital ward
    return general_unit if is_only_number and is_known_unit else ""


class UnitConversion(NamedTuple):
    """The factors that convert the data to the model's unit, and notes for the user. Other cases have the factor 1."""

    factor_by_case: dict[str, float]
    notes: list[str]


@dataclass(frozen=True)
class NumberValues:
    """The values of one numeric target, in the model or in the data.

    Attributes:
        side: ``model`` or ``data``.
        name: the target's name on that side.
        value_and_unit_by_case: the unit is "" unless it is stated. A model has one entry, its training mean.
    """

    side: str
    name: str
    value_and_unit_by_case: Mapping[str, tuple[float, str]]

    @property
    def unit_in_name(self) -> str:
        """The unit at the end of the name, such as ``mm`` for ``lvidd_mm``."""
        _, unit = split_unit(self.name)
        return unit

    @property
    def has_explicit_units(self) -> bool:
        """Whether the name ends in a unit, or each value has one, so that none is inferred from the range."""
        return bool(self.unit_in_name) or all(unit for _, unit in self.value_and_unit_by_case.values())

    def infer_units(self, names: Sequence[str], format_rule: Callable[[str], str]) -> dict[str, str]:
        """Return the unit of each value; "" where it cannot be inferred. ``names`` are the target's on both sides."""
        unitless_values = np.array([value for value, unit in self.value_and_unit_by_case.values() if not unit])
        candidate_units = [self.unit_in_name] if self.unit_in_name else _find_plausible_units(names, unitless_values)
        if len(candidate_units) > 1:
            advice = f"Add a column {self.name}_unit, or name" if self.side == "data" else "Name"
            raise ConfigError(
                f"The {self.side}'s {self.name} has no unit, and its values "
                f"({unitless_values.min():g} to {unitless_values.max():g}) fit "
                f"{' and '.join(candidate_units)}. {advice} the unit: "
                f"{format_rule(f'{self.side}/{self.name}@{candidate_units[0]}')}"
            )
        inferred_unit = candidate_units[0] if candidate_units else ""
        return {case_id: unit or inferred_unit for case_id, (_, unit) in self.value_and_unit_by_case.items()}


def _find_plausible_units(names: Sequence[str], values: np.ndarray) -> list[str]:
    """Return the units in which all values are plausible; if there is none, those in which many are."""
    quantities = (find_quantity(split_unit(name)[0]) for name in names)  # well-known numbers, such as the EF
    quantity = next((quantity for quantity in quantities if quantity), None)
    if quantity is None or not len(values):
        return []
    low, high = quantity.plausible  # in the unit of size 1
    plausible_fractions = {
        unit: np.mean((low <= values * size) & (values * size <= high)) for unit, size in quantity.sizes.items()
    }
    if fully_plausible := [unit for unit, fraction in plausible_fractions.items() if fraction == 1]:
        return fully_plausible
    return [unit for unit, fraction in plausible_fractions.items() if fraction > _OUTLIER_FRACTION]


def infer_unit_from_range(name: str, value: float) -> tuple[str, float]:
    """Return the only unit in which a well-known number is plausible, and its size in cm, ml or %; else ``"", 1``."""
    candidate_units = _find_plausible_units([name], np.array([value]))
    if len(candidate_units) != 1:
        return "", 1.0
    return candidate_units[0], (LENGTH_UNITS | VOLUME_UNITS | RATIO_UNITS)[candidate_units[0]]


def find_unit_conversion(model: NumberValues, data: NumberValues, format_rule: Callable[[str], str]) -> UnitConversion:
    """Find how to convert the true values (``data``) to the unit of the predicted number (``model``).

    Nothing is converted unless the units of both sides are known.

    Raises:
        ConfigError: a unit is ambiguous, or cannot be converted.
    """
    names = (model.name, data.name)
    (model_unit,) = model.infer_units(names, format_rule).values()
    unit_by_case = data.infer_units(names, format_rule)
    data_units = sorted({unit for unit in unit_by_case.values() if unit})
    if not data_units:
        return UnitConversion({}, _describe_unit_assumptions(model, data, assumed_unit=model_unit))
    if not model_unit:
        if len(data_units) > 1:
            raise ConfigError(
                f"The data give {data.name} in {' and '.join(data_units)}, and the model's unit is unknown. Name it: "
                f"{format_rule(f'model/{model.name}@{data_units[0]}')}"
            )
        return UnitConversion({}, _describe_unit_assumptions(model, data, assumed_unit=data_units[0]))

    units_to_convert = [unit for unit in data_units if unit != model_unit]
    unitless_ids = [case_id for case_id, unit in unit_by_case.items() if not unit]
    if units_to_convert and unitless_ids:
        raise ConfigError(
            f"Case {unitless_ids[0]!r} has no unit for {data.name}, while others have {units_to_convert[0]}. "
            "Fill it in."
        )
    factor_by_unit = {unit: _find_factor(unit, model_unit, data.name, format_rule) for unit in units_to_convert}
    factor_by_case = {case_id: factor_by_unit[unit] for case_id, unit in unit_by_case.items() if unit in factor_by_unit}

    case_counts = Counter(unit_by_case.values())
    inference_note = _describe_inferred_units(model, data)
    notes = [
        f"In {counted(case_counts[unit], 'case')}, {data.name} is converted from {unit} to {model_unit}"
        f"{inference_note}."
        for unit in units_to_convert
    ]
    return UnitConversion(factor_by_case, notes)


def _find_factor(data_unit: str, model_unit: str, data_name: str, format_rule: Callable[[str], str]) -> float:
    """Return the factor from the data's unit to the model's. Raises a `ConfigError` unless they are of one family."""
    sizes = next((sizes for sizes in _UNIT_FAMILIES if model_unit in sizes), {})
    if data_unit not in sizes:
        raise ConfigError(
            f"The data's {data_name} cannot be converted from {data_unit} to the model's {model_unit}. "
            f"Convert it in the data or, if these are the same, say so: {format_rule(f'data/{data_name}@{model_unit}')}"
        )
    return sizes[data_unit] / sizes[model_unit]


def _describe_inferred_units(model: NumberValues, data: NumberValues) -> str:
    """Return a clause to append to a note for each side that does not state its unit."""
    return "".join(
        f"; the {values.side}'s unit was inferred from the range of values"
        for values in (model, data)
        if not values.has_explicit_units
    )


def _describe_unit_assumptions(model: NumberValues, data: NumberValues, assumed_unit: str) -> list[str]:
    """Return a note that nothing is converted, if the means differ fivefold or only one side has a unit."""
    ((training_mean, _),) = model.value_and_unit_by_case.values()
    values = [value for value, _ in data.value_and_unit_by_case.values()]
    if not values:
        return []
    advice = f"name the units with the rules model/{model.name}@UNIT and data/{data.name}@UNIT"
    if training_mean > 0 and min(values) > 0:
        data_mean = np.mean(values)
        are_means_similar = 1 / _MAX_MEAN_RATIO < data_mean / training_mean < _MAX_MEAN_RATIO
        if not are_means_similar:
            return [
                f"The value {data.name} averages {data_mean:.3g} here, but {training_mean:.3g} in training; "
                f"to convert it, {advice}."
            ]
    if assumed_unit:
        return [f"The value {data.name} is taken to be in {assumed_unit} on both sides; if not, {advice}."]
    return []
