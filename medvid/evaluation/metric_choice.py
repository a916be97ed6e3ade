"""Choose the metrics for some outputs, and build them."""

from collections.abc import Mapping, Sequence
from typing import Any

from medvid.cohort.contents import CaseContent
from medvid.components import build_metric
from medvid.settings.compatibility import require_tasks
from medvid.settings.origins import COMMAND_LINE, OriginKind, read_origins
from medvid.settings.parsing import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

AMBIGUOUS_METRICS = ("precision", "recall", "mae")
"""Metrics that mean one thing for pixels and another for cases. They are no defaults if a model predicts both."""

_PRESENT_ONLY_VARIANTS = {"dice": "dice-present", "jaccard": "jaccard-present"}
"""Maps each metric that gives a perfect score to a correctly empty frame to its variant that skips such frames."""

_DEFAULT_ORIGINS = (OriginKind.DEFAULT, OriginKind.RECIPE, OriginKind.PRESET, OriginKind.DATASET, OriginKind.PLAN)


def resolve_metric_names(
    names: Sequence[str], outputs: Sequence[OutputSpec], cases: Sequence[Case] = ()
) -> tuple[str, ...]:
    """Return the metrics to compute. ``auto`` expands to the tasks' defaults, plus any that these cases support."""
    if "auto" not in names:
        return tuple(names)
    default_names = [name for output in outputs for name in task_of(output).choose_metrics(output)]
    expanded: list[str] = []
    for name in names:
        expanded += default_names if name == "auto" else [name]
    for output in outputs:
        expanded += task_of(output).further_metrics(output, cases)
    if find_mask_output(outputs) is not None and list_non_mask_outputs(outputs):
        expanded = [name for name in expanded if name in names or name not in AMBIGUOUS_METRICS]
    return tuple(dict.fromkeys(expanded))


def build_metrics(names: Sequence[str], outputs: tuple[OutputSpec, ...]) -> tuple[Metric | CaseMetric, ...]:
    """Build the metrics by name, each for the outputs it is made for.

    Raises:
        PluginError: a name that no plugin offers. ConfigError: a metric that fits none of the outputs.
    """
    metrics = []
    for name in resolve_metric_names(names, outputs):
        spec = registry().get(MetricSpec, name)
        matching_outputs = tuple(output for output in outputs if output.task in spec.tasks)
        if not matching_outputs:
            require_tasks(spec, outputs)
        metrics.append(build_metric(spec, matching_outputs))
    return tuple(metrics)


def describe_absent_metrics(names: Sequence[str], summary: Mapping[str, float]) -> list[str]:
    """Return a note for each explicitly requested metric that found nothing to measure in the cases."""
    scored_metrics = {column.partition("/")[0] for column in summary}
    specs = (registry().get(MetricSpec, name) for name in names if name != "auto")
    return [
        f"{spec.name} is not reported, because these cases lack what it measures. {spec.card.summary}".strip()
        for spec in specs
        if spec.name not in scored_metrics
    ]


def find_directions(names: Sequence[str]) -> dict[str, bool]:
    """Return whether higher is better for some metrics, under the names that tables give them."""
    specs = (registry().get(MetricSpec, name) for name in names)
    return {spec.name: spec.higher_is_better for spec in specs}


def list_run_metrics(
    resolved: ResolvedConfig, outputs: Sequence[OutputSpec], cases: Sequence[Case], run: StoredRun | None = None
) -> Sequence[str]:
    """Return a run's metrics in order. A started run keeps its first metric, unless the settings name another."""
    names = resolve_metric_names(resolved.config.metrics, outputs, cases)
    if run and run.is_run and read_config_file(run / run.CONFIG)["metrics"][0] == resolved.config.metrics[0]:
        return choose_first_metric(names, resolved, outputs, (), run.training_record)
    return choose_first_metric(names, resolved, outputs, cases, {})


def choose_first_metric(
    names: Sequence[str],
    resolved: ResolvedConfig,
    outputs: Sequence[OutputSpec],
    cases: Sequence[Case],
    record: Mapping[str, Any],
) -> Sequence[str]:
    """Put ``dice-present`` or ``jaccard-present`` first if a structure is absent from some frames.

    The first metric is the headline result and selects the best checkpoint, so an empty prediction must score badly
    in it. An order given by the user or by a published method is kept.

    Args:
        names: the metrics from the settings.
        resolved: the resolved config.
        outputs: the outputs that are scored.
        cases: the cases whose masks show whether a structure can be absent.
        record: the record of the model's run; empty if there is none yet. If that run put the variant first, it
            stays first.
    """
    present_variant = _PRESENT_ONLY_VARIANTS.get(names[0])
    origin = resolved.origins["metrics"]
    is_automatic = resolved.config.metrics[0] == "auto"
    is_order_prescribed = bool(resolved.config.train.method) or (origin == COMMAND_LINE and not is_automatic)
    if present_variant is None or is_order_prescribed:
        return names
    reordered = (present_variant, *(name for name in names if name != present_variant))
    run_first_metric = next(iter(record.get("metrics", ())), "")
    if run_first_metric == present_variant:
        return reordered
    has_default_origin = read_origins(record).get("metrics", origin).kind in _DEFAULT_ORIGINS
    if not is_automatic and not has_default_origin:
        return names
    contents = CaseContent.scan_cases(cases, outputs)
    can_be_absent = any(min(content.presence, default=1) < 1 for content in contents if content.annotated)
    return reordered if can_be_absent else names
