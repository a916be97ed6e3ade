"""Confidence intervals for a model's runs on the test cases, and paired tests against another model.

A model may have been trained several times, with different seeds; all its runs have the same test cases.
`collect_case_results` gathers their results by case, and `ModelScores` computes the statistics. The patient is the unit
of resampling, because the cases of one patient are not independent. There are two sorts of metric:

| sort | examples | interval | paired test |
| --- | --- | --- | --- |
| a mean over cases | Dice, accuracy, absolute error | from each case's mean over the runs | sign-flip test |
| pooled over all cases | AUROC, F1, R² | bootstrap, averaged over the runs | swaps the two models' predictions |

A `Metric` (for masks) is summarised from rows of per-case scores, and a `CaseMetric` from the predictions themselves.
"""

import math
import statistics
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.gather import ResampledCases, stack_predictions
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.results import Difference, MetricValue, get_metric_name
from medvid.statistics.intervals import (
    PROPORTION_METRICS,
    UNDEFINED_HERE,
    BootstrapDistribution,
    Interval,
    bootstrap_indices,
    clip_interval,
    drop_nan_values,
    fall_back_to_wilson,
    find_value_range,
    group_by_patient,
    mean_interval,
    pair_by_patient,
    resample,
    sample_std,
)
from medvid.statistics.permutation import sign_flip_test, swap_test
from medvid_core.arrays import Floats, Integers
from medvid_core.errors import DataError
from medvid_core.metrics import CaseMetric, Metric, ScoredCase, mean
from medvid_core.remarks import Remark
from medvid_core.tasks import task_of

Metrics = Sequence[Metric | CaseMetric]


@dataclass(frozen=True)
class CaseResults:
    """The results of all runs of one model for a case.

    Attributes:
        case_id: the case.
        group_id: its patient.
        rows: its metrics, one row per run.
        scored: predictions other than masks, one per run; None if there are none.
    """

    case_id: str
    group_id: str
    rows: tuple[Mapping[str, float], ...]
    scored: tuple[ScoredCase | None, ...]


def collect_case_results(runs: Sequence[FinishedRun], metrics: Metrics) -> list[CaseResults]:
    """Return the scored cases with the results of each run of a model, in the order of their ids."""
    metric_names = {metric.name for metric in metrics}
    first_run = runs[0]
    columns = [name for name in dict.fromkeys(chain(*first_run.rows.values())) if get_metric_name(name) in metric_names]
    has_case_metrics = any(isinstance(metric, CaseMetric) for metric in metrics)
    return [
        CaseResults(
            case_id=case_id,
            group_id=first_run.rows[case_id]["group_id"],
            rows=tuple({name: run.number(case_id, name) for name in columns} for run in runs),
            scored=tuple(run.scored[case_id] if has_case_metrics else None for run in runs),
        )
        for case_id in sorted(first_run.rows)
    ]


class _MetricStatistic:
    """The statistic that is bootstrapped: every metric over the cases at some indices, averaged over the runs.

    Resampling indices instead of cases lets `ResampledCases` stack the predictions only once.
    """

    def __init__(self, cases: Sequence[CaseResults], metrics: Metrics) -> None:
        self.metrics = metrics
        self.has_masks = any(isinstance(metric, Metric) for metric in metrics)
        self.rows_by_run = list(zip(*(case.rows for case in cases), strict=True))
        cases_by_run = zip(*(case.scored for case in cases), strict=True)
        # A run's predictions are empty if it predicts only masks.
        self.predictions_by_run = [ResampledCases(list(filter(None, run))) for run in cases_by_run]

    def __call__(self, indices: Sequence[int]) -> dict[str, float]:
        """Return the mean over the runs."""
        runs = list(self.score_runs(indices))
        return {name: statistics.fmean([run[name] for run in runs]) for name in runs[0]}

    def score_runs(self, indices: Sequence[int]) -> Iterator[dict[str, float]]:
        """Yield every metric of each run."""
        for rows, predictions in zip(self.rows_by_run, self.predictions_by_run, strict=True):
            sampled_rows = [rows[index] for index in indices] if self.has_masks else []
            sampled_cases = predictions.resample(indices) if predictions else predictions
            values: dict[str, float] = {}
            for metric in self.metrics:
                if isinstance(metric, Metric):
                    values |= metric.summarise(sampled_rows)
                else:
                    values |= metric.summarise(sampled_cases)
            yield values


class ModelScores:
    """The metrics of one model on some cases, with their confidence intervals and paired tests.

    Attributes:
        values_by_run: by the name of a value, such as ``dice`` or ``dice/lv``, that value in each run.
        case_values: for the metrics that are means over cases, the value of each case [N], averaged over the runs.
        indices_by_patient: patient → the indices of their cases.
    """

    def __init__(
        self, cases: Sequence[CaseResults], metrics: Metrics, higher_is_better: Mapping[str, bool], resamples: int
    ) -> None:
        self.cases = cases
        self.metrics = metrics
        self.higher_is_better = higher_is_better
        self.resamples = resamples
        self._resampled: dict[Hashable, dict[str, BootstrapDistribution]] = {}
        runs = list(_MetricStatistic(cases, metrics).score_runs(range(len(cases))))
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

    def estimate_values(self) -> dict[str, MetricValue]:
        """Return the result in every metric, with intervals clipped to the range of the metric."""
        pooled_metrics = _select_metrics(self.metrics, self.values_by_run.keys() - self.case_values)
        distributions = self._resample(pooled_metrics, self.indices_by_patient)
        intervals = {name: distribution.estimate_interval() for name, distribution in distributions.items()}
        for name, values in self.case_values.items():
            intervals[name] = _estimate_mean(self._group_by_patient(values), self._find_bounds(name))
        intervals = self._add_wilson_intervals(intervals)
        return {name: _as_value(intervals[name], run_values) for name, run_values in self.values_by_run.items()}

    def _add_wilson_intervals(self, intervals: dict[str, Interval]) -> dict[str, Interval]:
        """Fill in Wilson's interval for proportions whose interval is undefined, such as an accuracy of 100 %."""
        names_without_interval = [name for name in intervals if math.isnan(intervals[name].low)]
        for metric in _select_metrics(self.metrics, names_without_interval):
            inputs_by_patient = (_list_metric_inputs(cases, metric) for cases in group_by_patient(self.cases).values())
            num_patients = count_patients(metric, inputs_by_patient)
            intervals = {name: fall_back_to_wilson(value, num_patients[name]) for name, value in intervals.items()}
        return intervals

    def estimate_differences(self, reference: ModelScores) -> dict[str, Difference]:
        """Return the values minus those of another model, which has the same cases in the same order."""
        names = [name for name in self.values_by_run if name in reference.values_by_run]
        mean_names = self.case_values.keys() & reference.case_values
        results = {}
        if pooled_metrics := _select_metrics(self.metrics, set(names) - mean_names):
            results = self._resample_differences(reference, pooled_metrics)
        for name in mean_names:
            results[name] = self._estimate_mean_difference(reference, name)
        return {name: results[name] for name in names}

    def _estimate_mean_difference(self, reference: ModelScores, name: str) -> Difference:
        """Return the difference in a metric that is a mean over cases, with a sign-flip test."""
        differences = self._group_by_patient(self.case_values[name] - reference.case_values[name])
        our_low, our_high = self._find_bounds(name)
        their_low, their_high = reference._find_bounds(name)
        interval = _estimate_mean(differences, bounds=(our_low - their_high, our_high - their_low))
        test = sign_flip_test(differences, self.resamples)
        return _as_difference(interval, test.p_value, test.discordant, test.doubts)

    def _resample_differences(self, reference: ModelScores, metrics: Metrics) -> dict[str, Difference]:
        """Return the differences in metrics that only exist for all cases together."""
        pair_by_patient(self.cases, reference.cases)  # raises if the patients of the cases differ
        resampled = self._resample(metrics, self.indices_by_patient)
        # Our order of patients is used for both: with another pseudonym key, the reference would sort them otherwise.
        reference_resampled = reference._resample(metrics, self.indices_by_patient)
        intervals = {
            name: (values - reference_resampled[name]).estimate_interval() for name, values in resampled.items()
        }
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
        tests = swap_test(pairs, _MetricStatistic([*self.cases, *reference.cases], metrics), self.resamples)
        return {
            name: _as_difference(intervals[name], test.p_value, test.discordant, test.doubts)
            for name, test in tests.items()
        }

    def _resample(
        self, metrics: Metrics, indices_by_patient: Mapping[str, Sequence[int]]
    ) -> dict[str, BootstrapDistribution]:
        """Bootstrap over patients. The result is cached, for the model's intervals and for all its differences."""
        if not metrics:
            return {}
        groups = tuple(map(tuple, indices_by_patient.values()))
        key = (tuple(metric.name for metric in metrics), groups)
        if key not in self._resampled:
            self._resampled[key] = resample(groups, _MetricStatistic(self.cases, metrics), self.resamples)
        return self._resampled[key]

    def _is_mean(self, name: str) -> bool:
        """Return whether a value is simply the mean of the cases' values."""
        if name not in self.cases[0].rows[0]:
            return False
        rows_by_run = zip(*(case.rows for case in self.cases), strict=True)
        means = [mean([row[name] for row in rows]) for rows in rows_by_run]
        return bool(np.allclose(means, self.values_by_run[name], rtol=1e-9, atol=1e-12, equal_nan=True))

    def _group_by_patient(self, values: Floats) -> dict[str, list[float]]:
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


_PER_CLASS_PROPORTIONS = ("balanced-accuracy", "precision", "recall", "recall-absent-zero")


def count_patients(metric: Metric | CaseMetric, patients: Iterable[Sequence[Any]]) -> Counter[str]:
    """Count the patients in the denominator of each of a metric's proportions; other values count 0.

    ``patients`` holds the rows or scored cases of each patient.
    """
    if metric.name not in PROPORTION_METRICS:
        return Counter()
    if isinstance(metric, CaseMetric) and metric.name in _PER_CLASS_PROPORTIONS:
        return Counter(name for cases in patients for name in _list_classes(metric, cases))
    summaries = (metric.summarise(results) for results in patients)
    return Counter(name for summary in summaries for name, value in summary.items() if not math.isnan(value))


def _list_classes(metric: CaseMetric, cases: Sequence[ScoredCase]) -> Iterator[str]:
    """Yield the column of each class that is true (for precision: predicted) in some cases.

    The mean over classes is not a proportion, so its column is not yielded.
    """
    for output in metric.outputs:
        predicted, true = stack_predictions(cases, output, weighted=True)
        classes = task_of(output).decide(predicted) if metric.name == "precision" else true
        if output.task != "multilabel":
            yield from {metric.column(output, output.classes[int(index)]) for index in classes}
        elif metric.name != "balanced-accuracy":  # for a label, it is the mean of two proportions
            is_positive = (classes == 1) & ~np.isnan(true)  # [N,K]
            positive_labels = np.compress(is_positive.any(0), output.classes)
            yield from (metric.column(output, label if len(output.classes) > 1 else "") for label in positive_labels)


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


def estimate_subgroup_gaps(
    subgroup: Sequence[CaseResults], others: Sequence[CaseResults], metrics: Metrics, resamples: int
) -> dict[str, Interval]:
    """Return every metric of a subgroup minus that of the other cases, bootstrapped over the patients of both."""
    cases = [*subgroup, *others]
    scores = ModelScores(cases, metrics, higher_is_better={}, resamples=resamples)
    pooled_metrics = _select_metrics(metrics, scores.values_by_run.keys() - scores.case_values)
    summarise = _MetricStatistic(cases, pooled_metrics)

    def score(indices: Integers) -> dict[str, float]:
        if not len(indices):
            return {}
        means = {name: mean(values[indices]) for name, values in scores.case_values.items()}
        return summarise(indices.tolist()) | means

    def compute_gap(indices: Integers) -> dict[str, float]:
        subgroup_values = score(indices[indices < len(subgroup)])
        other_values = score(indices[indices >= len(subgroup)])
        return {
            name: subgroup_values.get(name, math.nan) - other_values.get(name, math.nan)
            for name in scores.values_by_run
        }

    return bootstrap_indices([case.group_id for case in cases], compute_gap, resamples)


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


def build_common_metrics(runs: Sequence[FinishedRun]) -> list[Metric | CaseMetric]:
    """Return the metrics that all runs were scored with.

    Raises:
        DataError: there is none.
    """
    setting = runs[0].settings["metrics"]
    configured_names = (setting,) if isinstance(setting, str) else tuple(setting)
    scored_names = list(runs[0].metrics)
    # The list depends on the data if "auto" was expanded, or a variant such as dice-present was put first.
    depends_on_data = "auto" in configured_names or any(name.endswith("-present") for name in scored_names[:1])
    candidates = build_metrics(scored_names if depends_on_data else configured_names, runs[0].info.outputs)
    metrics = [metric for metric in candidates if all(metric.name in run.metrics for run in runs)]
    if not metrics:
        details = "; ".join(f"{run.directory}: {', '.join(run.metrics)}" for run in runs)
        raise DataError(f"The runs have no metric in common ({details}). Train them with the same metrics.")
    return metrics
