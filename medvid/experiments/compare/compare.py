"""Statistical comparison of models on the same test cases: metrics, confidence intervals and paired tests.

A *row* of the comparison is one model. Runs that differ only in the seed form one row, in which each case has its mean
over the seeds. A cross-validation counts as one run that was tested on the cases of all folds (its ``training_runs``).
Intervals and tests resample patients (`medvid.statistics.intervals`), and every row is compared with
the first, the *reference*. A model that does not beat the trivial baselines, such as a constant prediction, in the
first metric (the *headline*) is labelled "no result".
"""

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.folds import Folds
from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.analysis.case_results import Metrics, build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun, describe_flaws
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.evaluation.results import (
    MODEL_DEPENDENT_BASELINES,
    Difference,
    ResultRow,
    Results,
    is_better,
    read_baselines,
    read_results,
)
from medvid.experiments.compare.cost import Cost
from medvid.experiments.compare.differing import find_differing_settings
from medvid.experiments.presentation import merge_row_notes
from medvid.formatting import counted, metric_name, number
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_omitted
from medvid.statistics.bootstrap import RESAMPLES
from medvid.statistics.permutation import holm
from medvid_core.remarks import Remark, make_remarks


@dataclass(frozen=True)
class UnbeatenBaseline:
    """A trivial baseline that a model does not beat on its test split, with both values of the headline metric."""

    baseline: str
    metric: str
    model_value: float
    baseline_value: float

    def __str__(self) -> str:
        return (
            f"in its own test, its {metric_name(self.metric)} of {number(self.model_value)} does not beat the "
            f"{self.baseline} ({number(self.baseline_value)})"
        )


@dataclass(frozen=True, kw_only=True)
class ComparisonRow(ResultRow):
    """A row of a comparison: a model, with one run for each seed.

    Attributes:
        name: the name of the row. Its `label` is this name, followed by "(no result)" if `unbeaten_baseline` is set.
        runs: one run per seed, with the scores that are compared; in a cross-validation, those of all folds.
        trained: the first run, or its first fold, with the scores of its original test split.
        directory: the folder of the first run or cross-validation (not of an evaluation on other data).
        unbeaten_baseline: the trivial baseline that the model does not beat; None if it beats them all.
        cost: the inference cost of the first run; None if it was not measured.
    """

    name: str
    runs: Sequence[FinishedRun]
    trained: FinishedRun
    directory: Path
    unbeaten_baseline: UnbeatenBaseline | None
    cost: Cost | None = None

    def find_run(self, case_id: str) -> Path:
        """Return the folder of the first seed's run, fold or evaluation that has tested a case."""
        return next(run.directory for run in self.runs[0].training_runs if case_id in run.rows)


@dataclass(frozen=True, kw_only=True)
class ComparisonResults(Results[ComparisonRow]):
    """The results of several models on the same cases, beside the baselines that ignore the video.

    Attributes:
        reference: the name of the row with which the others are compared: the first.
        differing_settings: each setting in which the rows differ, with its value by the name of the row.
        notes: warnings and notes on how to interpret the results.
        resamples: number of resamples for bootstrap and permutations.
    """

    reference: str
    differing_settings: Mapping[str, Mapping[str, str]]
    notes: Sequence[Remark] = ()
    resamples: int

    @property
    def first_run(self) -> FinishedRun:
        """The first run of the first row. All runs have the same test data, so it represents them."""
        return self.rows[0].runs[0]

    @property
    def folds(self) -> int:
        """The number of folds whose test cases are pooled; 0 for a single split, and for other data."""
        return len(self.first_run.training_runs) if self.first_run.stored.kind == "cv" else 0


def compare(
    runs_by_row: Mapping[str, Sequence[FinishedRun]],
    resamples: int = RESAMPLES,
    log: Callable[[str], None] = lambda line: None,
    original_runs: Mapping[str, Sequence[FinishedRun]] | None = None,
) -> ComparisonResults:
    """Compute the metrics of each row with confidence intervals, and test each row against the first.

    Args:
        runs_by_row: the runs of each row, by row name; see `read_groups`.
        resamples: number of resamples for bootstrap and permutations.
        log: receives each line of progress.
        original_runs: the same runs with their own tests, if ``runs_by_row`` holds their evaluations on other data.
    """
    original_runs = original_runs or runs_by_row
    runs = [run for seed_runs in runs_by_row.values() for run in seed_runs]
    metrics = build_common_metrics(runs)
    # For each metric, whether higher values are better.
    directions = {metric.name: runs[0].metrics[metric.name] for metric in metrics}
    scores = {
        name: ModelScores(collect_case_results(seed_runs, metrics), metrics, directions, resamples)
        for name, seed_runs in runs_by_row.items()
    }
    unbeaten_baselines = {name: _find_unbeaten_baseline(seed_runs) for name, seed_runs in original_runs.items()}
    reference = next(iter(runs_by_row))
    log("resampling the test cases")
    differences = _correct_p_values(
        {name: scores[name].estimate_differences(scores[reference]) for name in runs_by_row if name != reference}
    )
    rows = [
        ComparisonRow(
            label=f"{name} (no result)" if unbeaten_baselines[name] else name,
            values=scores[name].estimate_values(),
            differences=differences.get(name, {}),
            name=name,
            runs=seed_runs,
            trained=original_runs[name][0].training_runs[0],
            directory=original_runs[name][0].directory,
            unbeaten_baseline=unbeaten_baselines[name],
        )
        for name, seed_runs in runs_by_row.items()
    ]
    comparison = ComparisonResults(
        rows=rows,
        baselines={
            name: row for name, row in read_baselines(runs[0].record).items() if name not in MODEL_DEPENDENT_BASELINES
        },
        metrics=directions,
        outputs=runs[0].info.outputs,
        cases=len(runs[0].rows),
        patients=runs[0].patients,
        reference=reference,
        differing_settings=find_differing_settings(original_runs),
        resamples=resamples,
    )
    warnings = make_remarks("caution", _list_warnings(comparison, metrics))
    notes = [*_list_notes(runs, metrics), *_describe_folds(comparison, original_runs)]
    return replace(comparison, notes=[*warnings, *make_remarks("note", notes)])


def _correct_p_values(rows: Mapping[str, Mapping[str, Difference]]) -> dict[str, dict[str, Difference]]:
    """Return the differences by row and metric, with each metric's p-values Holm-corrected over the rows."""

    def correct(row: str, metric: str) -> Difference:
        p_values = {name: differences[metric].p_value for name, differences in rows.items() if metric in differences}
        return replace(rows[row][metric], p_holm=holm(p_values)[row])

    return {row: {metric: correct(row, metric) for metric in differences} for row, differences in rows.items()}


def _find_unbeaten_baseline(seed_runs: Sequence[FinishedRun]) -> UnbeatenBaseline | None:
    """Return a trivial baseline that a model does not beat in the headline metric, by the rule of a run's report."""
    first_results = read_results(seed_runs[0].record, seed_runs[0].metrics, seed_runs[0].info.outputs, ())
    metric = first_results.headline
    seed_values = [run.record.get("results", {}).get(metric) for run in seed_runs]
    if None in seed_values:
        return None
    mean_value = statistics.fmean(seed_values)
    for kind, baseline in first_results.baselines.items():
        is_trivial = _is_trivial_baseline(kind, seed_runs[0])
        baseline_value = baseline[metric].value
        if not is_trivial or not baseline[metric].is_defined:
            continue
        if not is_better(mean_value, baseline_value, first_results.is_higher_better(metric)):
            return UnbeatenBaseline(baseline.label, metric, mean_value, baseline_value)
    return None


def _is_trivial_baseline(kind: str, run: FinishedRun) -> bool:
    """Return whether a model must beat this baseline. The untrained network counts only if training took a step."""
    if kind not in MODEL_DEPENDENT_BASELINES:
        return True
    return kind == "untrained" and bool(run.training_runs[0].steps)


def _list_warnings(comparison: ComparisonResults, metrics: Metrics) -> Iterator[str]:
    """Yield a warning for everything that may make the comparison misleading."""
    runs = [run for row in comparison.rows for run in row.runs]
    split = str(runs[0].record.get("split"))
    if split != "test":
        yield f"There were no test cases: these are the {split} cases, and the results are too optimistic."
    frame_counts_by_case = ({run.rows[case_id].get("scored_frames") for run in runs} for case_id in runs[0].rows)
    if any(len(frame_counts) > 1 for frame_counts in frame_counts_by_case):
        yield "The rows were not scored on the same frames. A frame that gives a model its prompt is not scored."
    # Data leakage and weak ground truth, as each run has recorded them.
    yield from describe_flaws(runs, (Flaw.STRADDLING, Flaw.LEARNT_BEFORE, Flaw.MODEL_LABELLED, Flaw.SCRIBBLES))
    yield from describe_flaws(runs[:1], (Flaw.UNTESTED_CLASSES,))
    yield from merge_row_notes(
        {row.name: _list_row_warnings(comparison, row, metrics, split) for row in comparison.rows}, "All rows"
    )


def _list_row_warnings(
    comparison: ComparisonResults, row: ComparisonRow, metrics: Metrics, split: str
) -> Iterator[str]:
    """Yield the warnings about one row: no clear lead over a baseline, alarm thresholds, and withheld values."""
    if unbeaten := row.unbeaten_baseline:
        baseline_text = f"{unbeaten.baseline} ({metric_name(unbeaten.metric)} {number(unbeaten.baseline_value)})"
        yield f"There is no result, since the {baseline_text} is at least as good in the run's own test."
    elif (baseline := comparison.strongest_baseline) and (warning := comparison.describe_weak_lead(row, baseline)):
        yield f"The model {warning} the {baseline.label} ({number(baseline[comparison.headline].value)})."
    for run in row.runs:
        for fold in run.training_runs:
            thresholds = fold.record.get("alarm_thresholds") or {}
            if threshold_warning := describe_in_sample_thresholds(metrics, run.info.outputs, thresholds, split):
                yield threshold_warning
        yield from list_withheld_warnings(run.rows.values())


def _describe_folds(comparison: ComparisonResults, original_runs: Mapping[str, Sequence[FinishedRun]]) -> Iterator[str]:
    """Yield notes on how the folds were combined, if the rows are cross-validations."""
    first_run = original_runs[comparison.reference][0].stored
    if first_run.kind != "cv":
        return
    folds = Folds.read(first_run.folds_file)
    if not comparison.folds:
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


def _list_notes(runs: Sequence[FinishedRun], metrics: Metrics) -> Iterator[str]:
    """Yield notes on excluded metrics and cases, and on differences in data or software between the runs."""
    if excluded_metrics := sorted({name for run in runs for name in run.metrics} - {metric.name for metric in metrics}):
        yield f"These metrics are excluded, as not every run was scored with them: {', '.join(excluded_metrics)}."
    if num_seen_cases := max(run.record.get("dataset", {}).get("left_out_as_learnt", 0) for run in runs):
        yield f"{num_seen_cases} case(s) are not scored, as the models were trained on them or on their patients."
    study_records = [fold.record.get("studies") or {} for fold in runs[0].training_runs]
    if num_studies := sum(record.get("studies", 0) for record in study_records):
        yield f"A case is a study: {len(runs[0].rows)} of {num_studies} were predicted and scored."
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
