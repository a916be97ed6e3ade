"""Score shortcut columns as baselines for a model: in one run, and pooled over folds."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from medvid.evaluation.analysis.proportions import count_denominator_patients
from medvid.evaluation.analysis.shortcuts.find import TASKS, Shortcut, predict_from_column, select_strongest
from medvid.evaluation.gather import ResampledCases
from medvid.evaluation.scored import Scored
from medvid.statistics.bootstrap import bootstrap_indices
from medvid.statistics.intervals import MIN_SIGN_TEST_GROUPS, Interval, fall_back_to_wilson
from medvid.statistics.patients import group_by_patient
from medvid_core.arrays import Integers
from medvid_core.data.cases import Case
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics import CaseMetric, Metric, ScoredCase
from medvid_core.specs import OutputSpec


@dataclass(frozen=True)
class ShortcutComparison:
    """A shortcut column compared with a model, on the test cases of all folds.

    Attributes:
        column: its name.
        metric: the first metric of the output that it predicts.
        value: the score of the column alone.
        lead: the model's score minus the column's.
    """

    column: str
    metric: str
    value: Interval
    lead: Interval

    def is_beaten(self, is_higher_better: bool) -> bool:
        """Whether the whole interval of the lead is on the model's side, or the lead is the same in enough patients."""
        if math.isnan(self.lead.low) and self.lead.groups >= MIN_SIGN_TEST_GROUPS:
            return self.lead.value > 0 if is_higher_better else self.lead.value < 0
        return self.lead.low > 0 if is_higher_better else self.lead.high < 0


def _select_supported_metrics(metrics: Sequence[Metric | CaseMetric]) -> list[CaseMetric]:
    """Return the metrics that can be computed from a column's predictions."""
    return [
        metric
        for metric in metrics
        if isinstance(metric, CaseMetric) and all(output.task in TASKS for output in metric.outputs)
    ]


def score_column_baselines(shortcuts: Sequence[Shortcut], scored: Scored) -> dict[str, dict[str, float]]:
    """Return the metrics of the strongest columns on a run's scored cases, by the name of the baseline."""
    cases = [row.scored for row in scored.rows if row["scored_frames"] and row.scored]
    scorer = replace(scored.scorer, metrics=tuple(_select_supported_metrics(scored.scorer.metrics)))
    scores_by_baseline = {}
    for shortcut in select_strongest(shortcuts):
        rows = []
        for prediction in predict_from_column(shortcut, scored.cases_of_all_splits, cases, scored.scorer.outputs):
            rows.append(CaseRow(scored_frames=1))
            rows[-1].scored = prediction
        if rows:
            scores_by_baseline[f"{shortcut.column} alone"] = scorer.summarise(rows)
    return scores_by_baseline


def compare_with_shortcuts(
    shortcuts: Sequence[Shortcut],
    cases: Sequence[Case],
    folds: Sequence[Sequence[ScoredCase]],
    outputs: Sequence[OutputSpec],
    metrics: Sequence[Metric | CaseMetric],
    resamples: int,
) -> list[ShortcutComparison]:
    """Compare the strongest columns with a model. Like the model, they predict each fold from the other cases."""
    comparisons = []
    for shortcut in select_strongest(shortcuts):
        predictions = [predict_from_column(shortcut, cases, fold, outputs) for fold in folds]
        matching_metrics = [
            (metric, metric.column(output))
            for metric in _select_supported_metrics(metrics)
            for output in metric.outputs
            if output.name == shortcut.output
        ]
        if matching_metrics and all(predictions):
            model_cases = ResampledCases([case for fold in folds for case in fold])
            column_cases = ResampledCases([case for fold in predictions for case in fold])
            metric, name = matching_metrics[0]
            comparisons.append(
                _bootstrap_comparison(shortcut.column, model_cases, column_cases, metric, name, resamples)
            )
    return comparisons


def _bootstrap_comparison(
    column_name: str,
    model_cases: ResampledCases,
    column_cases: ResampledCases,
    metric: CaseMetric,
    value_name: str,
    resamples: int,
) -> ShortcutComparison:
    def score_both(indices: Integers) -> dict[str, float]:
        model_score = metric.summarise(model_cases.resample(indices.tolist())).get(value_name, math.nan)
        column_score = metric.summarise(column_cases.resample(indices.tolist())).get(value_name, math.nan)
        return {"value": column_score, "lead": model_score - column_score}

    intervals = bootstrap_indices([case.group_id for case in model_cases], score_both, resamples)
    patients = count_denominator_patients(metric, group_by_patient(column_cases).values())[value_name]
    return ShortcutComparison(
        column_name, value_name, fall_back_to_wilson(intervals["value"], patients), intervals["lead"]
    )
