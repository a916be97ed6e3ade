"""The models of a cross-validation's folds as one: their predictions are averaged."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from torch import nn

from medvid_core.errors import CheckpointError
from medvid_core.model_info import ModelInfo
from medvid_core.models import describe


class Ensemble(nn.ModuleList):
    """Models that predict the same things from the same clips.

    `medvid_core.engine.inference` runs them one after the other over the windows of a case and takes the mean of their
    probabilities, numbers or scores.

    Args:
        models: made by medvid.

    Raises:
        CheckpointError: they do not fit together.
    """

    def __init__(self, models: Sequence[nn.Module]) -> None:
        super().__init__(models)
        first, *others = [describe(model) for model in models]
        for other in others:
            if _shape(other) != _shape(first):
                mine, theirs = _shape(first), _shape(other)
                key = next(key for key in mine if mine[key] != theirs[key])
                raise CheckpointError(
                    f"These models cannot be averaged: they differ in {key} ({mine[key]} and {theirs[key]}). Name one "
                    "of their runs."
                )
        # models that an earlier version trained may not name the weights they started from
        named = [each.weights for each in (first, *others) if each.weights]
        first = dataclasses.replace(first, weights=named[0]) if named else first
        alike = all(other.calibration == first.calibration for other in others)
        self.medvid = first if alike else dataclasses.replace(first, calibration=())  # each model applies its own


def _shape(info: ModelInfo) -> dict[str, object]:
    """Return what models must share to be averaged: what they predict, and how clips are read."""
    own = ("name", "version", "config", "fps", "outputs", "calibration", "weights")
    clip = {item.name: getattr(info, item.name) for item in dataclasses.fields(info) if item.name not in own}
    clip["pooling"] = {**info.pooling, "fitted": ""}
    return {**clip, "outputs": [(output.name, output.task, output.classes) for output in info.outputs]}
