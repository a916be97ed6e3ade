"""Gather the results of a model's runs by case, and compute its metrics on any sample of these cases.

A model may have been trained several times, with different seeds; all its runs have the same test cases. A `Metric`
(for masks) is summarised from rows of per-case scores, and a `CaseMetric` from the predictions themselves.
"""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.gather import ResampledCases
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.results import get_metric_name
from medvid_core.errors import DataError
from medvid_core.metrics import CaseMetric, Metric, ScoredCase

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


def build_common_metrics(runs: Sequence[FinishedRun]) -> list[Metric | CaseMetric]:
    """Return the metrics that all runs were scored with.

    Raises:
        DataError: there is none.
    """
    setting = runs[0].settings["metrics"]
    configured_names = (setting,) if isinstance(setting, str) else tuple(setting)
    scored_names = list(runs[0].metrics)
    # The settings do not name the metrics if the data have decided: "auto" was expanded, or a variant such as
    # dice-present was put first.
    has_variant_first = bool(scored_names) and scored_names[0].endswith("-present")
    depends_on_data = "auto" in configured_names or has_variant_first
    candidates = build_metrics(scored_names if depends_on_data else configured_names, runs[0].info.outputs)
    metrics = [metric for metric in candidates if all(metric.name in run.metrics for run in runs)]
    if not metrics:
        details = "; ".join(f"{run.directory}: {', '.join(run.metrics)}" for run in runs)
        raise DataError(f"The runs have no metric in common ({details}). Train them with the same metrics.")
    return metrics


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


class MetricStatistic:
    """The statistic that is bootstrapped: every metric over the cases at some indices, averaged over the runs.

    Resampling indices instead of cases lets `ResampledCases` stack the predictions only once.
    """

    def __init__(self, cases: Sequence[CaseResults], metrics: Metrics) -> None:
        self.metrics = metrics
        self.has_mask_metrics = any(isinstance(metric, Metric) for metric in metrics)
        # Transpose from [case][run] to [run][case]. A run that predicts only masks gets an empty list of predictions.
        self.rows_by_run = list(zip(*(case.rows for case in cases), strict=True))
        self.predictions_by_run = [
            ResampledCases([prediction for prediction in run_predictions if prediction])
            for run_predictions in zip(*(case.scored for case in cases), strict=True)
        ]

    def __call__(self, indices: Sequence[int]) -> dict[str, float]:
        """Return the mean over the runs."""
        runs = list(self.score_runs(indices))
        return {name: statistics.fmean([run[name] for run in runs]) for name in runs[0]}

    def score_runs(self, indices: Sequence[int]) -> Iterator[dict[str, float]]:
        """Yield every metric of each run."""
        for rows, predictions in zip(self.rows_by_run, self.predictions_by_run, strict=True):
            sampled_rows = [rows[index] for index in indices] if self.has_mask_metrics else []
            sampled_cases = predictions.resample(indices) if predictions else predictions
            values: dict[str, float] = {}
            for metric in self.metrics:
                if isinstance(metric, Metric):
                    values |= metric.summarise(sampled_rows)
                else:
                    values |= metric.summarise(sampled_cases)
            yield values
