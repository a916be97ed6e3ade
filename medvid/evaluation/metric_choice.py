"""Turn the setting ``metrics`` into an ordered list of metric names, and build these metrics.

The name ``auto`` stands for the default metrics of each output's task (`resolve_metric_names`).

The *first metric* is a run's headline result, and selects its best checkpoint. Dice and Jaccard give a perfect score to
a correctly empty frame, so if a structure is absent from some frames, a model that predicts nothing scores well.
`choose_first_metric` then puts the *present-only variant* first, which skips such frames::

    dice, jaccard  →  dice-present, dice, jaccard
"""

from collections.abc import Mapping, Sequence
from typing import Any

from medvid.cohort.contents import CaseContent
from medvid.components import build_metric
from medvid.settings.compatibility import require_tasks
from medvid.settings.config_file import read_config_file
from medvid.settings.origins import COMMAND_LINE, OriginKind, read_origins
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

AMBIGUOUS_METRICS = ("precision", "recall", "mae")
"""Metrics that mean one thing for pixels and another for cases. ``auto`` omits them if a model predicts both."""

_PRESENT_ONLY_VARIANTS = {"dice": "dice-present", "jaccard": "jaccard-present"}
"""Metric → its present-only variant."""

_DEFAULT_ORIGINS = (OriginKind.DEFAULT, OriginKind.RECIPE, OriginKind.PRESET, OriginKind.DATASET, OriginKind.PLAN)
"""The sources of the setting ``metrics`` whose order is only a default, and may be changed."""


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
    has_mixed_outputs = find_mask_output(outputs) is not None and bool(list_non_mask_outputs(outputs))
    if has_mixed_outputs:
        omitted_names = [name for name in AMBIGUOUS_METRICS if name not in names]
        expanded = [name for name in expanded if name not in omitted_names]
    return tuple(dict.fromkeys(expanded))


def build_metrics(names: Sequence[str], outputs: tuple[OutputSpec, ...]) -> tuple[Metric | CaseMetric, ...]:
    """Build the metrics by name, each for the outputs it is made for.

    Raises:
        PluginError: a name that no plugin offers.
        ConfigError: a metric that fits none of the outputs.
    """
    metrics = []
    for name in resolve_metric_names(names, outputs):
        spec = registry().get(MetricSpec, name)
        matching_outputs = tuple(output for output in outputs if output.task in spec.tasks)
        if not matching_outputs:
            require_tasks(spec, outputs)  # raises the ConfigError, with advice
        metrics.append(build_metric(spec, matching_outputs))
    return tuple(metrics)


def describe_absent_metrics(names: Sequence[str], summary: Mapping[str, float]) -> list[str]:
    """Return a note for each explicitly requested metric that found nothing to measure in the cases.

    The keys of ``summary`` begin with the name of their metric, as in ``dice`` and ``dice/lv``.
    """
    scored_metrics = {column.partition("/")[0] for column in summary}
    specs = (registry().get(MetricSpec, name) for name in names if name != "auto")
    return [
        f"The metric {spec.name} is not reported, as these cases lack what it measures. {spec.card.summary}".strip()
        for spec in specs
        if spec.name not in scored_metrics
    ]


def find_directions(names: Sequence[str]) -> dict[str, bool]:
    """Return metric name → whether higher is better, such as ``{"dice": True, "mae": False}``."""
    specs = (registry().get(MetricSpec, name) for name in names)
    return {spec.name: spec.higher_is_better for spec in specs}


def list_run_metrics(
    resolved: ResolvedConfig, outputs: Sequence[OutputSpec], cases: Sequence[Case], run: StoredRun | None = None
) -> Sequence[str]:
    """Return a run's metrics in order. A started run keeps its first metric, unless the settings name another."""
    names = resolve_metric_names(resolved.config.metrics, outputs, cases)
    if run and run.is_run:
        stored_names = read_config_file(run / run.CONFIG)["metrics"]
        if stored_names[0] == resolved.config.metrics[0]:
            # Without cases, no masks are scanned, so the run's record alone decides.
            return choose_first_metric(names, resolved, outputs, cases=(), record=run.training_record)
    return choose_first_metric(names, resolved, outputs, cases, record={})


def choose_first_metric(
    names: Sequence[str],
    resolved: ResolvedConfig,
    outputs: Sequence[OutputSpec],
    cases: Sequence[Case],
    record: Mapping[str, Any],
) -> Sequence[str]:
    """Return the metric names, with the present-only variant of the first one in front if that is needed.

    The first rule that applies decides:

    1. The first metric has no such variant: the order is kept.
    2. A published method or the command line prescribes the order: it is kept.
    3. The model's run had the variant first: the variant goes first again.
    4. The order is no default, for example because a config file gives it: it is kept.
    5. The variant goes first if a structure is absent from some annotated frame.

    Args:
        names: the metrics from the settings, with ``auto`` expanded.
        resolved: the config, with the origin of each setting.
        outputs: the outputs that are scored.
        cases: the cases whose masks show whether a structure can be absent.
        record: the training record of the model's run; empty if there is none yet.
    """
    present_variant = _PRESENT_ONLY_VARIANTS.get(names[0])
    if present_variant is None:
        return names

    current_origin = resolved.origins["metrics"]
    starts_with_auto = resolved.config.metrics[0] == "auto"
    follows_published_method = bool(resolved.config.train.method)
    is_typed_by_user = current_origin == COMMAND_LINE and not starts_with_auto
    if follows_published_method or is_typed_by_user:
        return names

    variant_first = (present_variant, *(name for name in names if name != present_variant))
    recorded_names = record.get("metrics", ())
    if next(iter(recorded_names), None) == present_variant:
        return variant_first

    origin_in_training = read_origins(record).get("metrics", current_origin)
    is_default_order = starts_with_auto or origin_in_training.kind in _DEFAULT_ORIGINS
    if not is_default_order:
        return names

    return variant_first if _has_absent_structure(cases, outputs) else names


def _has_absent_structure(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> bool:
    """Whether some annotated frame of these cases lacks a foreground class. This scans their masks."""
    annotated_contents = (content for content in CaseContent.scan_cases(cases, outputs) if content.annotated)
    # For each class, ``presence`` is the fraction of the case's annotated frames that contain it.
    return any(min(content.presence, default=1) < 1 for content in annotated_contents)
