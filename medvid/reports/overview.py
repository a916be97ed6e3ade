"""The few numbers on a report's first screen: the result for each class, and for what is measured in masks."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from medvid.formatting import as_float, counted
from medvid.measuring.vocabulary import LESION_METRICS
from medvid.reports.names import name_class, name_mean_error, name_number
from medvid.reports.render.tables import Table
from medvid.reports.result_tables import tabulate_overview
from medvid.reports.rundata import RunData
from medvid_core.tasks import task_of

MOST_ROWS = 12

_OF_CLASSES = ("recall", "frame-f1", "auroc")
_BESIDE_HEADLINE = ("segmental-f1-foreground/25", "instant-f1/one-frame", "count-error", "median-point-error", "pck")
_OF_ANOMALIES = ("frame-auroc/per-video", "events-found", "false-alarms", "false-alarm-time", "alarm-delay")
_MEASURED = ("ejection-fraction", "ejection-fraction/biplane", "ejection-fraction/edv", "ejection-fraction/esv")


def list_left_out(run: RunData) -> list[str]:
    """Return the classes of the headline that no scored case shows, unless that is all of them."""
    classes = list(run.results.list_class_parts(run.headline))
    absent = [label for label in classes if label in run.absent]
    return absent if absent != classes else []


def leave_out_classes(run: RunData, absent: Sequence[str]) -> RunData:
    """Return a run whose headline is the mean over the other classes: an absent one scores 1 for being left empty."""
    name = run.headline
    columns = [column for label, column in run.results.list_class_parts(name).items() if label not in absent]

    def average(values: Mapping[str, Any]) -> dict[str, Any]:
        known = [value for column in columns if not math.isnan(value := as_float(values.get(column)))]
        return {**values, name: sum(known) / len(known) if known else math.nan}

    baselines = {which: average(values) for which, values in (run.record.get("baselines") or {}).items() if values}
    intervals = {key: ends for key, ends in (run.record.get("intervals") or {}).items() if key != name}
    record = {**run.record, "results": average(run.record["results"]), "baselines": baselines, "intervals": intervals}
    if run.live:
        record["live"] = average(run.live)
    return replace(run, record=record, rows=[average(row) for row in run.rows])


def list_titles(run: RunData) -> dict[str, str]:
    """Return the columns of the headline, of its classes and of the measurements, each with its title."""
    whose = f"{name_class(run, run.mask_classes[0])}: " if len(run.mask_classes) == 1 and not run.others else ""
    titles = {run.headline: whose + name_number(run, run.headline)}
    metric = next(filter(run.results.list_class_parts, (run.headline, *_OF_CLASSES)), "")
    what = "Sensitivity" if metric in ("recall", "balanced-accuracy") else name_number(run, metric)
    labels = [label for label in run.results.list_class_parts(metric) if label not in run.absent]
    of_classes = {f"{metric}/{label}": f"{name_class(run, label)}: {what}" for label in labels[:MOST_ROWS]}
    if len(labels) == 1 and math.isclose(run.result(f"{run.headline}/{labels[0]}"), run.result(run.headline)):
        titles[run.headline] = of_classes.popitem()[1]  # the headline is that of the only class
    titles |= of_classes
    for output in run.others if run.mask_classes else ():  # the headline is about the masks alone
        scored = [name for name in task_of(output).metrics if not math.isnan(run.result(name))]
        titles |= {name: name_number(run, name) for name in scored[:1] if name not in titles}
    beside = (*_BESIDE_HEADLINE, *_OF_ANOMALIES, *(name for name in LESION_METRICS if name not in titles))
    titles |= {column: name_number(run, column) for column in beside if not math.isnan(run.result(column))}
    for column in filter(run.values, _MEASURED):
        title = name_mean_error(run, column)
        titles[column] = f"{title}, {counted(len(run.values(column)), 'case')}"
    return titles


def count_digits(run: RunData) -> dict[str, int]:
    """Return the digits of the values that do not have three."""
    return {column: 1 for column in _MEASURED if column != run.headline}


def tabulate_first_screen(run: RunData) -> Table:
    """Return the headline, its classes and the measurements, each with its interval and the strongest baseline."""
    return tabulate_overview(run.results, list_titles(run), count_digits(run))
