"""The warnings and notes below a comparison of models.

A *row* of the comparison is one model, with one *run* for each seed. A run is a training or a whole cross-validation;
``run.training_runs`` gives its folds, or else the run itself. ``run.record`` is its ``run.json``, and ``run.rows``
holds its scores by case id.
"""

from collections.abc import Iterator, Mapping, Sequence

from medvid.cohort.folds import Folds
from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.analysis.case_results import Metrics
from medvid.evaluation.analysis.finished import FinishedRun, describe_flaws
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.experiments.presentation import merge_row_notes
from medvid.formatting import counted, metric_name, number
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_omitted
from medvid_core.remarks import Remark, make_remarks


def list_remarks(
    comparison: ComparisonResults, metrics: Metrics, original_runs: Mapping[str, Sequence[FinishedRun]]
) -> list[Remark]:
    """Return the warnings, and then the notes.

    Args:
        comparison: the results.
        metrics: the metrics that all runs have.
        original_runs: the runs of each row with their own test cases, even if they are compared on other data.
    """
    runs = [run for row in comparison.rows for run in row.runs]
    warnings = make_remarks("caution", _list_warnings(comparison, runs, metrics))
    notes = [*_note_exclusions(runs, metrics), *_note_differences(runs), *_describe_folds(comparison, original_runs)]
    return [*warnings, *make_remarks("note", notes)]


def _list_warnings(comparison: ComparisonResults, runs: Sequence[FinishedRun], metrics: Metrics) -> Iterator[str]:
    """Yield a warning for everything that may make the comparison misleading."""
    split = str(runs[0].record.get("split"))
    if split != "test":
        yield f"There were no test cases: these are the {split} cases, and the results are too optimistic."
    frame_counts_by_case = ({run.rows[case_id].get("scored_frames") for run in runs} for case_id in runs[0].rows)
    if any(len(frame_counts) > 1 for frame_counts in frame_counts_by_case):
        yield "The rows were not scored on the same frames. A frame that gives a model its prompt is not scored."
    leakage = (Flaw.STRADDLING, Flaw.LEARNT_BEFORE)
    weak_ground_truth = (Flaw.MODEL_LABELLED, Flaw.SCRIBBLES)
    yield from describe_flaws(runs, (*leakage, *weak_ground_truth))
    yield from describe_flaws(runs[:1], (Flaw.UNTESTED_CLASSES,))
    yield from merge_row_notes(
        {row.name: _list_row_warnings(comparison, row, metrics, split) for row in comparison.rows}, "All rows"
    )


def _list_row_warnings(
    comparison: ComparisonResults, row: ComparisonRow, metrics: Metrics, split: str
) -> Iterator[str]:
    """Yield the warnings about one row: no clear lead over a baseline, alarm thresholds, and withheld values."""
    if baseline_warning := _describe_missing_lead(comparison, row):
        yield baseline_warning
    for run in row.runs:
        for fold in run.training_runs:
            thresholds = fold.record.get("alarm_thresholds") or {}
            if threshold_warning := describe_in_sample_thresholds(metrics, run.info.outputs, thresholds, split):
                yield threshold_warning
        yield from list_withheld_warnings(run.rows.values())


def _describe_missing_lead(comparison: ComparisonResults, row: ComparisonRow) -> str:
    """Return a warning if a model is not clearly better than the trivial baselines; else an empty string."""
    unbeaten = row.unbeaten_baseline
    if unbeaten:
        baseline_text = f"{unbeaten.baseline} ({metric_name(unbeaten.metric)} {number(unbeaten.baseline_value)})"
        return f"There is no result, since the {baseline_text} is at least as good in the run's own test."
    baseline = comparison.strongest_baseline
    if baseline is None:
        return ""
    verdict = comparison.describe_weak_lead(row, baseline)  # such as "does not beat"; empty for a clear lead
    if not verdict:
        return ""
    return f"The model {verdict} the {baseline.label} ({number(baseline[comparison.headline].value)})."


def _describe_folds(comparison: ComparisonResults, original_runs: Mapping[str, Sequence[FinishedRun]]) -> Iterator[str]:
    """Yield notes on how the folds were combined, if the rows are cross-validations."""
    first_run = original_runs[comparison.reference][0].stored
    if first_run.kind != "cv":
        return
    folds = Folds.read(first_run.folds_file)
    is_on_other_data = not comparison.folds  # then no test folds are pooled
    if is_on_other_data:
        yield "Each row is the ensemble of the models of its folds."
    else:
        count = f"{comparison.folds} of {len(folds.test)}" if comparison.folds < len(folds.test) else comparison.folds
        yield f"The test cases of {count} folds are pooled. The trivial baselines are means over these folds."
        if folds.held_out:
            yield f"The separate test set of {counted(len(folds.held_out), 'case')} is in no fold, and not scored."
    for name, seed_runs in original_runs.items():
        if grid := seed_runs[0].stored.record.get("grid"):
            yield f"{name}: its settings are the best of {len(grid)} on the validation cases."


def _list_training_cases(run: FinishedRun) -> frozenset[str]:
    return frozenset(run.splits.get("train", ())) - read_omitted(run.stored)


def _note_exclusions(runs: Sequence[FinishedRun], metrics: Metrics) -> Iterator[str]:
    """Yield notes on the metrics and cases that the comparison excludes."""
    metrics_of_any_run = {name for run in runs for name in run.metrics}
    excluded_metrics = sorted(metrics_of_any_run - {metric.name for metric in metrics})
    if excluded_metrics:
        yield f"These metrics are excluded, as not every run was scored with them: {', '.join(excluded_metrics)}."
    num_seen_cases = max(run.record.get("dataset", {}).get("left_out_as_learnt", 0) for run in runs)
    if num_seen_cases:
        yield f"{num_seen_cases} case(s) are not scored, as the models were trained on them or on their patients."
    study_records = [fold.record.get("studies") or {} for fold in runs[0].training_runs]
    num_studies = sum(record.get("studies", 0) for record in study_records)
    if num_studies:
        yield f"A case is a study: {len(runs[0].rows)} of {num_studies} were predicted and scored."


def _note_differences(runs: Sequence[FinishedRun]) -> Iterator[str]:
    """Yield notes on differences in data or software between the runs."""
    training_sets = {tuple(map(_list_training_cases, run.training_runs)) for run in runs}
    if len(training_sets) > 1:
        yield "The runs were not trained on the same cases."
    data_fingerprints = {run.data.get("fingerprint") for run in runs}
    data_and_video_fingerprints = {(run.data.get("fingerprint"), run.data.get("recordings")) for run in runs}
    if len(data_and_video_fingerprints) > len(data_fingerprints):  # the same data set with other video files
        yield "Some recordings were damaged, repaired or replaced between the runs."
    versions = {str((run.record.get("versions") or {}).get("torch")) for run in runs}
    if len(versions) > 1:
        yield f"The runs were trained with different versions of PyTorch: {', '.join(sorted(versions))}."
