"""After the last step: complete the best model, score it and the baselines, and write the results."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import nn

from medvid.cohort.unlabelled import add_unlabelled
from medvid.evaluation.alarms import own_alarms
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.metric_choice import describe_absent_metrics
from medvid.evaluation.output_cache import OutputCache
from medvid.evaluation.results import read_results
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer, score_live, score_single_frames, without_further_metrics
from medvid.evaluation.tables import write_tables
from medvid.fitting.session import Session, score
from medvid.fitting.steps import fit_parts
from medvid.fitting.thresholds import choose_thresholds
from medvid.own.fingerprints import fingerprint_trained_model
from medvid.prediction.abilities import find_abilities
from medvid.prediction.agreement import measure_agreement
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.positions import depends_on_position
from medvid.prediction.studies import count_studies, describe_pooling
from medvid.prediction.videos import plan_clips
from medvid.reports.show import show_scored
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.runs.training_summary import FEWEST_PATIENTS, Score, TrainingSummary, round_score
from medvid.settings.origins import DEFAULT, Giver, read_origins
from medvid.settings.run import AUTO_PRESET
from medvid.system.devices import choose_backends
from medvid.system.environment import measure_peak_mib
from medvid.system.progress import Progress
from medvid.training.epoch import have_targets
from medvid.training.followed_method import record_epochs
from medvid.training.pretrained import find_unchanged_parts
from medvid.training.trial import find_fault_of_model_file
from medvid_core.cases import Batch, Case
from medvid_core.errors import ConfigError, MedvidError, quoted
from medvid_core.evaluation.scoring import CaseRow, score_cases
from medvid_core.inference.running import Answers
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, describe, write_model
from medvid_core.plugins import Observers
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import drop_unneeded_masks
from medvid_core.training.trainer import Strategy, Trainer

_MOST_TRAINING_CASES, _MOST_TRAINING_FRAMES = 8, 200

FRAMES_PER_VIDEO = 8
"""An answer for a whole video is the mean over this many frames, evenly spread."""


class Fitted(NamedTuple):
    """A finished model, and the cases on which it is to be scored.

    Attributes:
        session: its ``network`` has the best weights, and all that is fitted after training.
        cases: those of ``session.reported_split``.
        is_sampled: whether they are only a few of the training cases.
        cache: of the network's outputs. The session's scorer uses it.
    """

    session: Session
    cases: list[Case]
    is_sampled: bool
    cache: OutputCache


class Results(NamedTuple):
    """The scores of a finished model.

    Attributes:
        rows: those of each case.
        summary: those over all cases.
        baselines: the summary of each baseline, by name.
        rows_alone: see `score_frames_alone`.
    """

    rows: list[CaseRow]
    summary: dict[str, float]
    baselines: dict[str, dict[str, float]]
    rows_alone: list[CaseRow]


def keep_last_validation(trainer: Trainer, cache: OutputCache) -> Trainer:
    """Return a trainer whose validation after the last step fills the cache, since those weights are often the best."""

    def run_network(model: nn.Module, batch: Batch) -> Any:
        return cache.run(model, batch) if trainer.state.step == trainer.batches.last_step else model(batch)

    return replace(trainer, scorer=replace(cast(Scorer, trainer.scorer), run_network=run_network))


def fit_after_training(trained: Session, strategy: Strategy, cache: OutputCache) -> Fitted:
    """Load the best weights, fit what remains to be fitted, and write the model file."""
    cache.follow(_load_best(trained, strategy))
    if trained.state.best_step != trained.batches.last_step:
        cache.forget()
    session = replace(trained, network=cache.network, scorer=replace(trained.scorer, run_network=cache.run))
    cases, is_sampled = choose_scored_cases(session)
    record_epochs(session)
    fit_parts(session, cache)
    _check_positions(session, cases)
    _save_model(session)
    _check_model_file(session)
    _describe_best(session)
    return Fitted(session, cases, is_sampled, cache)


def choose_scored_cases(session: Session) -> tuple[list[Case], bool]:
    """Return the cases of the run's result, and whether they are only a few of the training cases."""
    run = session.run
    part = session.reported_split
    cases = session.list_cases_to_score(part)
    if is_sampled := part == "train" and session.config.preset == AUTO_PRESET:
        cases = _sample_training_cases(session, cases)
    if omitted := run.record["dataset"].get("omitted", {}).get(part):
        total = len(session.data.splits[part])
        choice = ", with some of each rare class" if session.scorer.others else ""
        command = f"medvid-run evaluate {quoted(run.directory)} --split {part}"
        session.note(f"only {total - omitted} of {total} {part} cases are scored{choice}. For all: {command}")
    return cases, is_sampled


def evaluate(fitted: Fitted, observers: Observers) -> Results:
    """Score the model and the baselines, and add the results to the run's record."""
    session, cases, is_sampled, _ = fitted
    run = session.run
    network = session.network
    part = session.reported_split
    omitted = run.record["dataset"].get("omitted", {}).get(part)
    num_earlier_notes = len(run.record["notes"])
    pooling, alarms = describe(network).pooling, describe(network).alarms
    for line in (*describe_pooling(session.data.list_used(part), pooling), *describe_alarms(describe(network))):
        session.note(line)
    rows, summary = score(session, network, cases, f"{part} cases", alarms, final=True)
    if remark := own_alarms(session.scorer.metrics, session.scorer.others, alarms, part):
        session.note(remark)
    for line in describe_absent_metrics(session.config.metrics, summary):
        session.note(line)
    single_frames = score_single_frames(rows, session.scorer)  # with these, no video needs to be encoded again
    with_untrained = not (single_frames or session.abilities.revises_answers)
    baselines = {} if is_sampled else _baselines(session, cases, with_untrained) | single_frames
    rows_alone = [] if single_frames else score_frames_alone(session, cases, rows)
    if with_untrained and not (session.state.step or session.info.weights):  # the untrained network has been scored
        baselines = {"untrained": summary, **baselines}
    observers.notify("medvid_evaluated", run=run, step=session.state.step, final=True, rows=rows, summary=summary)
    fits = {fit.output: [list(fit.slope), list(fit.intercept)] for fit in describe(network).calibration}
    if scoring_notes := run.record["notes"][num_earlier_notes:]:  # they are dropped if the run is scored again
        run.record["scoring_notes"] = scoring_notes
    run.update(  # not yet done: the tables that comparisons need are still missing
        split=part,
        studies=count_studies(session.data.list_used(part), pooling),
        **({"sampled": len(cases)} if is_sampled or omitted else {}),
        results=summary,
        **score_live(rows, session.scorer),
        alarm_thresholds=alarms,
        **({"calibration": fits} if fits else {}),
        **({"lesions": describe(network).lesions} if describe(network).lesions else {}),
        baselines=baselines,
        best={"step": session.state.best_step, "value": session.state.best},
        peak_memory_mib=round(measure_peak_mib(session.accelerator.device), 1),
        seconds=round(session.state.seconds, 2),
    )
    run.log(kind="result", split=part, step=session.state.step, **summary)
    return Results(rows, summary, baselines, rows_alone)


def write_report(fitted: Fitted, results: Results, observers: Observers) -> None:
    """Write the tables and the report, and show the result. The other processes wait for the main one."""
    session = fitted.session
    if session.run.main:
        _write_results(fitted, results, observers)
        _say_result(session, results.summary, results.baselines)
    session.accelerator.wait_for_everyone()


def _sample_training_cases(session: Session, cases: list[Case]) -> list[Case]:
    """Return a few cases, evenly spread. Their scores say little, so a planned run spends its time on training."""
    known = zip(cases, have_targets(cases, session.info.outputs), strict=True)
    cases = [case for case, has_target in known if has_target and case.case_id not in session.state.damaged] or cases
    frames = sum(case.frames for case in cases) / len(cases)
    count = min(len(cases), _MOST_TRAINING_CASES, max(3, math.ceil(_MOST_TRAINING_FRAMES / frames)))
    if count < len(cases):
        command = f"medvid-run evaluate {quoted(session.run.directory)} --split train"
        session.note(f"only {count} of {len(cases)} training cases are scored. For all, and for baselines: {command}")
    return [cases[number * len(cases) // count] for number in range(count)]


def _load_best(session: Session, strategy: Strategy) -> nn.Module:
    """Return the whole network with its best weights."""
    session.accelerator.wait_for_everyone()
    tensors, _ = checkpoint.read(session.run.directory / StoredRun.BEST)
    network = strategy.gather_weights(session.network)
    network.load_state_dict(tensors, strict=session.base is None)
    return network.eval()


def _save_model(session: Session) -> None:
    if session.run.main:
        fingerprint = fingerprint_trained_model(session.network)
        write_model(session.network, session.run.stored.model_file, fingerprint, session.base)


def _check_model_file(session: Session) -> None:
    """Refuse to score a network that its file does not give back, and remove that file."""
    with session.stop.waiting():
        fault = find_fault_of_model_file(session) if session.run.main else ""
        fault = session.accelerator.gather_objects(fault)[0]
    if fault:
        if session.run.main:
            session.run.stored.model_file.unlink()
        best = session.run.directory / StoredRun.BEST
        raise ConfigError(f"{fault} Then train again. This run is not scored; its weights are in {best}.")


def _describe_best(session: Session) -> None:
    """Give the best checkpoint the look and the form of the training videos too, since users may predict with it."""
    info, best = describe(session.network), session.run.directory / StoredRun.BEST
    if session.run.main and (info.pictures or info.form):
        tensors, header = checkpoint.read(best)
        training = replace(session.info, pictures=info.pictures, form=info.form).to_header()["training"]
        checkpoint.write(best, tensors, header | {"training": training})


def _check_positions(session: Session, cases: Sequence[Case]) -> None:
    """Record in the model whether shifted windows give other answers. If so, every use of it gets a caution."""
    network, scorer = session.network, session.scorer
    if scorer.pointing:
        return
    with session.stop.waiting():
        is_faulty = depends_on_position(session.abilities, cases, scorer.windows) if session.run.main else None
        is_faulty = session.accelerator.gather_objects(is_faulty)[0]
    if is_faulty is not None:
        network.medvid = replace(describe(network), depends_on_position=is_faulty)  # type: ignore[assignment]


def _untrained(session: Session) -> nn.Module:
    """Return the network as it is built, with those parts of the trained one that training has not changed."""
    device = session.accelerator.device
    untrained = build_model(session.info).to(device).eval()
    for name, part in find_unchanged_parts(session).items():  # a frozen encoder has not been trained either
        untrained.add_module(name, part)
    for name, part in session.network.named_modules():  # nor has one further down, whose features are cached
        if getattr(part, "weights_hash", ""):
            untrained.set_submodule(name, part)
    choose_backends(untrained, device)
    if find_abilities(untrained).is_pretrained:
        session.note("the baseline 'untrained' is the pretrained network, before its training on these data", "detail")
    return untrained


def _baselines(session: Session, cases: Sequence[Case], with_untrained: bool) -> dict[str, dict[str, float]]:
    """Score what a model must beat: the untrained network, if this run has trained, and the trivial baselines."""
    torch.manual_seed(session.config.seed)
    readable = [case for case in session.data.splits["train"] if case.case_id not in session.state.damaged]
    found = {}
    if with_untrained and session.state.step:
        found["untrained"] = _baseline(session, _untrained(session), cases, "untrained")
    return found | score_baselines(
        session.accelerator,
        (readable, cases, session.scorer.outputs, session.config.clip),
        lambda baseline, name: _baseline(session, baseline, cases, name),
        session.note,
    )


def _baseline(session: Session, network: nn.Module, cases: Sequence[Case], name: str) -> dict[str, float]:
    if isinstance(network, Answers):  # it opens no video, so it would also answer for those that cannot be read
        cases = [case for case in cases if case.case_id not in session.run.record.get("damaged", {})]
    alarms = choose_thresholds(session, network, {}, f"alarm thresholds of the {name} baseline")["alarms"]
    return score(session, network, cases, f"{name} baseline", alarms)[1]


def _summarise_training(session: Session, results: Results) -> TrainingSummary:
    record = session.run.record
    videos = [case for case in session.data.list_used("train") if case.case_id not in session.state.damaged]
    scored = read_results(record, record["metrics"], session.scorer.outputs, (row["group_id"] for row in results.rows))
    headline = scored.rows[0][scored.headline]
    simple = {name: row for name, row in scored.baselines.items() if name != "single-frames"}  # that one has learnt
    baseline = replace(scored, baselines=simple).strongest_baseline
    result = Score(
        metric=scored.headline,
        is_higher_better=scored.is_higher_better(scored.headline),
        value=round_score(headline.value),
        baseline=round_score(baseline[scored.headline].value) if baseline else None,
        may_flatter=bool(read_flaws(record)),
    )
    return TrainingSummary(
        videos=len(videos),
        patients=len({case.group_id for case in videos}),
        split=session.reported_split,
        scored_patients=scored.patients,
        score=result if math.isfinite(result.value) and scored.patients >= FEWEST_PATIENTS else None,
    )


def _write_results(fitted: Fitted, results: Results, observers: Observers) -> None:
    """Write the tables, keep with the model how it scored and how its measurements agreed, and write the report."""
    session = fitted.session
    run = session.run
    write_tables(run.directory, results.rows, session.scorer.outputs)
    info = replace(describe(session.network), training_summary=_summarise_training(session, results).to_dict())
    if agreement := measure_agreement([StoredRun(run.directory)]):
        info = replace(info, agreement=agreement)
    session.network.medvid = info  # type: ignore[assignment]
    _save_model(session)
    can_prepare = session.prepared and session.accelerator.num_processes == 1  # all processes would have to take part
    scored = Scored(
        folder=run.directory,
        trained=True,
        record=run.record,
        model=session.network.eval(),
        cases=fitted.cases,
        rows=results.rows,
        scorer=session.scorer,
        metrics=run.record["metrics"],
        progress=session.progress,
        among=[case for part in session.data.splits for case in session.list_cases_to_score(part, with_omitted=True)],
        run=run,
        rows_alone=results.rows_alone,
        prepare_again=partial(_prepare_again, session) if can_prepare else None,
        unlabelled=_list_unlabelled(session),
        index=session.data.index,
    )
    show_scored(scored)
    _update_training_summary(session, results)
    fitted.cache.close()  # a plugin may change the network, and score it again
    observers.notify("medvid_scored", scored=scored)


def _update_training_summary(session: Session, results: Results) -> None:
    """Write the model again if the report's analyses have found a stronger baseline, such as a site, or a flaw."""
    info = describe(session.network)
    summary = _summarise_training(session, results).to_dict()
    if summary != info.training_summary:
        session.network.medvid = replace(info, training_summary=summary)  # type: ignore[assignment]
        _save_model(session)


def _list_unlabelled(session: Session) -> Sequence[Case]:
    """Return the unlabelled videos that the run has learnt from, or that its plan has found and left aside."""
    is_planned = read_origins(session.run.record).get("train.unlabelled", DEFAULT).giver is Giver.PLAN
    if session.data.unlabelled or session.prepared or not is_planned:
        return session.data.unlabelled
    return add_unlabelled(session.composed, session.data).unlabelled


def _prepare_again(session: Session, case: Case, change: Callable[[Case], Case], cache: str) -> Case:
    """Change the raw videos of a case, and preprocess them; see `Scored.prepare_again`."""
    names, info = {video.case_id for video in case.videos}, session.info
    raw = [drop_unneeded_masks(video, info.outputs) for video in session.data.index.cases if video.case_id in names]
    changed = [change(video.drop_model_labels() if session.data.drawn_only else video) for video in raw]
    preparation = plan_clips(info, session.config.clip, changed)[1]
    assert preparation is not None
    videos = preparation.prepare(changed, cache, session.accelerator, Progress(enabled=False)).of(case.videos)
    return replace(case, clips=tuple(videos), streams=videos[0].streams) if case.clips else videos[0]


def _say_result(session: Session, summary: Mapping[str, float], baselines: Mapping[str, Mapping[str, float]]) -> None:
    """Show the first metric beside those of the baselines."""
    name = session.scorer.metrics[0].name
    ours, untrained = summary.get(name, math.nan), baselines.get("untrained", {}).get(name, math.nan)
    others = "".join(f"; {baseline} {values.get(name, math.nan):.4f}" for baseline, values in baselines.items())
    if live := session.run.record.get("live"):
        others = f"; live {live.get(name, math.nan):.4f}{others}"
    caveat = f" ({said})" if (said := session.run.record.get("caveat")) else ""
    session.progress.say(f"{session.reported_split} {name} {ours:.4f}{others}{caveat}", "script")
    if Flaw.MODEL_LABELLED in read_flaws(session.run.record):
        session.progress.say(f"caution  {MODEL_LABELLED_NOTE}")
    if session.state.step and (ours <= untrained if session.higher_is_better(name) else ours >= untrained):
        session.progress.say("On these cases, the model is no better than the untrained network.", "detail")


def score_frames_alone(session: Session, cases: Sequence[Case], usual_rows: list[CaseRow]) -> list[CaseRow]:
    """Return the rows of as many cases as ``evaluate.frames_alone`` asks for. All processes call it together.

    If a temporal stage has no effect, the ``usual_rows`` are already those of single frames.
    """
    scorer, most = without_further_metrics(session.scorer, session.config.metrics), session.config.evaluate.frames_alone
    clip = scorer.clips.config
    sees_other_frames = clip.frames > 1 or session.abilities.uses_temporal_stage(scorer.windows)
    if not most or not sees_other_frames or scorer.pointing or session.reported_split == "train":
        return []
    if clip.frames == 1 and session.abilities.has_idle_stage and most >= len(cases) and not scorer.others:
        return usual_rows
    # With `blend=centre`, every frame has its own window, and nothing is carried from one to the next.
    alone = replace(clip, frames=1, overlap=0, blend="centre", windows=FRAMES_PER_VIDEO)
    scorer = replace(
        scorer,
        clips=replace(scorer.clips, config=alone),
        settings=replace(scorer.settings, batch_size=scorer.settings.batch_size * min(clip.frames, FRAMES_PER_VIDEO)),
    )
    count = min(most, len(cases))
    chosen = [cases[number * len(cases) // count] for number in range(count)]
    try:
        with session.stop.waiting():
            return score_cases(
                session.network, chosen, scorer, session.accelerator, lambda own: session.progress.track(own, "alone")
            )
    except (MedvidError, RuntimeError) as error:  # not every network takes a single frame
        if session.accelerator.num_processes > 1:  # the others may still be scoring, and would wait
            raise
        session.note(f"the model could not be scored with each frame alone: {error}")
        return []
