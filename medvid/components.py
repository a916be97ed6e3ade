"""Factories that list and create data sets, losses and metrics by name, for use from Python."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from medvid.cohort.index import index_dataset
from medvid.plain_loss import PlainLoss
from medvid.settings.compatibility import require_tasks
from medvid.settings.dataset_root import find_root
from medvid.settings.datasets import detect_dataset, parse_location
from medvid.settings.loss_terms import LossSumConfig, configure_terms, find_terms, is_sum
from medvid.system.open_files import releasing_files
from medvid_core import plugins
from medvid_core.config.sections import build_section
from medvid_core.contract import call_reference, require_output_specs, require_type
from medvid_core.data.cases import Index
from medvid_core.losses.base import build_loss
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.specs import DatasetSpec, LossSpec, MetricSpec, OutputSpec

if TYPE_CHECKING:
    from medvid.own.components import GivenLoss


def list_datasets() -> list[str]:
    """Return the names of all data sets that can be read."""
    registry = plugins.registry()
    return sorted(registry.name_of("dataset", spec) for spec in registry.specs(DatasetSpec))


def list_losses() -> list[str]:
    """Return the names of all losses."""
    registry = plugins.registry()
    return sorted(registry.name_of("loss", spec) for spec in registry.specs(LossSpec))


def list_metrics() -> list[str]:
    """Return the names of all metrics."""
    registry = plugins.registry()
    return sorted(registry.name_of("metric", spec) for spec in registry.specs(MetricSpec))


@releasing_files()
def open_dataset(name_or_path: str | Path, dataset: str = "", **config: Any) -> Index:
    """Index a data set by name (generated data) or by path (its layout is recognised, or named by ``dataset``).

    Raises:
        ConfigError: no data set can read the path, or a setting is unknown.
        DataError: the path holds no usable case; see also `medvid.cohort.index.index_dataset`.
    """
    registry = plugins.registry()
    location = parse_location(name_or_path)
    requested_spec = registry.get(DatasetSpec, dataset) if dataset else None
    root: Path | str | None
    if not isinstance(location, Path):  # a URL
        root = location
    elif location.exists() or requested_spec:
        root = find_root(registry, location, requested_spec)
    else:  # not a path after all, but the name of a data set
        root = None

    if requested_spec:
        spec = requested_spec
    elif root:
        spec = detect_dataset(registry, root)
    else:
        spec = registry.get(DatasetSpec, str(name_or_path))
    return index_dataset(spec, root, build_section(spec.config, "dataset", config), user_path=Path(name_or_path))


def create_loss(name: GivenLoss, outputs: Sequence[OutputSpec], **config: Any) -> PlainLoss:
    """Build a loss by name, for a custom training loop: ``loss.mean(model(batch), batch).backward()``.

    A list of losses is summed, as in `train`. The sum is a module, whose parameters are copies of those of its terms.
    If several terms have a setting of the same name, nest it under the term's name: ``dice={"smooth": 1.0}``.

    Raises:
        PluginError: no plugin provides the loss.
        ConfigError: a setting is invalid, or the loss does not support the task.
    """
    from medvid.own.components import register_loss
    from medvid.own.loss_sum import build_loss_sum

    outputs = require_output_specs(outputs)
    with register_loss(name) as loss_name:
        terms = configure_terms(find_terms(plugins.registry(), loss_name), config)
        if is_sum(terms) or not isinstance(name, str):
            return PlainLoss.of(build_loss_sum(LossSumConfig(terms), outputs), loss_name, outputs)
    (term,) = terms
    require_tasks(term.spec, outputs)
    return PlainLoss.of(build_loss(term.spec, term.config, outputs), term.spec.name, outputs)


def create_metric(name: str, outputs: Sequence[OutputSpec]) -> Metric | CaseMetric:
    """Build a metric by name, for a custom training loop: ``metric(model(batch), batch)``.

    Raises:
        PluginError: no plugin provides the metric.
        ConfigError: the metric does not support the task.
    """
    spec = plugins.registry().get(MetricSpec, name)
    outputs = require_output_specs(outputs)
    require_tasks(spec, outputs)
    return build_metric(spec, outputs)


def build_metric(spec: MetricSpec, outputs: tuple[OutputSpec, ...]) -> Metric | CaseMetric:
    """Build a metric for its outputs, under the name that its spec gives it.

    Raises:
        PluginError: ``MetricSpec.build`` returns something else.
    """
    expected = (
        f"the metric {spec.name!r}: a subclass of medvid_core.Metric for masks, of medvid_core.CaseMetric for anything "
        "else"
    )
    metric: Metric | CaseMetric = require_type(
        call_reference(spec.build, "outputs", outputs), Metric | CaseMetric, spec.build, expected
    )
    metric.name = spec.name
    return metric
