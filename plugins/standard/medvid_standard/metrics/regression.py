"""Regression metrics, for numbers that are predicted for whole cases, such as the ejection fraction.

An *output* of a model (`OutputSpec`) predicts one or more numbers, its *targets*. ``output.classes`` has their names,
and ``output.center`` and ``output.scale`` their mean and standard deviation in the training cases (empty if unknown).

A metric returns `MetricValues`, a dict whose key ``""`` holds the main value. The other keys are *sub-metrics*::

    {"": 9.8, "bias": -1.2}  # one target
    {"": 21.0, "EDV": 24.0, "EDV/bias": 3.1, "ESV": 18.0, "ESV/bias": 0.4}  # several: the main value is their mean

Conventions:

- Every case counts the same. Differences are predicted - true, in the unit of the target.
- Undefined values (R² of equal values, a correlation with a constant) are NaN.
- ``is_mean`` marks a metric that is the mean of one value per case.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from medvid.evaluation.gather import stack_case_values, stack_predictions
from medvid.measuring.vocabulary import is_ejection_fraction_name
from medvid.statistics import agreement
from medvid.statistics.curves import auroc
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric, average_classes, build_for_masks_or_cases
from medvid_standard.metrics.segmentation import MeanAbsoluteError as PixelError

REDUCED_EF_THRESHOLDS = (35.0, 40.0, 45.0, 50.0)
"""Below these an ejection fraction, in percent, counts as reduced (those of EchoNet-Dynamic)."""

MIN_WORSENING = 10.0
"""A target has worsened if it fell by at least this much since it was last measured: percentage points of an EF."""

_MAX_THRESHOLD_Z_SCORE = 3.0
"""A threshold is used if it lies within this many standard deviations of the mean of the training cases."""


def select_ef_thresholds(output: OutputSpec, index: int) -> tuple[float, ...]:
    """Return those of `REDUCED_EF_THRESHOLDS` that are likely to have values of the target ``index`` on both sides.

    They are meaningless for, say, a volume in litres. The choice depends only on the training cases, so it is the same
    for every set of cases; all are returned if the output does not give the spread of its values.
    """
    if not output.scale:
        return REDUCED_EF_THRESHOLDS
    return tuple(
        threshold
        for threshold in REDUCED_EF_THRESHOLDS
        if abs(threshold - output.center[index]) <= _MAX_THRESHOLD_Z_SCORE * output.scale[index]
    )


class _PerTargetMetric(OutputMetric):
    """A metric that scores each target (each regressed number) of an output separately."""

    def score_target(self, predicted: Floats, true: Floats, output: OutputSpec, index: int) -> MetricValues:
        """Return the metric of the target ``index`` over the N cases where it is known, [N] each."""
        raise NotImplementedError

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the metric of the only target, or the mean over the targets and the metric of each."""
        predicted, true = stack_predictions(cases, output)
        is_known = ~np.isnan(true)
        per_target = [
            self.score_target(predicted[has_target, k], true[has_target, k], output, k)
            for k, has_target in enumerate(is_known.T)
        ]
        if len(per_target) == 1:
            return per_target[0]
        values = {"": mean([target_values[""] for target_values in per_target])}
        for name, target_values in zip(output.classes, per_target, strict=True):
            for sub_metric, value in target_values.items():
                values[f"{name}/{sub_metric}" if sub_metric else name] = value
        return values


class Agreement(_PerTargetMetric):
    """A metric that is one formula of `medvid.statistics.agreement`, such as MAE or R², without sub-metrics."""

    def __init__(self, formula: Callable[[Floats, Floats], float], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.formula = formula
        self.is_mean = formula is agreement.mae

    def score_target(self, predicted: Floats, true: Floats, output: OutputSpec, index: int) -> MetricValues:
        """Return the value of the formula."""
        return {"": self.formula(predicted, true)}


# The name "mae" serves two metrics: the error per pixel for masks, and the error per case for numbers.
build_mae = partial(build_for_masks_or_cases, "mae", of_masks=PixelError, of_cases=partial(Agreement, agreement.mae))
build_rmse = partial(Agreement, agreement.rmse)
build_r2 = partial(Agreement, agreement.r_squared)
build_correlation = partial(Agreement, agreement.correlation)
build_squared_correlation = partial(Agreement, agreement.squared_correlation)


class LowRangeError(_PerTargetMetric):
    """Mean absolute error on cases with a low true value, which a model that predicts the mean gets wrong.

    A value is low if it is more than one standard deviation below the mean (43 for the ejection fractions of
    EchoNet-Dynamic). Both statistics are those of the training cases, so that the limit does not depend on the scored
    cases; without them the metric is NaN.

    Sub-metric ``below-40``: the error on ejection fractions below 40, if `select_ef_thresholds` expects any.
    """

    is_mean = True

    def score_target(self, predicted: Floats, true: Floats, output: OutputSpec, index: int) -> MetricValues:
        """Return the error more than one standard deviation below the mean, and that below 40."""
        error = np.abs(predicted - true)
        low_limit = output.center[index] - output.scale[index] if output.scale else -math.inf
        values = {"": mean(error[true < low_limit])}
        is_ejection_fraction = any(map(is_ejection_fraction_name, (output.name, output.classes[index])))
        if is_ejection_fraction and 40.0 in select_ef_thresholds(output, index):
            values["below-40"] = mean(error[true < 40.0])
        return values


class BlandAltman(_PerTargetMetric):
    """Limits of agreement (Bland & Altman, Lancet 1986): its value is their half width, 1.96 SD of the differences.

    Sub-metrics: ``bias``, the mean of predicted - true, and ``lower`` and ``upper``, bias ∓ 1.96 SD (n - 1). With fewer
    than two cases, all but the bias are NaN.
    """

    def score_target(self, predicted: Floats, true: Floats, output: OutputSpec, index: int) -> MetricValues:
        """Return half the width of the limits, the bias and the limits."""
        bias, half_width = agreement.compute_bland_altman(predicted, true)
        return {"": half_width, "bias": bias, "lower": bias - half_width, "upper": bias + half_width}


class AUROCBelow(_PerTargetMetric):
    """AUROC for detecting the cases whose true value lies below a threshold, by the negated prediction.

    Sub-metrics: each threshold of `select_ef_thresholds`; the main value is their mean.

    A true value equal to the threshold does not lie below it (EchoNet-Dynamic's code tests value > threshold and does
    count it as below). NaN if all cases lie on one side.
    """

    def score_target(self, predicted: Floats, true: Floats, output: OutputSpec, index: int) -> MetricValues:
        """Return the mean over thresholds, and each."""
        auroc_by_threshold = {
            f"{threshold:g}": auroc(-predicted, true < threshold) for threshold in select_ef_thresholds(output, index)
        }
        return {"": mean(list(auroc_by_threshold.values()))} | auroc_by_threshold


class _ChangeMetric(OutputMetric):
    """A metric of the change since the patient's last visit. It has no values if no case has an earlier visit."""

    def score_change(self, predicted: Floats, true: Floats) -> float:
        """Return the value from the changes [N], later minus earlier, of cases for which both are known."""
        raise NotImplementedError

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over the targets, and the value of each."""
        last = _stack_targets(cases, output, "last")
        if np.isnan(last).all():
            return {}
        predicted_change = _stack_targets(cases, output, "predicted") - last
        true_change = _stack_targets(cases, output, "true") - last
        is_known = ~np.isnan(true_change)
        values = [
            self.score_change(predicted_change[has_target, k], true_change[has_target, k])
            for k, has_target in enumerate(is_known.T)
        ]
        return average_classes(output.classes, values)


def _stack_targets(cases: Sequence[ScoredCase], output: OutputSpec, field: str) -> Floats:
    """Return the ``last``, ``true`` or ``predicted`` numbers [N,D]; NaN if unknown."""
    unknown = np.full(len(output.classes), math.nan)

    def read_numbers(case: ScoredCase) -> Floats:
        numbers_by_output: dict[str, Floats] = getattr(case, field)
        return numbers_by_output.get(output.name, unknown)

    cache_key = (field, output.name)
    numbers = stack_case_values(cases, cache_key, read_numbers)
    return numbers.reshape(-1, len(unknown))


class AUROCWorsened(_ChangeMetric):
    """How well the predicted fall since the last value detects cases that fell by `MIN_WORSENING` or more: an AUROC.

    Carrying the last value forward predicts no fall for anyone and scores 0.5. NaN if all cases fell that far, or none.
    """

    def score_change(self, predicted: Floats, true: Floats) -> float:
        """Return the area."""
        return auroc(-predicted, true <= -MIN_WORSENING)


class CIndex(_ChangeMetric):
    """Concordance of predicted and true change since the last value (Harrell et al., JAMA 1982).

    Among all pairs of cases with different changes, the fraction whose predicted changes have the right order; a
    pair with equal predictions counts half. By chance 0.5; NaN if all changes are equal.
    """

    def score_change(self, predicted: Floats, true: Floats) -> float:
        """Return the fraction of concordant pairs."""
        if not agreement.has_variation(true):
            return math.nan
        if not agreement.has_variation(predicted):
            return 0.5
        from scipy import stats  # takes more than a second

        # With C concordant and D discordant pairs, among P pairs of unequal predictions and T of unequal true changes:
        #   Kendall's tau-b = (C - D) / √(P T)
        #   C-index = (C + (T - C - D) / 2) / T = (1 + (C - D) / T) / 2 = (1 + tau-b √(P / T)) / 2
        tau = float(stats.kendalltau(predicted, true).statistic)
        return (1 + tau * math.sqrt(_count_unequal_pairs(predicted) / _count_unequal_pairs(true))) / 2


def _count_unequal_pairs(values: Floats) -> int:
    """Return the number of unequal pairs of values."""
    _, counts = np.unique(values, return_counts=True)
    num_equal_ordered_pairs = (counts**2).sum()  # of all N² ordered pairs, including each value with itself
    return int(len(values) ** 2 - num_equal_ordered_pairs) // 2
