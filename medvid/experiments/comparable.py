"""Make sure that the rows of a comparison (models with their settings) have the same outputs and the same metrics."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.cohort.index import index_data
from medvid.evaluation.metric_choice import list_run_metrics, resolve_metric_names
from medvid.settings.parsing import quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import MetricSpec, OutputSpec


def check_same_outputs(outputs: Mapping[str, Sequence[OutputSpec]]) -> None:
    """Raise a `ConfigError` unless all rows, given by name, have the same outputs."""
    first_row, *other_rows = outputs
    first_description = describe_output_specs(outputs[first_row])
    for other_row in other_rows:
        other_description = describe_output_specs(outputs[other_row])
        if other_description != first_description:
            raise ConfigError(
                f"{first_row} and {other_row} cannot be compared: {first_row} predicts {first_description}; "
                f"{other_row} {other_description}. {_advise_on_outputs(outputs[first_row], outputs[other_row])}"
            )


def _advise_on_outputs(first: Sequence[OutputSpec], second: Sequence[OutputSpec]) -> str:
    """Return advice for two rows with different outputs: to keep only those that both have, if there are any."""
    first_descriptions = [describe_output_specs([output]) for output in first]
    common_names = [output.name for output in second if describe_output_specs([output]) in first_descriptions]
    return f"For both, set {quote_setting('outputs', common_names)}." if common_names else "Compare models of one task."


def describe_output_specs(outputs: Sequence[OutputSpec]) -> str:
    """Return the name, task and classes of each output, as one line of text."""
    return "; ".join(f"{output.name}: {output.task} of {', '.join(output.classes)}" for output in outputs)


def list_missing_metrics(
    configs: Sequence[Mapping[Path, ResolvedConfig]], outputs: Sequence[OutputSpec]
) -> list[list[str]]:
    """Return for each row the metrics that only other rows have, from their recipes, their methods or the data.

    With these added, all rows can be compared in every metric. If one row has ``dice`` and another has ``dice`` and
    ``hd95``, the result is ``[["hd95"], []]``.

    ``configs`` holds, for each row, the configs of its runs by folder.
    """
    first_runs = [next(iter(row_configs.items())) for row_configs in configs]
    metric_sources = {(resolved.config.metrics, resolved.config.train.method) for _, resolved in first_runs}
    if len(metric_sources) == 1:  # all rows have the same metrics
        return [[] for _ in first_runs]
    _, first_config = first_runs[0]
    cases = index_data(first_config).cases
    metrics_by_row = []
    for directory, resolved in first_runs:
        names = list_run_metrics(resolved, outputs, cases, StoredRun(directory))
        specs = [registry().get(MetricSpec, name) for name in names]
        metrics_by_row.append({registry().name_of("metric", spec) for spec in specs})  # one spelling for each metric
    all_metrics = set().union(*metrics_by_row)
    # Metrics that "auto" selects are added as "auto", so that the slow ones are not computed in every validation.
    has_auto = any("auto" in resolved.config.metrics for _, resolved in first_runs)
    auto_metrics = set(resolve_metric_names(["auto"], outputs, cases)) if has_auto else set()
    return [
        sorted({"auto" if name in auto_metrics else name for name in all_metrics - row_metrics})
        for row_metrics in metrics_by_row
    ]
