"""The table of metrics: over all cases, by class, and next to the trivial baselines."""

import math

from medvid.evaluation.results import metric_of
from medvid.formatting import counted, number, with_deviation
from medvid.reports.names import name_number
from medvid.reports.render.tables import Table
from medvid.reports.result_tables import name_with_arrow
from medvid.reports.rundata import RunData
from medvid_core.runs.stored import StoredRun

MOST_CLASSES = 12
"""Maximum number of columns for classes."""


def tabulate_by_class(run: RunData) -> Table:
    """Return a line for each metric: the model overall and by class, then the live score and the baselines."""
    lines = metric_lines(run)
    labels = [label for label in run.results.classes if any(label in columns for columns in lines.values())]
    if len(labels) == 1 and all(_repeats_whole(run, columns, labels[0]) for columns in lines.values()):
        labels = []
    shown = labels[:MOST_CLASSES]
    others = run.results.rows_and_baselines[1:]
    rows = [
        [
            name_with_arrow(run.results, line, name_number(run, line)),
            *(_cell(run, columns[label]) if label in columns else "" for label in ["", *shown]),
            *(number(other[line].value) for other in others),
        ]
        for line, columns in lines.items()
    ]
    head = ["metric", "all classes" if shown else "model", *shown, *(other.label for other in others)]
    styles = ["headline" if line == run.headline else "part" if "/" in line else "" for line in lines]
    return Table("Metrics", head, rows, _lead(run, lines, len(labels)), styles=styles)


def _repeats_whole(run: RunData, columns: dict[str, str], label: str) -> bool:
    """Whether a line has no other value for a class than for all classes."""
    return label not in columns or ("" in columns and math.isclose(run.result(columns[label]), run.result(columns[""])))


def metric_lines(run: RunData) -> dict[str, dict[str, str]]:
    """Return class → column for each line of the table, named by its column over all classes; "" means all classes.

    Lines come in the order of the metrics, a metric before its parts. Values that are undefined everywhere, or only
    repeat another, are left out.
    """
    found: dict[str, dict[str, str]] = {}
    for column in run.columns:
        line, label = run.taken_apart(column)
        if line.endswith(("/true", "/predicted")):  # the measurements have their means, over the cases with both
            continue
        if run.results.rows[0][column].is_defined and not run.results.is_redundant(column):
            found.setdefault(line, {})[label] = column
    order = list(run.metrics)
    return {line: found[line] for line in sorted(found, key=lambda line: (order.index(metric_of(line)), "/" in line))}


def _lead(run: RunData, lines: dict[str, dict[str, str]], classes: int) -> str:
    """Explain the numbers of a table that would have columns for so many ``classes``."""
    overall = [columns[""] for columns in lines.values() if "" in columns]
    means = [column for column in overall if run.of_cases(column)]
    if len(run.scored) < 2 or not means:
        what = "↑ higher is better, ↓ lower is better."
    elif len(means) == len(overall):
        what = "Mean ± standard deviation over cases; ↑ higher is better, ↓ lower is better."
    else:
        what = (
            "With ±: mean and standard deviation over cases; without: one value for all cases together. ↑ "
            "higher is better, ↓ lower is better."
        )
    more = max(0, classes - MOST_CLASSES)
    about = " The trivial baselines are given over all classes." if classes and run.results.baselines else ""
    untrained = (run.record.get("baselines") or {}).get("untrained")
    if untrained and any(name in run.columns and name not in untrained for name in run.metrics):
        about += " Metrics that were added for these data are not computed for the baselines."
    return what + about + (f" {counted(more, 'more class')} in {StoredRun.RECORD}." if more else "")


def _cell(run: RunData, column: str) -> str:
    """Return a value, with the standard deviation if it is a mean over cases, and their number if not all have it."""
    value = run.results.rows[0][column]
    cases = len(run.values(column))
    text = with_deviation(value.value, value.deviation)
    return f"{text} ({counted(cases, 'case')})" if 0 < cases < run.results.cases else text
