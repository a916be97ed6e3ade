"""The results of a cross-validation: for each fold, and for the test cases of all folds together.

"Pooled" means that the out-of-fold predictions, each made by the model that had not seen the case, are put in one
table, and every metric is computed once over all of them. A mean over folds would depend on how the cases were split,
and for AUROC or F1 it is a different quantity.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.breakdown import Breakdown
from medvid.evaluation.analysis.case_results import CaseResults, Metrics, build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.measurements import MeasurementAgreement, analyse_measurements
from medvid.evaluation.analysis.shortcuts.baselines import ShortcutComparison, compare_with_shortcuts
from medvid.evaluation.analysis.shortcuts.find import Shortcut, find_shortcuts
from medvid.evaluation.results import BASELINES, ResultRow, Results, average_rows, read_baselines, read_row
from medvid.experiments.cv.confusions import Confusion, count_confusions
from medvid.experiments.cv.folds import FoldedData
from medvid.experiments.cv.grid import PointScore
from medvid.experiments.cv.joining import JoinedFolds, join_folds
from medvid.experiments.cv.notes import list_notes
from medvid.experiments.cv.patients import average_by_patient, join_cases, select_patient_metrics
from medvid.prediction.studies import merge_into_studies
from medvid_core.data.cases import Case, Index
from medvid_core.metrics import ScoredCase
from medvid_core.remarks import Remark

FOLD_BASELINES = ("constant", "position", "single-frames")
"""The baselines of the folds' runs that are averaged and reported."""


@dataclass(frozen=True, kw_only=True)
class FoldResult(ResultRow):
    """The results of one fold on its test cases, with its ``run``."""

    run: FinishedRun


@dataclass(frozen=True)
class FinalModel:
    """The model that was trained on all cases: its run, the number of epochs, and the reason for that number."""

    run: str
    epochs: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class CrossValidation(Results[ResultRow]):
    """The results of a cross-validation. Its rows are `pooled`, `per_patient`, `over_folds` and the live score.

    The live score is that of causal predictions, which use no later frames. Only some models make them.

    Attributes:
        joined: the folds merged into one run, whose folder is that of the cross-validation.
        division: the assignment of cases to all folds, trained or not.
        folds: the results of the folds that were trained.
        pooled: every metric of all test cases together.
        per_patient: the same with one result for each patient; without values if every patient has one case.
        over_folds: the mean of the per-fold results.
        patient_predictions: the mean prediction for each patient.
        confusions: the confusion matrices of each output that has classes.
        measurements: for each regression output, its slope and its error by range of the true value.
        shortcuts: the metadata columns that predict a label without the video.
        rivals: the strongest of these columns, scored as baselines.
        notes: warnings and notes on how to interpret the results.
        resamples: number of bootstrap resamples.
        grid: the scores of the hyperparameter combinations; empty if there was only one.
        chosen: the name of the best of them.
        final: the model trained on all cases; None if there is none.
        breakdowns: the pooled result for subgroups, by the values of some metadata columns.
    """

    joined: JoinedFolds
    division: Folds
    folds: Results[FoldResult]
    pooled: ResultRow
    per_patient: ResultRow
    over_folds: ResultRow
    patient_predictions: Sequence[ScoredCase]
    confusions: Sequence[Confusion]
    measurements: Sequence[MeasurementAgreement]
    shortcuts: Sequence[Shortcut]
    rivals: Sequence[ShortcutComparison]
    notes: Sequence[Remark]
    resamples: int
    grid: Sequence[PointScore] = ()
    chosen: str = ""
    final: FinalModel | None = None
    breakdowns: Sequence[Breakdown] = ()


def pool_folds(
    runs: Sequence[FinishedRun], cv_data: FoldedData, out: Path, resamples: int, original_index: Index | None = None
) -> CrossValidation:
    """Combine the results of the folds.

    Args:
        runs: the runs of the folds, in their order from 0.
        cv_data: the data set with all its folds.
        out: the folder of the cross-validation.
        resamples: number of resamples of patients, for intervals.
        original_index: the data set as it was read, if ``evaluate.map`` may have changed the cases of ``cv_data``.
    """
    joined = join_folds(runs, out)
    outputs = joined.info.outputs
    metrics = build_common_metrics([joined, *runs])
    directions = {metric.name: joined.metrics[metric.name] for metric in metrics}
    cases = collect_case_results([joined], metrics)
    bootstrap = _Bootstrap(directions, resamples)
    pooled = bootstrap.estimate_row("pooled", cases, metrics)
    by_patient = _score_by_patient(joined, cases, metrics, bootstrap)
    folds = _score_each_fold(runs, metrics, bootstrap)
    over_folds = average_rows("mean ± SD over folds", _read_recorded_scores(runs, "results"))
    live = _average_scores("live", _read_recorded_scores(runs, "live"))

    studies, shortcuts = _find_metadata_shortcuts(joined, cv_data, original_index)
    predictions = [list(run.scored.values()) for run in runs]
    return CrossValidation(
        rows=[row for row in (pooled, by_patient.row, over_folds, live) if row.values],
        baselines=_average_baselines(runs),
        metrics=directions,
        outputs=outputs,
        cases=len(cases),
        patients=joined.patients,
        joined=joined,
        division=cv_data.folds,
        folds=Results(rows=folds, metrics=directions, outputs=outputs, cases=len(cases), patients=joined.patients),
        pooled=pooled,
        per_patient=by_patient.row,
        over_folds=over_folds,
        patient_predictions=by_patient.predictions,
        confusions=list(count_confusions(joined, by_patient.predictions)),
        measurements=analyse_measurements(list(joined.rows.values()), outputs),
        shortcuts=shortcuts,
        rivals=compare_with_shortcuts(shortcuts, studies, predictions, outputs, metrics, resamples),
        notes=list_notes(runs, cv_data, metrics, by_patient.notes),
        resamples=resamples,
    )


class _Bootstrap(NamedTuple):
    """Computes metrics with bootstrap intervals. ``directions`` says, by metric name, whether higher is better."""

    directions: Mapping[str, bool]
    resamples: int

    def estimate_row(self, label: str, cases: Sequence[CaseResults], metrics: Metrics) -> ResultRow:
        """Return the metrics of some cases, as a row of the results."""
        return ResultRow(label, ModelScores(cases, metrics, self.directions, self.resamples).estimate_values())


class _PatientResults(NamedTuple):
    """The metrics with each patient counted once, the mean prediction for each patient, and notes for the report."""

    row: ResultRow
    predictions: Sequence[ScoredCase]
    notes: Sequence[str]


def _score_by_patient(
    joined: JoinedFolds, cases: Sequence[CaseResults], metrics: Metrics, bootstrap: _Bootstrap
) -> _PatientResults:
    """Average the cases of each patient, and score these averages. The row is empty if every patient has one case."""
    row = ResultRow("per patient", {})
    has_repeated_patients = joined.patients < len(cases)
    if not has_repeated_patients:
        note = "Every patient has one case, as far as is known: results per case and per patient are the same."
        return _PatientResults(row, predictions=[], notes=[note])
    predictions, excluded_outputs = average_by_patient(list(joined.scored.values()), joined.info.outputs)
    if patient_metrics := select_patient_metrics(metrics, list(excluded_outputs)):
        patients = join_cases(cases, predictions, patient_metrics)
        row = bootstrap.estimate_row(row.label, patients, patient_metrics)
    notes = [f"The output {name} has no result per patient: {reason}." for name, reason in excluded_outputs.items()]
    return _PatientResults(row, predictions, notes)


def _score_each_fold(runs: Sequence[FinishedRun], metrics: Metrics, bootstrap: _Bootstrap) -> list[FoldResult]:
    """Return the results of each fold. A metric that chooses a threshold does so on the cases of that fold alone."""
    folds = []
    for number, run in enumerate(runs):
        row = bootstrap.estimate_row(f"fold {number}", collect_case_results([run], metrics), metrics)
        folds.append(FoldResult(row.label, row.values, run=run))
    return folds


def _find_metadata_shortcuts(
    joined: JoinedFolds, cv_data: FoldedData, original_index: Index | None
) -> tuple[Sequence[Case], Sequence[Shortcut]]:
    """Return the cases of the folds, merged into studies, and the metadata columns that predict their labels."""
    index = cv_data.data.index
    held_out_ids = set(cv_data.folds.held_out)
    fold_cases = [case for case in index.cases if case.case_id not in held_out_ids]
    studies = merge_into_studies(fold_cases, joined.info.pooling, index.cases)
    return studies, find_shortcuts(studies, joined.info.outputs, original_index or index)


def _read_recorded_scores(runs: Sequence[FinishedRun], key: str) -> list[ResultRow]:
    """Return the scores that each run has stored under a key of its ``run.json``."""
    return [read_row("", run.record.get(key) or {}) for run in runs]


def _average_scores(label: str, folds: Sequence[ResultRow]) -> ResultRow:
    """Return the mean of some scores over the folds, without its deviation; no values unless every fold has some."""
    means = average_rows(label, folds).numbers if all(row.values for row in folds) else {}
    return read_row(f"{label}, mean over folds", means)


def _average_baselines(runs: Sequence[FinishedRun]) -> dict[str, ResultRow]:
    """Return, by name, the mean over folds of each of the `FOLD_BASELINES` that all folds have."""
    folds = [read_baselines(run.record) for run in runs]
    common = [name for name in FOLD_BASELINES if all(name in fold for fold in folds)]
    return {name: _average_scores(BASELINES[name], [fold[name] for fold in folds]) for name in common}
