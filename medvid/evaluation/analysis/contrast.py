"""Confidence intervals for a model's runs on the test cases, and paired tests against another model.

A model may have been trained several times, with different seeds; `CaseResults` holds the results of all these runs
for one case. The patient is the unit of resampling, because the cases of one patient are not independent.

A metric gives one or more named values, such as ``dice`` and ``dice/lv``. There are two sorts of value:

| sort | examples | interval | paired test |
| --- | --- | --- | --- |
| a mean over cases | Dice, accuracy, absolute error | from each case's mean over the runs | sign-flip test |
| pooled over all cases | AUROC, F1, R² | bootstrap, averaged over the runs | swaps the two models' predictions |
"""

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from medvid.evaluation.analysis.case_results import CaseResults, Metrics, MetricStatistic
from medvid.evaluation.analysis.proportions import count_denominator_patients
from medvid.evaluation.results import Difference, MetricValue, get_metric_name
from medvid.statistics.bootstrap import BootstrapDistribution, resample
from medvid.statistics.intervals import (
    UNDEFINED_HERE,
    Interval,
    clip_interval,
    drop_nan_values,
    fall_back_to_wilson,
    find_value_range,
    mean_interval,
    sample_std,
)
from medvid.statistics.patients import group_by_patient, pair_by_patient
from medvid.statistics.permutation import sign_flip_test, swap_test
from medvid_core.arrays import Floats
from medvid_core.metrics import CaseMetric, Metric, mean
from medvid_core.remarks import Remark


class ModelScores:
    """The metrics of one model on some cases, with their confidence intervals and paired tests.

    Attributes:
        values_by_run: by the name of a value, such as ``dice`` or ``dice/lv``, that value in each run.
        case_values: for the values that are means over cases, the value of each case [N], averaged over the runs.
        indices_by_patient: patient → the indices of their cases.
    """

    def __init__(
        self, cases: Sequence[CaseResults], metrics: Metrics, higher_is_better: Mapping[str, bool], resamples: int
    ) -> None:
        self.cases = cases
        self.metrics = metrics
        self.higher_is_better = higher_is_better
        self.resamples = resamples
        self._bootstrap_cache: dict[Hashable, dict[str, BootstrapDistribution]] = {}
        runs = list(MetricStatistic(cases, metrics).score_runs(range(len(cases))))
        self.values_by_run = {name: tuple(run[name] for run in runs) for name in runs[0]}
        self.case_values = {
            name: np.array([mean([row[name] for row in case.rows]) for case in cases])
            for name in filter(self._is_mean, self.values_by_run)
        }
        index_by_id = {case.case_id: index for index, case in enumerate(cases)}
        self.indices_by_patient = {
            patient: [index_by_id[case.case_id] for case in patient_cases]
            for patient, patient_cases in group_by_patient(cases).items()
        }

    @property
    def pooled_metrics(self) -> Metrics:
        """The metrics with a value that is not a mean over cases, such as the AUROC."""
        return _select_metrics(self.metrics, self.values_by_run.keys() - self.case_values.keys())

    def estimate_values(self) -> dict[str, MetricValue]:
        """Return the result in every metric, with intervals clipped to the range of the metric."""
        distributions = self._bootstrap(self.pooled_metrics, self.indices_by_patient)
        intervals = {name: distribution.estimate_interval() for name, distribution in distributions.items()}
        for name, values in self.case_values.items():
            intervals[name] = _estimate_mean(self._split_by_patient(values), self._find_bounds(name))
        intervals = self._add_wilson_intervals(intervals)
        return {name: _as_value(intervals[name], run_values) for name, run_values in self.values_by_run.items()}

    def _add_wilson_intervals(self, intervals: dict[str, Interval]) -> dict[str, Interval]:
        """Fill in Wilson's interval for proportions whose interval is undefined, such as an accuracy of 100 %."""
        names_without_interval = [name for name in intervals if math.isnan(intervals[name].low)]
        for metric in _select_metrics(self.metrics, names_without_interval):
            inputs_by_patient = (_list_metric_inputs(cases, metric) for cases in group_by_patient(self.cases).values())
            num_patients = count_denominator_patients(metric, inputs_by_patient)
            intervals = {name: fall_back_to_wilson(value, num_patients[name]) for name, value in intervals.items()}
        return intervals

    def estimate_differences(self, reference: ModelScores) -> dict[str, Difference]:
        """Return the values minus those of another model, which has the same cases in the same order."""
        common_names = [name for name in self.values_by_run if name in reference.values_by_run]
        mean_names = self.case_values.keys() & reference.case_values.keys()
        pooled_metrics = _select_metrics(self.metrics, set(common_names) - mean_names)
        differences = self._estimate_pooled_differences(reference, pooled_metrics) if pooled_metrics else {}
        for name in mean_names:
            differences[name] = self._estimate_mean_difference(reference, name)
        return {name: differences[name] for name in common_names}

    def _estimate_mean_difference(self, reference: ModelScores, name: str) -> Difference:
        """Return the difference in a metric that is a mean over cases, with a sign-flip test."""
        differences = self._split_by_patient(self.case_values[name] - reference.case_values[name])
        our_low, our_high = self._find_bounds(name)
        their_low, their_high = reference._find_bounds(name)
        interval = _estimate_mean(differences, bounds=(our_low - their_high, our_high - their_low))
        test = sign_flip_test(differences, self.resamples)
        return _as_difference(interval, test.p_value, test.discordant, test.doubts)

    def _estimate_pooled_differences(self, reference: ModelScores, metrics: Metrics) -> dict[str, Difference]:
        """Return the differences in metrics that only exist for all cases together."""
        pair_by_patient(self.cases, reference.cases)  # raises if the patients of the cases differ
        intervals = self._bootstrap_differences(reference, metrics)
        num_runs = len(self.cases[0].rows)
        num_reference_runs = len(reference.cases[0].rows)
        if num_runs != num_reference_runs:
            reason = f"the paired test needs equal numbers of runs, not {num_runs} and {num_reference_runs}"
            warnings = [Remark("doubt", reason)]
            return {
                name: _as_difference(interval, p_value=math.nan, discordant=0, test_warnings=warnings)
                for name, interval in intervals.items()
            }
        # The statistic sees this model's cases followed by the reference's, so a pair holds two indices of one case.
        pairs = {
            patient: [(index, len(self.cases) + index) for index in indices]
            for patient, indices in self.indices_by_patient.items()
        }
        tests = swap_test(pairs, MetricStatistic([*self.cases, *reference.cases], metrics), self.resamples)
        return {
            name: _as_difference(intervals[name], test.p_value, test.discordant, test.doubts)
            for name, test in tests.items()
        }

    def _bootstrap_differences(self, reference: ModelScores, metrics: Metrics) -> dict[str, Interval]:
        """Return the interval of each difference, from the same resamples of patients for both models."""
        # Our order of patients is used for both. Their ids may be pseudonyms, which another key would sort otherwise.
        ours = self._bootstrap(metrics, self.indices_by_patient)
        theirs = reference._bootstrap(metrics, self.indices_by_patient)
        return {name: (ours[name] - theirs[name]).estimate_interval() for name in ours}

    def _bootstrap(
        self, metrics: Metrics, indices_by_patient: Mapping[str, Sequence[int]]
    ) -> dict[str, BootstrapDistribution]:
        """Bootstrap over patients. The result is cached, for the model's intervals and for all its differences."""
        if not metrics:
            return {}
        groups = tuple(map(tuple, indices_by_patient.values()))
        key = (tuple(metric.name for metric in metrics), groups)
        if key not in self._bootstrap_cache:
            self._bootstrap_cache[key] = resample(groups, MetricStatistic(self.cases, metrics), self.resamples)
        return self._bootstrap_cache[key]

    def _is_mean(self, name: str) -> bool:
        """Return whether a value is simply the mean of the cases' values."""
        if name not in self.cases[0].rows[0]:
            return False
        rows_by_run = zip(*(case.rows for case in self.cases), strict=True)
        means = [mean([row[name] for row in rows]) for rows in rows_by_run]
        return bool(np.allclose(means, self.values_by_run[name], rtol=1e-9, atol=1e-12, equal_nan=True))

    def _split_by_patient(self, values: Floats) -> dict[str, list[float]]:
        """Return the values [N] of every patient's cases."""
        return {patient: values[indices].tolist() for patient, indices in self.indices_by_patient.items()}

    def _find_bounds(self, name: str) -> tuple[float, float]:
        """Return the lowest and highest possible value of a mean over cases."""
        values = (row[name] for case in self.cases for row in case.rows)
        return find_value_range(values, self.higher_is_better.get(get_metric_name(name), True))


def _select_metrics(metrics: Metrics, names: Iterable[str]) -> Metrics:
    """Return the metrics that give the named values."""
    wanted = set(map(get_metric_name, names))
    return [metric for metric in metrics if metric.name in wanted]


def _list_metric_inputs(cases: Sequence[CaseResults], metric: Metric | CaseMetric) -> list[Any]:
    """Return the inputs of ``metric.summarise`` for some cases, from all runs."""
    if isinstance(metric, Metric):
        return [row for case in cases for row in case.rows if row]
    return [prediction for case in cases for prediction in case.scored if prediction]


def _as_value(interval: Interval, run_values: tuple[float, ...]) -> MetricValue:
    return MetricValue(
        value=interval.value,
        low=interval.low,
        high=interval.high,
        patients=interval.groups,
        of_seeds=run_values,
        method=interval.method,
        deviation=sample_std(run_values),
        doubts=interval.doubts,
    )


def _estimate_mean(values: Mapping[str, Sequence[float]], bounds: tuple[float, float]) -> Interval:
    """Return the mean of patients' values with its interval, clipped to the bounds."""
    if not drop_nan_values(values):
        return Interval(value=math.nan, groups=len(values), method="", doubts=(UNDEFINED_HERE,))
    return clip_interval(mean_interval(values), bounds)


def _as_difference(interval: Interval, p_value: float, discordant: int, test_warnings: Sequence[Remark]) -> Difference:
    """Combine an interval and a test. ``p_holm`` is the plain p-value until all comparisons are corrected together."""
    return Difference(
        difference=interval.value,
        low=interval.low,
        high=interval.high,
        p_value=p_value,
        p_holm=p_value,
        patients=interval.groups,
        discordant=discordant,
        doubts=tuple(dict.fromkeys([*interval.doubts, *test_warnings])),
    )
