"""The results of a cross-validation: for each fold, and for the test cases of all folds together.

"Pooled" means that the out-of-fold predictions, each made by the model that had not seen the case, are put in one
table, and every metric is computed once over all of them. A mean over folds would depend on how the cases were split,
and for AUROC or F1 it is a different quantity.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.cohort.folds import Folds
from medvid.evaluation.analysis.breakdown import Breakdown
from medvid.evaluation.analysis.case_results import CaseResults, Metrics, build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.analysis.measurements import MeasurementAgreement, analyse_measurements
from medvid.evaluation.analysis.shortcuts.baselines import ShortcutComparison, compare_with_shortcuts
from medvid.evaluation.analysis.shortcuts.find import Shortcut, find_shortcuts
from medvid.evaluation.analysis.stored_predictions import read_pixels
from medvid.evaluation.decisions import (
    ClassResult,
    compute_class_results,
    compute_class_results_with_auroc,
    count_class_confusions,
)
from medvid.evaluation.results import BASELINES, ResultRow, Results, average_rows, read_baselines, read_row
from medvid.experiments.cv.folds import FoldedData
from medvid.experiments.cv.grid import PointScore
from medvid.experiments.cv.joining import JoinedFolds, join_folds
from medvid.experiments.cv.notes import list_notes
from medvid.experiments.cv.patients import average_by_patient, join_cases, select_patient_metrics
from medvid.prediction.studies import merge_into_studies
from medvid.reports.render.figures import confusion_plot
from medvid.runs.records import count_frames_per_class
from medvid_core.arrays import Integers
from medvid_core.data.cases import Case, Index
from medvid_core.metrics import ScoredCase
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

FOLD_BASELINES = ("constant", "position", "single-frames")
"""The baselines of the folds' runs that are averaged and reported."""


@dataclass(frozen=True, kw_only=True)
class FoldResult(ResultRow):
    """The results of one fold on its test cases, with its ``run``."""

    run: FinishedRun


@dataclass(frozen=True)
class Confusion:
    """The confusion matrix and per-class results of one output, over all folds.

    Attributes:
        output: what was predicted.
        unit: what is counted: ``cases``, ``patients``, ``frames`` or ``pixels``.
        counts: [K,K], one row per true class; None for multi-label outputs.
        results: precision, recall and so on for each class.
    """

    output: OutputSpec
    unit: str
    counts: Integers | None
    results: Sequence[ClassResult]

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the classes."""
        return self.output.mask_classes if self.unit == "pixels" else self.output.classes

    @functools.cached_property
    def picture(self) -> str:
        """The matrix as inline SVG; empty if there is none."""
        if self.counts is None:
            return ""
        title = f"{self.output.name}: {self.unit}"
        return confusion_plot(self.counts, self.names, title, f"Confusion matrix of {title}")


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

    def estimate_row(label: str, results: Sequence[CaseResults], row_metrics: Metrics) -> ResultRow:
        """Return the metrics of some cases, with bootstrap intervals."""
        return ResultRow(label, ModelScores(results, row_metrics, directions, resamples).estimate_values())

    pooled = estimate_row("pooled", cases, metrics)

    has_repeated_patients = joined.patients < len(cases)
    patient_predictions: list[ScoredCase] = []
    excluded_outputs: dict[str, str] = {}
    per_patient = ResultRow("per patient", {})
    if has_repeated_patients:
        patient_predictions, excluded_outputs = average_by_patient(list(joined.scored.values()), outputs)
        if patient_metrics := select_patient_metrics(metrics, list(excluded_outputs)):
            patients = join_cases(cases, patient_predictions, patient_metrics)
            per_patient = estimate_row("per patient", patients, patient_metrics)

    folds = []
    for number, run in enumerate(runs):  # a metric that chooses a threshold does so on the cases of this fold alone
        fold_row = estimate_row(f"fold {number}", collect_case_results([run], metrics), metrics)
        folds.append(FoldResult(fold_row.label, fold_row.values, run=run))
    over_folds = average_rows("mean ± SD over folds", _read_recorded_scores(runs, "results"))
    live = _average_scores("live", _read_recorded_scores(runs, "live"))

    studies, shortcuts = _find_metadata_shortcuts(joined, cv_data, original_index)
    predictions = [list(run.scored.values()) for run in runs]
    return CrossValidation(
        rows=[row for row in (pooled, per_patient, over_folds, live) if row.values],
        baselines=_average_baselines(runs),
        metrics=directions,
        outputs=outputs,
        cases=len(cases),
        patients=joined.patients,
        joined=joined,
        division=cv_data.folds,
        folds=Results(rows=folds, metrics=directions, outputs=outputs, cases=len(cases), patients=joined.patients),
        pooled=pooled,
        per_patient=per_patient,
        over_folds=over_folds,
        patient_predictions=patient_predictions,
        confusions=list(count_confusions(joined, patient_predictions)),
        measurements=analyse_measurements(list(joined.rows.values()), outputs),
        shortcuts=shortcuts,
        rivals=compare_with_shortcuts(shortcuts, studies, predictions, outputs, metrics, resamples),
        notes=list_notes(runs, cv_data, metrics, excluded_outputs if has_repeated_patients else None),
        resamples=resamples,
    )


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


def count_confusions(joined: FinishedRun, patient_predictions: Sequence[ScoredCase] = ()) -> Iterator[Confusion]:
    """Yield the confusion matrices of every output, counted in pixels, in frames, or in cases and patients."""
    cases = list(joined.scored.values())
    for output in joined.info.outputs:
        task = task_of(output)
        if task.belongs_to == "pixel":
            case_counts = [
                matrix for run in joined.training_runs for matrix in read_pixels(run.tables.path, output).values()
            ]
            counts = np.sum(case_counts, 0)
            frames = np.sum(
                [count_frames_per_class(run.tables, output.mask_classes) for run in joined.training_runs], 0
            )
            yield Confusion(output, "pixels", counts, compute_class_results(counts, output.mask_classes, frames))
        elif task.belongs_to == "frame" and task.exclusive:
            counts = count_class_confusions(output, cases)
            yield Confusion(output, "frames", counts, compute_class_results(counts, output.classes))
        elif task.belongs_to == "clip" and task.classes(output):
            yield _count_clips(output, "cases", cases)
            if patient_predictions and output.name in patient_predictions[0].predicted:
                yield _count_clips(output, "patients", patient_predictions)


def _count_clips(output: OutputSpec, unit: str, cases: Sequence[ScoredCase]) -> Confusion:
    """Return the confusion matrix and per-class results of an output with one label per case or patient."""
    counts = count_class_confusions(output, cases) if task_of(output).exclusive else None
    # Ordinal grades have no probability per class, so they get no AUROC.
    if counts is not None and task_of(output).labels(output) != output.classes:
        return Confusion(output, unit, counts, compute_class_results(counts, output.classes))
    return Confusion(output, unit, counts, compute_class_results_with_auroc(output, cases))
