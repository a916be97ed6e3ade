"""The command ``evaluate``: score a trained model on a data set, independently of its training.

`score_model` takes these steps:

1. Plan: read the data, exclude patients that the model has seen, and match the classes (`plan_evaluation`).
2. Predict and score each case. Finished cases are cached, so an interrupted command resumes (`RowCache`).
3. Look for problems, such as images that are out of distribution, and score trivial baselines for comparison.
4. Write the results to a new folder beside the model::

    evaluation-camus-test/
        cases.csv         one row of scores per case
        summary.json      the "record": the settings, the scores over all cases, the baselines and the notes
        evaluation.html   the report
        stated/           only if the data list reference values

A reference value is a number that comes with the data, such as the ejection fraction of a clinical report. A second
evaluation compares these values with what is measured on the predicted masks. If the data have nothing else to score,
that comparison is the only evaluation, and is written to the folder itself.

With several processes, each runs all of this on its shard of the cases, and only the main process writes results.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

from accelerate import Accelerator
from torch import nn

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.partial_labels import mark_unknown_classes
from medvid.cohort.preparation import PreparedCases
from medvid.cohort.pseudonyms import key_fingerprint, write_paths
from medvid.evaluation.alarms import describe_in_sample_thresholds, set_alarm_thresholds
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.cache import FOLDER as ROW_CACHE_FOLDER
from medvid.evaluation.cache import RowCache, remove_row_cache
from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid.evaluation.internal_test import compare_with_internal_test
from medvid.evaluation.metric_choice import build_metrics, describe_absent_metrics, find_directions
from medvid.evaluation.plan import EvaluationPlan, check_settings, plan_evaluation
from medvid.evaluation.prompting import load_prompt_module
from medvid.evaluation.reference_values import FOLDER as REFERENCE_FOLDER
from medvid.evaluation.reference_values import MeasuredAnswers, measure_for_comparison, read_reference_values
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import (
    Scorer,
    drop_extra_metrics,
    list_unseen_classes,
    score_live,
    score_single_frames,
)
from medvid.evaluation.subgroups import find_test_sets
from medvid.evaluation.tables import write_tables
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.own.fingerprints import fingerprint_metrics
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.cautions import (
    DistributionShift,
    describe_adaptation,
    detect_distribution_shift,
    group_remarks,
    warn_of_unused,
)
from medvid.prediction.loading import LoadedModel, describe_for_record
from medvid.prediction.predictor import Predictor
from medvid.prediction.studies import count_studies, note_unreadable_clips
from medvid.prediction.videos import plan_clips
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, collect_flaws, read_flaws
from medvid.runs.weights import hash_weights
from medvid.system.abandoned import is_empty
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.console import keep_log, open_console
from medvid.system.environment import describe_environment, format_now
from medvid.system.folder import broadcast_from_main, reserve_folder
from medvid.system.header import format_preparation_lines, format_weights_lines, show_notes, show_scan_backend
from medvid.system.nvidia import format_gpu_warning
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, StoppedError, join_truncated
from medvid_core.evaluation.scoring import CaseRow, list_unreadable_cases, score_cases, summarise
from medvid_core.models.build import MODEL_FILE
from medvid_core.plugins import Observers, registry
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import drop_unneeded_masks, find_mask_output
from medvid_core.tasks.scored_case import ScoredCase

_RESULT_TOLERANCE = 1e-4
"""Two values of a metric that differ by less than this count as the same result."""


class _InputCheck(NamedTuple):
    """How the images of one case compare with the model's training data.

    Attributes:
        shift: how they are out of distribution; false if they are not.
        normalisation_warnings: warnings about test-time normalisation that was not applied.
    """

    shift: DistributionShift
    normalisation_warnings: list[str]


@open_console("evaluate")
def score_model(
    run_or_file: Path,
    data: str | None,
    split: str | None,
    out: Path | None,
    settings: Sequence[str],
    show: Callable[[Scored], None],
    by: Sequence[str] = (),
    numbered: bool = False,
    precision: str = "float32",
    is_step: bool = False,
) -> Scored:
    """Score a model and write ``cases.csv`` and ``summary.json``.

    Args:
        run_or_file: a run directory, a model file, or the folder of a cross-validation, to score the mean over its
            models.
        data: the data set, as given to ``--data``; None for the data that the model was trained with.
        split: ``train``, ``val``, ``test`` or ``all``; None for ``test`` if the run or the data define a test split,
            else ``all``.
        out: where to write; None for a folder beside the model.
        settings: ``key=value`` overrides of the run's settings. `plan.SETTABLE` lists the allowed keys.
        show: writes the HTML report of a result, after its tables are written.
        by: columns by which the result is also broken down, written as ``by_<column>.csv``.
        numbered: whether to take ``NAME-1``, ``NAME-2``, … if the folder beside the model holds an evaluation.
        precision: see `Predictor.load`.
        is_step: whether this is one of several evaluations that the caller combines. The caller must then call
            `remove_row_cache` after writing the combined result.

    Raises:
        ConfigError: a model file without its run needs ``data``; or model and data have no common class; or a
            setting that cannot be changed after training; or a column of ``by`` that no case has.
        DataError: the folder to write to is not empty, or in use; or there is no case to score.
    """
    check_settings(settings)
    predictor = Predictor.load(run_or_file, progress=True, precision=precision)
    accelerator = predictor.accelerator
    loaded = predictor.stored
    plan_measuring = functools.partial(plan_evaluation, loaded, data, split, settings, by, only_measures=True)
    measured = None  # set if only measurements are scored, in place of the model's outputs
    try:
        plan = plan_evaluation(loaded, data, split, settings, by)
    except ConfigError, DataError:
        comparison = _fall_back_to_measurements(plan_measuring, predictor)
        if comparison is None:
            raise
        plan, measured = comparison
    check_processes_have_same_data(accelerator, plan.index.cases)

    default_folder = loaded.home / _make_folder_name(plan, loaded, precision)
    if numbered and out is None:
        out = broadcast_from_main(accelerator, lambda: find_free_folder(default_folder))
    with reserve_folder(accelerator, out or default_folder, check=require_free) as folder:
        try:
            scored = _run_evaluation(plan, predictor, folder, measured)
            with _open_log(folder, accelerator):
                if plan.index.paths and accelerator.is_main_process:
                    scored.progress.say(write_paths(folder, plan.index.paths))
                try:
                    if not measured:
                        notes = _compare_with_reference_values(
                            plan, plan_measuring, predictor, folder / REFERENCE_FOLDER, show
                        )
                        scored.record["notes"].extend(notes)
                except Exception:  # save the main evaluation even if the comparison fails
                    _write_results(scored, accelerator, show)
                    raise
                _write_results(scored, accelerator, show, is_step)
        except KeyboardInterrupt as error:
            raise StoppedError("Stopped. What was scored is kept: the same command goes on from there.") from error
    return scored


def _fall_back_to_measurements(
    plan_measuring: Callable[[], EvaluationPlan], predictor: Predictor
) -> tuple[EvaluationPlan, MeasuredAnswers] | None:
    """Measure the videos of data on which the model's outputs cannot be scored; None if that is no way out either.

    Data with masks get None: the user probably wants the masks scored, and should see why that has failed.
    """
    try:
        plan = plan_measuring()
    except ConfigError, DataError:
        return None
    if any(case.mask_count for case in plan.index.cases):
        return None
    return _measure_if_referenced(plan, predictor)


def _open_log(folder: Path, accelerator: Accelerator) -> AbstractContextManager[None]:
    """Write the log of an evaluation, unless it is only a step of another command."""
    with open_console("evaluate") as printer:
        if accelerator.is_main_process and not printer.makes_several_runs:
            return keep_log(folder)
        return nullcontext()


def score_validation(loaded: LoadedModel, data: str | None, settings: Sequence[str]) -> tuple[list[ScoredCase], str]:
    """Return the predictions for a run's own validation cases, and the name of their data; nothing is written.

    The arguments and errors are those of `score_model`. DataError: also if the cases are not those of the run.
    """
    check_settings(settings)
    if not StoredRun(loaded.home).splits.get("val"):
        raise DataError(f"{loaded.home} records no validation cases. Name a run that was trained with split.val > 0.")
    if StoredRun(loaded.home).training_record.get("fitted_on_validation"):
        raise DataError(
            f"A part of {loaded.home} has learnt from its validation cases, so they cannot judge it. Train again with "
            "train.refit_probe=false, and also with train.temporal_steps=0 if the model has a decoder."
        )
    predictor = Predictor.load(loaded, progress=True)
    accelerator = predictor.accelerator
    progress = predictor.progress
    # The model has seen its validation patients, so they must be kept explicitly.
    plan = plan_evaluation(loaded, data, "val", [*settings, "split.keep_shared=true"], ())
    check_processes_have_same_data(accelerator, plan.index.cases)
    if any(plan.split_by_case.get(case.case_id) != "val" for case in plan.cases):
        raise DataError(f"These are not the validation cases of {loaded.home}. Use the data that it was trained with.")
    if plan.composed.config.evaluate.map or plan.outputs != plan.info.outputs:
        raise ConfigError("Validation needs the model's own classes. Use its data as they were, without evaluate.map.")
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    with progress:
        rows = score_cases(
            loaded.model,
            plan.group_into_studies(videos),
            scorer,
            accelerator,
            lambda cases: progress.track(cases, "validation"),
        )
    unprepared_notes = _describe_preprocessing_failures(prepared)
    predictor.say(
        "note",
        [*collect_flaws(plan.notes).get(Flaw.MODEL_LABELLED, ()), *list_unreadable_cases(rows), *unprepared_notes],
    )
    source = f"{plan.composed.config.dataset.name} (fingerprint {fingerprint(plan.index)[:8]})"
    return [row.scored for row in rows if row.scored], source


def _can_measure(plan: EvaluationPlan) -> bool:
    """Return whether measurements can be compared: the model yields some, without prompts, and the data are real."""
    is_prompted = plan.composed.config.evaluate.prompt != "none"
    yields_measurements = bool(plan.info.preprocess or find_mask_output(plan.info.outputs))
    return yields_measurements and not is_prompted and not plan.index.synthetic


def _measure_if_referenced(plan: EvaluationPlan, predictor: Predictor) -> tuple[EvaluationPlan, MeasuredAnswers] | None:
    """Call `measure_for_comparison` if there are measurements and reference values; otherwise return None."""
    if not _can_measure(plan) or not any(map(read_reference_values, plan.cases)):
        return None
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    plan = dataclasses.replace(plan, notes=[*plan.notes, *_describe_preprocessing_failures(prepared)])
    return measure_for_comparison(plan, predictor, videos, scorer.windows)


def _compare_with_reference_values(
    plan: EvaluationPlan,
    plan_measuring: Callable[[], EvaluationPlan],
    predictor: Predictor,
    folder: Path,
    show: Callable[[Scored], None],
) -> list[str]:
    """Compare measurements with the data's reference values in a second evaluation, and return notes for the first.

    If the whole data set is scored, ``plan_measuring`` adds the unannotated videos, which belong to no split.
    """
    has_unannotated_videos = bool(plan.index.skipped or plan.index.unlabelled)
    try:
        if plan.split == "all" and has_unannotated_videos and _can_measure(plan):
            plan = plan_measuring()
        comparison = _measure_if_referenced(plan, predictor)
    except DataError as error:
        predictor.say("note", [str(error)])
        return [str(error)]
    if not comparison:
        return []
    plan, measured = comparison
    folder.mkdir(exist_ok=True)
    _write_results(_run_evaluation(plan, predictor, folder, measured), predictor.accelerator, show)
    return [f"the comparison with the stated {', '.join(plan.stated)} is in {folder.name}/evaluation.html"]


def _run_evaluation(
    plan: EvaluationPlan, predictor: Predictor, folder: Path, measured: MeasuredAnswers | None
) -> Scored:
    """Score the model and the baselines, print the progress and the notes, and return everything for the report.

    If ``measured`` is given, these precomputed measurements are scored in place of the model's predictions.
    """
    accelerator = predictor.accelerator
    loaded = predictor.stored
    progress = predictor.progress
    model = measured or loaded.model

    # Prepare, and announce what will be scored.
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    cases = plan.group_into_studies(videos)
    alarm_thresholds = plan.info.alarms or StoredRun(loaded.home).training_record.get("alarm_thresholds") or {}
    notes = [*plan.notes, *_describe_preprocessing_failures(prepared), *describe_alarms(plan.info)]
    if warning := describe_in_sample_thresholds(scorer.metrics, scorer.others, alarm_thresholds, plan.split):
        notes.append(warning)
    request = _record_request(plan, loaded, scorer)
    cache = _open_row_cache(plan, request, folder, accelerator)
    _print_header(plan, predictor, prepared, len(cases), len(cache))
    show_notes(progress, notes)
    printed_mapping = request["mapping"].get("said", [])  # "said" holds the lines that describe the class mapping
    _print_mapping(printed_mapping, progress)

    # Predict, and score each case.
    with progress:
        track = functools.partial(progress.track, title="evaluating")
        rows = score_cases(model, cases, scorer, accelerator, track, cache)
    if measured:
        for row in rows:
            row |= measured.describe_case(row["case_id"])
    set_alarm_thresholds(rows, alarm_thresholds)

    # Summarise, and look for problems.
    input_checks = _check_inputs(plan, cases, predictor, scorer)
    results = summarise(rows, scorer.metrics)
    requested_metrics = [name for name in plan.metrics if name in plan.composed.config.metrics]
    result_notes = [
        *_describe_scoring_problems(cases, rows, plan.outputs),
        *(() if plan.is_training_data else warn_of_exchanged_classes(rows, plan.outputs)),
        *_describe_input_checks(input_checks, rows, scorer),
        *describe_absent_metrics(requested_metrics, results),
    ]
    for note in result_notes:
        notes.append(note)
        progress.note(note)
    baseline_entries = _record_baselines(plan, predictor, scorer, cases, rows, results, is_measured=bool(measured))

    record = {
        **request,
        "weights": loaded.initial_weights,
        **({"variant": plan.info.variant} if plan.info.variant else {}),
        "mapping": plan.matching.record(rows) if plan.matching else {},
        "scan": predictor.scan,
        "preprocess": prepared.record,
        "results": results,
        "test_sets": {
            column: find_test_sets(column, plan.cases, plan.index, plan.split_by_case) for column in plan.columns
        },
        **score_live(rows, scorer),
        "own_test": {} if measured else compare_with_internal_test(plan, loaded, results),
        **baseline_entries,
        "alarm_thresholds": alarm_thresholds,
        "notes": list(map(str, notes)),
        "flaws": collect_flaws(notes),
        "unlike_training": sorted(case_id for case_id, check in input_checks.items() if check.shift),
        "finished": format_now(),
        **describe_environment(registry(), accelerator.device, accelerator.num_processes),
    }
    _print_mapping([line for line in record["mapping"].get("said", []) if line not in printed_mapping], progress)
    return Scored(
        folder=folder,
        trained=False,
        record=record,
        model=model,
        index=plan.index,
        cases=cases,
        rows=rows,
        scorer=scorer,
        metrics=find_directions(plan.metrics),
        progress=progress,
        columns={column: [values[case.case_id] for case in cases] for column, values in plan.columns.items()},
    )


def _open_row_cache(
    plan: EvaluationPlan, request: Mapping[str, Any], folder: Path, accelerator: Accelerator
) -> RowCache:
    """Open the cache of scored cases. Its rows are reused only with the same request, packages and metric code."""
    metric_fingerprints = fingerprint_metrics(plan.outputs, plan.metrics)
    cache_key = {"by": registry().distributions, **request}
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


def _record_baselines(
    plan: EvaluationPlan,
    predictor: Predictor,
    scorer: Scorer,
    cases: Sequence[Case],
    rows: Sequence[CaseRow],
    results: dict[str, float],
    is_measured: bool,
) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on trivial baselines, such as always predicting the same value.

    - If the evaluation repeats the run's test and gets the same results, the run's baselines are copied.
    - If it repeats that test with other results (other metrics, say), they are fitted to the training cases again.
    - Otherwise they are fitted to the scored cases, and the entry ``baselines_fitted_to`` records that.
    """
    run_record = StoredRun(predictor.stored.home).training_record
    repeats_run_test = plan.is_training_data and plan.split == run_record.get("split")
    run_results = (run_record.get("results") or {}) if repeats_run_test else {}
    if run_results and _matches_run_results(results, run_results) and run_record.get("baselines"):
        return {"baselines": run_record["baselines"]}

    scored_cases = [case for case, row in zip(cases, rows, strict=True) if row["scored_frames"]]
    training_cases = _list_baseline_training_cases(plan, run_record) if repeats_run_test and not is_measured else []
    scores = _score_baselines(plan, training_cases, scored_cases, scorer, predictor.accelerator, predictor.progress)
    scores |= score_single_frames(rows, scorer)
    if training_cases:
        return {"baselines": _add_run_baselines(scores, results, run_record)}
    return {"baselines": scores, "baselines_fitted_to": "scored"}


def _matches_run_results(results: dict[str, float], run_results: dict[str, float | None]) -> bool:
    """Return whether the results equal those stored by the run, in which case its baselines still apply."""
    finite_results = {name: value for name, value in results.items() if math.isfinite(value)}
    return all(
        name in run_results and abs((run_results[name] or 0.0) - value) < _RESULT_TOLERANCE
        for name, value in finite_results.items()
    )


def _list_baseline_training_cases(plan: EvaluationPlan, run_record: Mapping[str, Any]) -> list[Case]:
    """Return the cases to which the run has fitted its baselines; none if other classes are scored now."""
    if plan.matching:
        return []
    damaged = run_record.get("damaged", {})
    cases = [case for case in plan.index.cases if plan.split_by_case.get(case.case_id) == "train"]
    cases = [drop_unneeded_masks(case, plan.outputs) for case in cases if case.case_id not in damaged]
    partial_classes = plan.composed.config.train.partial_classes
    return list(mark_unknown_classes(cases, plan.outputs, partial_classes)) if partial_classes else cases


def _add_run_baselines(
    scores: dict[str, dict[str, float]], results: dict[str, float], run_record: Mapping[str, Any]
) -> dict[str, dict[str, float]]:
    """Add the run's stored baselines, such as the untrained network, if the common metrics reproduce its results."""
    earlier_results = run_record.get("results") or {}
    common_results = {name: value for name, value in results.items() if name in earlier_results}
    if not _matches_run_results(common_results, earlier_results):
        return scores
    combined = dict(scores)
    for baseline, values in (run_record.get("baselines") or {}).items():
        earlier_scores = {name: value for name, value in values.items() if name in common_results and value is not None}
        if earlier_scores:
            combined[baseline] = scores.get(baseline, {}) | earlier_scores
    return combined


def _score_baselines(
    plan: EvaluationPlan,
    training_cases: Sequence[Case],
    cases: Sequence[Case],
    scorer: Scorer,
    accelerator: Accelerator,
    progress: Progress,
) -> dict[str, dict[str, float]]:
    """Score the trivial baselines. Without ``training_cases``, they are fitted to the scored cases."""
    scorer = dataclasses.replace(drop_extra_metrics(scorer, plan.composed.config.metrics), matching=None)

    def score(baseline: nn.Module, name: str) -> dict[str, float]:
        track = functools.partial(progress.track, title=f"{name} baseline")
        return scorer.summarise(score_cases(baseline, cases, scorer, accelerator, track))

    fitted_to = training_cases or [video for case in cases for video in case.videos]
    data = fitted_to, cases, scorer.outputs, scorer.clips.config
    with progress:
        return score_baselines(accelerator, data, score, progress.note)


def _check_inputs(
    plan: EvaluationPlan, cases: Sequence[Case], predictor: Predictor, scorer: Scorer
) -> dict[str, _InputCheck]:
    """Compare each case with the training data, and return the findings by case id. The processes share the work."""
    if plan.index.synthetic and (plan.info.synthetic or not plan.info.pictures):  # no real data are involved
        return {}
    accelerator = predictor.accelerator
    progress = predictor.progress
    checks = {}
    process_group = create_waiting_group(accelerator.num_processes)
    shard = cases[accelerator.process_index :: accelerator.num_processes]
    with progress:
        for case in progress.track(shard, "comparing"):
            with suppress(DataError):  # an unreadable case has been reported during scoring
                adaptations = predictor.choose_adaptations(case, scorer.windows)
                warnings = warn_of_unused(plan.info, case, scorer.windows.clip, adaptations)
                checks[case.case_id] = _InputCheck(detect_distribution_shift(plan.info, case, adaptations), warnings)
    return gather_results(checks, accelerator.num_processes, process_group)


def _describe_input_checks(checks: Mapping[str, _InputCheck], rows: Sequence[CaseRow], scorer: Scorer) -> list[str]:
    """Return notes on the findings of `_check_inputs`. Cases with the same finding share one note."""
    normalisation_notes = group_remarks({case_id: check.normalisation_warnings for case_id, check in checks.items()})
    # A shift is a plain note, not a warning, if the model predicts only masks and estimates their quality itself.
    estimates_quality = not scorer.others and any("estimated_dice" in row for row in rows)
    shifts = {case_id: check.shift for case_id, check in checks.items() if check.shift}
    shift_notes = group_remarks(
        {case_id: [shift.note if estimates_quality else shift.caution] for case_id, shift in shifts.items()}
    )
    return [*normalisation_notes, *shift_notes]


def _describe_scoring_problems(
    cases: Sequence[Case], rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]
) -> Iterator[str]:
    """Yield notes on normalised videos, on cases that were not scored, and on classes that occur in no case."""
    pairs = list(zip(cases, rows, strict=True))
    yield from group_remarks({case.case_id: [describe_adaptation(case, row.get("adapted", ""))] for case, row in pairs})
    for case, row in pairs:
        yield from note_unreadable_clips(case, row.scored)
    yield from list_unreadable_cases(rows)
    # A case whose row names a problem or a withheld value is reported elsewhere. The other unscored ones lack labels.
    explained_ids = {row["case_id"] for row in rows if any(key.startswith(("problem", "withheld/")) for key in row)}
    unscored_ids = [row["case_id"] for row in rows if not row["scored_frames"]]
    if unlabelled_ids := [case_id for case_id in unscored_ids if case_id not in explained_ids]:
        count = counted(len(unlabelled_ids), "case")
        yield f"{count} without a label or mask to score left out: {join_truncated(unlabelled_ids, 20)}"
    if absent_classes := list_unseen_classes(rows, outputs):
        yield f"no scored case holds {join_truncated(absent_classes)}: the result says nothing about it"


def prepare_scoring(plan: EvaluationPlan, predictor: Predictor) -> tuple[Scorer, Sequence[Case], PreparedCases]:
    """Build the scorer and preprocess the cases. Return the scorer, the usable cases and the preprocessing result."""
    config = plan.composed.config
    info = plan.info
    progress = predictor.progress
    prompter = load_prompt_module(plan.composed.model, config.evaluate)
    # The clip settings may differ from those of training.
    clip_config = info.clip_config(config.clip, frames=config.clip.frames, blend=config.clip.blend)
    clips, preparation = plan_clips(info, clip_config, plan.cases, config.cache)
    metrics = build_metrics(plan.metrics, plan.outputs)
    scorer = Scorer(
        plan.outputs, metrics, clips, predictor.device, config.evaluate, prompter, progress.frames, plan.matching
    )
    if preparation is None:
        return scorer, plan.cases, PreparedCases({}, {}, {})
    prepared = preparation.prepare(plan.cases, config.cache, predictor.accelerator, progress)
    return scorer, prepared.select(plan.cases), prepared


def _describe_preprocessing_failures(prepared: PreparedCases) -> list[Note]:
    return [Flaw.SKIPPED_CASES.make_warning(f"left out {line}") for line in describe_failures(prepared.skipped)]


def _record_request(plan: EvaluationPlan, loaded: LoadedModel, scorer: Scorer) -> dict[str, Any]:
    """Return the entries of ``summary.json`` that are known before scoring: the model, the data and the settings."""
    config = plan.composed.config
    clip = scorer.clips.config
    return {
        "model": describe_for_record(plan.info, loaded),
        "weights_hash": hash_weights(loaded.model),
        **({"precision": "bf16"} if uses_bfloat16(loaded.model) else {}),
        **({"lesions": plan.info.lesions} if plan.info.lesions else {}),
        **({"stated": plan.stated} if plan.stated else {}),
        "dataset": {
            "name": config.dataset.name,
            "root": config.data_root,
            "synthetic": plan.index.synthetic,
            "settings": dataclasses.asdict(config.dataset.config),
            "fingerprint": fingerprint(plan.index),
            "outputs": [output.to_dict() for output in plan.outputs],
            "split": plan.split,
            "cases": len(plan.group_into_studies(plan.cases)),
            "of_the_run": plan.is_training_data,
            "learnt_by_the_run": plan.seen_ids,
            "left_out_as_learnt": len(plan.excluded_ids),
        },
        "evaluate": dataclasses.asdict(config.evaluate),
        "studies": count_studies(plan.cases, plan.info.pooling),
        "mapping": plan.matching.record() if plan.matching else {},
        "key_fingerprint": "" if plan.index.synthetic else key_fingerprint(),
        "overlap": clip.overlap,
        "blend": clip.blend,
        "adapt": clip.adapt,
        "metrics": list(plan.metrics),
    }


def _print_mapping(lines: Sequence[str], progress: Progress) -> None:
    """Print the class mapping to standard output, so that it stays with the scores."""
    for line in lines:
        progress.say(f"mapped   {line}", stdout=True)


def _write_results(
    scored: Scored, accelerator: Accelerator, show: Callable[[Scored], None], is_step: bool = False
) -> None:
    """In the main process, write the tables, summary and report, print the results, and notify the plugins."""
    if not accelerator.is_main_process:
        return
    write_tables(scored.folder, scored.rows, scored.scorer.outputs)
    scored.write_summary()
    summary = scored.record["results"]
    width = max(28, *map(len, summary))
    if not is_step:
        for name, value in summary.items():
            scored.progress.say(f"{name:<{width}} {value:.4f}", "script", stdout=True)
    if Flaw.MODEL_LABELLED in read_flaws(scored.record):
        scored.progress.say(f"caution  {MODEL_LABELLED_NOTE}", stdout=True)  # where the scores go
    show(scored)
    Observers(registry()).notify("medvid_scored", scored=scored)
    if not is_step:
        remove_row_cache(scored.folder)  # done last, so that an interrupted command can resume up to this point
    scored.progress.say(f"wrote    {scored.folder}", "script")


def _make_folder_name(plan: EvaluationPlan, loaded: LoadedModel, precision: str) -> str:
    """Return the default name of the output folder, such as ``evaluation-camus-test``.

    The data's folder, the file name of a calibrated model and ``bf16`` are added where they apply.
    """
    config = plan.composed.config
    dataset = config.dataset.name.replace("/", "-")
    name_parts = ["evaluation", dataset]
    if config.data_root:
        root = Path(config.data_root)
        location = [root.parent.name, root.stem] if root.is_file() else [root.name]
        name_parts += [word for word in location if word != dataset]
    name_parts.append(plan.split)
    if plan.info.calibration and loaded.file.name != MODEL_FILE:
        name_parts.append(loaded.file.stem)
    if precision == "bf16":
        name_parts.append(precision)
    return "-".join(name_parts)


def find_free_folder(default_folder: Path) -> Path:
    """Return the first of ``NAME``, ``NAME-1``, … that holds no evaluation or only an interrupted one."""
    numbered_folders = (default_folder.with_name(f"{default_folder.name}-{number}") for number in itertools.count(1))
    folders = itertools.chain([default_folder], numbered_folders)
    return next(folder for folder in folders if (folder / ROW_CACHE_FOLDER).exists() or not StoredRun(folder).kind)


def require_free(folder: Path) -> None:
    """Check that an output folder is empty or holds an interrupted evaluation.

    Raises:
        DataError: it holds anything else.
    """
    if (folder / ROW_CACHE_FOLDER).exists():  # the tables may be written already, but not the report
        return
    if (folder / StoredRun.SUMMARY).exists() or (folder / StoredRun.CASES).exists():
        raise DataError(f"{folder} already holds an evaluation. Choose another --out.")
    if not is_empty(folder):
        raise DataError(f"{folder} is not empty. Choose another --out.")
