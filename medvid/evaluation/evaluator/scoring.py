"""Carry out an evaluation's plan: predict and score each case, look for problems, and assemble the result.

A *case* is what gets one row of scores: a video, or a study if the model pools the videos of one examination. The
*record* is the content of ``summary.json``. A *class mapping* translates the model's classes into those of the data.
"""

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from accelerate import Accelerator
from torch import nn

from medvid.cohort.preparation import PreparedCases
from medvid.evaluation.alarms import describe_in_sample_thresholds, set_alarm_thresholds
from medvid.evaluation.cache import RowCache
from medvid.evaluation.evaluator.preparation import Evaluation, describe_preprocessing_failures, prepare_scoring
from medvid.evaluation.evaluator.record import record_baselines, record_request, record_scores, record_setup
from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid.evaluation.metric_choice import describe_absent_metrics, find_directions
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.problems import compare_with_training_data, describe_input_checks, describe_scoring_problems
from medvid.evaluation.reference_values.comparison import (
    PrecomputedMeasurements,
)
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer
from medvid.formatting import counted
from medvid.own.fingerprints.recording import fingerprint_metrics
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.loading import LoadedModel
from medvid.prediction.predictor import Predictor
from medvid.runs.flaws import collect_flaws
from medvid.system.environment import describe_environment, format_now
from medvid.system.header import format_preparation_lines, format_weights_lines, show_notes, show_scan_backend
from medvid.system.nvidia import format_gpu_warning
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.evaluation.scoring import CaseRow, score_cases, summarise
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

_MAPPING_LINES = "said"
"""The key under which the record of a class mapping holds the lines that describe it to the user."""


def run_evaluation(evaluation: Evaluation, predictor: Predictor, folder: Path) -> Scored:
    """Score the model and the baselines, print the progress and the notes, and return everything for the report."""
    plan = evaluation.plan
    loaded = predictor.stored
    progress = predictor.progress

    # Prepare, and announce what will be scored.
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    cases = plan.group_into_studies(videos)
    alarm_thresholds = _find_alarm_thresholds(plan, loaded)
    notes = [*plan.notes, *describe_preprocessing_failures(prepared), *describe_alarms(plan.info)]
    in_sample_warning = describe_in_sample_thresholds(
        scorer.metrics, scorer.non_mask_outputs, alarm_thresholds, plan.split
    )
    if in_sample_warning:
        notes.append(in_sample_warning)
    request = record_request(plan, loaded, scorer)
    cache = _open_row_cache(plan, request, folder, predictor.accelerator)
    _print_header(plan, predictor, prepared, num_cases=len(cases), num_cached=len(cache))
    show_notes(progress, notes)
    _print_mapping(request["mapping"], progress)

    # Predict, and score each case.
    rows = _score_rows(evaluation.model, cases, scorer, predictor, cache)
    set_alarm_thresholds(rows, alarm_thresholds)

    # Summarise, and look for problems.
    input_checks = compare_with_training_data(plan, cases, predictor, scorer)
    results = summarise(rows, scorer.metrics)
    requested_metrics = [name for name in plan.metrics if name in plan.resolved.config.metrics]
    result_notes = [
        *describe_scoring_problems(cases, rows, plan.outputs),
        *(() if plan.is_training_data else warn_of_exchanged_classes(rows, plan.outputs)),
        *describe_input_checks(input_checks, rows, scorer),
        *describe_absent_metrics(requested_metrics, results),
    ]
    for note in result_notes:
        notes.append(note)
        progress.note(note)
    baseline_entries = record_baselines(evaluation, predictor, scorer, cases, rows, results)
    out_of_distribution_ids = sorted(case_id for case_id, check in input_checks.items() if check.shift)

    record: dict[str, Any] = {
        **request,
        **record_setup(plan, predictor, prepared),
        **record_scores(evaluation, loaded, scorer, rows, results),
        **baseline_entries,
        "alarm_thresholds": alarm_thresholds,
        "notes": list(map(str, notes)),
        "flaws": collect_flaws(notes),  # the notes that question the result's validity, such as data leakage
        "unlike_training": out_of_distribution_ids,
        "finished": format_now(),
        **describe_environment(registry(), predictor.accelerator.device, predictor.accelerator.num_processes),
    }
    # The final record of the mapping also has lines that depend on the scored cases.
    _print_mapping(record["mapping"], progress, already_printed=request["mapping"])
    return Scored(
        folder=folder,
        trained=False,
        record=record,
        model=evaluation.model,
        index=plan.index,
        cases=cases,
        rows=rows,
        scorer=scorer,
        metrics=find_directions(plan.metrics),
        progress=progress,
        columns={column: [values[case.case_id] for case in cases] for column, values in plan.columns.items()},
    )


def _find_alarm_thresholds(plan: EvaluationPlan, loaded: LoadedModel) -> Mapping[str, Mapping[str, float]]:
    """Return the thresholds at which anomaly scores raise an alarm: the model's own, or else those of its run."""
    return plan.info.alarms or StoredRun(loaded.home).training_record.get("alarm_thresholds") or {}


def _open_row_cache(
    plan: EvaluationPlan, request: Mapping[str, Any], folder: Path, accelerator: Accelerator
) -> RowCache:
    """Open the cache of scored cases. Its rows are reused only with the same request, packages and metric code."""
    metric_fingerprints = fingerprint_metrics(plan.outputs, plan.metrics)
    installed_plugins = registry().distributions
    cache_key = {"by": installed_plugins, **request}
    if metric_fingerprints:
        cache_key["code"] = metric_fingerprints
    return RowCache(folder, cache_key, plan.group_into_studies(plan.cases), accelerator)


def _print_header(
    plan: EvaluationPlan, predictor: Predictor, prepared: PreparedCases, num_cases: int, num_cached: int
) -> None:
    """Print how many cases will be scored, and with which weights, hardware and preprocessing."""
    progress = predictor.progress
    resume_note = f"; {num_cached} of them were scored before this command was stopped" if num_cached else ""
    num_available = len(plan.group_into_studies(plan.index.cases))
    if not plan.is_training_data:
        num_available += len(plan.index.skipped)
    progress.say(f"scoring  {num_cases} of {counted(num_available, 'case')}, split {plan.split}{resume_note}")
    progress.say(format_weights_lines(predictor.stored.initial_weights)[0], "detail")
    show_scan_backend(progress, predictor.scan)
    for line in (*format_gpu_warning(predictor.accelerator.device), *format_preparation_lines(prepared.record)):
        progress.say(line, "once")


def _print_mapping(
    mapping: Mapping[str, Any], progress: Progress, already_printed: Mapping[str, Any] | None = None
) -> None:
    """Print the new lines of a class mapping's record to standard output, so that they stay with the scores."""
    printed_lines = already_printed.get(_MAPPING_LINES, []) if already_printed else []
    for line in mapping.get(_MAPPING_LINES, []):
        if line not in printed_lines:
            progress.say(f"mapped   {line}", stdout=True)


def _score_rows(
    model: nn.Module, cases: Sequence[Case], scorer: Scorer, predictor: Predictor, cache: RowCache
) -> list[CaseRow]:
    """Return each case's row of ``cases.csv``. Cases that are in the cache are not predicted again."""
    with predictor.progress:
        track = functools.partial(predictor.progress.track, title="evaluating")
        rows = score_cases(model, cases, scorer, predictor.accelerator, track, cache)
    if isinstance(model, PrecomputedMeasurements):
        for row in rows:
            row |= model.describe_case(row["case_id"])
    return rows
