"""A result by vendor, view, or another column: as text, CSV, and tables and pictures on a page."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.evaluation.findings import TOO_FEW, TOO_FEW_PATIENTS
from medvid.formatting import UNDEFINED, counted, in_brackets, metric_name
from medvid.reports.render.figures import breakdown_plot
from medvid.reports.render.tables import Table, as_plain_text
from medvid.reports.result_tables import flatten_values, format_value, name_with_arrow
from medvid.statistics.intervals import FEW_PATIENTS, FEWEST_GROUPS
from medvid.system.file_names import safe_names
from medvid_core.errors import few as few_of
from medvid_core.io.tables import write_rows

if TYPE_CHECKING:
    from medvid.evaluation.analysis.breakdown import Breakdown, Part

MOST_COLUMNS = 3
"""Number of metrics in the text; the page and the CSV contain all."""
MOST_PLOTS = 6


def in_lines(breakdown: Breakdown, most_metrics: int = MOST_COLUMNS) -> list[str]:
    """Return the table of the first metrics as lines of text."""
    names = breakdown.main[:most_metrics]
    title = f"by {breakdown.column}, with 95 % intervals over patients"
    table = Table(title, _head(breakdown, names), _rows(breakdown, names))
    return [title, *as_plain_text(table, width=1000).splitlines(), *_notes(breakdown, names)]


def _counted(breakdown: Breakdown) -> list[str]:
    """Return the findings whose cases are counted in the table; the CSV counts all."""
    return list(breakdown.rows[0].positive)[:MOST_COLUMNS]


def _head(breakdown: Breakdown, titles: Sequence[str]) -> list[str]:
    positive = [name.replace("/", ": ", 1) for name in _counted(breakdown)]
    return [breakdown.column, "cases", "patients", *positive, *titles[:1], "gap to all others", *titles[1:]]


def _rows(breakdown: Breakdown, names: Sequence[str]) -> list[list[str]]:
    """Return the cells of every part below `_head`, for these metrics."""
    rows = []
    for part in breakdown.rows:
        found = [format_value(part[name]) if name in part.values else "too few" for name in names]
        gap = part.gaps.get(names[0]) if names else None
        found.insert(1, in_brackets(gap.value, gap.low, gap.high) if gap else UNDEFINED)
        counts = [len(part.cases), part.patients, *map(part.positive.get, _counted(breakdown))]
        rows.append([part.label, *(UNDEFINED if count is None else str(count) for count in counts), *found])
    return rows


def write_breakdowns(folder: Path, breakdowns: Sequence[Breakdown]) -> None:
    """Write a ``by_<column>.csv`` each: a row for all cases and one per value, every metric with its interval."""
    names = safe_names([breakdown.column for breakdown in breakdowns])
    for name, breakdown in zip(names, breakdowns, strict=True):
        write_rows(folder / f"by_{name}.csv", in_rows(breakdown))


def in_rows(breakdown: Breakdown) -> list[dict[str, Any]]:
    """Return the rows of ``by_<column>.csv``."""
    return [_flat(breakdown, part) for part in breakdown.rows]


def _flat(breakdown: Breakdown, part: Part) -> dict[str, Any]:
    row: dict[str, Any] = {breakdown.column: part.label, "cases": len(part.cases), "patients": part.patients}
    row["too_few"] = not part.values
    row |= {"caution": part.caution} if part.caution else {}
    row |= {f"positive/{name}": count for name, count in part.positive.items() if count is not None}
    row |= flatten_values(part)
    for name, gap in part.gaps.items():
        row |= {f"{name}:gap": gap.value, f"{name}:gap_low": gap.low, f"{name}:gap_high": gap.high}
    return row


def tabulate_breakdown(breakdown: Breakdown) -> Table:
    """Return the table of all metrics, followed by the reasons not to trust them."""
    names = breakdown.main
    head = _head(breakdown, [name_with_arrow(breakdown, name) for name in names])
    lead = (
        "In brackets the 95 % interval over patients; ↑ higher is better, ↓ lower is better. In the pictures a dot is "
        "a case, a line the interval, a diamond its value; dotted: all cases. The gap is the first metric of a "
        "group minus that of all other cases; the largest comes last."
    )
    notes = " ".join(f"{note[:1].upper()}{note[1:]}." for note in _notes(breakdown, names))
    return Table(f"By {breakdown.column}", head, _rows(breakdown, names), lead, notes)


def plot_breakdown(breakdown: Breakdown) -> list[str]:
    """Return a picture for each of the first metrics that are defined for any part."""
    defined = [name for name in breakdown.main if any(part[name].is_defined for part in breakdown.rows[1:])]
    return [_picture(breakdown, name) for name in defined[:MOST_PLOTS]]


def _picture(breakdown: Breakdown, name: str) -> str:
    whole, *parts = [part for part in breakdown.rows if name in part.values]
    return breakdown_plot(
        [part.label for part in parts],
        [np.array([row.get(name, math.nan) for row in part.cases], np.float64) for part in parts],
        [(part[name].value, part[name].low, part[name].high) for part in parts],
        whole[name].value,
        name_with_arrow(breakdown, name),
        f"{metric_name(name)} by {breakdown.column}, with cases and 95 % intervals",
    )


def _notes(breakdown: Breakdown, names: Sequence[str]) -> list[str]:
    """Reasons not to trust the intervals of these metrics, each once, with the values it concerns."""
    few = f"fewer than {FEWEST_GROUPS} patients: intervals tend to be too narrow; for one patient there is none"
    about: dict[str, dict[str, None]] = {}
    for part in breakdown.rows:
        doubts = [doubt for name in names if name in part.values for doubt in part[name].doubts]
        own = [doubt.text for doubt in doubts if doubt.code != FEW_PATIENTS]
        if part.caution:
            own.append(part.caution)
        if part.unseen:
            own.append(f"no case holds {few_of(part.unseen)}: the values say nothing about it")
        if any(name not in part.values for name in names):
            own.append(f"too few: {TOO_FEW if breakdown.rows[0].positive else TOO_FEW_PATIENTS}")
        elif rare := [name for name, count in part.positive.items() if count is None]:
            own.append(f"means over classes rest on too few patients for {few_of(rare)}")
        for remark in [*([few] if part.values and part.patients < FEWEST_GROUPS else []), *own]:
            about.setdefault(remark, {})[part.label] = None
    return [f"{remark} ({', '.join(values)})" for remark, values in about.items()]


def looked_at(breakdowns: Sequence[Breakdown]) -> list[str]:
    """Say how many groups were looked at, over all columns; nothing if there are none."""
    groups = [part for breakdown in breakdowns for part in breakdown.rows[1:]]
    said = (
        f"{counted(len(groups), 'group')} looked at, {sum(bool(part.gaps) for part in groups)} compared with all "
        "others. The intervals are not corrected for that: by chance alone, about 1 gap in 20 excludes 0"
    )
    return [said] if groups else []
