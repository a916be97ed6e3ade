"""An ensemble that averages the predictions of several models, such as the folds of a cross-validation.

An `Ensemble` has no ``forward``: the pipeline runs each *member* (`list_members`), and averages their results. Like
every model, it has a `ModelInfo` in its attribute ``medvid``. That is the first member's, with the thresholds and class
weights averaged over all members.
"""

import copy
import dataclasses
from collections.abc import Mapping, Sequence
from statistics import fmean, geometric_mean, mean

import torch
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.models.build import get_model_info, set_model_info
from medvid_core.models.info import TRAINING_FIELDS, ModelInfo
from medvid_core.tasks.scored_case import LOCATION_SUFFIX


class Ensemble(nn.ModuleList):
    """Models that predict the same things from the same clips.

    `medvid.prediction.pipeline` runs them one after the other over the windows of a case and takes the mean of their
    probabilities, numbers or scores.

    Args:
        models: networks that were built or loaded by medvid.
        names: how error messages refer to them, such as by their runs.

    Raises:
        CheckpointError: they differ in their outputs, clip settings or initial weights.
    """

    medvid: ModelInfo

    def __init__(self, models: Sequence[nn.Module], names: Sequence[object] = ()) -> None:
        super().__init__(models)
        infos = [get_model_info(model) for model in models]
        set_model_info(self, _merge_infos(infos))
        _require_matching_members(self.medvid, infos, names)

    def __copy__(self) -> Ensemble:
        """Return an ensemble that shares the weights, but whose `ModelInfo` can be replaced independently."""
        other = Ensemble([copy.copy(model) for model in self])
        set_model_info(other, self.medvid)
        other.training = self.training
        return other

    def notes(self) -> list[str]:
        """Return a note if the members have decision thresholds, but the ensemble has none."""
        # The ensemble has a calibration, and so thresholds, only if it is the same in all members.
        has_member_thresholds = any(fit.thresholds for model in self for fit in get_model_info(model).calibration)
        if self.medvid.calibration or not has_member_thresholds:
            return []
        return ["Each model has its own thresholds, which do not hold for their mean: for decisions, name one run."]


def _require_matching_members(merged: ModelInfo, infos: Sequence[ModelInfo], names: Sequence[object]) -> None:
    """Raise `CheckpointError` for the first member that differs from the ensemble in a way that forbids averaging."""
    expected = _list_required_matches(merged, merged.weights)
    for index, info in enumerate(infos):
        for key, value in _list_required_matches(info, merged.weights).items():
            if value != expected[key]:
                subject = f"{names[0]} and {names[index]}" if names else "These models"
                raise CheckpointError(
                    f"{subject} cannot be averaged: they differ in {key} ({expected[key]} and {value}). Name only "
                    "runs that agree in this."
                )


def _merge_infos(infos: Sequence[ModelInfo]) -> ModelInfo:
    """Return the `ModelInfo` of an ensemble. If the members' calibrations differ, each member applies its own."""
    first = infos[0]
    alarms = {name: _average_alarms([info.alarms.get(name, {}) for info in infos]) for name in first.alarms}
    # A member may not name its initial weights, or may lack the statistics of its training videos. These are taken
    # from the first member that has them.
    initial_weights: dict[str, str] = {}
    for info in infos:
        initial_weights = _fill_missing_entries(initial_weights, info.weights)
    ood_statistics = next((info.pictures for info in infos if info.pictures), first.pictures)
    normalisation_statistics = next((info.form for info in infos if info.form), first.form)
    # ``depends_on_position`` is None if it was not checked, which the first member's value preserves.
    depends_on_position = any(info.depends_on_position for info in infos) or first.depends_on_position
    has_same_calibrations = all(info.calibration == first.calibration for info in infos)
    return dataclasses.replace(
        first,
        weights=initial_weights,
        synthetic=any(info.synthetic for info in infos),
        pictures=ood_statistics,
        form=normalisation_statistics,
        depends_on_position=depends_on_position,
        calibration=first.calibration if has_same_calibrations else (),
        alarms={name: rule for name, rule in alarms.items() if rule},
        alarm_curves={},
        lesions=_average_lesions([info.lesions for info in infos]),
        class_weights=_average_class_weights([info.class_weights for info in infos]),
    )


def _average_alarms(rules: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the ensemble's alarm rule for one output; empty unless every member has one.

    The mean score exceeds the mean threshold only if some member exceeds its threshold, so the sum of the members'
    false alarm rates is an upper bound.
    """
    if not all("threshold" in rule for rule in rules):
        return {}
    return {
        "threshold": fmean(rule["threshold"] for rule in rules),
        "patients": fmean(rule["patients"] for rule in rules),
        "false_alarms_per_hour": sum(rule["false_alarms_per_hour"] for rule in rules),
        "is_armed": all(rule.get("is_armed", True) for rule in rules),
    }


def _average_lesions(fits: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the ensemble's `ModelInfo.lesions`: the means of the members' thresholds and levels.

    If each member's probability passes its own threshold, their mean probability passes the mean threshold.
    """
    keys = dict.fromkeys(key for fit in fits for key in fit)
    values_by_key = {key: [fit.get(key, 0.0) for fit in fits] for key in keys}
    return {key: max(values) if key == "had_empty_frames" else mean(values) for key, values in values_by_key.items()}


def _average_class_weights(fits: Sequence[Mapping[str, tuple[float, ...]]]) -> dict[str, tuple[float, ...]]:
    """Return `ModelInfo.class_weights` as the geometric mean over the members. Missing weights count as 1."""
    neutral_weights = {name: (1.0,) * len(weights) for fit in fits for name, weights in fit.items()}
    averaged = {}
    for name, ones in neutral_weights.items():
        weights_by_member = [fit.get(name, ones) for fit in fits]
        weights_by_class = zip(*weights_by_member, strict=False)
        averaged[name] = tuple(map(geometric_mean, weights_by_class))
    return averaged


def _fill_missing_entries(entries: Mapping[str, str], others: Mapping[str, str]) -> dict[str, str]:
    """Return entries, with those that are missing or empty taken from others."""
    return {key: entries.get(key) or others.get(key, "") for key in (*entries, *others)}


def _list_required_matches(info: ModelInfo, known_weights: Mapping[str, str]) -> dict[str, object]:
    """Return what models must share to be averaged: what they predict, how clips are read, and initial weights."""
    may_differ = (
        "name",
        "version",
        "config",
        "added_settings",
        "fps",
        "outputs",
        "calibration",
        "shrinkage",
        *TRAINING_FIELDS,
    )
    fields = {
        field.name: getattr(info, field.name) for field in dataclasses.fields(info) if field.name not in may_differ
    }
    # Three fields are compared only in part: weights that an older file does not name count as the known ones, each
    # member may have its own fitted pooling, and unset preprocessing settings are ignored, as older files lack them.
    fields["weights"] = _fill_missing_entries(info.weights, known_weights)
    fields["pooling"] = {**info.pooling, "fitted": ""}
    fields["preprocess"] = {name: value for name, value in info.preprocess.items() if value}
    return {**fields, "outputs": [(output.name, output.task, output.classes) for output in info.outputs]}


def list_members(model: nn.Module) -> list[nn.Module]:
    """Return the models that an ensemble averages, or else the one model."""
    return list(model) if isinstance(model, Ensemble) else [model]


def average_predictions(predictions: Sequence[dict[str, Tensor]]) -> dict[str, Tensor]:
    """Return the mean of the members' predictions. Anomaly positions cannot be averaged: the first member's stay."""
    if len(predictions) == 1:
        return predictions[0]
    first = predictions[0]
    # Some members may be calibrated and others not. Only the calibrated ones have entries ``NAME:uncalibrated``.
    common_names = [name for name in first if all(name in member for member in predictions)]
    means = {name: torch.stack([member[name] for member in predictions]).mean(0) for name in common_names}
    return means | {name: first[name] for name in common_names if name.endswith(LOCATION_SUFFIX)}
