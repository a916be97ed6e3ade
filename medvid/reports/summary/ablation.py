"""Put the single-frame ablation into words. It shows how much a model gains from temporal context.

`medvid.evaluation.analysis.uncertainty.compare_frames_alone` scores the model twice. Its result has these entries:

    metric, higher_is_better   the metric and its direction
    whole                      the score on whole clips
    alone                      the score when the model sees each frame alone
    difference                 ``whole`` minus ``alone``, with its 95 % interval from ``low`` to ``high``
    p_value                    of a permutation test; only if the metric is not a mean over cases
    cases, patients            how many were scored
"""

import math
from collections.abc import Mapping
from typing import Any

from medvid.formatting import as_float, counted, metric_name, number
from medvid.reports.result_tables import format_p_value
from medvid.statistics.intervals import MIN_SIGN_TEST_GROUPS, has_width
from medvid.statistics.permutation import SIGNIFICANCE_LEVEL

_NEGLIGIBLE_RELATIVE_DIFFERENCE = 0.01


def describe_frames_alone(ablation: Mapping[str, Any]) -> str:
    """Return one sentence with the conclusion, both scores, and their difference."""
    with_context = number(as_float(ablation["whole"]))
    without_context = number(as_float(ablation["alone"]))
    difference = number(as_float(ablation["difference"]))
    return (
        f"{_interpret_ablation(ablation)}: on {counted(ablation['cases'], 'case')}, {metric_name(ablation['metric'])} "
        f"is {with_context} with them and {without_context} with each frame "
        f"alone, a difference of {difference} ({_describe_uncertainty(ablation)})."
    )


def _interpret_ablation(ablation: Mapping[str, Any]) -> str:
    """Return the conclusion of the single-frame ablation. An effect is claimed only if it is significant."""
    low, high = _find_plausible_differences(ablation)
    excludes_zero = low > 0 or high < 0
    if not excludes_zero or _has_large_p_value(ablation):
        return "These cases do not show that the model relies on other frames"
    score_with_context = as_float(ablation["whole"])
    if max(abs(low), abs(high)) < _NEGLIGIBLE_RELATIVE_DIFFERENCE * abs(score_with_context):
        return "The other frames make hardly any difference"
    does_context_help = low > 0 if ablation["higher_is_better"] else high < 0
    return "The model relies on other frames" if does_context_help else "The model does better without the other frames"


def _find_plausible_differences(ablation: Mapping[str, Any]) -> tuple[float, float]:
    """Return the lowest and the highest difference that the cases support; NaN if there are too few patients."""
    low = as_float(ablation["low"])
    high = as_float(ablation["high"])
    if has_width(low, high):
        return low, high
    # All patients show the same difference. With enough of them, it is significant by a sign test.
    passes_sign_test = ablation["patients"] >= MIN_SIGN_TEST_GROUPS
    difference = as_float(ablation["difference"]) if passes_sign_test else math.nan
    return difference, difference


def _describe_uncertainty(ablation: Mapping[str, Any]) -> str:
    """Describe the confidence interval of the ablation's difference, and add the p-value if it is not significant."""
    low = as_float(ablation["low"])
    high = as_float(ablation["high"])
    if has_width(low, high):
        text = f"95 % interval {number(low)} to {number(high)}"
    elif ablation["patients"] < 2:
        text = "too few patients for an interval"
    else:
        text = "the same in all patients"
    return f"{text}; p = {format_p_value(ablation['p_value'])}" if _has_large_p_value(ablation) else text


def _has_large_p_value(ablation: Mapping[str, Any]) -> bool:
    return bool(ablation.get("p_value", 0) >= SIGNIFICANCE_LEVEL)
