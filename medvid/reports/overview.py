"""The overview table at the top of a report: the headline metric, its per-class values, and clinical measurements.

The *headline* is the run's first metric. A *column* is the name of one result, such as ``dice`` or ``dice/lv``. Each
column that is chosen here becomes one row of the table.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from medvid.formatting import as_float, counted
from medvid.measuring.vocabulary import LESION_METRICS
from medvid.reports.names import name_class, name_mean_error, name_number
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import tabulate_overview
from medvid.reports.rundata import RunData
from medvid_core.tasks import task_of

MAX_CLASS_ROWS = 12

# If the headline has no per-class values, the first of these metrics that has some gives the rows of the classes.
_PER_CLASS_METRICS = ("recall", "frame-f1", "auroc")
# Each of these gets a row if the run has a value for it.
_SECONDARY_METRICS = ("segmental-f1-foreground/25", "instant-f1/one-frame", "count-error", "median-point-error", "pck")
_ANOMALY_METRICS = ("frame-auroc/per-video", "events-found", "false-alarms", "false-alarm-time", "alarm-delay")
_MEASUREMENT_COLUMNS = (
    "ejection-fraction",
    "ejection-fraction/biplane",
    "ejection-fraction/edv",
    "ejection-fraction/esv",
)


def list_absent_classes(run: RunData) -> list[str]:
    """Return the classes of the headline metric that occur in no scored case; none if that is true of all classes."""
    classes = list(run.results.list_class_values(run.headline))
    absent = [label for label in classes if label in run.absent_classes]
    return absent if absent != classes else []


def exclude_classes(run: RunData, absent: Sequence[str]) -> RunData:
    """Return a run whose headline metric is the mean over the classes that are not ``absent``.

    An absent class scores 1 merely for not being predicted, which would inflate the mean.
    """
    name = run.headline
    columns = [column for label, column in run.results.list_class_values(name).items() if label not in absent]

    def average(values: Mapping[str, Any]) -> dict[str, Any]:
        class_values = [as_float(values.get(column)) for column in columns]
        defined = [value for value in class_values if not math.isnan(value)]
        return {**values, name: sum(defined) / len(defined) if defined else math.nan}

    baselines = {kind: average(values) for kind, values in (run.record.get("baselines") or {}).items() if values}
    # The stored interval of the headline is that of the mean over all classes, so it no longer applies.
    intervals = {key: bounds for key, bounds in (run.record.get("intervals") or {}).items() if key != name}
    record = {**run.record, "results": average(run.record["results"]), "baselines": baselines, "intervals": intervals}
    if run.live_results:
        record["live"] = average(run.live_results)
    return replace(run, record=record, rows=[average(row) for row in run.rows])


def list_titles(run: RunData) -> dict[str, str]:
    """Return the rows of the overview table, in order: for each, its result column and its title.

    They are the headline, its classes, the first metric of other outputs, secondary metrics, and the measurements.
    """
    titles = _list_headline_and_class_titles(run)
    for column in _list_first_metrics_of_other_outputs(run):
        if column not in titles:
            titles[column] = name_number(run, column)

    lesion_metrics = [column for column in LESION_METRICS if column not in titles]
    for column in (*_SECONDARY_METRICS, *_ANOMALY_METRICS, *lesion_metrics):
        if _has_result(run, column):
            titles[column] = name_number(run, column)

    for column in _MEASUREMENT_COLUMNS:
        if case_values := run.values(column):
            titles[column] = f"{name_mean_error(run, column)}, {counted(len(case_values), 'case')}"
    return titles


def _has_result(run: RunData, column: str) -> bool:
    return not math.isnan(run.result(column))


def _list_first_metrics_of_other_outputs(run: RunData) -> list[str]:
    """Return the first defined metric of each output beside the masks, since the headline covers only the masks."""
    if not run.mask_classes:
        return []
    first_metrics = []
    for output in run.non_mask_outputs:
        defined = [metric for metric in task_of(output).metrics if _has_result(run, metric)]
        if defined:
            first_metrics.append(defined[0])
    return first_metrics


def _list_headline_and_class_titles(run: RunData) -> dict[str, str]:
    """Return the first rows of the overview table: the headline metric, and a metric of each class."""
    class_metric = _choose_class_metric(run)
    metric_title = "Sensitivity" if class_metric in ("recall", "balanced-accuracy") else name_number(run, class_metric)
    labels = [label for label in run.results.list_class_values(class_metric) if label not in run.absent_classes]
    class_titles = {
        f"{class_metric}/{label}": f"{name_class(run, label)}: {metric_title}" for label in labels[:MAX_CLASS_ROWS]
    }
    class_repeats_headline = len(labels) == 1 and math.isclose(
        run.result(f"{run.headline}/{labels[0]}"), run.result(run.headline)
    )
    if class_repeats_headline:  # one row stands for both
        (only_class_title,) = class_titles.values()
        return {run.headline: only_class_title}
    return {run.headline: _name_headline(run)} | class_titles


def _choose_class_metric(run: RunData) -> str:
    """Return the metric that is shown for each class; empty if no candidate has per-class values."""
    for metric in (run.headline, *_PER_CLASS_METRICS):
        if run.results.list_class_values(metric):
            return metric
    return ""


def _name_headline(run: RunData) -> str:
    """Return the title of the headline. For a binary segmentation it names the class: "Left ventricle (lv): Dice"."""
    title = name_number(run, run.headline)
    is_binary_segmentation = len(run.mask_classes) == 1 and not run.non_mask_outputs
    return f"{name_class(run, run.mask_classes[0])}: {title}" if is_binary_segmentation else title


def get_column_decimals(run: RunData) -> dict[str, int]:
    """Return the number of decimals for the columns that do not have three."""
    return {column: 1 for column in _MEASUREMENT_COLUMNS if column != run.headline}


def tabulate_first_screen(run: RunData) -> TextTable:
    """Return the headline, its classes and the measurements, each with its interval and the strongest baseline."""
    return tabulate_overview(run.results, list_titles(run), get_column_decimals(run))
