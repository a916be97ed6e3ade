"""Statistical comparison of models on the same test cases: metrics, confidence intervals and paired tests.

Terms:
    row: one model, as a line of the resulting table. If it was trained with several seeds, each case has its mean.
    run: one training of that model with one seed. A cross-validation counts as one run that was tested on the cases
        of all folds. ``run.training_runs`` gives the folds or, for a plain run, the run itself.
    reference: the first row. Every other row is tested against it.
    headline: the first metric. A model that does not beat the trivial baselines in it is labelled "no result".

Intervals and tests resample patients (`medvid.statistics.intervals`).
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from medvid.evaluation.analysis.case_results import build_common_metrics, collect_case_results
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import (
    MODEL_DEPENDENT_BASELINES,
    Difference,
    ResultRow,
    is_better,
    read_baselines,
    read_results,
)
from medvid.experiments.compare.differing import find_differing_settings
from medvid.experiments.compare.remarks import list_remarks
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow, UnbeatenBaseline
from medvid.statistics.bootstrap import RESAMPLES
from medvid.statistics.permutation import holm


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
    first_run = runs[0]  # all runs have the same test cases
    higher_is_better = {metric.name: first_run.metrics[metric.name] for metric in metrics}
    scores = {
        name: ModelScores(collect_case_results(seed_runs, metrics), metrics, higher_is_better, resamples)
        for name, seed_runs in runs_by_row.items()
    }
    unbeaten_baselines = {name: _find_unbeaten_baseline(seed_runs) for name, seed_runs in original_runs.items()}

    reference = next(iter(runs_by_row))
    log("resampling the test cases")
    uncorrected = {name: scores[name].estimate_differences(scores[reference]) for name in scores if name != reference}
    differences = _correct_p_values(uncorrected)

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
        baselines=_read_shared_baselines(first_run),
        metrics=higher_is_better,
        outputs=first_run.info.outputs,
        cases=len(first_run.rows),
        patients=first_run.patients,
        reference=reference,
        differing_settings=find_differing_settings(original_runs),
        resamples=resamples,
    )
    return replace(comparison, notes=list_remarks(comparison, metrics, original_runs))


def _read_shared_baselines(run: FinishedRun) -> dict[str, ResultRow]:
    """Return the baselines that depend only on the data, and so are the same for all rows."""
    return {name: row for name, row in read_baselines(run.record).items() if name not in MODEL_DEPENDENT_BASELINES}


def _correct_p_values(rows: Mapping[str, Mapping[str, Difference]]) -> dict[str, dict[str, Difference]]:
    """Return the differences by row and metric, with each metric's p-values Holm-corrected over the rows."""

    def correct(row: str, metric: str) -> Difference:
        p_values = {name: differences[metric].p_value for name, differences in rows.items() if metric in differences}
        return replace(rows[row][metric], p_holm=holm(p_values)[row])

    return {row: {metric: correct(row, metric) for metric in differences} for row, differences in rows.items()}


def _find_unbeaten_baseline(seed_runs: Sequence[FinishedRun]) -> UnbeatenBaseline | None:
    """Return a trivial baseline that a model does not beat in the headline metric, by the rule of a run's report."""
    first_run = seed_runs[0]
    first_results = read_results(first_run.record, first_run.metrics, first_run.info.outputs, patients=())
    metric = first_results.headline
    seed_values = [run.record.get("results", {}).get(metric) for run in seed_runs]
    if None in seed_values:
        return None
    mean_value = statistics.fmean(seed_values)
    for kind, baseline in first_results.baselines.items():
        is_trivial = _is_trivial_baseline(kind, first_run)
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
