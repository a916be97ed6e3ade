"""A run, from the user's request to its report. Start reading here. Imports no torch until the settings are final."""

import os
from dataclasses import replace
from pathlib import Path

from medvid.formatting import printable
from medvid.settings.explanation import explain_settings
from medvid.settings.resolved import ResolvedConfig
from medvid.system.progress import Progress
from medvid.system.reuse import indexed_once
from medvid.training.planner import settle_run
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights


@indexed_once()
def train(request: TrainingRequest) -> Path:
    """Plan and train a model, or resume a stopped run; return the folder of the run.

    Raises:
        MedvidError: the data, the settings, the weights or a checkpoint cannot be used.
    """
    composed, settled = settle_run(request)  # check the data, time this machine, plan, and fetch the weights
    config = composed.config
    if os.environ.get("RANK", "0") == "0":
        Progress().say(f"training {composed.model.name} on {config.dataset.name}, preset {config.preset}")
    return train_settled(composed, settled, request.out, request.resume, request.expect_processes)


def train_settled(
    composed: ResolvedConfig,
    settled: PlanAndWeights,
    out: Path | None = None,
    resume: Path | None = None,
    expect_processes: int | None = None,
) -> Path:
    """Train, evaluate and report a model whose settings are final; return the folder of the run.

    Args:
        composed: the settings.
        settled: the initial weights.
        out: the folder to create; None for a new one under ``runs/``.
        resume: the folder of a stopped run to go on with instead.
        expect_processes: refuse to start with a different number of processes.
    """
    from medvid.training.batch_size import choose_batches
    from medvid.training.callback_watch import CallbackWatch
    from medvid.training.checkpoint import shrink_checkpoints_when_done
    from medvid.training.cohort import load_cohort, prepare_cohort
    from medvid.training.criterion import rescore_earlier_best
    from medvid.training.feeding.cuda import build_feeder, prepare_feeder
    from medvid.training.feeding.folder import open_output_cache
    from medvid.training.finish import evaluate, fit_after_training, keep_last_validation, write_report
    from medvid.training.first_record import begin_run
    from medvid.training.outcome import end_if_interrupted, reserve_run, save_if_interrupted, supervise
    from medvid.training.precision import check_precision
    from medvid.training.replay import replay_steps
    from medvid.training.rescoring import score_again, was_scored_again
    from medvid.training.scaling.strategies import enable_checkpointing
    from medvid.training.setup import assemble_session, build_learner
    from medvid.training.trainer import build_trackers, build_trainer, choose_method, choose_strategy, keep_frames
    from medvid_core.training.loop import train_loop

    if resume and was_scored_again(resume):  # its parts must not be fitted again with today's settings of scoring
        score_again(resume, composed, expect_processes)
        return resume
    with reserve_run(composed, settled, out, resume, expect_processes) as start, shrink_checkpoints_when_done(start):
        prepare_feeder(start.accelerator.device, composed.config.train.workers)
        precision_notes = check_precision(start)
        trackers = build_trackers(composed.config)

        # The cases and the model. Preparing videos may take hours, so a model that cannot be built is refused before.
        listed = load_cohort(start)
        learner = build_learner(start, listed)
        cohort = prepare_cohort(start, listed)
        if cohort.info.outputs != listed.info.outputs:  # numbers are standardised over the cases that are left
            learner = build_learner(start, cohort)

        # How it is trained. Trial steps find the batch size, if that is left open.
        session = assemble_session(start, cohort, learner)
        enable_checkpointing(session)
        batches, batch_notes = choose_batches(start, session)
        session = replace(session, batches=batches)
        strategy = choose_strategy(session)
        method = choose_method(session)

        begin_run(start, session, [*precision_notes, *cohort.changes, *strategy.notes, *batch_notes])
        callbacks = CallbackWatch(session)
        trainer = build_trainer(start, session, strategy, method, trackers, callbacks)

        with (
            callbacks,
            supervise(start, session, trainer),
            open_output_cache(session.config, session.network, session.accelerator) as cache,
        ):
            with save_if_interrupted(start, trainer), keep_frames(session, trainer) as caching_trainer:
                rescore_earlier_best(trainer)  # only for a run that an earlier release has begun
                with replay_steps(session, caching_trainer) as replaying_trainer:
                    train_loop(keep_last_validation(replaying_trainer, cache), build_feeder)
            with end_if_interrupted(start, trainer):
                fitted = fit_after_training(session, strategy, cache)
                results = evaluate(fitted, trainer.observers)
                write_report(fitted, results, trainer.observers)
    return start.directory


def train_or_print(request: TrainingRequest) -> None:
    """Do what ``medvid-run train`` does: train, or only print the settings."""
    if request.print_config:
        print(printable(explain_settings(settle_run(request)[0])))
    else:
        train(request)
