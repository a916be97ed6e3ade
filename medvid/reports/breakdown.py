"""Subgroup analysis: results by vendor, view or another metadata column, as text, CSV, tables and plots.

The first row of a `Breakdown` is that of all cases, and each further row is a subgroup. A subgroup's "gap" is its
metric minus that of all other cases. A "finding" is one class of an output, named ``output/class``. A table looks like:

    vendor   cases   patients   lesion: polyp   auroc                    gap to all others         accuracy
    A        40      31         12              0.910 (0.850 to 0.960)   0.040 (-0.020 to 0.110)   …
    B        3       2          –               too few                  –                         too few

The columns after "patients" count the positive cases of each finding.
"""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.evaluation.findings import TOO_FEW, TOO_FEW_PATIENTS
from medvid.formatting import UNDEFINED, counted, format_with_interval, metric_name
from medvid.reports.render.figures import breakdown_plot
from medvid.reports.render.tables import TextTable, as_plain_text
from medvid.reports.result_tables import flatten_values, format_value, name_with_arrow
from medvid.statistics.intervals import FEW_PATIENTS, MIN_RELIABLE_GROUPS
from medvid.system.file_names import make_safe_names
from medvid_core.errors import join_truncated
from medvid_core.io.tables import write_rows

if TYPE_CHECKING:
    from medvid.evaluation.analysis.breakdown import Breakdown, Subgroup

MAX_TEXT_COLUMNS = 3
"""Number of metrics in the text; the page and the CSV contain all."""
MAX_PLOTS = 6


def format_breakdown(breakdown: Breakdown, max_metrics: int = MAX_TEXT_COLUMNS) -> list[str]:
    """Return the table of the first metrics as lines of text."""
    names = breakdown.top_level_names[:max_metrics]
    title = f"by {breakdown.column}, with 95 % intervals over patients"
    table = TextTable(title, _make_header(breakdown, names), _make_rows(breakdown, names))
    return [title, *as_plain_text(table, width=1000).splitlines(), *_list_warnings(breakdown, names)]


def _list_counted_findings(breakdown: Breakdown) -> list[str]:
    """Return the findings whose positive cases are counted in the table; the CSV counts those of all findings."""
    all_cases = breakdown.rows[0]
    return list(all_cases.positive)[:MAX_TEXT_COLUMNS]


def _make_header(breakdown: Breakdown, metric_titles: Sequence[str]) -> list[str]:
    finding_titles = [name.replace("/", ": ", 1) for name in _list_counted_findings(breakdown)]
    return [breakdown.column, "cases", "patients", *finding_titles, *_insert_gap(metric_titles, "gap to all others")]


def _make_rows(breakdown: Breakdown, names: Sequence[str]) -> list[list[str]]:
    """Return the cells of every subgroup for these metrics, in the order of `_make_header`."""
    findings = _list_counted_findings(breakdown)
    return [
        [subgroup.label, *_format_counts(subgroup, findings), *_format_metrics(subgroup, names)]
        for subgroup in breakdown.rows
    ]


def _format_counts(subgroup: Subgroup, findings: Sequence[str]) -> list[str]:
    """Return the numbers of cases, of patients, and of the positive cases of each finding."""
    counts = [len(subgroup.cases), subgroup.patients, *map(subgroup.positive.get, findings)]
    return [UNDEFINED if count is None else str(count) for count in counts]


def _format_metrics(subgroup: Subgroup, names: Sequence[str]) -> list[str]:
    """Return the values of these metrics, and the gap of the first one."""
    cells = [format_value(subgroup[name]) if name in subgroup.values else "too few" for name in names]
    gap = subgroup.gaps.get(names[0]) if names else None
    return _insert_gap(cells, format_with_interval(gap.value, gap.low, gap.high) if gap else UNDEFINED)


def _insert_gap(metric_cells: Sequence[str], gap_cell: str) -> list[str]:
    """Return the cells of the metrics, with that of the gap after the first one."""
    return [*metric_cells[:1], gap_cell, *metric_cells[1:]]


def write_breakdowns(folder: Path, breakdowns: Sequence[Breakdown]) -> None:
    """Write a ``by_<column>.csv`` each: a row for all cases and one per value, every metric with its interval."""
    names = make_safe_names([breakdown.column for breakdown in breakdowns])
    for name, breakdown in zip(names, breakdowns, strict=True):
        write_rows(folder / f"by_{name}.csv", list_breakdown_rows(breakdown))


def list_breakdown_rows(breakdown: Breakdown) -> list[dict[str, Any]]:
    """Return the rows of ``by_<column>.csv``."""
    return [_flatten_subgroup(breakdown, subgroup) for subgroup in breakdown.rows]


def _flatten_subgroup(breakdown: Breakdown, subgroup: Subgroup) -> dict[str, Any]:
    row: dict[str, Any] = {
        breakdown.column: subgroup.label,
        "cases": len(subgroup.cases),
        "patients": subgroup.patients,
    }
    row["too_few"] = not subgroup.values
    if subgroup.caution:
        row["caution"] = subgroup.caution
    row |= {f"positive/{name}": count for name, count in subgroup.positive.items() if count is not None}
    row |= flatten_values(subgroup)
    for name, gap in subgroup.gaps.items():
        row |= {f"{name}:gap": gap.value, f"{name}:gap_low": gap.low, f"{name}:gap_high": gap.high}
    return row


def tabulate_breakdown(breakdown: Breakdown) -> TextTable:
    """Return the table of all metrics, with the warnings about them as its footnote."""
    names = breakdown.top_level_names
    head = _make_header(breakdown, [name_with_arrow(breakdown, name) for name in names])
    lead = (
        "In brackets the 95 % interval over patients; ↑ higher is better, ↓ lower is better. In the plots a dot is "
        "a case, a line the interval, a diamond its value; dotted: all cases. The gap is the first metric of a "
        "group minus that of all other cases; the largest comes last."
    )
    warnings = _list_warnings(breakdown, names)
    notes = f"Note: {'; '.join(warnings)}." if warnings else ""
    return TextTable(f"By {breakdown.column}", head, _make_rows(breakdown, names), lead, notes)


def plot_breakdown(breakdown: Breakdown) -> list[str]:
    """Return an SVG plot for each of the first metrics that are defined for any subgroup."""
    defined = [
        name for name in breakdown.top_level_names if any(subgroup[name].is_defined for subgroup in breakdown.rows[1:])
    ]
    return [_plot_metric(breakdown, name) for name in defined[:MAX_PLOTS]]


def _plot_metric(breakdown: Breakdown, name: str) -> str:
    overall, *subgroups = [subgroup for subgroup in breakdown.rows if name in subgroup.values]
    return breakdown_plot(
        [subgroup.label for subgroup in subgroups],
        [np.array([row.get(name, math.nan) for row in subgroup.cases], np.float64) for subgroup in subgroups],
        [(subgroup[name].value, subgroup[name].low, subgroup[name].high) for subgroup in subgroups],
        overall[name].value,
        name_with_arrow(breakdown, name),
        f"{metric_name(name)} by {breakdown.column}, with cases and 95 % intervals",
    )


def _list_warnings(breakdown: Breakdown, names: Sequence[str]) -> list[str]:
    """Return the warnings about the intervals of these metrics, each once, with the subgroups that it concerns."""
    labels_by_warning: dict[str, dict[str, None]] = {}  # the inner dicts are ordered sets
    for subgroup in breakdown.rows:
        for text in _list_subgroup_problems(breakdown, subgroup, names):
            labels_by_warning.setdefault(text, {})[subgroup.label] = None
    return [f"{text} ({', '.join(labels)})" for text, labels in labels_by_warning.items()]


def _list_subgroup_problems(breakdown: Breakdown, subgroup: Subgroup, names: Sequence[str]) -> Iterator[str]:
    """Yield the reasons why these metrics of one subgroup are missing or unreliable."""
    if subgroup.values and subgroup.patients < MIN_RELIABLE_GROUPS:
        yield (
            f"fewer than {MIN_RELIABLE_GROUPS} patients: intervals tend to be too narrow; for one patient there is none"
        )
    for name in names:
        if name in subgroup.values:
            # The warning about few patients is skipped, since the one above stands for it.
            yield from (warning.text for warning in subgroup[name].doubts if warning.code != FEW_PATIENTS)
    if subgroup.caution:
        yield subgroup.caution
    if subgroup.unseen:
        yield f"no case holds {join_truncated(subgroup.unseen)}: the values say nothing about it"
    if any(name not in subgroup.values for name in names):
        has_findings = bool(breakdown.rows[0].positive)
        yield f"there are {TOO_FEW if has_findings else TOO_FEW_PATIENTS}"
    elif rare_findings := [name for name, count in subgroup.positive.items() if count is None]:
        yield f"means over classes rest on too few patients for {join_truncated(rare_findings)}"


def describe_multiple_comparisons(breakdowns: Sequence[Breakdown]) -> list[str]:
    """Return a note that the subgroup comparisons are not corrected for multiple testing; none without subgroups."""
    subgroups = [subgroup for breakdown in breakdowns for subgroup in breakdown.rows[1:]]
    if not subgroups:
        return []
    num_compared = sum(bool(subgroup.gaps) for subgroup in subgroups)
    note = (
        f"{counted(len(subgroups), 'group')} looked at, {num_compared} compared with all "
        "others. The intervals are not corrected for that: by chance alone, about 1 gap in 20 excludes 0"
    )
    return [note]
