"""Find out whether a run's weights depend on its validation metric.

The first of a run's ``metrics`` selects its best checkpoint. If the user puts another metric first, the stored weights
are stale, unless there was no choice: a run that was validated only once would have kept the same weights anyway.
"""

from collections.abc import Sequence

from medvid.evaluation.metric_choice import list_run_metrics
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.evaluation.staleness.training import strip_package
from medvid.own.specs import is_custom_name, shorten_name
from medvid.runs.records import read_validation_metric
from medvid.settings.parsing import quote_setting
from medvid_core.runs.stored import StoredRun


def find_selection_metric(run: StoredRun, inputs: ResultInputs) -> str:
    """Return the metric that selected a run's checkpoint, or "" if any metric would have selected the same one."""
    return read_validation_metric(run.record) if _has_metric_selected_checkpoint(run, inputs) else ""


def _has_metric_selected_checkpoint(run: StoredRun, inputs: ResultInputs) -> bool:
    """Return whether another validation metric could have led to another checkpoint."""
    validation_steps = {line["step"] for line in run.log if line.get("kind") == "evaluation"}
    if inputs.is_resumed or inputs.is_in_grid_search:  # its validation scores will still be compared with others
        return True
    has_log = (run / run.LOG).is_file()
    if not has_log:  # assume so of any finished run with validation cases
        return run.finished and bool(run.splits.get("val"))
    if not run.finished:  # later scores will be compared with the best so far
        return bool(validation_steps)
    keeps_last_weights = run.record.get("keeps_last")
    return len(validation_steps) > 1 and not keeps_last_weights


def describe_changed_first_metric(run: StoredRun, inputs: ResultInputs) -> str:
    """Return a message if the first metric is no longer the one that selected the checkpoint; otherwise ""."""
    assert inputs.resolved is not None
    assert inputs.data is not None
    selection_metric = find_selection_metric(run, inputs)
    first_metric = list_run_metrics(inputs.resolved, inputs.data.outputs, inputs.data.index.cases, run)[0]
    if not selection_metric or strip_package(first_metric) == strip_package(selection_metric):
        return ""
    remedy = _advise_putting_first(selection_metric, inputs.resolved.config.metrics)
    return (
        f"was trained with the first metric {shorten_name(selection_metric)}, not {shorten_name(first_metric)}, "
        f"and that metric selected its checkpoint. To score these weights without training, {remedy}."
    )


def _advise_putting_first(first_metric: str, requested_metrics: Sequence[str]) -> str:
    """Return the words that tell the user how to request the same metrics with ``first_metric`` in front."""
    other_metrics = [name for name in requested_metrics if strip_package(name) != strip_package(first_metric)]
    metrics = [first_metric, *other_metrics]
    if any(map(is_custom_name, metrics)):
        return f"give the metrics {', '.join(map(shorten_name, metrics))}"
    return f"set {quote_setting('metrics', metrics)}"
