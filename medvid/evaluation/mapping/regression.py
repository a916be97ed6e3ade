"""Map the numbers that a model predicts to those of a data set, and convert the data's to the model's units.

For example, the model predicts ``ef`` in percent and ``lvidd`` in cm, and the data hold ``lvidd_mm`` and ``age``. Then
only ``lvidd`` is scored, against the data's ``lvidd_mm`` times 0.1.

In the terms of the base class, each number is a "class" of its output. A "common group" is a number that both sides
(`MODEL` and `DATA`) have. Numbers cannot be merged, so such a group has exactly one index on each side. A data index
counts through the numbers of all of the data's outputs.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from medvid.evaluation.mapping.pairs import OutputMapping
from medvid.evaluation.mapping.rules import DATA, MODEL
from medvid.evaluation.mapping.units import NumberValues, UnitConversion, find_unit_conversion, read_unit
from medvid.measuring.names import number_key
from medvid.measuring.quantities import normalise_unit
from medvid_core.data.cases import Case
from medvid_core.errors import join_truncated
from medvid_core.specs import OutputSpec


class NumberMapping(OutputMapping):
    """Regression. Each target is looked up among all numbers of the data, and converted to the model's unit."""

    can_merge = False

    def normalise_name(self, name: str) -> str:
        """Ignore a unit at the end of the name."""
        return number_key(name)

    def prepare(self) -> None:
        """Find the unit conversion of each common number."""
        super().prepare()
        self._output_by_data_index = [output for output in self.data_outputs for _ in output.classes]
        self._conversions = [
            self._find_conversion(group.model_indices[0], group.data_indices[0]) for group in self.common_groups
        ]

    def _find_conversion(self, model_index: int, data_index: int) -> UnitConversion:
        """Find how to convert a number of the data to the model's unit, from stated units and typical values."""
        model_values = self._describe_model_number(model_index)
        data_values = self._collect_data_values(data_index)
        return find_unit_conversion(model_values, data_values, self.rules.format_with_rule)

    def _describe_model_number(self, index: int) -> NumberValues:
        """Return the training mean of one of the model's numbers, with its unit if a rule states it."""
        name = self.names_by_side[MODEL][index]
        unit = normalise_unit(self.rules.find_rule(MODEL, self.model_output, name, unit=True).unit)
        training_mean = self.model_output.center[index] if self.model_output.center else math.nan
        return NumberValues(MODEL, name, {"": (training_mean, unit)})  # one value, which has no case id

    def _collect_data_values(self, index: int) -> NumberValues:
        """Return the known values of one of the data's numbers, each with the unit of a rule or of its case."""
        name = self.names_by_side[DATA][index]
        output = self._output_by_data_index[index]
        rule_unit = normalise_unit(self.rules.find_rule(DATA, output, name, unit=True).unit)
        is_only_number = len(self._output_by_data_index) == 1
        values_by_case = {}
        for case in self.cases:
            value = self.read_true_values(case)[index]
            if not math.isnan(value):
                values_by_case[case.case_id] = (value, rule_unit or read_unit(case, name, is_only_number))
        return NumberValues(DATA, name, values_by_case)

    @property
    def output(self) -> OutputSpec:
        """The numbers that both have, with the center and scale by which training normalised them."""
        output = self.model_output
        indices = [group.model_indices[0] for group in self.common_groups]
        center = tuple(output.center[index] for index in indices) if output.center else ()
        scale = tuple(output.scale[index] for index in indices) if output.scale else ()
        return replace(super().output, center=center, scale=scale)

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the numbers in the model's units, and those of earlier visits, which are the input of a forecast."""
        values = self.read_true_values(case)
        data_indices = [group.data_indices[0] for group in self.common_groups]
        factors = [conversion.factor_by_case.get(case.case_id, 1.0) for conversion in self._conversions]
        targets = tuple(values[index] * factor for index, factor in zip(data_indices, factors, strict=True))
        first_output = self._output_by_data_index[data_indices[0]]
        history = case.history.get(first_output.name)
        if history:  # the earlier values are those of the first number
            history = tuple((time, value * factors[0]) for time, value in history)
        return {"targets": None if np.isnan(targets).all() else targets, "history": history}

    def list_unmatched(self, side: str, dropped: bool = False) -> list[str]:
        """Return only the model's unmatched numbers, since other outputs may predict the data's."""
        return super().list_unmatched(side, dropped) if side == MODEL else []

    def describe_differences(self) -> Iterator[str]:
        """Yield names and units."""
        yield from self.describe_renamed()
        yield from (note for conversion in self._conversions for note in conversion.notes)
        unscored_names = [*self.list_unmatched(MODEL), *self.list_unmatched(MODEL, dropped=True)]
        if unscored_names:
            yield f"The data have no match for {join_truncated(unscored_names, 20)}. {self.model_only_note}"
        if any(map(self.is_approximate, self.common_groups)):
            yield "The result is the agreement with the data's method; the metric bland-altman gives bias and limits."

    def list_extra_metrics(self) -> Sequence[str]:
        """Return bias and limits of agreement, if the data may have measured by another method."""
        has_renamed_or_approximate_number = any(self.describe_renamed())
        return ("bland-altman",) if has_renamed_or_approximate_number else ()

    def record(self) -> dict[str, Any]:
        """Return the base class's record, with the unit conversions."""
        return {**super().record(), "units": [note for conversion in self._conversions for note in conversion.notes]}
