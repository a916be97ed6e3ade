"""Look up the calibration and the decision thresholds that were fitted for a probability on the validation cases.

They are stored for the model's own classes. An evaluation may score other classes: its class mapping can rename,
reorder or merge those of the model.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import torch

from medvid.evaluation.scored import Scored
from medvid.prediction.pooling.bags import is_distribution
from medvid_core.arrays import Floats
from medvid_core.models.build import get_model_info
from medvid_core.models.calibration import Calibration
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

NOT_CALIBRATED = "not calibrated"
"""The ``method`` of an output for which the model holds no calibration."""


@dataclass(frozen=True)
class ValidationFit:
    """What was fitted for a finding on the validation cases.

    Attributes:
        method: a description of the calibration.
        prior: the class prevalences [K] that the calibration assumes; None if the probability is not calibrated.
        thresholds: the decision thresholds, by the rule that chose them.
    """

    method: str
    prior: Floats | None = None
    thresholds: Mapping[str, float] = field(default_factory=dict)


def find_validation_fit(scored: Scored, output: OutputSpec, column: int) -> ValidationFit:
    """Return the fit for one of the scored probabilities of an output; ``column`` is its index among these."""
    info = get_model_info(scored.model)
    fit = next((fit for fit in info.calibration if fit.output == output.name), None)
    if fit is None:
        return ValidationFit(NOT_CALIBRATED)
    model_output = next(candidate for candidate in info.outputs if candidate.name == output.name)

    # Mapping the identity matrix shows which of the model's probabilities make up the scored one.
    contributions = _map_to_scored_classes(np.eye(len(fit.prior)), scored, output)  # [model's classes, scored classes]
    model_columns = np.flatnonzero(contributions[:, column]).tolist()
    is_merged = len(model_columns) > 1
    has_exclusive_classes = is_distribution(model_output)
    if is_merged and not has_exclusive_classes:
        return ValidationFit("not calibrated: it is the largest probability of several merged labels")

    model_column = model_columns[0]
    label = task_of(model_output).labels(model_output)[model_column]
    is_calibrated = label not in fit.unfitted
    prior = _map_to_scored_classes(np.array(fit.prior), scored, output) if is_calibrated else None
    method = describe_calibration(fit, model_output, model_column)
    if is_merged:
        return ValidationFit(f"{method}; merged classes have no threshold from validation", prior)
    return ValidationFit(method, prior, fit.thresholds.get(label, {}))


def _map_to_scored_classes(values: Floats, scored: Scored, output: OutputSpec) -> Floats:
    """Convert values along the last axis from the model's classes to the scored classes."""
    class_mapping = scored.scorer.class_mapping
    if class_mapping is None:
        return values
    return class_mapping.convert({output.name: torch.tensor(values)})[output.name].numpy()


def describe_calibration(fit: Calibration, output: OutputSpec, column: int) -> str:
    """Return a description of how one of an output's probabilities is calibrated."""
    label = task_of(output).labels(output)[column]
    if label in fit.unfitted:
        had_enough_cases = label in fit.thresholds
        if had_enough_cases:
            return "not calibrated: the model is flawless on the validation cases, or no better than chance"
        return "not calibrated: too few validation cases"
    is_multilabel = task_of(output).several
    if is_multilabel:
        return f"Platt scaling, a = {fit.intercept[column]:.3f}, b = {fit.slope[column]:.3f}"
    return f"temperature {1 / fit.slope[column]:.3f}"
