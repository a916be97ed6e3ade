"""A training run, from the user's request to its report. Start reading here.

`train` settles the settings, and `train_resolved` then takes these steps with the modules of `medvid.training`:

1. Reserve the run's folder and choose the device (``setup``).
2. Load and split the cases (``cohort``), and build the network with its loss and optimiser (``learner``).
3. Combine these with the batches into the ``session``, and write the run's first files or load its checkpoint.
4. Run the training loop on the ``trainer``.
5. Load the best weights, run the post-training fits (such as calibration), score the model, and write the report.

torch is imported only once the settings are final, so that a wrong setting is reported without that delay. That is why
`train_resolved` has its imports inside.
"""

import os
from dataclasses import replace
from pathlib import Path

from medvid.formatting import escape_control_characters
from medvid.settings.explanation import explain_settings
from medvid.settings.resolved import ResolvedConfig
from medvid.system.progress import Progress
from medvid.system.reuse import cache_indexing
from medvid.training.planner import resolve_run
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights


@cache_indexing()
def train(request: TrainingRequest) -> Path:
    """Plan and train a model, or resume a stopped run; return the folder of the run.

    Raises:
        MedvidError: the data, the settings, the weights or a checkpoint cannot be used.
    """
    resolved, plan_and_weights = resolve_run(request)  # check the data, time this machine, plan, and fetch the weights
    config = resolved.config
    if os.environ.get("RANK", "0") == "0":
        Progress().say(f"training {resolved.model.name} on {config.dataset.name}, preset {config.preset}")
    return train_resolved(resolved, plan_and_weights, request.out, request.resume, request.expect_processes)


def train_resolved(
    resolved: ResolvedConfig,
    plan_and_weights: PlanAndWeights,
    out: Path | None = None,
    resume: Path | None = None,
    expect_processes: int | None = None,
) -> Path:
    """Train, evaluate and report a model whose settings are final; return the folder of the run.

    Args:
        resolved: the settings.
        plan_and_weights: the initial weights.
        out: the folder to create; None for a new one under ``runs/``.
        resume: the folder of a stopped run to continue instead.
        expect_processes: raise an error if the number of processes is a different one.
    """
    from medvid.training.batch_size import choose_batches
    from medvid.training.begin import begin_run
    from medvid.training.callback_watch import CallbackWatch
    from medvid.training.checkpoint_stub import shrink_checkpoints_when_done
    from medvid.training.cohort import load_cohort, prepare_cohort
    from medvid.training.criterion import rescore_earlier_best
    from medvid.training.feeding.cuda import build_feeder, prepare_feeder
    from medvid.training.feeding.folder import open_output_cache
    from medvid.training.finish import (
        choose_scored_cases,
        evaluate,
        fit_after_training,
        load_best_weights,
        write_report,
    )
    from medvid.training.outcome import end_if_interrupted, reserve_run, save_if_interrupted, supervise
    from medvid.training.precision import check_precision
    from medvid.training.rescoring import score_again, was_scored_again
    from medvid.training.scaling.strategies import enable_checkpointing
    from medvid.training.setup import assemble_session, build_learner
    from medvid.training.trainer import (
        add_caches_and_replay,
        build_trackers,
        build_trainer,
        choose_method,
        choose_strategy,
    )
    from medvid_core.training.loop import train_loop

    # Resuming a finished run normally repeats its post-training fits. If the run has since been scored again with other
    # scoring settings, the fits must not be repeated with those, so it is only scored.
    if resume and was_scored_again(resume):
        score_again(resume, resolved, expect_processes)
        return resume
    with (
        reserve_run(resolved, plan_and_weights, out, resume, expect_processes) as setup,
        shrink_checkpoints_when_done(setup),
    ):
        prepare_feeder(setup.accelerator.device, resolved.config.train.workers)
        precision_notes = check_precision(setup)
        trackers = build_trackers(resolved.config)

        # The data and the model. Preprocessing may take hours, so the model is built first, to fail early.
        unprepared_cohort = load_cohort(setup)
        learner = build_learner(setup, unprepared_cohort)
        cohort = prepare_cohort(setup, unprepared_cohort)
        # Preprocessing may have dropped cases, which changes the mean and deviation of regression targets.
        if cohort.info.outputs != unprepared_cohort.info.outputs:
            learner = build_learner(setup, cohort)

        # The batches, the distributed strategy and the training method. With `batch_size=auto`, trial steps run here.
        session = assemble_session(setup, cohort, learner)
        enable_checkpointing(session)
        batches, batch_notes = choose_batches(session, setup.resume_state)
        session = replace(session, batches=batches)
        strategy = choose_strategy(session)
        method = choose_method(session)

        begin_run(session, setup.resume_state, [*precision_notes, *cohort.change_notes, *strategy.notes, *batch_notes])
        callbacks = CallbackWatch(session)
        trainer = build_trainer(session, strategy, method, trackers, callbacks)

        with (
            callbacks,
            supervise(session, trainer),
            open_output_cache(session.config, session.network, session.accelerator) as cache,
        ):
            with (
                save_if_interrupted(session, trainer),
                add_caches_and_replay(session, trainer, cache) as caching_trainer,
            ):
                rescore_earlier_best(trainer, setup.resume_state)  # only for a run that an earlier release has started
                train_loop(caching_trainer, build_feeder)
            with end_if_interrupted(session, trainer):
                best_session = load_best_weights(session, strategy, cache)
                cases = choose_scored_cases(best_session)
                fit_after_training(best_session, cases, cache)
                results = evaluate(best_session, cases, trainer.observers)
                write_report(best_session, results, cache, trainer.observers)
    return session.run.directory


def train_or_print(request: TrainingRequest) -> None:
    """Do what ``medvid-run train`` does: train, or only print the settings."""
    if request.print_config:
        resolved, _ = resolve_run(request)
        print(escape_control_characters(explain_settings(resolved)))
    else:
        train(request)
