"""Apply the calibration that a model file holds. `medvid.fitting.calibration` fits it.

A case's probabilities pass through two corrections, each of which keeps its input under another name:

1. `add_calibrated` applies the fitted calibration, and keeps ``NAME:uncalibrated``.
2. `correct_for_class_weights` undoes the effect of a class-weighted loss, and keeps ``NAME:weighted``.

A `Decision` compares a final probability with a threshold that the command ``calibrate`` chose.
"""

import copy
import itertools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from medvid_core.models.build import update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.specs import PoolingSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import UNCALIBRATED_SUFFIX, WEIGHTED_SUFFIX


@dataclass(frozen=True, kw_only=True)
class Decision:
    """Whether a finding counts as present, at a threshold that was chosen on validation cases.

    Attributes:
        output: its name.
        label: a class (against all others), a label, or ``>grade``, as in the columns ``p/<output>/<label>``.
        rule: the criterion by which the threshold was chosen, such as ``sensitivity at least 0.95``.
        threshold: the calibrated probability at or above which the finding counts as present.
        probability: of this case, calibrated.
    """

    output: str
    label: str
    rule: str
    threshold: float
    probability: float

    @property
    def positive(self) -> bool:
        """Whether the finding counts as present."""
        return self.probability >= self.threshold

    @property
    def answer(self) -> str:
        """``positive`` or ``negative``."""
        return "positive" if self.positive else "negative"

    @property
    def columns(self) -> dict[str, Any]:
        """``decision/<output>/<label>/<rule>``, which is ``positive`` or ``negative``, and ``threshold/…``."""
        name = f"{self.output}/{self.label}/{self.rule}"
        return {f"decision/{name}": self.answer, f"threshold/{name}": self.threshold}

    @classmethod
    def all_for(cls, info: ModelInfo, predicted: Mapping[str, Any]) -> tuple[Decision, ...]:
        """Return the decisions at the thresholds that ``calibrate`` chose; none for a model without thresholds.

        Each finding has one decision per rule; the rule with the requested sensitivity comes first.

        Args:
            info: the model.
            predicted: by output, the calibrated probabilities [K] of a case, as in `ScoredCase.predicted`.
        """
        decisions = []
        for output in info.outputs:
            if output.name not in predicted:
                continue
            for label, rules in info.thresholds(output).items():
                label_index = task_of(output).labels(output).index(label)
                probability = float(predicted[output.name][label_index])
                if math.isnan(probability):
                    continue
                decisions += [
                    cls(output=output.name, label=label, rule=rule, threshold=threshold, probability=probability)
                    for rule, threshold in rules.items()
                ]
        return tuple(decisions)

    def __str__(self) -> str:
        return f"{self.label}: {self.answer} at the threshold {self.threshold:.3g} ({self.rule})"


def apply_calibration(info: ModelInfo, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the calibrated probabilities, float64 [...,K], of those predictions that have a `Calibration`."""
    outputs = {output.name: output for output in info.outputs}
    fits = [fit for fit in info.calibration if fit.output in predicted]
    return {fit.output: fit.apply(outputs[fit.output], predicted[fit.output]) for fit in fits}


def add_calibrated(info: ModelInfo | None, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return all predictions, calibrated as far as possible, and the replaced ones as ``NAME:uncalibrated``."""
    calibrated_values = apply_calibration(info, predicted) if info else {}
    return {**predicted, **calibrated_values} | {
        name + UNCALIBRATED_SUFFIX: predicted[name] for name in calibrated_values
    }


def correct_for_class_weights(info: ModelInfo, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Undo the prior shift of a class-weighted loss, by dividing the odds by `ModelInfo.class_weights`.

    The uncorrected probabilities are kept as ``NAME:weighted``. This step comes last, so that it changes no decision.
    """
    corrected = dict(predicted)
    # For a study, the entry with the suffix ``OF_CLIPS`` holds the predictions for its single videos.
    for output, suffix in itertools.product(info.outputs, ("", PoolingSpec.OF_CLIPS)):
        name = output.name + suffix
        weights = info.class_weights.get(output.name)
        if name in predicted and weights:
            corrected[output.name + WEIGHTED_SUFFIX + suffix] = predicted[name]
            logits = task_of(output).logits(predicted[name].double())
            corrected[name] = task_of(output).activate(logits - logits.new_tensor(weights).log())
    return corrected


def without_calibration(model: nn.Module) -> nn.Module:
    """Return the model without its calibration and its correction for class weights; the parameters are shared."""
    model_copy = copy.copy(model)
    update_model_info(model_copy, calibration=(), class_weights={})
    return model_copy
