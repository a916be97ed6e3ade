"""After the last training step: run the post-training fits, score the model and the baselines, and write the results.

`medvid.run` calls these in order, in every process:

1. `load_best_weights` loads the best checkpoint into the network.
2. `choose_scored_cases` selects the cases of the reported split: test, or else validation, or else training.
3. `fit_after_training` runs the post-training fits, such as calibration and thresholds (see `medvid.fitting`), and
   writes the model file.
4. `evaluate` scores the model and its baselines: the untrained network, and trivial predictors.
5. `write_report` writes the tables and the report, and prints the result.

A *planned* run is one whose settings were chosen automatically (``preset=auto``) to fit a time budget. The run's
*record* is the JSON file that describes it. `Session.note` prints a message and stores it there.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import nn

from medvid.cohort.unlabelled import add_unlabelled
from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.metric_choice import describe_absent_metrics
from medvid.evaluation.output_cache import OutputCache
from medvid.evaluation.results import read_results
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer, drop_extra_metrics, score_live, score_single_frames
from medvid.evaluation.tables import write_tables
from medvid.fitting.session import Session, score_and_summarise
from medvid.fitting.steps import run_fitting_steps
from medvid.fitting.thresholds import choose_thresholds
from medvid.own.fingerprints import fingerprint_trained_model
from medvid.prediction.agreement import measure_agreement
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.position_dependence import depends_on_position
from medvid.prediction.studies import count_studies, describe_pooling
from medvid.prediction.videos import plan_clips
from medvid.reports.show import show_scored
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.runs.training_summary import MIN_SCORED_PATIENTS, Score, TrainingSummary, round_score
from medvid.settings.origins import DEFAULT, OriginKind, read_origins
from medvid.settings.run import AUTO_PRESET
from medvid.system.devices import choose_backends
from medvid.system.environment import measure_peak_mib
from medvid.system.progress import Progress
from medvid.training.epoch import have_targets
from medvid.training.followed_method import record_epochs
from medvid.training.pretrained import find_unchanged_modules
from medvid.training.trial import verify_model_file
from medvid_core.cases import Case
from medvid_core.errors import ConfigError, MedvidError, shell_quote
from medvid_core.evaluation.scoring import CaseRow, score_cases
from medvid_core.inference.running import Answers
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, get_model_info, update_model_info, write_model
from medvid_core.plugins import Observers
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import drop_unneeded_masks
from medvid_core.training.trainer import Strategy

# Limits on the sample of training cases that a planned run scores if it has neither test nor validation cases.
_MIN_TRAINING_CASES = 3
_MAX_TRAINING_CASES = 8
_MAX_TRAINING_FRAMES = 200

FRAMES_PER_VIDEO = 8
"""When frames are scored without context, a video-level prediction is the mean over this many evenly spaced frames."""

type _Summary = dict[str, float]
"""The scores over all cases, by column name."""


class FinalScores(NamedTuple):
    """The scores of a finished model.

    Attributes:
        cases: the cases that were scored.
        rows: the scores of each case.
        summary: the scores over all cases, by column name.
        baselines: the summary of each baseline, by name.
        single_frame_rows: the scores of cases whose frames were predicted one at a time; see `score_without_context`.
    """

    cases: Sequence[Case]
    rows: list[CaseRow]
    summary: _Summary
    baselines: dict[str, _Summary]
    single_frame_rows: list[CaseRow]


# 1. Load the best weights


def load_best_weights(session: Session, strategy: Strategy, cache: OutputCache) -> Session:
    """Return a session whose network is unsharded, has the best weights, and is scored through the cache."""
    session.accelerator.wait_for_everyone()
    tensors, _ = checkpoint.read(session.run.directory / StoredRun.BEST)
    network = strategy.gather_weights(session.network)
    network.load_state_dict(tensors, strict=session.base is None)
    cache.attach(network.eval())
    if session.state.best_step != session.batches.last_step:  # the cache holds the outputs of the last weights
        cache.invalidate()
    return replace(session, network=cache.network, scorer=replace(session.scorer, run_network=cache.run))


# 2. Choose the cases to score


def choose_scored_cases(session: Session) -> list[Case]:
    """Return the cases on which the run's result is computed."""
    run = session.run
    split = session.reported_split
    cases = session.list_cases_to_score(split)
    if _scores_training_sample(session):
        cases = _sample_training_cases(session, cases)
    if num_omitted := _count_omitted(session, split):
        num_cases = len(session.data.splits[split])
        num_scored = num_cases - num_omitted
        sampling_detail = ", with some of each rare class" if session.scorer.non_mask_outputs else ""
        command = f"medvid-run evaluate {shell_quote(run.directory)} --split {split}"
        session.note(f"only {num_scored} of {num_cases} {split} cases are scored{sampling_detail}. For all: {command}")
    return cases


def _scores_training_sample(session: Session) -> bool:
    """Return whether only a sample of the training cases is scored, as in a planned run that has no other cases."""
    return session.reported_split == "train" and session.config.preset == AUTO_PRESET


def _count_omitted(session: Session, split: str) -> int:
    """Return how many cases of a split the run does not use, to save time."""
    return len(session.data.splits[split]) - len(session.data.list_used(split))


def _sample_training_cases(session: Session, cases: list[Case]) -> list[Case]:
    """Return a few evenly spaced cases. Training scores mean little, so a planned run spends little time on them."""
    annotated = itertools.compress(cases, have_targets(cases, session.info.outputs))
    cases = _drop_damaged(session, annotated) or cases
    mean_frames = sum(case.frames for case in cases) / len(cases)
    num_within_frame_limit = max(_MIN_TRAINING_CASES, math.ceil(_MAX_TRAINING_FRAMES / mean_frames))
    num_sampled = min(len(cases), _MAX_TRAINING_CASES, num_within_frame_limit)
    if num_sampled < len(cases):
        command = f"medvid-run evaluate {shell_quote(session.run.directory)} --split train"
        session.note(
            f"only {num_sampled} of {len(cases)} training cases are scored. For all, and for baselines: {command}"
        )
    return _select_evenly(cases, num_sampled)


def _drop_damaged(session: Session, cases: Iterable[Case]) -> list[Case]:
    """Return the cases without those that training has found unreadable."""
    return [case for case in cases if case.case_id not in session.state.damaged]


def _select_evenly(cases: Sequence[Case], count: int) -> list[Case]:
    return [cases[index * len(cases) // count] for index in range(count)]


# 3. Run the post-training fits, and write the model file


def fit_after_training(session: Session, cases: Sequence[Case], cache: OutputCache) -> None:
    """Run the post-training fits, and write the model file. ``cases`` are those that will be scored."""
    record_epochs(session)
    run_fitting_steps(session, cache)
    _check_position_dependence(session, cases)
    _save_model(session)
    _check_model_file(session)
    _update_best_checkpoint_header(session)


def _check_position_dependence(session: Session, cases: Sequence[Case]) -> None:
    """Record in the model whether shifting the windows changes its predictions. If so, every use of it warns."""
    scorer = session.scorer
    if scorer.prompter:  # a prompted model gets its prompts from the annotations, so it is not tested
        return
    is_dependent = _compute_in_main_process(
        session, lambda: depends_on_position(session.abilities, cases, scorer.windows)
    )
    if is_dependent is not None:
        update_model_info(session.network, depends_on_position=is_dependent)


def _save_model(session: Session) -> None:
    if session.run.main:
        fingerprint = fingerprint_trained_model(session.network)
        write_model(session.network, session.run.stored.model_file, fingerprint, session.base)


def _check_model_file(session: Session) -> None:
    """Check that the model file reproduces the trained network. If not, delete it and raise a ConfigError."""
    problem = _compute_in_main_process(session, lambda: verify_model_file(session))
    if problem:
        if session.run.main:
            session.run.stored.model_file.unlink()
        best = session.run.directory / StoredRun.BEST
        raise ConfigError(f"{problem} Then train again. This run is not scored; its weights are in {best}.")


def _update_best_checkpoint_header(session: Session) -> None:
    """Copy the training videos' appearance statistics into the best checkpoint, since users may predict with it."""
    info = get_model_info(session.network)
    best = session.run.directory / StoredRun.BEST
    # `pictures` are the statistics for out-of-distribution detection, and `form` those for test-time normalisation.
    if session.run.main and (info.pictures or info.form):
        tensors, header = checkpoint.read(best)
        training = replace(session.info, pictures=info.pictures, form=info.form).to_header()["training"]
        checkpoint.write(best, tensors, header | {"training": training})


def _compute_in_main_process[T](session: Session, compute: Callable[[], T]) -> T:
    """Call ``compute`` in the main process only, and return its result in every process."""
    with session.stop.waiting():
        result = compute() if session.run.main else None
        return cast(T, session.accelerator.gather_objects(result)[0])


# 4. Score the model and the baselines


def evaluate(session: Session, cases: Sequence[Case], observers: Observers) -> FinalScores:
    """Score the model and the baselines, and add the results to the run's record."""
    run = session.run
    step = session.state.step
    num_earlier_notes = len(run.record["notes"])
    rows, summary = _score_model(session, cases)
    results = _add_baselines(session, cases, rows, summary)
    observers.notify("medvid_evaluated", run=run, step=step, final=True, rows=rows, summary=summary)
    # The notes that scoring has added are listed separately, so that they can be dropped if the run is scored again.
    if scoring_notes := run.record["notes"][num_earlier_notes:]:
        run.record["scoring_notes"] = scoring_notes
    # The status is not yet "done", because the tables that comparisons need are still missing.
    run.update(**_build_result_entries(session, results))
    run.log(kind="result", split=session.reported_split, step=step, **summary)
    return results


def _score_model(session: Session, cases: Sequence[Case]) -> tuple[list[CaseRow], _Summary]:
    """Return the model's scores for each case and over all cases, and add notes on how to interpret them."""
    split = session.reported_split
    info = get_model_info(session.network)
    for note in (*describe_pooling(session.data.list_used(split), info.pooling), *describe_alarms(info)):
        session.note(note)
    rows, summary = score_and_summarise(session, session.network, cases, f"{split} cases", info.alarms, final=True)
    scorer = session.scorer
    warning = describe_in_sample_thresholds(scorer.metrics, scorer.non_mask_outputs, info.alarms, split)
    if warning:
        session.note(warning)
    for note in describe_absent_metrics(session.config.metrics, summary):
        session.note(note)
    return rows, summary


def _add_baselines(session: Session, cases: Sequence[Case], rows: list[CaseRow], summary: _Summary) -> FinalScores:
    """Score the baselines, and return their scores together with the model's ``rows`` and ``summary``.

    The baselines are:

    - the trivial predictors of `medvid.evaluation.baselines`;
    - "single-frames", if the network also outputs its predictions before temporal refinement;
    - "untrained", the network before training, unless the network refines its predictions.
    """
    single_frames_baseline = score_single_frames(rows, session.scorer)  # empty if the network has no such outputs
    refines_predictions = bool(single_frames_baseline or session.abilities.revises_predictions)
    baselines: dict[str, _Summary] = {}
    if not _scores_training_sample(session):
        baselines = _score_baselines(session, cases, with_untrained=not refines_predictions) | single_frames_baseline
    # "single-frames" already shows what temporal context adds, which saves a second pass over the videos.
    single_frame_rows = [] if single_frames_baseline else score_without_context(session, cases, rows)
    is_model_untrained = not session.state.step and not session.info.weights
    if is_model_untrained and not refines_predictions:  # the model is its own baseline
        baselines = {"untrained": summary, **baselines}
    return FinalScores(cases, rows, summary, baselines, single_frame_rows)


def _score_baselines(session: Session, cases: Sequence[Case], with_untrained: bool) -> dict[str, _Summary]:
    """Score what a model must beat: the untrained network, if this run has trained, and the trivial baselines."""
    torch.manual_seed(session.config.seed)
    training_cases = _drop_damaged(session, session.data.splits["train"])
    summaries = {}
    if with_untrained and session.state.step:
        summaries["untrained"] = _score_baseline(session, _build_untrained_network(session), cases, "untrained")
    return summaries | score_baselines(
        session.accelerator,
        (training_cases, cases, session.scorer.outputs, session.config.clip),
        lambda baseline, name: _score_baseline(session, baseline, cases, name),
        session.note,
    )


def _build_untrained_network(session: Session) -> nn.Module:
    """Return a freshly initialised network that shares the trained one's unchanged, frozen modules."""
    device = session.accelerator.device
    untrained = build_model(session.info).to(device).eval()
    for name, module in find_unchanged_modules(session).items():  # a frozen encoder has not been trained either
        untrained.add_module(name, module)
    # Also share any nested frozen encoder whose features are cached. Such a module has a `weights_hash`.
    for name, module in session.network.named_modules():
        if getattr(module, "weights_hash", ""):
            untrained.set_submodule(name, module)
    choose_backends(untrained, device)
    if detect_capabilities(untrained).is_pretrained:
        session.note("the baseline 'untrained' is the pretrained network, before its training on these data", "detail")
    return untrained


def _score_baseline(session: Session, network: nn.Module, cases: Sequence[Case], name: str) -> _Summary:
    """Return the summary of a baseline's scores, with alarm thresholds that are chosen for this baseline."""
    predicts_from_metadata = isinstance(network, Answers)
    if predicts_from_metadata:
        # It opens no video, and would also score the unreadable ones, which the model has skipped.
        cases = [case for case in cases if case.case_id not in session.run.damaged]
    alarms = choose_thresholds(session, network, {}, f"alarm thresholds of the {name} baseline")["alarms"]
    _, summary = score_and_summarise(session, network, cases, f"{name} baseline", alarms)
    return summary


def score_without_context(session: Session, cases: Sequence[Case], rows_with_context: list[CaseRow]) -> list[CaseRow]:
    """Score up to ``evaluate.frames_alone`` cases with each frame predicted alone, to show what temporal context adds.

    All processes call this together. If the temporal refinement has no effect, ``rows_with_context`` are returned,
    because they already are the scores of single frames.
    """
    scorer = drop_extra_metrics(session.scorer, session.config.metrics)
    max_cases = session.config.evaluate.frames_alone
    clip_frames = scorer.clip_plan.config.frames
    has_temporal_context = clip_frames > 1 or session.abilities.uses_temporal_stage(scorer.windows)
    is_prompted = bool(scorer.prompter)
    is_worth_scoring = has_temporal_context and not is_prompted and session.reported_split != "train"
    if not max_cases or not is_worth_scoring:
        return []
    were_frames_independent = clip_frames == 1 and session.abilities.has_inactive_temporal_stage
    predicts_only_masks = not scorer.non_mask_outputs
    if were_frames_independent and predicts_only_masks and max_cases >= len(cases):
        return rows_with_context
    scorer = _make_single_frame_scorer(scorer)
    sampled_cases = _select_evenly(cases, min(max_cases, len(cases)))
    try:
        with session.stop.waiting():
            return score_cases(
                session.network,
                sampled_cases,
                scorer,
                session.accelerator,
                lambda process_cases: session.progress.track(process_cases, "alone"),
            )
    except (MedvidError, RuntimeError) as error:  # not every network takes a single frame
        if session.accelerator.num_processes > 1:  # the others may still be scoring, and would wait
            raise
        session.note(f"the model could not be scored with each frame alone: {error}")
        return []


def _make_single_frame_scorer(scorer: Scorer) -> Scorer:
    """Return a scorer that predicts from clips of one frame, in correspondingly larger batches."""
    clip = scorer.clip_plan.config
    # With `blend=centre`, every frame has its own window, and nothing is carried from one to the next.
    single_frame_clip = replace(clip, frames=1, overlap=0, blend="centre", windows=FRAMES_PER_VIDEO)
    clip_plan = replace(scorer.clip_plan, config=single_frame_clip)
    batch_size = scorer.settings.batch_size * min(clip.frames, FRAMES_PER_VIDEO)
    return replace(scorer, clip_plan=clip_plan, settings=replace(scorer.settings, batch_size=batch_size))


def _build_result_entries(session: Session, results: FinalScores) -> dict[str, Any]:
    """Return the entries of the run's record that hold its results."""
    split = session.reported_split
    info = get_model_info(session.network)
    entries: dict[str, Any] = {"split": split, "studies": count_studies(session.data.list_used(split), info.pooling)}
    if _scores_training_sample(session) or _count_omitted(session, split):
        entries["sampled"] = len(results.cases)
    entries["results"] = results.summary
    entries.update(score_live(results.rows, session.scorer))
    entries["alarm_thresholds"] = info.alarms
    if info.calibration:
        entries["calibration"] = {fit.output: [list(fit.slope), list(fit.intercept)] for fit in info.calibration}
    if info.lesions:
        entries["lesions"] = info.lesions
    entries["baselines"] = results.baselines
    entries["best"] = {"step": session.state.best_step, "value": session.state.best}
    entries["peak_memory_mib"] = round(measure_peak_mib(session.accelerator.device), 1)
    entries["seconds"] = round(session.state.seconds, 2)
    return entries


# 5. Write the tables and the report


def write_report(session: Session, results: FinalScores, cache: OutputCache, observers: Observers) -> None:
    """Write the tables and the report, and show the result. The other processes wait for the main one."""
    if session.run.main:
        _write_results(session, results, cache, observers)
        _print_result(session, results.summary, results.baselines)
    session.accelerator.wait_for_everyone()


def _write_results(session: Session, results: FinalScores, cache: OutputCache, observers: Observers) -> None:
    """Write the tables, store the scores and the measurements' agreement in the model file, and write the report."""
    run = session.run
    write_tables(run.directory, results.rows, session.scorer.outputs)
    update_model_info(session.network, training_summary=_summarise_training(session, results).to_dict())
    if agreement := measure_agreement([StoredRun(run.directory)]):
        update_model_info(session.network, agreement=agreement)
    _save_model(session)
    report_inputs = _collect_report_inputs(session, results)
    show_scored(report_inputs)
    _update_training_summary(session, results)
    cache.close()  # a plugin may change the network, and score it again
    observers.notify("medvid_scored", scored=report_inputs)


def _summarise_training(session: Session, results: FinalScores) -> TrainingSummary:
    """Return the summary that is stored in the model file: the amount of training data, and the main score."""
    record = session.run.record
    videos = _drop_damaged(session, session.data.list_used("train"))
    patient_ids = (row["group_id"] for row in results.rows)
    table = read_results(record, record["metrics"], session.scorer.outputs, patient_ids)
    main_metric = table.headline
    model_row = table.rows[0]
    # The baseline "single-frames" is itself a trained model.
    trivial_baselines = {name: row for name, row in table.baselines.items() if name != "single-frames"}
    baseline_row = replace(table, baselines=trivial_baselines).strongest_baseline
    score = Score(
        metric=main_metric,
        is_higher_better=table.is_higher_better(main_metric),
        value=round_score(model_row[main_metric].value),
        baseline=round_score(baseline_row[main_metric].value) if baseline_row else None,
        may_flatter=bool(read_flaws(record)),
    )
    is_score_usable = math.isfinite(score.value) and table.patients >= MIN_SCORED_PATIENTS
    return TrainingSummary(
        videos=len(videos),
        patients=len({case.group_id for case in videos}),
        split=session.reported_split,
        scored_patients=table.patients,
        score=score if is_score_usable else None,
    )


def _update_training_summary(session: Session, results: FinalScores) -> None:
    """Rewrite the model file if the report's analyses found a stronger baseline, such as the site, or a bias."""
    summary = _summarise_training(session, results).to_dict()
    if summary != get_model_info(session.network).training_summary:
        update_model_info(session.network, training_summary=summary)
        _save_model(session)


def _collect_report_inputs(session: Session, results: FinalScores) -> Scored:
    """Return the model, the cases and the scores in the form that the report and the plugins receive."""
    run = session.run
    all_cases = [
        case for split in session.data.splits for case in session.list_cases_to_score(split, with_omitted=True)
    ]
    # To test robustness, the report perturbs videos and preprocesses them again. That needs all processes, but only the
    # main one writes the report.
    can_prepare = session.prepared and session.accelerator.num_processes == 1
    return Scored(
        folder=run.directory,
        trained=True,
        record=run.record,
        model=session.network.eval(),
        cases=results.cases,
        rows=results.rows,
        scorer=session.scorer,
        metrics=run.record["metrics"],
        progress=session.progress,
        cases_of_all_splits=all_cases,
        run=run,
        single_frame_rows=results.single_frame_rows,
        prepare_again=partial(_preprocess_changed_case, session) if can_prepare else None,
        unlabelled=_list_unlabelled(session),
        index=session.data.index,
    )


def _list_unlabelled(session: Session) -> Sequence[Case]:
    """Return the unlabelled videos that the run has trained on, or that its plan has found and decided not to use."""
    is_set_by_plan = read_origins(session.run.record).get("train.unlabelled", DEFAULT).kind is OriginKind.PLAN
    has_plan_dropped_them = is_set_by_plan and not session.data.unlabelled
    if has_plan_dropped_them and not session.prepared:  # the session lacks these videos, so look them up again
        return add_unlabelled(session.composed, session.data).unlabelled
    return session.data.unlabelled


def _preprocess_changed_case(session: Session, case: Case, change: Callable[[Case], Case], cache: str) -> Case:
    """Apply ``change`` to the raw videos of a case, and preprocess them; see `Scored.prepare_again`."""
    video_ids = {video.case_id for video in case.videos}
    info = session.info
    raw_videos = [
        drop_unneeded_masks(video, info.outputs) for video in session.data.index.cases if video.case_id in video_ids
    ]
    changed_videos = [
        change(video.drop_model_labels() if session.data.scores_manual_only else video) for video in raw_videos
    ]
    _, preparation = plan_clips(info, session.config.clip, changed_videos)
    assert preparation is not None
    prepared = preparation.prepare(changed_videos, cache, session.accelerator, Progress(enabled=False))
    videos = prepared.select(case.videos)
    is_study = bool(case.clips)  # a case of several videos
    return replace(case, clips=tuple(videos), streams=videos[0].streams) if is_study else videos[0]


def _print_result(session: Session, summary: Mapping[str, float], baselines: Mapping[str, Mapping[str, float]]) -> None:
    """Print the first metric of the model and the baselines, such as ``test dice 0.8312; untrained 0.1045``."""
    name = session.scorer.metrics[0].name
    model_score = summary.get(name, math.nan)
    untrained_score = baselines.get("untrained", {}).get(name, math.nan)
    comparisons = "".join(f"; {baseline} {values.get(name, math.nan):.4f}" for baseline, values in baselines.items())
    if live := session.run.record.get("live"):
        comparisons = f"; live {live.get(name, math.nan):.4f}{comparisons}"
    warning = session.run.record.get("caveat")
    suffix = f" ({warning})" if warning else ""
    session.progress.say(f"{session.reported_split} {name} {model_score:.4f}{comparisons}{suffix}", "script")
    if Flaw.MODEL_LABELLED in read_flaws(session.run.record):
        session.progress.say(f"caution  {MODEL_LABELLED_NOTE}")
    if not session.state.step:
        return
    is_no_better = model_score <= untrained_score if session.higher_is_better(name) else model_score >= untrained_score
    if is_no_better:
        session.progress.say("On these cases, the model is no better than the untrained network.", "detail")
