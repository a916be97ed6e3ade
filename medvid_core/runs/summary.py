"""The table of a result, with a row for each metric: make it from a record, and render it as HTML.

    {"metric": "dice", "value": 0.91, "low": 0.89, "high": 0.93}

``low`` and ``high`` are the ends of the 95 % confidence interval. A number that the record lacks is NaN.
"""

import html
import math
from collections.abc import Mapping
from typing import Any


def make_summary(record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the rows for a run or an evaluation, from these entries of its record::

    "results":   {"dice": 0.91}             → the column value
    "intervals": {"dice": [0.89, 0.93]}     → low and high
    "live":      {"dice": 0.88}             → live, if there is one: the score from the frames so far
    "baselines": {"NAME": {"dice": 0.62}}   → baseline/NAME
    """
    intervals = record.get("intervals") or {}
    columns = {
        "value": record.get("results") or {},
        "low": {metric: bounds[0] for metric, bounds in intervals.items()},
        "high": {metric: bounds[1] for metric, bounds in intervals.items()},
    }
    if record.get("live"):
        columns["live"] = record["live"]
    for baseline, values in (record.get("baselines") or {}).items():
        columns[f"baseline/{baseline}"] = values
    return [
        {"metric": metric, **{column: _to_float(values.get(metric)) for column, values in columns.items()}}
        for metric in columns["value"]
    ]


def make_cv_summary(record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the rows for a cross-validation, whose record has ``"pooled": {"dice": {"value": …, "low": …, …}}``."""
    return [
        {"metric": metric, **{column: _to_float(values.get(column)) for column in ("value", "low", "high")}}
        for metric, values in (record.get("pooled") or {}).items()
    ]


def _to_float(value: Any) -> float:
    return float(value) if isinstance(value, int | float) else math.nan  # JSON holds null for NaN


def render_summary(summary: list[dict[str, Any]]) -> str:
    """Return a summary as an HTML table, without the columns that hold no number."""
    columns = [key for key in summary[0] if key != "metric" and any(not math.isnan(row[key]) for row in summary)]
    titles = {"low": "95 % from", "high": "95 % to"}
    row_header_tag = '<th style="text-align:left">'
    head = "".join(f"<th>{html.escape(titles.get(key, key))}</th>" for key in columns)
    body = ""
    for row in summary:
        cells = "".join("<td>–</td>" if math.isnan(row[key]) else f"<td>{row[key]:.4f}</td>" for key in columns)
        body += f"<tr>{row_header_tag}{html.escape(row['metric'])}</th>{cells}</tr>"
    return f"<table><thead><tr>{row_header_tag}metric</th>{head}</tr></thead><tbody>{body}</tbody></table>"
