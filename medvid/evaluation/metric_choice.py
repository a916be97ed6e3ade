"""Choose the metrics for some outputs, and build them."""

from collections.abc import Mapping, Sequence
from typing import Any

from medvid.cohort.contents import Content
from medvid.components import build_metric
from medvid.settings.compatibility import require_tasks
from medvid.settings.origins import COMMAND_LINE, Giver, read_origins
from medvid.settings.parsing import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks

TWO_MEANINGS = ("precision", "recall", "mae")
"""Metrics that differ in meaning between pixels and cases: no defaults if a model predicts masks and something else."""

_WHERE_PRESENT = {"dice": "dice-present", "jaccard": "jaccard-present"}
"""For the metrics that give a full score to an empty answer in an empty frame, those that leave such frames out."""

_GIVERS_OF_DEFAULTS = (Giver.DEFAULT, Giver.RECIPE, Giver.PRESET, Giver.DATASET, Giver.PLAN)


def metric_names(names: Sequence[str], outputs: Sequence[OutputSpec], cases: Sequence[Case] = ()) -> tuple[str, ...]:
    """Return the metrics to compute; for ``auto``, the usual ones for the tasks, then those that the cases allow."""
    if "auto" not in names:
        return tuple(names)
    usual = dict.fromkeys(name for output in outputs for name in task_of(output).choose_metrics(output))
    further = (name for output in outputs for name in task_of(output).further_metrics(output, cases))
    chosen = dict.fromkeys([*(each for name in names for each in (usual if name == "auto" else [name])), *further])
    mixed = masks_of(outputs) is not None and len(without_masks(outputs)) > 0
    return tuple(name for name in chosen if name in names or not mixed or name not in TWO_MEANINGS)


def build_metrics(names: Sequence[str], outputs: tuple[OutputSpec, ...]) -> tuple[Metric | CaseMetric, ...]:
    """Build the metrics by name, each for the outputs it is made for.

    Raises:
        PluginError: a name that no plugin offers. ConfigError: a metric that fits none of the outputs.
    """
    metrics = []
    for name in metric_names(names, outputs):
        spec = registry().get(MetricSpec, name)
        fitting = tuple(output for output in outputs if output.task in spec.tasks)
        if not fitting:
            require_tasks(spec, outputs)
        metrics.append(build_metric(spec, fitting))
    return tuple(metrics)


def describe_absent_metrics(names: Sequence[str], summary: Mapping[str, float]) -> list[str]:
    """Return a note for each metric that was asked for by name, but has found nothing to measure in the cases."""
    scored = {column.partition("/")[0] for column in summary}
    specs = (registry().get(MetricSpec, name) for name in names if name != "auto")
    return [
        f"{spec.name} is left out, because these cases lack what it measures. {spec.card.summary}".strip()
        for spec in specs
        if spec.name not in scored
    ]


def find_directions(names: Sequence[str]) -> dict[str, bool]:
    """Return whether higher is better for some metrics, under the names that tables give them."""
    specs = (registry().get(MetricSpec, name) for name in names)
    return {spec.name: spec.higher_is_better for spec in specs}


def list_run_metrics(
    composed: ResolvedConfig, outputs: Sequence[OutputSpec], cases: Sequence[Case], run: StoredRun | None = None
) -> Sequence[str]:
    """Return the metrics of a run, in order. One that has begun keeps its first, unless the settings name another."""
    names = metric_names(composed.config.metrics, outputs, cases)
    if run and run.is_run and read_config_file(run / run.CONFIG)["metrics"][0] == composed.config.metrics[0]:
        return choose_first_metric(names, composed, outputs, (), run.training_record)
    return choose_first_metric(names, composed, outputs, cases, {})


def choose_first_metric(
    names: Sequence[str],
    composed: ResolvedConfig,
    outputs: Sequence[OutputSpec],
    cases: Sequence[Case],
    record: Mapping[str, Any],
) -> Sequence[str]:
    """Put the overlap where a structure is present first, if it can be absent. Users and papers keep their order.

    The first metric heads the results and chooses the checkpoint, so finding nothing must score badly in it.

    Args:
        names: the metrics that the settings call for.
        composed: these settings.
        outputs: what is scored.
        cases: whose masks show whether a structure can be absent.
        record: of the model's run; empty if there is none yet. If the run has put that metric first, it stays there.
    """
    present = _WHERE_PRESENT.get(names[0])
    origin = composed.origins["metrics"]
    is_automatic = composed.config.metrics[0] == "auto"
    if present is None or composed.config.train.method or (origin == COMMAND_LINE and not is_automatic):
        return names
    reordered = (present, *(name for name in names if name != present))
    if next(iter(record.get("metrics", ())), "") == present:
        return reordered
    if not is_automatic and read_origins(record).get("metrics", origin).giver not in _GIVERS_OF_DEFAULTS:
        return names
    contents = Content.of_each(cases, outputs)
    can_be_absent = any(min(each.presence, default=1) < 1 for each in contents if each.annotated)
    return reordered if can_be_absent else names
