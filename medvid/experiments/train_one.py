"""Bring one run of a series (of seeds or folds) to its end: train, resume, keep or rescore it, as its folder needs."""

from collections.abc import Callable, Mapping
from pathlib import Path

from medvid.evaluation.staleness.check import list_changed_scoring
from medvid.experiments.resuming import compose_for_resuming
from medvid.formatting import counted
from medvid.run import train_resolved
from medvid.settings.resolved import ResolvedConfig
from medvid.training.rescoring import score_again
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_invocation
from medvid_core.errors import StoppedError
from medvid_core.runs.stored import StoredRun

LogFunction = Callable[[str], None]


def train_or_resume(
    directory: Path,
    resolved: ResolvedConfig,
    plan_and_weights: PlanAndWeights,
    name: str,
    log: LogFunction,
    has_valid_scores: bool = True,
) -> None:
    """Train a run, resume it if it was stopped, or keep it if it has finished. ``name`` is used in the log.

    A finished run is evaluated again if ``has_valid_scores`` is false, as after a change of a metric.

    Raises:
        StoppedError: the user, or a scheduler, stopped it.
    """
    try:
        if not StoredRun(directory).is_run:
            log(f"training run {name}")
            train_resolved(resolved, PlanAndWeights(plan_and_weights.weights, plan_and_weights.source), out=directory)
        elif not StoredRun(directory).finished:
            log(f"resuming run {name}")
            train_resolved(compose_for_resuming(directory, resolved), PlanAndWeights(), resume=directory)
            if list_changed_scoring(StoredRun(directory), resolved):
                _rescore_run(directory, resolved, name, log)
        elif has_valid_scores:
            log(f"kept     run {name}: {directory}")
        else:
            _rescore_run(directory, resolved, name, log)
    except StoppedError as error:
        advice = f"Resume with the same {spell_invocation()}: what is finished is kept."
        raise StoppedError(f"Stopped in {directory}. {advice}") from error


def _rescore_run(directory: Path, resolved: ResolvedConfig, name: str, log: LogFunction) -> None:
    """Evaluate a finished run again, and log why."""
    changed = ", ".join(list_changed_scoring(StoredRun(directory), resolved))
    cause = f"with other {changed}" if changed else "as a metric or the annotation of a test case has changed"
    log(f"scoring  run {name} again, {cause}")
    score_again(directory, compose_for_resuming(directory, resolved))


def log_reused_runs(has_valid_scores: Mapping[Path, bool], log: LogFunction) -> None:
    """Log how many runs of a series have already finished, and how many of these must be scored again."""
    finished_runs = [run for run in map(StoredRun, has_valid_scores) if run.is_run and run.finished]
    if not finished_runs:
        return
    stale_runs = [run for run in finished_runs if not has_valid_scores[run.path]]
    stale_text = f", and scoring {len(stale_runs)} of them again" if stale_runs else ""
    log(f"reusing  {len(finished_runs)} of {counted(len(has_valid_scores), 'run')}, trained earlier{stale_text}")
