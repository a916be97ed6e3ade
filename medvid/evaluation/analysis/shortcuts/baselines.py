"""Score shortcut columns as baselines for a model: in one run, and pooled over folds.

A shortcut is a metadata column, such as the site, that predicts a target without the video (`find`). Its baseline
predicts each test case from the other cases with the same value in that column.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from medvid.evaluation.analysis.proportions import count_denominator_patients
from medvid.evaluation.analysis.shortcuts.columns import ColumnKey, categorise, read_columns
from medvid.evaluation.analysis.shortcuts.find import Shortcut
from medvid.evaluation.analysis.shortcuts.problems import TASKS, predict_output, subsample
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

MAX_BASELINES = 3
"""At most this many columns become baselines."""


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
        """Whether the model is better than the column: the whole interval of its lead is on the good side of 0."""
        # There is no interval if the lead is the same in all patients. With enough patients, its sign then decides.
        is_same_in_all_patients = math.isnan(self.lead.low)
        if is_same_in_all_patients and self.lead.groups >= MIN_SIGN_TEST_GROUPS:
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
            row = CaseRow(scored_frames=1)  # a row without scored frames would not count
            row.scored = prediction
            rows.append(row)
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
            (metric, metric.column(output))  # with the name of its value in the results
            for metric in _select_supported_metrics(metrics)
            for output in metric.outputs
            if output.name == shortcut.output
        ]
        has_predicted_every_fold = all(predictions)
        if matching_metrics and has_predicted_every_fold:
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


def select_strongest(shortcuts: Sequence[Shortcut]) -> list[Shortcut]:
    """Return the shortcuts that become baselines: the best of each column, for the first few columns."""
    best: dict[str, Shortcut] = {}
    for shortcut in shortcuts:
        best.setdefault(shortcut.column, shortcut)
    return list(best.values())[:MAX_BASELINES]


def predict_from_column(
    shortcut: Shortcut, cases: Sequence[Case], scored: Sequence[ScoredCase], outputs: Sequence[OutputSpec]
) -> list[ScoredCase]:
    """Predict scored cases from a column alone, fitted to the other cases; empty if those are not sufficient.

    Args:
        shortcut: names the column.
        cases: the scored cases and those to fit to.
        scored: a model's predictions, with the ground truth.
        outputs: what the model predicts; only outputs with one of `TASKS` get a prediction.
    """
    case_by_id = {case.case_id: case for case in cases}
    tested_ids = {case.case_id for case in scored}
    training_cases = subsample([case for case in cases if case.case_id not in tested_ids and case.targets])
    are_all_tested_cases_known = tested_ids <= case_by_id.keys()
    if not (training_cases and tested_ids and are_all_tested_cases_known):
        return []
    test_cases = [case_by_id[case.case_id] for case in scored]
    categories = _categorise_by_shortcut(shortcut, [*training_cases, *test_cases])
    if categories is None:
        return []
    training_categories, test_categories = np.split(categories, [len(training_cases)])
    predicted = {}
    for output in outputs:
        if output.task not in TASKS:
            continue
        predictions = predict_output(output, training_cases, training_categories, test_categories)
        if predictions is None:
            return []
        predicted[output.name] = predictions
    return [
        replace(case, predicted={name: values[row] for name, values in predicted.items()}, uncalibrated={})
        for row, case in enumerate(scored)
    ]


def _categorise_by_shortcut(shortcut: Shortcut, cases: Sequence[Case]) -> Integers | None:
    """Return each case's category in the shortcut's column; None if the cases lack that column."""
    categories = categorise(cases, read_columns(cases, required_column=shortcut.column))
    key = ColumnKey(shortcut.column, shortcut.in_bands)
    if key in categories:
        return categories[key]
    return categories.get(ColumnKey(shortcut.column, in_bands=False))  # these cases may have too few values for bands
