"""Convert `Results` to tables of text, and to the cells of a CSV file.

A `TextTable` is then written as HTML, Markdown, LaTeX or plain text.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from medvid.evaluation.results import Difference, MetricValue, ResultRow, Results
from medvid.formatting import UNDEFINED, counted, format_with_interval, metric_name, number
from medvid.reports.render.tables import TextTable
from medvid.statistics.intervals import has_width

UNDIRECTED_SUFFIXES = (
    *("prevalence", "bias", "lower", "upper", "correlation", "true", "predicted", "intercept", "slope"),
    "segment-ratio",
)
"""Suffixes of values, as in ``mae/bias``, that have no better direction, or another one than their metric."""


def format_value(value: MetricValue) -> str:
    """Return ``0.912 (0.880 to 0.944) ± 0.004``, without the interval or the deviation where there is none."""
    text = format_with_interval(value.value, value.low, value.high)
    return text if math.isnan(value.deviation) else f"{text} ± {number(value.deviation)}"


def format_interval(value: MetricValue, digits: int = 3) -> str:
    """Return ``0.880 to 0.944``."""
    if not has_width(value.low, value.high):
        return UNDEFINED
    return f"{number(value.low, digits)} to {number(value.high, digits)}"


def format_p_value(p: float) -> str:
    """Return a p-value with three digits, or ``< 0.001``."""
    if math.isnan(p):
        return UNDEFINED
    return "< 0.001" if p < 0.001 else f"{p:.3f}"


def name_with_arrow(results: Results[ResultRow], name: str, title: str = "") -> str:
    """Return a value's title, by default its readable name, with an arrow in the better direction if it has one."""
    title = title or metric_name(name)
    if "/" in name and name.rpartition("/")[2] in UNDIRECTED_SUFFIXES:
        return title
    return f"{title} {'↑' if results.is_higher_better(name) else '↓'}"


def describe_cases(results: Results[ResultRow], noun: str = "case") -> str:
    """Return ``6 cases of 3 patients``."""
    return f"{counted(results.cases, noun)} of {counted(results.patients, 'patient')}"


def tabulate_rows[RowT: ResultRow](
    results: Results[RowT],
    names: Sequence[str],
    title: str,
    heading: str = "model",
    columns: Mapping[str, Callable[[RowT], str]] | None = None,
    lead: str = "",
    after: str = "",
) -> TextTable:
    """Return a line for each row and baseline, and a column for each of the named values.

    Args:
        results: the rows and baselines.
        names: the names of the values, such as `Results.top_level_names`, or those of `Results.list_class_values`.
        title: the title of the table.
        heading: the heading of the first column.
        columns: further columns before the values, each with the function that formats its cell. Baselines have none.
        lead: see `TextTable`.
        after: see `TextTable`.
    """
    columns = columns or {}
    facts = [[describe(row) for describe in columns.values()] for row in results.rows]
    facts += [[""] * len(columns) for _ in results.baselines]
    lines = [
        [row.label, *row_facts, *(format_value(row[name]) for name in names)]
        for row, row_facts in zip(results.rows_and_baselines, facts, strict=True)
    ]
    return TextTable(
        title, [heading, *columns, *(name_with_arrow(results, name) for name in names)], lines, lead, after
    )


def tabulate_metrics(
    results: Results[ResultRow], names: Sequence[str], title: str, lead: str = "", after: str = ""
) -> TextTable:
    """Return a line for each of the named values, and a column for each row and baseline."""
    rows = results.rows_and_baselines
    lines = []
    for name in names:
        unit = results.find_unit(name)
        heading = name_with_arrow(results, name, f"{metric_name(name)} ({unit})" if unit else "")
        lines.append([heading, *(format_value(row[name]) for row in rows)])
    return TextTable(title, ["metric", *(row.label for row in rows)], lines, lead, after)


def tabulate_overview(
    results: Results[ResultRow], titles: Mapping[str, str], digits: Mapping[str, int] | None = None, noun: str = "case"
) -> TextTable:
    """Return some values of the first row, each with its interval and with the strongest baseline.

    A column is omitted if it would be empty.

    Args:
        results: the rows and baselines.
        titles: the title of each value to show, by its name.
        digits: the number of decimals, for the values that do not have three.
        noun: what the cases are called, such as ``test case``.
    """
    first = results.rows[0]
    decimals = dict.fromkeys(titles, 3) | dict(digits or {})
    columns = {
        describe_cases(results, noun): list(titles.values()),
        "result": [number(first[name].value, decimals[name]) for name in titles],
    }
    intervals = [format_interval(first[name], decimals[name]) for name in titles]
    if set(intervals) != {UNDEFINED}:
        columns["95 % interval"] = intervals
    if baseline := results.strongest_baseline:
        columns["baseline"] = [number(baseline[name].value, decimals[name]) for name in titles]
    lines = [list(line) for line in zip(*columns.values(), strict=True)]
    return TextTable("Result", list(columns), lines, after=f"Baseline: {baseline.label}." if baseline else "")


def tabulate_differences(results: Results[ResultRow], names: Sequence[str], title: str, lead: str = "") -> TextTable:
    """Return a line for each of the named values and each row that is compared with the reference."""
    pairs = [(name, row) for name in names for row in results.rows if name in row.differences]
    lines = [
        [name_with_arrow(results, name), row.label, *_format_difference(row.differences[name])] for name, row in pairs
    ]
    head = ["metric", "model", "difference", "p", "p (Holm)", "patients who differ"]
    warnings = describe_value_warnings([row.differences for row in results.rows], names)
    return TextTable(title, head, lines, lead, warnings, label_columns=2)


def _format_difference(difference: Difference) -> list[str]:
    return [
        format_with_interval(difference.difference, difference.low, difference.high),
        format_p_value(difference.p_value),
        format_p_value(difference.p_holm),
        f"{difference.discordant} of {difference.patients}",
    ]


def describe_value_warnings(rows: Iterable[Mapping[str, MetricValue | Difference]], names: Sequence[str]) -> str:
    """Return a footnote with the warnings about the named values, each once, with its metrics unless it has all."""
    metrics_by_warning: dict[str, dict[str, None]] = {}  # the inner dicts are ordered sets
    for values in rows:
        for name in names:
            if name not in values:
                continue
            for warning in values[name].doubts:
                metrics_by_warning.setdefault(warning.text, {})[metric_name(name)] = None
    notes = [
        text if len(metrics) == len(names) else f"{text} ({', '.join(metrics)})"
        for text, metrics in metrics_by_warning.items()
    ]
    return f"Note: {'; '.join(notes)}." if notes else ""


def flatten_values(row: ResultRow) -> dict[str, Any]:
    """Return the cells of a row in a CSV file: ``dice``, ``dice:low``, ``dice:high`` and so on."""
    cells: dict[str, Any] = {}
    for name, value in row.values.items():
        cells |= {name: value.value, f"{name}:low": value.low, f"{name}:high": value.high}
    return cells
