"""Context managers around a run: reserve its folder, handle interruptions, and record how it ended.

`medvid.run` nests them like this::

    with reserve_run(...):              # locks the folder
        ...                             # load the data, and build the network
        with supervise(...):            # records the status: "done", "stopped" or "failed"
            with save_if_interrupted(...):
                ...                     # the training loop
            with end_if_interrupted(...):
                ...                     # post-training fits, scoring and the report

``session.stop`` handles Ctrl-C and SIGTERM. If the run does not react to one in time, ``session.stop`` calls the
function ``session.stop.rescue``, and the process exits. The two inner context managers each set that function.

The *record* is the JSON file of a run's facts and results, which ``run.update(…)`` writes. ``run.main`` is true in the
one process that writes files. *Observers* are the plugins that follow a run, such as experiment trackers.
"""

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Iterator
from pathlib import Path

from medvid.cohort.lineage import Lineage
from medvid.fitting.session import Session
from medvid.own.callbacks import CallbackError
from medvid.reports.show import show_start
from medvid.settings.launcher import check_launcher
from medvid.settings.resolved import ResolvedConfig
from medvid.system import devices
from medvid.system.console import keep_log, open_console
from medvid.system.environment import format_now
from medvid.system.error_reporting import ExitReport, ResumableError
from medvid.system.folder import broadcast_from_main, make_run_folder_name, require_no_run, reserve_folder
from medvid.system.gpu_errors import explain_gpu_error
from medvid.system.progress import Progress
from medvid.system.sharing import unfreeze_gc_afterwards
from medvid.system.signals.stop_request import StopRequest
from medvid.training.checkpoint_stub import restore_best
from medvid.training.pretrained.network import describe_weights_file
from medvid.training.resume import ResumeState
from medvid.training.run_setup import RunSetup
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    MedvidError,
    ReportError,
    StoppedError,
    describe_system_error,
)
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import Accelerator
from medvid_core.training.trainer import Trainer


@contextlib.contextmanager
def reserve_run(
    resolved: ResolvedConfig,
    plan_and_weights: PlanAndWeights,
    out: Path | None,
    resume: Path | None,
    expect_processes: int | None,
) -> Iterator[RunSetup]:
    """Initialise the process group, lock the run's folder, and yield the `RunSetup` of a new or resumed run.

    Args:
        resolved: the settings.
        plan_and_weights: names the file of the initial weights, if any, and the importer that reads it.
        out: the folder of a new run; None to make one under ``runs/``.
        resume: the folder of the run to resume; None for a new run.
        expect_processes: the number of processes that must be running; None for any.
    """
    resolved = dataclasses.replace(resolved, weights_file=plan_and_weights.weights)
    check_launcher(resolved.settings, resolved.origins.__getitem__)
    with unfreeze_gc_afterwards(), open_console("train"):
        accelerator = devices.create_accelerator(resolved.config.train.precision)
        with _reserve_run_folder(accelerator, resolved, out, resume) as directory:
            devices.check_processes(accelerator.num_processes, expect_processes)
            if resolved.config.evaluate.map:
                raise ConfigError("evaluate.map has no effect on training. Give it to medvid-run evaluate afterwards.")
            if resume:  # a finished run has deleted its best checkpoint, which is rebuilt from the model file
                broadcast_from_main(accelerator, lambda: restore_best(StoredRun(directory)))
            resume_state = ResumeState.read(resume) if resume is not None else None
            record = copy.deepcopy(resume_state.record) if resume_state is not None else {}
            yield RunSetup(
                resolved=resolved,
                run=Run(directory, record, main=accelerator.is_main_process),
                accelerator=accelerator,
                progress=Progress(enabled=accelerator.is_main_process),
                stop=StopRequest(is_single_process=accelerator.num_processes == 1, shards=resolved.config.train.shard),
                resume_state=resume_state,
                weights=plan_and_weights.weights,
                source=plan_and_weights.source,
            )


def _reserve_run_folder(
    accelerator: Accelerator, resolved: ResolvedConfig, out: Path | None, resume: Path | None
) -> contextlib.AbstractContextManager[Path]:
    if resume:
        return reserve_folder(accelerator, resume)
    if out:
        return reserve_folder(accelerator, out, check=require_no_run)
    default_folder = make_run_folder_name(resolved.model.name, resolved.dataset.name)
    return reserve_folder(accelerator, default_folder, new=True, check=require_no_run)


@contextlib.contextmanager
def supervise(session: Session, trainer: Trainer) -> Iterator[None]:
    """Write the log file, handle stop signals, and report how the block ends to the record and the observers.

    Raises:
        ResumableError: the system has failed, for example with a full disk or a GPU error, and the run can be resumed.
    """
    run = session.run
    with open_console("train") as printer:
        if not printer.makes_several_runs:  # a command with several runs, such as `cv`, is resumed by repeating it
            ExitReport.advice = run.stored.how_to_resume  # global: added to the message if the program fails
    log = keep_log(run.directory) if run.main else contextlib.nullcontext()
    try:
        with log, _record_outcome(session, trainer), session.stop:
            yield
    except (CheckpointError, OSError, RuntimeError, MemoryError) as error:
        explanation = _explain_system_error(error, run.directory)
        if not explanation:
            raise
        raise ResumableError(f"{explanation} Then resume: {run.stored.resume_hint}") from error


@contextlib.contextmanager
def save_if_interrupted(session: Session, trainer: Trainer) -> Iterator[None]:
    """Save the last complete step if a signal, or the exit of another process, interrupts the wait for the next."""
    session.stop.rescue = functools.partial(_save_hanging_run, trainer)
    with session.progress:
        try:
            yield
        except KeyboardInterrupt, RuntimeError:
            if session.stop.interrupted:
                trainer.save()
            raise


@contextlib.contextmanager
def end_if_interrupted(session: Session, trainer: Trainer) -> Iterator[None]:
    """Stop at once on a signal, and save nothing: after training, the best weights have replaced the last ones."""
    session.stop.rescue = lambda _: _save_hanging_run(trainer, is_between_steps=False)
    with session.progress, session.stop.interruptible(True):
        yield


def _explain_system_error(error: Exception, directory: Path) -> str:
    """Return a message for an error that the machine has caused; an empty string for a likely bug."""
    if isinstance(error, MedvidError):
        return str(error)
    if explanation := explain_gpu_error(error, remedy="Close other programs that use it."):
        return explanation
    if description := describe_system_error(error):
        is_unnamed = isinstance(error, OSError) and not error.filename  # a failed write names no file
        return f"{directory}: {description}." if is_unnamed else f"{description}."
    if "DataLoader worker" in str(error):
        return (
            "A process that loads clips was killed, most likely because memory ran out. Close other programs, or add "
            "train.workers=0."
        )
    return ""


@contextlib.contextmanager
def _record_outcome(session: Session, trainer: Trainer) -> Iterator[None]:
    """Notify the observers that the run has started. After the block, record its status and notify them again."""
    run = session.run
    _record_start(session, trainer)
    status = "failed"
    try:
        yield
        status = "done"
    except ReportError:  # only the report has failed: the model and its scores are complete
        status = "done"
        raise
    except CallbackError:  # the run can be resumed once the user has repaired the callback
        status = "stopped"
        raise
    except KeyboardInterrupt as error:
        status = "stopped"
        raise StoppedError(_format_stop_message(trainer)) from error
    finally:
        run.update(status=status, finished=format_now(), seconds=round(session.state.seconds, 2))
        if run.main:
            trainer.observers.notify("medvid_run_ended", run=run, status=status)
    session.accelerator.wait_for_everyone()  # every process may go on to read the record


def _record_start(session: Session, trainer: Trainer) -> None:
    """Record what the run starts from, write a preview of its crops, and notify the observers."""
    run = session.run
    initial_weights = session.composed.weights_file
    if run.main and not session.is_resumed:  # record from which earlier runs the weights or the labels descend
        lineage = Lineage.from_run_inputs(initial_weights, session.config.data_root)
        if initial_weights is not None or lineage.ancestors:
            lineage.write(run.stored, with_sketches=True)  # thumbnails, by which copies of videos are recognised
    if initial_weights is not None:
        run.update(begun_from=describe_weights_file(initial_weights, session.weights_source))
        # Save step 0, so that a run which is killed before its first checkpoint resumes from the initial weights.
        trainer.save()

    cases = [case for split_cases in session.data.splits.values() for case in split_cases]
    show_start(run, cases, session.config.clip)
    trainer.observers.notify("medvid_run_started", run=run, cases=cases, clip=session.config.clip)


def _format_stop_message(trainer: Trainer) -> str:
    return f"Stopped at step {trainer.state.step}. Resume with: {trainer.run.stored.resume_hint}"


def _save_hanging_run(trainer: Trainer, is_between_steps: bool) -> None:
    """Record that a run hangs after a stop request, and save it if it is between steps. Its process then exits."""
    message = f"Stopped: the run did not react. Resume from its last checkpoint: {trainer.run.stored.resume_hint}"
    try:
        if is_between_steps:
            trainer.save()
            message = _format_stop_message(trainer)
        trainer.run.update(status="stopped", finished=format_now(), seconds=round(trainer.state.seconds, 2))
    except (MedvidError, OSError) as error:
        message = f"{error}\n{message}"
    trainer.progress.say(f"medvid-run: {message}")
