"""Send the pooled result of a cross-validation, or of a comparison's row, to experiment trackers as an extra run."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import ResultRow
from medvid.experiments.cv.confusions import count_confusions
from medvid.runs.experiment import describe_experiment
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override
from medvid.training.trainer import build_trackers
from medvid_core.observers import Observers
from medvid_core.plugins import registry
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun


def track_result(trackers: Sequence[str], folder: Path, result: ResultRow, runs: Sequence[FinishedRun]) -> None:
    """Send a result to the named trackers, whose files go to ``folder/pooled``. ``runs`` has one for each seed."""
    if not trackers:
        return
    first = runs[0].training_runs[0]
    overrides = [format_override("train.trackers", list(trackers))]
    config = resolve_config(registry(), overrides=overrides, config_file=first.directory / StoredRun.CONFIG).config
    observers = Observers(None, build_trackers(config))
    directory = folder / "pooled"
    directory.mkdir(exist_ok=True)
    pooled = {"experiment": describe_experiment(directory), "pooled": True, "confusions": _sum_confusions(runs)}
    run = Run(directory, {**first.record, **pooled}, main=False)
    observers.notify("medvid_run_started", run=run, cases=(), clip=config.clip)
    observers.notify("medvid_evaluated", run=run, step=1, final=True, rows=(), summary=_list_numbers(result))
    observers.notify("medvid_run_ended", run=run, status="done")


def _list_numbers(result: ResultRow) -> dict[str, float]:
    """Return the values and their differences from the reference, each with the ends of its interval."""
    numbers = result.numbers
    for name, value in result.values.items():
        numbers |= {f"{name}_low": value.low, f"{name}_high": value.high}
    for name, difference in result.differences.items():
        key = f"{name}_difference"
        numbers |= {key: difference.difference, f"{key}_low": difference.low, f"{key}_high": difference.high}
    return numbers


def _sum_confusions(runs: Sequence[FinishedRun]) -> dict[str, dict[str, object]]:
    """Return the ``classes`` and ``counts`` (one row per true class) of each confusion matrix, summed over seeds."""
    return {
        first.output.name: {
            "classes": first.names,
            "counts": np.sum([np.asarray(confusion.counts) for confusion in (first, *others)], axis=0).tolist(),
        }
        for first, *others in zip(*map(count_confusions, runs), strict=True)
        if first.counts is not None
    }
