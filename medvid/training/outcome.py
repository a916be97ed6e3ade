"""What surrounds a run: its folder is reserved, and its record says how it has ended and how to resume it."""

import contextlib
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
from medvid.system.environment import now
from medvid.system.folder import from_main, refuse_run, reserved, run_folder
from medvid.system.gpu_errors import explain_gpu_error
from medvid.system.progress import Progress
from medvid.system.sharing import collector_restored
from medvid.system.signals import StopRequest
from medvid.system.speaker import ResumableError, Speaker
from medvid.training.checkpoint import restore_best
from medvid.training.pretrained import start_of
from medvid.training.resume import ResumeState
from medvid.training.start import Start
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import CheckpointError, ConfigError, MedvidError, ReportError, StoppedError, trouble
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import Trainer


@contextlib.contextmanager
def reserve_run(
    composed: ResolvedConfig,
    settled: PlanAndWeights,
    out: Path | None,
    resume: Path | None,
    expect_processes: int | None,
) -> Iterator[Start]:
    """Join the other processes, reserve the folder of a run, and yield what it starts from."""
    composed = dataclasses.replace(composed, weights_file=settled.weights)
    check_launcher(composed.settings, composed.origins.__getitem__)
    with collector_restored(), open_console("train"):
        accelerator = devices.create_accelerator(composed.config.train.precision)
        wanted = resume or out or run_folder(composed.model.name, composed.dataset.name)
        with reserved(accelerator, wanted, new=not (resume or out), check=None if resume else refuse_run) as directory:
            devices.check_processes(accelerator.num_processes, expect_processes)
            if composed.config.evaluate.map:
                raise ConfigError("evaluate.map has no effect on training. Give it to medvid-run evaluate afterwards.")
            if resume:
                from_main(accelerator, lambda: restore_best(StoredRun(directory)))
            yield Start(
                composed=composed,
                directory=directory,
                accelerator=accelerator,
                progress=Progress(enabled=accelerator.is_main_process),
                stop=StopRequest(alone=accelerator.num_processes == 1, shards=composed.config.train.shard),
                past=ResumeState.read(resume) if resume is not None else None,
                weights=settled.weights,
                source=settled.source,
            )


@contextlib.contextmanager
def supervise(start: Start, session: Session, trainer: Trainer) -> Iterator[None]:
    """Keep the run's log, listen for requests to stop, and tell the record and the observers how the block ends."""
    run = session.run
    with open_console("train") as printer:
        if not printer.makes_several_runs:  # such a command is simply repeated
            Speaker.advice = run.stored.how_to_resume
    log = keep_log(run.directory) if run.main else contextlib.nullcontext()
    try:
        with log, _record_outcome(start, session, trainer), start.stop:
            yield
    except (CheckpointError, OSError, RuntimeError, MemoryError) as error:
        if not (mishap := _mishap(error, run.directory)):
            raise
        raise ResumableError(f"{mishap} Then resume: {run.stored.resume_command}") from error


@contextlib.contextmanager
def save_if_interrupted(start: Start, trainer: Trainer) -> Iterator[None]:
    """Save the last complete step if a signal, or the end of another process, interrupts the wait for the next."""
    start.stop.rescue = functools.partial(_rescue, trainer)
    with start.progress:
        try:
            yield
        except KeyboardInterrupt, RuntimeError:
            if start.stop.interrupted:
                trainer.save()
            raise


@contextlib.contextmanager
def end_if_interrupted(start: Start, trainer: Trainer) -> Iterator[None]:
    """Stop at once on a signal, and save nothing: after training, the best weights have replaced the last ones."""
    start.stop.rescue = lambda _: _rescue(trainer, waiting=False)
    with start.progress, start.stop.at_once(True):
        yield


def _mishap(error: Exception, directory: Path) -> str:
    """Return in words what has happened to the machine, not to the program; empty for anything else."""
    if isinstance(error, MedvidError):
        return str(error)
    if explanation := explain_gpu_error(error, remedy="Close other programs that use it."):
        return explanation
    if told := trouble(error):
        is_unnamed = isinstance(error, OSError) and not error.filename  # a failed write names no file
        return f"{directory}: {told}." if is_unnamed else f"{told}."
    if "DataLoader worker" in str(error):
        return (
            "A process that loads clips was killed, most likely because memory ran out. Close other programs, or add "
            "train.workers=0."
        )
    return ""


@contextlib.contextmanager
def _record_outcome(start: Start, session: Session, trainer: Trainer) -> Iterator[None]:
    """Tell the record and the observers that a run has begun, and how the block has ended."""
    run = session.run
    if run.main and start.past is None:
        lineage = Lineage.of_start(start.weights, session.config.data_root)
        if start.weights is not None or lineage.ancestors:
            lineage.write(run.stored, with_sketches=True)
    if start.weights is not None:
        run.update(begun_from=start_of(start.weights, start.source))
        trainer.save()  # a run killed before its first checkpoint restarts from these
    cases = [case for part in session.data.splits.values() for case in part]
    show_start(run, cases, session.config.clip)
    trainer.observers.notify("medvid_run_started", run=run, cases=cases, clip=session.config.clip)
    status = "failed"
    try:
        yield
        status = "done"
    except ReportError:
        status = "done"
        raise
    except CallbackError:
        status = "stopped"
        raise
    except KeyboardInterrupt as error:
        status = "stopped"
        raise StoppedError(_stopped(trainer)) from error
    finally:
        run.update(status=status, finished=now(), seconds=round(session.state.seconds, 2))
        if run.main:
            trainer.observers.notify("medvid_run_ended", run=run, status=status)
    session.accelerator.wait_for_everyone()  # every process may go on to read the record


def _stopped(trainer: Trainer) -> str:
    return f"Stopped at step {trainer.state.step}. Resume with: {trainer.run.stored.resume_command}"


def _rescue(trainer: Trainer, waiting: bool) -> None:
    """Keep what can be kept of a run that hangs after a stop request; its process ends afterwards."""
    said = f"Stopped: the run did not react. Resume from its last checkpoint: {trainer.run.stored.resume_command}"
    try:
        if waiting:
            trainer.save()
            said = _stopped(trainer)
        trainer.run.update(status="stopped", finished=now(), seconds=round(trainer.state.seconds, 2))
    except (MedvidError, OSError) as error:
        said = f"{error}\n{said}"
    trainer.progress.say(f"medvid-run: {said}")
