"""Several models, such as those of a cross-validation's folds, as one: their predictions are averaged."""

import copy
import dataclasses
import functools
from collections.abc import Mapping, Sequence
from statistics import fmean, geometric_mean, mean

import torch
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.models.build import describe
from medvid_core.models.info import OF_TRAINING, ModelInfo
from medvid_core.tasks.scored_case import PLACE


class Ensemble(nn.ModuleList):
    """Models that predict the same things from the same clips.

    `medvid.prediction.pipeline` runs them one after the other over the windows of a case and takes the mean of their
    probabilities, numbers or scores.

    Args:
        models: made by medvid.
        names: what an error calls them, such as their runs.

    Raises:
        CheckpointError: they do not fit together.
    """

    def __init__(self, models: Sequence[nn.Module], names: Sequence[object] = ()) -> None:
        super().__init__(models)
        infos = [describe(model) for model in models]
        self.medvid = _merge_descriptions(infos)
        shared = _list_shared(self.medvid, self.medvid.weights)
        for index, info in enumerate(infos):
            for key, own in _list_shared(info, self.medvid.weights).items():
                if own != shared[key]:
                    subject = f"{names[0]} and {names[index]}" if names else "These models"
                    raise CheckpointError(
                        f"{subject} cannot be averaged: they differ in {key} ({shared[key]} and {own}). Name only "
                        "runs that agree in this."
                    )

    def __copy__(self) -> Ensemble:
        """Return an ensemble with the same weights, whose descriptions can be changed without changing these."""
        other = Ensemble([copy.copy(model) for model in self])
        other.medvid, other.training = self.medvid, self.training
        return other

    def notes(self) -> list[str]:
        """Say so if the models have thresholds, but their mean has none."""
        if self.medvid.calibration or not any(fit.thresholds for model in self for fit in describe(model).calibration):
            return []
        return ["each model has its own thresholds, which do not hold for their mean: for decisions, name one run"]


def _merge_descriptions(infos: Sequence[ModelInfo]) -> ModelInfo:
    """Return the description of the mean of some models. If their calibrations differ, each applies its own."""
    first = infos[0]
    alarms = {name: _average_alarms([each.alarms.get(name, {}) for each in infos]) for name in first.alarms}
    return dataclasses.replace(
        first,
        weights=functools.reduce(_fill_gaps, (each.weights for each in infos), {}),  # older files may not name them
        synthetic=any(each.synthetic for each in infos),
        pictures=next((each.pictures for each in infos if each.pictures), first.pictures),
        form=next((each.form for each in infos if each.form), first.form),
        depends_on_position=any(each.depends_on_position for each in infos) or first.depends_on_position,
        calibration=first.calibration if all(each.calibration == first.calibration for each in infos) else (),
        alarms={name: rule for name, rule in alarms.items() if rule},
        alarm_curves={},
        lesions=_average_lesions([each.lesions for each in infos]),
        class_weights=_average_class_weights([each.class_weights for each in infos]),
    )


def _average_alarms(rules: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return an output's rule, if all have one. The mean score passes it only if some model's passes its own."""
    if not all("threshold" in rule for rule in rules):
        return {}
    return {key: fmean(rule[key] for rule in rules) for key in ("threshold", "patients")} | {
        "false_alarms_per_hour": sum(rule["false_alarms_per_hour"] for rule in rules),
        "is_armed": all(rule.get("is_armed", True) for rule in rules),
    }


def _average_lesions(fits: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return `ModelInfo.lesions`. If each model's probability passes its own threshold, their mean passes the mean."""
    values = {key: [fit.get(key, 0.0) for fit in fits] for each in fits for key in each}
    return {key: max(own) if key == "had_empty_frames" else mean(own) for key, own in values.items()}


def _average_class_weights(fits: Sequence[Mapping[str, tuple[float, ...]]]) -> dict[str, tuple[float, ...]]:
    """Return `ModelInfo.class_weights`. Each fold has its own, and a model without any has weights of 1."""
    ones = {name: (1.0,) * len(weights) for fit in fits for name, weights in fit.items()}
    return {
        name: tuple(map(geometric_mean, zip(*(fit.get(name, ones[name]) for fit in fits), strict=False)))
        for name in ones
    }


def _fill_gaps(entries: Mapping[str, str], others: Mapping[str, str]) -> dict[str, str]:
    """Return entries, with those that are missing or empty taken from others."""
    return {key: entries.get(key) or others.get(key, "") for key in (*entries, *others)}


def _list_shared(info: ModelInfo, known_weights: Mapping[str, str]) -> dict[str, object]:
    """Return what models must share to be averaged: what they predict, how clips are read, and initial weights."""
    own = ("name", "version", "config", "added_settings", "fps", "outputs", "calibration", "shrinkage", *OF_TRAINING)
    clip = {item.name: getattr(info, item.name) for item in dataclasses.fields(info) if item.name not in own}
    clip["weights"] = _fill_gaps(info.weights, known_weights)
    clip["pooling"] = {**info.pooling, "fitted": ""}
    clip["preprocess"] = {name: value for name, value in info.preprocess.items() if value}  # older files lack new keys
    return {**clip, "outputs": [(output.name, output.task, output.classes) for output in info.outputs]}


def list_members(model: nn.Module) -> list[nn.Module]:
    """Return the models that an ensemble averages, or else the one model."""
    return list(model) if isinstance(model, Ensemble) else [model]


def average_answers(answers: Sequence[dict[str, Tensor]]) -> dict[str, Tensor]:
    """Return the mean of the answers of an ensemble's models."""
    if len(answers) == 1:
        return answers[0]
    shared = [name for name in answers[0] if all(name in each for each in answers)]  # some may lack a calibration
    means = {name: torch.stack([each[name] for each in answers]).mean(0) for name in shared}
    return means | {name: answers[0][name] for name in shared if name.endswith(PLACE)}  # nothing lies between places
