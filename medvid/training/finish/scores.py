"""Score the finished model and its baselines, and add the results to the run's record.

The baselines show what the model must beat:

- the trivial predictors of `medvid.evaluation.baselines`;
- "single-frames": the network's own predictions before its temporal refinement, if it outputs them too;
- "untrained": the network before training, unless it refines its predictions over time.

Scores come as *rows*, one for each case, and as a *summary* over all cases, such as ``{"dice": 0.83}``.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import nn

from medvid.evaluation.alarms import describe_in_sample_thresholds
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.metric_choice import describe_absent_metrics
from medvid.evaluation.scorer import Scorer, drop_extra_metrics
from medvid.evaluation.unrevised_predictions import score_live, score_single_frames
from medvid.fitting.session import Session, score_and_summarise
from medvid.fitting.thresholds import choose_thresholds
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.studies import count_studies, describe_pooling
from medvid.system.devices import choose_backends
from medvid.system.environment import measure_peak_mib
from medvid.training.finish.cases import count_omitted, drop_damaged, scores_training_sample, select_evenly
from medvid.training.pretrained.frozen import find_unchanged_modules
from medvid_core.cases import Case
from medvid_core.errors import MedvidError
from medvid_core.evaluation.scoring import CaseRow, score_cases
from medvid_core.inference.running import Answers
from medvid_core.models.build import build_model, get_model_info
from medvid_core.observers import Observers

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
    """Score the baselines, and return their scores together with the model's ``rows`` and ``summary``."""
    unrefined_baseline = score_single_frames(rows, session.scorer)  # {"single-frames": summary}, or empty
    wants_untrained_baseline = not unrefined_baseline and not session.abilities.revises_predictions
    has_taken_steps = session.state.step != 0

    baselines: dict[str, _Summary] = {}
    if not scores_training_sample(session):
        baselines = _score_baselines(session, cases, with_untrained=wants_untrained_baseline and has_taken_steps)
        baselines |= unrefined_baseline
    # "single-frames" already shows what temporal context adds, which saves a second pass over the videos.
    single_frame_rows = [] if unrefined_baseline else score_without_context(session, cases, rows)
    has_random_weights = not has_taken_steps and not session.info.weights
    if wants_untrained_baseline and has_random_weights:  # the model is its own baseline
        baselines = {"untrained": summary, **baselines}
    return FinalScores(cases, rows, summary, baselines, single_frame_rows)


def _score_baselines(session: Session, cases: Sequence[Case], with_untrained: bool) -> dict[str, _Summary]:
    """Return the summaries of the untrained network, if ``with_untrained``, and of the trivial predictors."""
    torch.manual_seed(session.config.seed)
    training_cases = drop_damaged(session, session.data.splits["train"])
    summaries = {}
    if with_untrained:
        summaries["untrained"] = _score_baseline(session, _build_untrained_network(session), cases, "untrained")
    return summaries | score_baselines(
        session.accelerator,
        data=(training_cases, cases, session.scorer.outputs, session.config.clip),
        score=lambda baseline, name: _score_baseline(session, baseline, cases, name),
        warn=session.note,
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
        session.note("The baseline 'untrained' is the pretrained network, before its training on these data.", "detail")
    return untrained


def _score_baseline(session: Session, network: nn.Module, cases: Sequence[Case], name: str) -> _Summary:
    """Return the summary of a baseline's scores, with alarm thresholds that are chosen for this baseline."""
    predicts_from_metadata = isinstance(network, Answers)
    if predicts_from_metadata:
        # It opens no video, and would also score the unreadable ones, which the model has skipped.
        cases = [case for case in cases if case.case_id not in session.run.damaged]
    thresholds = choose_thresholds(session, network, held_out={}, title=f"alarm thresholds of the {name} baseline")
    _, summary = score_and_summarise(session, network, cases, f"{name} baseline", thresholds["alarms"])
    return summary


def score_without_context(session: Session, cases: Sequence[Case], rows_with_context: list[CaseRow]) -> list[CaseRow]:
    """Score up to ``evaluate.frames_alone`` cases with each frame predicted alone, to show what temporal context adds.

    All processes call this together. If the temporal refinement has no effect, ``rows_with_context`` are returned,
    because they already are the scores of single frames.
    """
    scorer = drop_extra_metrics(session.scorer, session.config.metrics)
    max_cases = session.config.evaluate.frames_alone
    if not max_cases or not _is_context_worth_testing(session, scorer):
        return []
    if max_cases >= len(cases) and _predicts_frames_alone(session, scorer):
        return rows_with_context
    scorer = _make_single_frame_scorer(scorer)
    sampled_cases = select_evenly(cases, min(max_cases, len(cases)))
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
        session.note(f"The model could not be scored with each frame alone: {str(error).removesuffix('.')}.")
        return []


def _is_context_worth_testing(session: Session, scorer: Scorer) -> bool:
    """Return whether the model sees several frames, and is scored on held-out cases without prompts."""
    has_temporal_context = scorer.clip_plan.config.frames > 1 or session.abilities.uses_temporal_stage(scorer.windows)
    return has_temporal_context and not scorer.prompter and session.reported_split != "train"


def _predicts_frames_alone(session: Session, scorer: Scorer) -> bool:
    """Return whether the model predicts only masks, from clips of one frame, with a refinement that has no effect."""
    are_frames_independent = scorer.clip_plan.config.frames == 1 and session.abilities.has_inactive_temporal_stage
    return are_frames_independent and not scorer.non_mask_outputs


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
    if scores_training_sample(session) or count_omitted(session, split):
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
