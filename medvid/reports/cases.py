"""The table of cases, the worst first."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from medvid.evaluation.analysis.withheld import reasons_of
from medvid.formatting import counted, number
from medvid.reports.names import name_number
from medvid.reports.ranking import merit
from medvid.reports.render.tables import Table
from medvid.reports.rundata import Row, RunData
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MOST_ROWS = 200
"""Maximum number of listed cases; the rest is in the table of cases."""


@dataclass(frozen=True)
class _Column:
    title: str
    cells: Sequence[str]
    style: str = ""


def tabulate_cases(run: RunData) -> Table:
    """Return the worst cases with their answers and their values."""
    rows = _sort_worst_first(run)[:MOST_ROWS]
    columns = list(_list_columns(run, rows))
    return Table(
        "Cases",
        [column.title for column in columns],
        list(zip(*(column.cells for column in columns), strict=True)),
        _explain(run),
        styles=["low" if _is_low(run, row) else "" for row in rows],
        column_styles=[column.style for column in columns],
    )


def _sort_worst_first(run: RunData) -> list[Row]:
    """Return the rows by their `merit`; those without one come last."""
    answers = {} if run.has_masks else {answer.case_id: answer for answer in run.answers}

    def rank(row: Row) -> float:
        answer = answers.get(row.get("case_id", ""))
        value = merit(row, answer, run.headline, run.higher_is_better(run.headline), run.others)
        return value if row.get("scored_frames", 1) and not math.isnan(value) else math.inf

    return sorted(run.rows, key=rank)


def _list_columns(run: RunData, rows: Sequence[Row]) -> Iterator[_Column]:
    yield _Column("case", [row.get("case_id", "") + (" ▾" if _is_low(run, row) else "") for row in rows])
    if any(row.get("group_id") not in ("", row.get("case_id")) for row in run.rows):
        yield _Column("group", [row.get("group_id", "") for row in rows], "text")
    if run.has_masks:
        yield _Column("frames scored", [f"{row.get('scored_frames', '')} of {row.get('frames', '')}" for row in rows])
    elif any(task_of(output).belongs_to == "frame" for output in run.outputs):
        yield _Column("frames", [str(row.get("frames", "")) for row in rows])
    for output in run.others:
        task = task_of(output)
        answers = [task.cells(output, row) for row in rows]
        style = "text" if task.classes(output) and task.belongs_to == "clip" else ""
        for place, title in enumerate(task.heads(output, f" {output.name}" if len(run.others) > 1 else "")):
            yield _Column(title, [answer[place] for answer in answers], style)
    for name in _list_metrics(run):
        is_share = run.higher_is_better(name) and all(0 <= value <= 1 for value in run.values(name))
        cells = [number(row.get(name, math.nan)) for row in rows]
        yield _Column(name_number(run, name), cells, "bar" if name == run.headline and is_share else "")
    if any(map(reasons_of, run.rows)):
        yield _Column("withheld", ["; ".join(dict.fromkeys(reasons_of(row).values())) for row in rows], "text")


def _list_metrics(run: RunData) -> list[str]:
    """Return the metrics with values per case, the headline with its classes first.

    Metrics that are only 1 for right and 0 for wrong are left out: ground truth and prediction already show that.
    """
    name = run.headline
    others = [column for column in run.columns if not run.taken_apart(column)[1] and column != name]
    if run.has_masks and not run.others:  # their many further metrics would make the table unreadable
        others = [column for column in others if column.partition("/")[2] in ("true", "predicted")]
    of_classes = [column for column in run.results.list_class_parts(name).values() if run.values(column)]
    if len(of_classes) == 1 and run.values(of_classes[0]) == run.values(name):
        of_classes = []
    columns = [name, *of_classes, *others]
    known = [column for column in columns if run.values(column) and not run.results.is_redundant(column)]
    return [column for column in known if run.has_masks or set(run.values(column)) - {0.0, 1.0}]


def _explain(run: RunData) -> str:
    lead = f"Worst first, by {run.order}." if run.others else "Worst first."
    lead += f" All values of all cases are in {StoredRun.CASES} next to this report."
    if len(run.rows) > MOST_ROWS:
        lead += f" The {MOST_ROWS} worst of {len(run.rows)} are listed."
    if low := sum(_is_low(run, row) for row in run.scored):
        lead += f" {counted(low, 'case')} marked ▾ {'is' if low == 1 else 'are'} "
        if _has_one_class(run.outputs[0]):
            lead += "wrong."
        else:
            lead += f"no better than the average of the {run.results.baselines['constant'].label}."
    if unscored := len(run.rows) - len(run.scored):
        known = "any annotated frame" if run.has_masks else "a known target"
        lead += f" {counted(unscored, 'case')} without {known}: not scored."
    return lead


def _has_one_class(output: OutputSpec) -> bool:
    """Whether an output answers a whole case with one class, which is right or wrong."""
    return task_of(output).exclusive and task_of(output).belongs_to == "clip"


def _is_low(run: RunData, row: Row) -> bool:
    """Whether a case is wrong, or its headline value is no better than that of the constant prediction."""
    if _has_one_class(output := run.outputs[0]):
        true, predicted = (row.get(f"{kind}/{output.name}") for kind in ("true", "predicted"))
        return bool(true and predicted) and true != predicted
    if "constant" not in run.results.baselines:
        return False
    value: float = row.get(run.headline, math.nan)
    constant = run.results.baselines["constant"][run.headline].value
    return value <= constant if run.higher_is_better(run.headline) else value >= constant
