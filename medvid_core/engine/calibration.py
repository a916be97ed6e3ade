"""Apply the calibration that a model file holds. A plugin fits it."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor, nn

from medvid_core.engine.pooling import Pooling
from medvid_core.errors import few
from medvid_core.model_info import ModelInfo
from medvid_core.models import describe
from medvid_core.tasks import task_of


def calibrated(info: ModelInfo, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the calibrated probabilities, float64 [...,K], of those predictions that have a `Calibration`."""
    found, tasks = {}, {output.name: task_of(output) for output in info.outputs}
    for fit in info.calibration:
        if fit.output in predicted:
            task = tasks[fit.output]
            logits = task.logits(predicted[fit.output].double())
            found[fit.output] = task.activate(logits * logits.new_tensor(fit.slope) + logits.new_tensor(fit.intercept))
    return found


def uncalibrated(model: nn.Module) -> nn.Module:
    """Return the model without its calibration; the weights are shared."""
    plain = copy.copy(model)
    plain.medvid = replace(describe(model), calibration=())  # type: ignore[assignment]
    return plain


def answers_for(pooling: Pooling) -> str:
    """Say what gets an answer under a pooling; a calibration holds for one such kind of answer."""
    if not pooling:
        return "single videos"
    views = pooling["views"]
    only = f" of the views {', '.join(sorted(views)).casefold()}" if views else ""
    return f"studies pooled by {pooling['pool']}{only}"


def calibration_notes(info: ModelInfo, answers: str = "") -> list[str]:
    """Say that probabilities are calibrated; ``answers``: what is predicted now, if the model's pooling is not used."""
    now, pooled = answers or answers_for(info.pooling), info.pooling and not answers
    return [
        f"{fit.output} was calibrated on {fit.cases}"
        + (f", but no fit was possible for {few(fit.unfitted)}" if fit.unfitted else "")
        + ("" if fit.answers == now else f". These were {fit.answers}: for {now}, the calibration may not hold")
        + (". The answers shown for a study's videos and views are not calibrated" if pooled else "")
        for fit in info.calibration
    ]
