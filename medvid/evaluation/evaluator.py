"""The command ``evaluate``: score a trained model on a data set, independently of its training.

`score_model` takes these steps:

1. Plan: read the data, exclude patients that the model has seen, and match the classes (`plan_evaluation`).
2. Predict and score each case. Finished cases are cached, so an interrupted command resumes (`RowCache`).
3. Look for `problems`, such as images that are out of distribution, and score trivial baselines for comparison.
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
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

from accelerate import Accelerator
from torch import nn

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.preparation import PreparedCases
from medvid.cohort.pseudonyms import key_fingerprint, write_paths
from medvid.evaluation.alarms import describe_in_sample_thresholds, set_alarm_thresholds
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.cache import FOLDER as ROW_CACHE_FOLDER
from medvid.evaluation.cache import RowCache, remove_row_cache
from medvid.evaluation.config import check_settings
from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid.evaluation.internal_test import compare_with_internal_test
from medvid.evaluation.metric_choice import build_metrics, describe_absent_metrics, find_directions
from medvid.evaluation.plan import EvaluationPlan, plan_evaluation
from medvid.evaluation.problems import compare_with_training_data, describe_input_checks, describe_scoring_problems
from medvid.evaluation.prompting import load_prompt_module
from medvid.evaluation.reference_values.columns import read_reference_values
from medvid.evaluation.reference_values.comparison import (
    REFERENCE_FOLDER,
    PrecomputedMeasurements,
    measure_for_comparison,
)
from medvid.evaluation.run_baselines import add_run_baselines, list_baseline_training_cases, matches_run_results
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer, drop_extra_metrics, score_live, score_single_frames
from medvid.evaluation.subgroups import find_test_sets
from medvid.evaluation.tables import write_tables
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.own.fingerprints.recording import fingerprint_metrics
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.loading import LoadedModel, describe_for_record
from medvid.prediction.predictor import Predictor
from medvid.prediction.studies import count_studies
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
from medvid_core.caller import spell_invocation, spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, StoppedError
from medvid_core.evaluation.scoring import CaseRow, list_unreadable_cases, score_cases, summarise
from medvid_core.models.loading import MODEL_FILE
from medvid_core.observers import Observers
from medvid_core.plugins import registry
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output
from medvid_core.tasks.scored_case import ScoredCase

_MAPPING_LINES = "said"
"""The key under which the record of a class mapping holds the lines that describe it to the user."""


class _Evaluation(NamedTuple):
    """A plan, and the model that is scored by it.

    In a comparison with reference values, the model is a `PrecomputedMeasurements`, not a network.
    """

    plan: EvaluationPlan
    model: nn.Module

    @property
    def is_reference_comparison(self) -> bool:
        """Whether measurements are compared with reference values, in place of scoring the network's outputs."""
        return isinstance(self.model, PrecomputedMeasurements)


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
        settings: ``key=value`` overrides of the run's settings. `config.OVERRIDABLE_SETTINGS` lists the allowed keys.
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
    make_plan = functools.partial(plan_evaluation, loaded, data, split, settings, by)
    evaluation = _choose_evaluation(make_plan, predictor)
    plan = evaluation.plan
    check_processes_have_same_data(accelerator, plan.index.cases)

    default_folder = loaded.home / _make_folder_name(plan, loaded, precision)
    if numbered and out is None:
        out = broadcast_from_main(accelerator, lambda: find_free_folder(default_folder))
    with reserve_folder(accelerator, out or default_folder, check=require_free) as folder:
        try:
            scored = _run_evaluation(evaluation, predictor, folder)
            with _open_log(folder, accelerator):
                if plan.index.paths and accelerator.is_main_process:
                    scored.progress.say(write_paths(folder, plan.index.paths))
                if not evaluation.is_reference_comparison:
                    _add_reference_comparison(scored, plan, make_plan, predictor, show)
                _write_results(scored, accelerator, show, is_step)
        except KeyboardInterrupt as error:
            raise StoppedError(
                f"Stopped. The scored cases are kept, and the same {spell_invocation()} resumes from there."
            ) from error
    return scored


def _choose_evaluation(make_plan: Callable[..., EvaluationPlan], predictor: Predictor) -> _Evaluation:
    """Plan to score the model's outputs or, if the data do not allow that, to compare with their reference values.

    ``make_plan`` is `plan_evaluation` with the command's arguments. If neither is possible, its error is raised.
    """
    try:
        return _Evaluation(make_plan(), predictor.stored.model)
    except ConfigError, DataError:
        comparison = _fall_back_to_reference_values(make_plan, predictor)
        if comparison is None:
            raise
        return comparison


def _fall_back_to_reference_values(
    make_plan: Callable[..., EvaluationPlan], predictor: Predictor
) -> _Evaluation | None:
    """Return the comparison with reference values for data without masks; None if there is none.

    Data with masks get None: the user probably wants the masks scored, and should see why that has failed.
    """
    try:
        plan = make_plan(only_measures=True)
    except ConfigError, DataError:
        return None
    if any(case.mask_count for case in plan.index.cases):
        return None
    return _prepare_reference_comparison(plan, predictor)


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
            f"Some layers of {loaded.home} were fitted to its validation cases, so these cannot validate it. Train "
            "again with train.refit_probe=false, and also with train.temporal_steps=0 if the model has a decoder."
        )
    predictor = Predictor.load(loaded, progress=True)
    accelerator = predictor.accelerator
    progress = predictor.progress
    # The model has seen its validation patients, so they must be kept explicitly.
    plan = plan_evaluation(loaded, data, "val", [*settings, "split.keep_shared=true"], ())
    check_processes_have_same_data(accelerator, plan.index.cases)
    if any(plan.split_by_case.get(case.case_id) != "val" for case in plan.cases):
        raise DataError(f"These are not the validation cases of {loaded.home}. Use the data that it was trained with.")
    if plan.resolved.config.evaluate.map or plan.outputs != plan.info.outputs:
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
    source = f"{plan.resolved.config.dataset.name} (fingerprint {fingerprint(plan.index)[:8]})"
    return [row.scored for row in rows if row.scored], source


def _can_measure(plan: EvaluationPlan) -> bool:
    """Return whether measurements can be compared: the model yields some, without prompts, and the data are real."""
    is_prompted = plan.resolved.config.evaluate.prompt != "none"
    yields_measurements = bool(plan.info.preprocess or find_mask_output(plan.info.outputs))
    return yields_measurements and not is_prompted and not plan.index.synthetic


def _prepare_reference_comparison(plan: EvaluationPlan, predictor: Predictor) -> _Evaluation | None:
    """Measure the videos, and return their comparison with the reference values; None if nothing can be compared."""
    if not _can_measure(plan) or not any(map(read_reference_values, plan.cases)):
        return None
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    plan = dataclasses.replace(plan, notes=[*plan.notes, *_describe_preprocessing_failures(prepared)])
    plan_and_model = measure_for_comparison(plan, predictor, videos, scorer.windows)
    return _Evaluation(*plan_and_model) if plan_and_model else None


def _add_reference_comparison(
    scored: Scored,
    plan: EvaluationPlan,
    make_plan: Callable[..., EvaluationPlan],
    predictor: Predictor,
    show: Callable[[Scored], None],
) -> None:
    """Run the comparison with reference values in a subfolder, and add its notes to the main result, ``scored``."""
    try:
        notes = _compare_with_reference_values(plan, make_plan, predictor, scored.folder / REFERENCE_FOLDER, show)
        scored.record["notes"].extend(notes)
    except Exception:  # save the main evaluation even if the comparison fails
        _write_results(scored, predictor.accelerator, show)
        raise


def _compare_with_reference_values(
    plan: EvaluationPlan,
    make_plan: Callable[..., EvaluationPlan],
    predictor: Predictor,
    folder: Path,
    show: Callable[[Scored], None],
) -> list[str]:
    """Compare measurements with the data's reference values in a second evaluation, and return notes for the first."""
    has_unannotated_videos = bool(plan.index.skipped or plan.index.unlabelled)
    try:
        if plan.split == "all" and has_unannotated_videos and _can_measure(plan):
            plan = make_plan(only_measures=True)  # this plan includes the unannotated videos, which are in no split
        comparison = _prepare_reference_comparison(plan, predictor)
    except DataError as error:
        predictor.say("note", [str(error)])
        return [str(error)]
    if comparison is None:
        return []
    folder.mkdir(exist_ok=True)
    _write_results(_run_evaluation(comparison, predictor, folder), predictor.accelerator, show)
    columns = ", ".join(comparison.plan.reference_columns)
    return [f"The comparison with the reference values of {columns} is in {folder.name}/evaluation.html."]


def _run_evaluation(evaluation: _Evaluation, predictor: Predictor, folder: Path) -> Scored:
    """Score the model and the baselines, print the progress and the notes, and return everything for the report."""
    plan = evaluation.plan
    loaded = predictor.stored
    progress = predictor.progress

    # Prepare, and announce what will be scored.
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    cases = plan.group_into_studies(videos)
    alarm_thresholds = plan.info.alarms or StoredRun(loaded.home).training_record.get("alarm_thresholds") or {}
    notes = [*plan.notes, *_describe_preprocessing_failures(prepared), *describe_alarms(plan.info)]
    if warning := describe_in_sample_thresholds(scorer.metrics, scorer.non_mask_outputs, alarm_thresholds, plan.split):
        notes.append(warning)
    request = _record_request(plan, loaded, scorer)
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
    baseline_entries = _record_baselines(evaluation, predictor, scorer, cases, rows, results)
    out_of_distribution_ids = sorted(case_id for case_id, check in input_checks.items() if check.shift)

    record: dict[str, Any] = {
        **request,
        **_record_setup(plan, predictor, prepared),
        **_record_scores(evaluation, loaded, scorer, rows, results),
        **baseline_entries,
        "alarm_thresholds": alarm_thresholds,
        "notes": list(map(str, notes)),
        "flaws": collect_flaws(notes),  # the notes that question the result's validity, such as data leakage
        "unlike_training": out_of_distribution_ids,
        "finished": format_now(),
        **describe_environment(registry(), predictor.accelerator.device, predictor.accelerator.num_processes),
    }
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


def _record_setup(plan: EvaluationPlan, predictor: Predictor, prepared: PreparedCases) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on how the model was initialised and run."""
    return {
        "weights": predictor.stored.initial_weights,
        **({"variant": plan.info.variant} if plan.info.variant else {}),
        "scan": predictor.scan,  # the backend of Mamba's selective scan
        "preprocess": prepared.record,
    }


def _record_scores(
    evaluation: _Evaluation, loaded: LoadedModel, scorer: Scorer, rows: Sequence[CaseRow], results: dict[str, float]
) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on the model's scores."""
    plan = evaluation.plan
    mapping_with_case_counts = plan.class_mapping.record(rows) if plan.class_mapping else {}
    entries = {
        "mapping": mapping_with_case_counts,
        "results": results,
        "test_sets": {
            column: find_test_sets(column, plan.cases, plan.index, plan.split_by_case) for column in plan.columns
        },
        **score_live(rows, scorer),
    }
    internal_test = {} if evaluation.is_reference_comparison else compare_with_internal_test(plan, loaded, results)
    return {**entries, "own_test": internal_test}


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
    evaluation: _Evaluation,
    predictor: Predictor,
    scorer: Scorer,
    cases: Sequence[Case],
    rows: Sequence[CaseRow],
    results: dict[str, float],
) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on trivial baselines, such as always predicting the same value.

    - If the evaluation repeats the run's test and gets the same results, the run's baselines are copied.
    - If it repeats that test with other results (other metrics, say), they are fitted to the training cases again.
    - Otherwise they are fitted to the scored cases, and the entry ``baselines_fitted_to`` records that.
    """
    plan = evaluation.plan
    run_record = StoredRun(predictor.stored.home).training_record
    repeats_run_test = plan.is_training_data and plan.split == run_record.get("split")
    run_results = (run_record.get("results") or {}) if repeats_run_test else {}
    reproduces_run_results = bool(run_results) and matches_run_results(results, run_results)
    if reproduces_run_results and run_record.get("baselines"):
        return {"baselines": run_record["baselines"]}

    scored_cases = [case for case, row in zip(cases, rows, strict=True) if row["scored_frames"]]
    can_fit_to_training_cases = repeats_run_test and not evaluation.is_reference_comparison
    training_cases = list_baseline_training_cases(plan, run_record) if can_fit_to_training_cases else []
    scores = _score_baselines(plan, training_cases, scored_cases, scorer, predictor.accelerator, predictor.progress)
    scores |= score_single_frames(rows, scorer)
    if training_cases:
        return {"baselines": add_run_baselines(scores, results, run_record)}
    return {"baselines": scores, "baselines_fitted_to": "scored"}


def _score_baselines(
    plan: EvaluationPlan,
    training_cases: Sequence[Case],
    cases: Sequence[Case],
    scorer: Scorer,
    accelerator: Accelerator,
    progress: Progress,
) -> dict[str, dict[str, float]]:
    """Score the trivial baselines. Without ``training_cases``, they are fitted to the scored cases."""
    scorer = dataclasses.replace(drop_extra_metrics(scorer, plan.resolved.config.metrics), class_mapping=None)

    def score(baseline: nn.Module, name: str) -> dict[str, float]:
        track = functools.partial(progress.track, title=f"{name} baseline")
        return scorer.summarise(score_cases(baseline, cases, scorer, accelerator, track))

    fitting_cases = training_cases or [video for case in cases for video in case.videos]
    data = fitting_cases, cases, scorer.outputs, scorer.clip_plan.config
    with progress:
        return score_baselines(accelerator, data, score, progress.note)


def prepare_scoring(plan: EvaluationPlan, predictor: Predictor) -> tuple[Scorer, Sequence[Case], PreparedCases]:
    """Build the scorer and preprocess the cases. Return the scorer, the usable cases and the preprocessing result."""
    config = plan.resolved.config
    info = plan.info
    progress = predictor.progress
    prompter = load_prompt_module(plan.resolved.model, config.evaluate)
    # The clip settings may differ from those of training.
    clip_config = info.clip_config(config.clip, frames=config.clip.frames, blend=config.clip.blend)
    clip_plan, preparation = plan_clips(info, clip_config, plan.cases, config.cache)
    metrics = build_metrics(plan.metrics, plan.outputs)
    scorer = Scorer(
        outputs=plan.outputs,
        metrics=metrics,
        clip_plan=clip_plan,
        device=predictor.device,
        settings=config.evaluate,
        prompter=prompter,
        on_progress=progress.frames,
        class_mapping=plan.class_mapping,
    )
    if preparation is None:
        return scorer, plan.cases, PreparedCases({}, {}, {})
    prepared = preparation.prepare(plan.cases, config.cache, predictor.accelerator, progress)
    return scorer, prepared.select(plan.cases), prepared


def _describe_preprocessing_failures(prepared: PreparedCases) -> list[Note]:
    return [
        Flaw.SKIPPED_CASES.make_warning(f"The evaluation excludes {line}")
        for line in describe_failures(prepared.skipped)
    ]


def _record_request(plan: EvaluationPlan, loaded: LoadedModel, scorer: Scorer) -> dict[str, Any]:
    """Return the entries of ``summary.json`` that are known before scoring: the model, the data and the settings."""
    config = plan.resolved.config
    clip = scorer.clip_plan.config
    return {
        "model": describe_for_record(plan.info, loaded),
        "weights_hash": hash_weights(loaded.model),
        **({"precision": "bf16"} if uses_bfloat16(loaded.model) else {}),
        **({"lesions": plan.info.lesions} if plan.info.lesions else {}),
        **({"stated": plan.reference_columns} if plan.reference_columns else {}),  # reference column → measured column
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
            "learnt_by_the_run": plan.seen_ids,  # scored although the model was trained on their patients
            "left_out_as_learnt": len(plan.excluded_ids),  # not scored for that reason
        },
        "evaluate": dataclasses.asdict(config.evaluate),
        "studies": count_studies(plan.cases, plan.info.pooling),
        "mapping": plan.class_mapping.record() if plan.class_mapping else {},
        "key_fingerprint": "" if plan.index.synthetic else key_fingerprint(),  # identifies the pseudonym key
        "overlap": clip.overlap,
        "blend": clip.blend,
        "adapt": clip.adapt,  # test-time normalisation
        "metrics": list(plan.metrics),
    }


def _print_mapping(
    mapping: Mapping[str, Any], progress: Progress, already_printed: Mapping[str, Any] | None = None
) -> None:
    """Print the new lines of a class mapping's record to standard output, so that they stay with the scores."""
    printed_lines = already_printed.get(_MAPPING_LINES, []) if already_printed else []
    for line in mapping.get(_MAPPING_LINES, []):
        if line not in printed_lines:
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
    config = plan.resolved.config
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
        raise DataError(f"{folder} already holds an evaluation. Choose another {spell_option('out')}.")
    if not is_empty(folder):
        raise DataError(f"{folder} is not empty. Choose another {spell_option('out')}.")
