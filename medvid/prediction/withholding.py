"""Withhold values that are known to be wrong: they become NaN, with a reason, before anything is shown or written.

A `Withheld` maps the name of each such value to a reason, which is a phrase that continues "… is withheld, because".
There are three sources:

- `Withheld.for_model`: outputs that are the same for every video, because the model has learnt nothing about them.
- `Withheld.for_video`: numbers of an unreliable video, impossible numbers, and forecasts that repeat the last value.
- `medvid.prediction.agreement.find_biases`: measurements in masks that were clearly biased on held-out patients.

`Withheld.erase_predictions` applies the first two to a network's outputs, and `Withheld.erase_values` the third.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
from torch import nn

from medvid.measuring.reasons import IMPLAUSIBLE, Reason
from medvid.prediction.ensemble import list_members
from medvid_core.arrays import Floats
from medvid_core.inference.running import INTERVAL_SUFFIX
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.measurements import Measurements
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_column_suffixes, task_of
from medvid_core.tasks.scored_case import WEIGHTED_SUFFIX, ScoredCase

_TRAINING_MEAN = "the network has proved no gain, and every video would get the training mean"
_PRIOR = "the model has learnt nothing about it, and every video would get the same prediction"
_LAST_VALUE = "the forecast would only repeat the last measurement"


class Withheld(dict[str, str]):
    """The reason for each withheld value, by the name of a predicted value or the column of a measurement."""

    @classmethod
    def for_model(cls, model: nn.Module) -> Withheld:
        """Find the predictions that are constant for all videos. In an ensemble, they must be in every member."""
        first, *others = (_find_constant_outputs(get_model_info(member)) for member in list_members(model))
        return cls({name: reason for name, reason in first.items() if all(name in other for other in others)})

    @classmethod
    def for_video(cls, scored: ScoredCase, outputs: Sequence[OutputSpec], unreliable_reason: str) -> Withheld:
        """Find the numeric predictions to withhold for one video. A non-empty ``unreliable_reason`` withholds all."""
        reasons = cls()
        for output in outputs:
            task = task_of(output)
            if task.belongs_to != "clip" or not task.numeric:
                continue
            columns = make_case_columns(scored, [output])
            for name in list_column_suffixes(output):
                value = columns.get(f"predicted/{name}", math.nan)
                if unreliable_reason:
                    reasons[name] = unreliable_reason
                elif math.isclose(value, columns.get(f"last/{name}", math.nan), rel_tol=1e-6):
                    reasons[name] = _LAST_VALUE
                elif columns.get(IMPLAUSIBLE + name) == Reason.IMPOSSIBLE:
                    reasons[name] = Reason.IMPOSSIBLE.value
        return reasons

    @staticmethod
    def list_value_names(output: OutputSpec) -> list[str]:
        """Return the names under which an output is withheld: one for each number or label, and one for all classes."""
        return list_column_suffixes(output) if task_of(output).several else [output.name]

    def select(self, output: OutputSpec) -> Withheld:
        """Return the reasons that concern one output."""
        return Withheld({name: self[name] for name in self.list_value_names(output) if name in self})

    def covers(self, output: OutputSpec) -> bool:
        """Return whether all values of an output are withheld."""
        return all(name in self for name in self.list_value_names(output))

    def describe(self) -> list[str]:
        """Return a sentence for each withheld value."""
        return [f"{name} is withheld, because {reason}." for name, reason in self.items()]

    def erase_predictions(self, scored: ScoredCase, outputs: Sequence[OutputSpec]) -> ScoredCase:
        """Return a copy with NaN for the withheld predictions, their intervals, and their values per video."""
        if not self:
            return scored
        is_withheld = {output.name: [name in self for name in self.list_value_names(output)] for output in outputs}

        def erase(arrays: Mapping[str, Floats]) -> dict[str, Floats]:
            erased = {}
            for name, values in arrays.items():
                output = name.removesuffix(INTERVAL_SUFFIX).removesuffix(WEIGHTED_SUFFIX)
                erased[name] = np.where(is_withheld.get(output, False), math.nan, values)
            return erased

        return replace(
            scored,
            predicted=erase(scored.predicted),
            clips=erase(scored.clips),
            uncalibrated=erase(scored.uncalibrated),
        )

    def erase_values(self, measurements: Measurements) -> Measurements:
        """Return measurements without the withheld values, and without the findings and cells that repeat them."""
        to_withhold = [value for value in measurements.values if value.column in self and not value.withheld]
        if not to_withhold:
            return measurements
        values = [
            replace(value, value=math.nan, withheld=self[value.column], remark="", caution="", caveats=())
            if value in to_withhold
            else value
            for value in measurements.values
        ]
        events = [event.withhold(self) if hasattr(event, "withhold") else event for event in measurements.events]
        # A finding is a sentence. It is dropped if it contains the text of a withheld value.
        value_texts = [value.describe() for value in to_withhold if value.title]
        findings = [text for text in measurements.findings if not any(number in text for number in value_texts)]
        return Measurements(values, events, findings)


def _find_constant_outputs(info: ModelInfo) -> dict[str, str]:
    """Return the reason for each value that ignores the video: a class prior, or a number fully shrunk to the mean."""
    constants = dict.fromkeys(info.constants, _PRIOR)
    for output in info.outputs:
        # Shrinkage blends the network's number with the training mean, and ``shares`` is the network's weight in each.
        fit = info.shrinkage.get(output.name)
        if fit and "forecast" not in fit:
            network_weights = zip(list_column_suffixes(output), fit["shares"], strict=True)
            constants |= {name: _TRAINING_MEAN for name, weight in network_weights if not weight}
    return constants
