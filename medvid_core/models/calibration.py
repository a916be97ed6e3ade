"""The calibration of a model's probabilities, as `ModelInfo` stores it. The field names are the keys in the file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Calibration:
    """The calibration of an output's K probabilities, applied after pooling: ``activate(slope * logits + intercept)``.

    Attributes:
        output: the name of the output.
        slope: the factors on the logits, [K]; 1 / T for temperature scaling with a temperature T.
        intercept: the offsets of the logits, [K].
        prior: the prevalences that the calibrated probabilities assume, [K].
        cases: a description of the cases on which it was fitted.
        answers: text that says whether these predictions were for videos or for studies.
        unfitted: the labels for which these cases allowed no fit.
        thresholds: by label and decision rule, the calibrated probability from which a case counts as positive.
    """

    output: str
    slope: tuple[float, ...]
    intercept: tuple[float, ...]
    prior: tuple[float, ...]
    cases: str
    answers: str
    unfitted: tuple[str, ...] = ()
    thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    def apply(self, output: OutputSpec, probabilities: Tensor) -> Tensor:
        """Return the corrected probabilities [...,K] of its output, float64."""
        logits = task_of(output).logits(probabilities.double())
        return task_of(output).activate(logits * logits.new_tensor(self.slope) + logits.new_tensor(self.intercept))

    def is_valid_for(self, output: OutputSpec) -> bool:
        """Return whether it belongs to this output, and has finite values of the right length and range."""
        num_labels = len(task_of(output).labels(output))
        vectors = (self.slope, self.intercept, self.prior)
        has_valid_vectors = all(len(vector) == num_labels and np.isfinite(vector).all() for vector in vectors)
        has_valid_thresholds = all(0 <= value <= 1 for rules in self.thresholds.values() for value in rules.values())
        return self.output == output.name and has_valid_vectors and has_valid_thresholds
