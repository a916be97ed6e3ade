"""The table of metrics: over all cases, by class, and next to the trivial baselines.

A "column" here is the name of one result value, such as ``dice/lv``, as in `RunData`. A "line" is a row of the table,
and is named by a column without its class, such as ``dice``.
"""

import math

from medvid.evaluation.results import get_metric_name
from medvid.formatting import counted, format_with_deviation, number
from medvid.reports.names import name_number
from medvid.reports.render.tables import TextTable
from medvid.reports.result_tables import name_with_arrow
from medvid.reports.rundata import RunData
from medvid.reports.rundata.columns import split_off_class
from medvid_core.runs.stored import StoredRun

MAX_CLASS_COLUMNS = 12
"""Maximum number of columns for classes."""


def tabulate_by_class(run: RunData) -> TextTable:
    """Return a line for each metric: the model overall and by class, then the live score and the baselines."""
    lines = group_metric_columns(run)
    labels = [label for label in run.results.classes if any(label in columns for columns in lines.values())]
    # A single class needs no column of its own if that would only repeat the overall values.
    if len(labels) == 1 and all(_equals_overall_value(run, columns, labels[0]) for columns in lines.values()):
        labels = []
    shown_labels = labels[:MAX_CLASS_COLUMNS]
    reference_rows = run.results.rows_and_baselines[1:]
    rows = [
        [
            name_with_arrow(run.results, line, name_number(run, line)),
            *(_format_cell(run, columns[label]) if label in columns else "" for label in ["", *shown_labels]),
            *(number(reference_row[line].value) for reference_row in reference_rows),
        ]
        for line, columns in lines.items()
    ]
    head = [
        "metric",
        "all classes" if shown_labels else "model",
        *shown_labels,
        *(reference_row.label for reference_row in reference_rows),
    ]
    styles = [_choose_row_style(run, line) for line in lines]
    return TextTable("Metrics", head, rows, _format_legend(run, lines, len(labels)), styles=styles)


def _choose_row_style(run: RunData, line: str) -> str:
    """Return the CSS class of a line: the headline metric, a component of a metric, or neither."""
    if line == run.headline:
        return "headline"
    return "part" if "/" in line else ""


def _equals_overall_value(run: RunData, columns: dict[str, str], label: str) -> bool:
    """Return whether a line has no value for a class, or the same as for all classes together."""
    return label not in columns or ("" in columns and math.isclose(run.result(columns[label]), run.result(columns[""])))


def group_metric_columns(run: RunData) -> dict[str, dict[str, str]]:
    """Group the result columns into the lines of the table, such as ``{"dice": {"": "dice", "lv": "dice/lv"}}``.

    Each line maps a class to its column, and "" to the column for all classes. Lines are in the order of the metrics,
    each metric before its components. Values that are undefined or only repeat another are omitted.
    """
    lines: dict[str, dict[str, str]] = {}
    for column in run.columns:
        line, label = split_off_class(run, column)
        if line.endswith(("/true", "/predicted")):  # the measurements have their means, over the cases with both
            continue
        if run.results.rows[0][column].is_defined and not run.results.is_redundant(column):
            lines.setdefault(line, {})[label] = column
    order = list(run.metrics)
    return {
        line: lines[line] for line in sorted(lines, key=lambda line: (order.index(get_metric_name(line)), "/" in line))
    }


def _format_legend(run: RunData, lines: dict[str, dict[str, str]], num_classes: int) -> str:
    """Return the text above the table, which explains its notation."""
    overall = [columns[""] for columns in lines.values() if "" in columns]
    means = [column for column in overall if run.is_mean_over_cases(column)]
    if len(run.scored_rows) < 2 or not means:
        legend = "↑ higher is better, ↓ lower is better."
    elif len(means) == len(overall):
        legend = "Mean ± standard deviation over cases; ↑ higher is better, ↓ lower is better."
    else:
        legend = (
            "With ±: mean and standard deviation over cases; without: one value for all cases together. ↑ "
            "higher is better, ↓ lower is better."
        )
    if num_classes and run.results.baselines:
        legend += " The trivial baselines are given over all classes."
    untrained_results = (run.record.get("baselines") or {}).get("untrained")
    if untrained_results and any(name in run.columns and name not in untrained_results for name in run.metrics):
        legend += " Metrics that were added for these data are not computed for the baselines."
    if num_classes > MAX_CLASS_COLUMNS:
        legend += f" {counted(num_classes - MAX_CLASS_COLUMNS, 'more class')} in {StoredRun.RECORD}."
    return legend


def _format_cell(run: RunData, column: str) -> str:
    """Format a value, with the standard deviation of a mean over cases, and their number if some cases lack it."""
    value = run.results.rows[0][column]
    num_cases = len(run.values(column))
    text = format_with_deviation(value.value, value.deviation)
    return f"{text} ({counted(num_cases, 'case')})" if 0 < num_cases < run.results.cases else text
