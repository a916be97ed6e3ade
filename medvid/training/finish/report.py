"""Write the tables and the report of a scored run, and print its result."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from medvid.cohort.unlabelled import add_unlabelled
from medvid.evaluation.output_cache import OutputCache
from medvid.evaluation.results import read_results
from medvid.evaluation.scored import Scored
from medvid.evaluation.tables import write_tables
from medvid.fitting.session import Session
from medvid.prediction.agreement import measure_agreement
from medvid.prediction.videos import plan_clips
from medvid.reports.show import show_scored
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.runs.training_summary import MIN_SCORED_PATIENTS, Score, TrainingSummary, round_score
from medvid.settings.origins import DEFAULT, OriginKind
from medvid.system.progress import Progress
from medvid.training.finish.cases import drop_damaged
from medvid.training.finish.model import save_model
from medvid.training.finish.scores import FinalScores
from medvid_core.cases import Case
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.observers import Observers
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import drop_unneeded_masks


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
    save_model(session)
    report_inputs = _collect_report_inputs(session, results)
    show_scored(report_inputs)
    _update_training_summary(session, results)
    cache.close()  # a plugin may change the network, and score it again
    observers.notify("medvid_scored", scored=report_inputs)


def _summarise_training(session: Session, results: FinalScores) -> TrainingSummary:
    """Return the summary that is stored in the model file: the amount of training data, and the main score."""
    record = session.run.record
    videos = drop_damaged(session, session.data.list_used("train"))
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
        save_model(session)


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
    is_set_by_plan = session.initial_origins.get("train.unlabelled", DEFAULT).kind is OriginKind.PLAN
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
