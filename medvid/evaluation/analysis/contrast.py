"""The results of a model's runs on the test cases, and their difference from another model's, with intervals and tests.

A metric that is a mean over cases (Dice, accuracy, absolute error) is treated as such, with each case's mean over the
runs; a metric that only exists for all cases together (AUROC, F1, R²) is recomputed for every resample and averaged
over the runs.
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
from medvid.evaluation.gather import Drawn, together
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.results import Difference, Value, metric_of
from medvid.statistics.intervals import (
    SHARES,
    UNDEFINED_HERE,
    Interval,
    Resampled,
    bootstrap_places,
    bound_share,
    bounds_of,
    by_group,
    cut,
    defined_values,
    deviation,
    mean_interval,
    paired,
    resample,
)
from medvid.statistics.permutation import sign_flip_test, swap_test
from medvid_core.arrays import Floats, Integers
from medvid_core.errors import DataError
from medvid_core.metrics import CaseMetric, Metric, ScoredCase, mean
from medvid_core.remarks import Remark
from medvid_core.tasks import task_of

Metrics = Sequence[Metric | CaseMetric]


@dataclass(frozen=True)
class RunsCase:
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


def cases_of(group: Sequence[FinishedRun], metrics: Metrics) -> list[RunsCase]:
    """Return the scored cases with the results of each run of a model, in the order of their ids."""
    heads = {metric.name for metric in metrics}
    first = group[0]
    columns = [name for name in dict.fromkeys(chain(*first.rows.values())) if metric_of(name) in heads]
    others = any(isinstance(metric, CaseMetric) for metric in metrics)
    return [
        RunsCase(
            case_id=case_id,
            group_id=first.rows[case_id]["group_id"],
            rows=tuple({name: run.number(case_id, name) for name in columns} for run in group),
            scored=tuple(run.scored[case_id] if others else None for run in group),
        )
        for case_id in sorted(first.rows)
    ]


class _Summary:
    """Every metric over the cases at the given indices, as the mean over the runs: the statistic that is resampled.

    Indices, not cases, are drawn, so that data that are slow to collect are collected once (`Drawn`).
    """

    def __init__(self, cases: Sequence[RunsCase], metrics: Metrics) -> None:
        self.metrics = metrics
        self.has_masks = any(isinstance(metric, Metric) for metric in metrics)
        self.rows = list(zip(*(case.rows for case in cases), strict=True))
        of_runs = zip(*(case.scored for case in cases), strict=True)
        self.answers = [Drawn(list(filter(None, run))) for run in of_runs]  # empty if only masks are predicted

    def __call__(self, places: Sequence[int]) -> dict[str, float]:
        """Return the mean over the runs."""
        runs = list(self.score_runs(places))
        return {name: statistics.fmean([run[name] for run in runs]) for name in runs[0]}

    def score_runs(self, places: Sequence[int]) -> Iterator[dict[str, float]]:
        """Yield every metric of each run."""
        for rows, answers in zip(self.rows, self.answers, strict=True):
            drawn_rows = [rows[place] for place in places] if self.has_masks else []
            drawn = answers.draw(places) if answers else answers
            values: dict[str, float] = {}
            for metric in self.metrics:
                values |= metric.summarise(drawn_rows) if isinstance(metric, Metric) else metric.summarise(drawn)
            yield values


class Scores:
    """The metrics of one model on some cases.

    Attributes:
        of_seeds: every value, for each run.
        of_cases: for the values that are means of the cases' own values, those [N], each averaged over the runs.
        places: the indices of every patient's cases.
    """

    def __init__(
        self, cases: Sequence[RunsCase], metrics: Metrics, higher_is_better: Mapping[str, bool], resamples: int
    ) -> None:
        self.cases = cases
        self.metrics = metrics
        self.higher_is_better = higher_is_better
        self.resamples = resamples
        self._resampled: dict[Hashable, dict[str, Resampled]] = {}
        runs = list(_Summary(cases, metrics).score_runs(range(len(cases))))
        self.of_seeds = {name: tuple(run[name] for run in runs) for name in runs[0]}
        self.of_cases = {
            name: np.array([mean([row[name] for row in case.rows]) for case in cases])
            for name in filter(self._is_mean, self.of_seeds)
        }
        place = {case.case_id: number for number, case in enumerate(cases)}
        self.places = {patient: [place[case.case_id] for case in own] for patient, own in by_group(cases).items()}

    def estimate_values(self) -> dict[str, Value]:
        """Return the result in every metric, with intervals clipped to the range of the metric."""
        resampled = self._resample(_choose_metrics(self.metrics, self.of_seeds.keys() - self.of_cases), self.places)
        intervals = {name: values.estimate_interval() for name, values in resampled.items()}
        for name, values in self.of_cases.items():
            intervals[name] = _estimate_mean(self._group_by_patient(values), self._find_bounds(name))
        for metric in _choose_metrics(self.metrics, [name for name in intervals if math.isnan(intervals[name].low)]):
            patients = count_patients(metric, (_list_results(own, metric) for own in by_group(self.cases).values()))
            intervals = {name: bound_share(interval, patients[name]) for name, interval in intervals.items()}
        return {name: _as_value(intervals[name], of_seeds) for name, of_seeds in self.of_seeds.items()}

    def estimate_differences(self, reference: Scores) -> dict[str, Difference]:
        """Return the values minus those of another model, which has the same cases in the same order."""
        names = [name for name in self.of_seeds if name in reference.of_seeds]
        means = self.of_cases.keys() & reference.of_cases
        found = {}
        if resampled := _choose_metrics(self.metrics, set(names) - means):
            found = self._resample_differences(reference, resampled)
        for name in means:
            differences = self._group_by_patient(self.of_cases[name] - reference.of_cases[name])
            our_low, our_high = self._find_bounds(name)
            their_low, their_high = reference._find_bounds(name)
            interval = _estimate_mean(differences, (our_low - their_high, our_high - their_low))
            test = sign_flip_test(differences, self.resamples)
            found[name] = _as_difference(interval, test.p_value, test.discordant, test.doubts)
        return {name: found[name] for name in names}

    def _resample_differences(self, reference: Scores, metrics: Metrics) -> dict[str, Difference]:
        """Return the differences in metrics that only exist for all cases together."""
        paired(self.cases, reference.cases)  # refuses cases whose patients differ
        ours = self._resample(metrics, self.places)
        theirs = reference._resample(metrics, self.places)  # another key of pseudonyms would order its patients anew
        intervals = {name: (values - theirs[name]).estimate_interval() for name, values in ours.items()}
        our_runs = len(self.cases[0].rows)
        their_runs = len(reference.cases[0].rows)
        if our_runs != their_runs:
            doubt = Remark("doubt", f"no test: {our_runs} runs cannot be swapped with {their_runs}")
            return {name: _as_difference(interval, math.nan, 0, [doubt]) for name, interval in intervals.items()}
        pairs = {patient: [(n, len(self.cases) + n) for n in places] for patient, places in self.places.items()}
        tests = swap_test(pairs, _Summary([*self.cases, *reference.cases], metrics), self.resamples)
        return {
            name: _as_difference(intervals[name], test.p_value, test.discordant, test.doubts)
            for name, test in tests.items()
        }

    def _resample(self, metrics: Metrics, places: Mapping[str, Sequence[int]]) -> dict[str, Resampled]:
        """Draw patients once, for the model's own intervals and for those of all its differences."""
        groups = tuple(map(tuple, places.values()))
        key = (tuple(metric.name for metric in metrics), groups)
        if key not in self._resampled:
            self._resampled[key] = resample(groups, _Summary(self.cases, metrics), self.resamples) if metrics else {}
        return self._resampled[key]

    def _is_mean(self, name: str) -> bool:
        if name not in self.cases[0].rows[0]:
            return False
        means = [mean([row[name] for row in run]) for run in zip(*(case.rows for case in self.cases), strict=True)]
        return bool(np.allclose(means, self.of_seeds[name], rtol=1e-9, atol=1e-12, equal_nan=True))

    def _group_by_patient(self, values: Floats) -> dict[str, list[float]]:
        """Return the values [N] of every patient's cases."""
        return {patient: values[places].tolist() for patient, places in self.places.items()}

    def _find_bounds(self, name: str) -> tuple[float, float]:
        """Return the lowest and highest possible value of a mean over cases."""
        values = (row[name] for case in self.cases for row in case.rows)
        return bounds_of(values, self.higher_is_better.get(metric_of(name), True))


def _choose_metrics(metrics: Metrics, names: Iterable[str]) -> Metrics:
    """Return the metrics that give the named values."""
    wanted = set(map(metric_of, names))
    return [metric for metric in metrics if metric.name in wanted]


def _list_results(cases: Sequence[RunsCase], metric: Metric | CaseMetric) -> list[Any]:
    """Return what a metric summarises of some cases, from all runs."""
    return [each for case in cases for each in (case.rows if isinstance(metric, Metric) else case.scored) if each]


_SHARES_BY_CLASS = ("balanced-accuracy", "precision", "recall", "recall-absent-zero")


def count_patients(metric: Metric | CaseMetric, patients: Iterable[Sequence[Any]]) -> Counter[str]:
    """Return the patients who count for each share of a metric, given the rows or cases of each; 0 for other values."""
    if metric.name not in SHARES:
        return Counter()
    if isinstance(metric, CaseMetric) and metric.name in _SHARES_BY_CLASS:
        return Counter(name for cases in patients for name in _list_classes(metric, cases))
    return Counter(name for own in patients for name, value in metric.summarise(own).items() if not math.isnan(value))


def _list_classes(metric: CaseMetric, cases: Sequence[ScoredCase]) -> Iterator[str]:
    """Yield the column of each class that some cases have, or are given for precision. Their mean is no share."""
    for output in metric.outputs:
        predicted, true = together(cases, output, weighted=True)
        classes = task_of(output).decide(predicted) if metric.name == "precision" else true
        if output.task != "multilabel":
            yield from {metric.column(output, output.classes[int(number)]) for number in classes}
        elif metric.name != "balanced-accuracy":  # for a label, it is the mean of two shares
            labels = np.compress(((classes == 1) & ~np.isnan(true)).any(0), output.classes)
            yield from (metric.column(output, label if len(output.classes) > 1 else "") for label in labels)


def _as_value(found: Interval, seeds: tuple[float, ...]) -> Value:
    return Value(
        found.value, found.low, found.high, found.groups, seeds, found.method, deviation(seeds), doubts=found.doubts
    )


def _estimate_mean(values: Mapping[str, Sequence[float]], bounds: tuple[float, float]) -> Interval:
    """Return the mean of patients' values with its interval, clipped to the bounds."""
    if not defined_values(values):
        return Interval(value=math.nan, groups=len(values), method="", doubts=(UNDEFINED_HERE,))
    return cut(mean_interval(values), bounds)


def gaps_of(
    mine: Sequence[RunsCase], others: Sequence[RunsCase], metrics: Metrics, resamples: int
) -> dict[str, Interval]:
    """Return every metric of some cases minus that of the others; a patient with cases in both is drawn with all."""
    cases = [*mine, *others]
    scores = Scores(cases, metrics, {}, resamples)
    summarise = _Summary(cases, _choose_metrics(metrics, scores.of_seeds.keys() - scores.of_cases))

    def score(places: Integers) -> dict[str, float]:
        means = {name: mean(values[places]) for name, values in scores.of_cases.items()}
        return summarise(places.tolist()) | means if len(places) else {}

    def gap(places: Integers) -> dict[str, float]:
        of_mine = score(places[places < len(mine)])
        of_others = score(places[places >= len(mine)])
        return {name: of_mine.get(name, math.nan) - of_others.get(name, math.nan) for name in scores.of_seeds}

    return bootstrap_places([case.group_id for case in cases], gap, resamples)


def _as_difference(found: Interval, p_value: float, discordant: int, doubts: Sequence[Remark]) -> Difference:
    distinct = tuple(dict.fromkeys([*found.doubts, *doubts]))
    return Difference(found.value, found.low, found.high, p_value, p_value, found.groups, discordant, doubts=distinct)


def common_metrics(runs: Sequence[FinishedRun]) -> list[Metric | CaseMetric]:
    """Return the metrics that all runs were scored with.

    Raises:
        DataError: there is none.
    """
    named = runs[0].settings["metrics"]
    names = (named,) if isinstance(named, str) else tuple(named)
    recorded = list(runs[0].metrics)
    follow_from_data = "auto" in names or any(name.endswith("-present") for name in recorded[:1])
    built = build_metrics(recorded if follow_from_data else names, runs[0].info.outputs)
    metrics = [metric for metric in built if all(metric.name in run.metrics for run in runs)]
    if not metrics:
        each = "; ".join(f"{run.directory}: {', '.join(run.metrics)}" for run in runs)
        raise DataError(f"The runs have no metric in common ({each}). Train them with the same metrics.")
    return metrics
