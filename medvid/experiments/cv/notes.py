"""The warnings and notes in the report of a cross-validation. A note that applies to several folds appears once."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.analysis.case_results import Metrics
from medvid.evaluation.analysis.finished import FinishedRun, describe_flaws
from medvid.experiments.cv.folds import FoldedData
from medvid.experiments.cv.make_folds import find_missing_classes
from medvid.experiments.presentation import merge_row_notes
from medvid.formatting import as_float
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.model_warnings import POSITION_WARNING
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import task_of

_LEAKS = (Flaw.STRADDLING, Flaw.LEARNT_BEFORE, Flaw.MODEL_LABELLED)
"""The kinds of data leakage that a run may have recorded."""
_MIN_EVENT_SENSITIVITY = 0.5
"""A fold gets a warning if its alarm threshold finds a smaller fraction of the events."""


def list_notes(
    runs: Sequence[FinishedRun], cv_data: FoldedData, metrics: Metrics, patient_notes: Sequence[str]
) -> list[Remark]:
    """Return the warnings and notes on the pooled folds. Notes that all runs logged at their start are included.

    Args:
        runs: the runs of the folds, in their order.
        cv_data: the data set with all its folds.
        metrics: the metrics that are pooled.
        patient_notes: the notes on the results per patient.
    """
    runs_by_label = {f"Fold {number}": run for number, run in enumerate(runs)}
    warnings = [POSITION_WARNING] if any(run.info.depends_on_position for run in runs) else []
    warnings += describe_flaws(runs, _LEAKS)
    warnings += merge_row_notes(
        {name: _list_fold_warnings(run, metrics) for name, run in runs_by_label.items()}, "All folds"
    )
    if any(task_of(output).alarms for output in runs[0].info.outputs):
        warnings.append(
            "Anomaly scores of different models differ in scale: pooled AUROC may be too low, see those of the folds."
        )

    notes = [*_describe_untested(runs, cv_data), *_list_common_notes(runs), *patient_notes]
    missing_classes = find_missing_classes(cv_data.folds, cv_data.contents, "test")
    fold_notes = {
        name: _list_fold_notes(run, missing_classes.get(fold, []))
        for fold, (name, run) in enumerate(runs_by_label.items())
    }
    return [
        *make_remarks("caution", warnings),
        *make_remarks("note", [*notes, *merge_row_notes(fold_notes, "All folds")]),
    ]


def _list_fold_warnings(run: FinishedRun, metrics: Metrics) -> Iterator[str]:
    thresholds = run.record.get("alarm_thresholds") or {}
    if threshold_warning := describe_in_sample_thresholds(metrics, run.info.outputs, thresholds, "test"):
        yield threshold_warning
    test_results = run.record.get("results") or {}
    if as_float(test_results.get("events-found")) < _MIN_EVENT_SENSITIVITY:
        yield "The threshold finds fewer than half of the events. See its report."
    if unscored := [case_id for case_id in run.test_ids if case_id not in run.rows]:
        yield f"{len(unscored)} test case(s) were not scored, e.g. {unscored[0]!r}."


def _list_fold_notes(run: FinishedRun, absent_classes: Sequence[str]) -> Iterator[str]:
    if absent_classes:
        yield f"No test case holds {', '.join(absent_classes)}; its own values say nothing about that."
    if run.best_epoch is None and run.splits.get("val"):
        yield "The validation cases chose no checkpoint, since no evaluation was better than another."


def _describe_untested(runs: Sequence[FinishedRun], cv_data: FoldedData) -> Iterator[str]:
    """Yield notes on the cases that do not contribute to the result."""
    folds = cv_data.folds
    if len(runs) < len(folds.test):
        yield f"{len(runs)} of {len(folds.test)} folds were trained: the cases of the others have no result."
    if folds.held_out:
        yield f"{len(folds.held_out)} case(s) are held out: they are in no fold."
    if folds.training_only:
        yield (
            f"{len(folds.training_only)} case(s) have no annotated mask, or the initial weights were trained on their "
            "patients: all folds train on them, none tests them."
        )
    skip_reasons = {case_id: str(reason) for run in runs for case_id, reason in (run.data.get("skipped") or {}).items()}
    if skip_reasons:
        yield _describe_skipped(skip_reasons, cv_data.skipped_classes)
    if num_studies := sum((run.record.get("studies") or {}).get("studies", 0) for run in runs):
        yield f"{sum(len(run.rows) for run in runs)} of {num_studies} studies were predicted and scored."


def _describe_skipped(reasons: Mapping[str, str], classes_by_case: Mapping[str, frozenset[str]]) -> str:
    """Return a note on the unusable cases, with their classes and one example. ``reasons`` is by case id."""
    class_counts = Counter(label for case_id in reasons for label in classes_by_case.get(case_id, ()))
    counts_text = ", ".join(f"{count} × {label}" for label, count in sorted(class_counts.items()))
    classes = f" ({counts_text})" if counts_text else ""
    case_id, reason = next(iter(reasons.items()))
    return f"{len(reasons)} case(s) are excluded{classes}: they cannot be used, e.g. {case_id!r}: {reason.rstrip('.')}."


def _list_common_notes(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the notes that all runs logged at their start, except those that this module reports separately."""
    flaws = read_flaws(runs[0].record)
    described = {note for flaw in (*_LEAKS, Flaw.SKIPPED_CASES) for note in flaws.get(flaw, ())}
    first, *others = [run.record.get("notes") or () for run in runs]
    common = [note for note in first if note not in described and all(note in notes for notes in others)]
    return [f"All folds: {note}" for note in common]
