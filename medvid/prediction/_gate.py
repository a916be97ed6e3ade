"""What medvid knows to be wrong is withheld here, before any output sees it. Reasons continue "because …"."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
from torch import nn

from medvid_core._measurements import Measurements
from medvid_core.arrays import Floats
from medvid_core.inference.answers import case_columns
from medvid_core.inference.windows import INTERVAL, list_members
from medvid_core.metrics.base import WEIGHTED, ScoredCase
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import ends, task_of

IMPOSSIBLE = "the value is impossible"
_TRAINING_MEAN = "the network has proved no gain, and every video would get the training mean"
_PRIOR = "the model has learnt nothing about it, and every video would get the same answer"
_LAST_VALUE = "the forecast would only repeat the last measurement"


def find_constants(model: nn.Module) -> dict[str, str]:
    """Return the reason for each answer that is the same for every video. Of folds, all must give a constant."""
    first, *others = (_list_constants(describe(member)) for member in list_members(model))
    return {name: reason for name, reason in first.items() if all(name in other for other in others)}


def _list_constants(info: ModelInfo) -> dict[str, str]:
    constants = dict.fromkeys(info.constants, _PRIOR)
    for output in info.outputs:
        fit = info.shrinkage.get(output.name)
        if fit and "forecast" not in fit:
            shares = zip(ends(output), fit["shares"], strict=True)
            constants |= {name: _TRAINING_MEAN for name, share in shares if not share}
    return constants


def describe_withheld(reasons: Mapping[str, str]) -> list[str]:
    """Return a sentence for each withheld answer."""
    return [f"{name} is withheld, because {reason}." for name, reason in reasons.items()]


def warn_of_constants(model: nn.Module) -> list[str]:
    """Return a caution for each answer that is the same for every video."""
    return describe_withheld(find_constants(model))


def judge_numbers(scored: ScoredCase, outputs: Sequence[OutputSpec], doubt: str) -> dict[str, str]:
    """Return the reason for each number of a video that must not be given; ``doubt`` speaks against all of them."""
    reasons = {}
    for output in outputs:
        task = task_of(output)
        if task.belongs_to != "clip" or not task.numeric:
            continue
        columns = case_columns(scored, [output])
        for name in ends(output):
            value = columns.get(f"predicted/{name}", math.nan)
            if doubt:
                reasons[name] = doubt
            elif math.isclose(value, columns.get(f"last/{name}", math.nan), rel_tol=1e-6):
                reasons[name] = _LAST_VALUE
            elif columns.get(f"implausible/{name}") == IMPOSSIBLE:
                reasons[name] = IMPOSSIBLE
    return reasons


def name_answers(output: OutputSpec) -> list[str]:
    """Return the names under which an output is withheld: one for each number or label, and one for all classes."""
    return ends(output) if task_of(output).several else [output.name]


def erase_answers(scored: ScoredCase, outputs: Sequence[OutputSpec], reasons: Mapping[str, str]) -> ScoredCase:
    """Return a copy with NaN for the withheld answers, for their intervals, and for those of a study's videos."""
    is_withheld = {output.name: [name in reasons for name in name_answers(output)] for output in outputs}

    def erase(arrays: Mapping[str, Floats]) -> dict[str, Floats]:
        return {
            name: np.where(is_withheld.get(name.removesuffix(INTERVAL).removesuffix(WEIGHTED), False), math.nan, values)
            for name, values in arrays.items()
        }

    if not reasons:
        return scored
    return replace(
        scored, predicted=erase(scored.predicted), clips=erase(scored.clips), uncalibrated=erase(scored.uncalibrated)
    )


def withhold_values(measured: Measurements, reasons: Mapping[str, str]) -> Measurements:
    """Return measurements without the values of some columns, and without the findings and cells that repeat them."""
    wrong = [value for value in measured.values if value.column in reasons and not value.withheld]
    if not wrong:
        return measured
    values = [
        replace(value, value=math.nan, withheld=reasons[value.column], remark="", caution="", caveats=())
        if value in wrong
        else value
        for value in measured.values
    ]
    events = [event.withhold(reasons) if hasattr(event, "withhold") else event for event in measured.events]
    stated = [value.describe() for value in wrong if value.title]
    findings = [text for text in measured.findings if not any(number in text for number in stated)]
    return Measurements(values, events, findings)
