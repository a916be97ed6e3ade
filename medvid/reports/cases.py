"""The report's table of per-case results, sorted from worst to best."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from medvid.evaluation.analysis.withheld import read_withheld_reasons
from medvid.formatting import counted, number
from medvid.reports.names import name_number
from medvid.reports.ranking import score_for_ranking
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import Row, RunData
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MAX_ROWS = 200
"""Maximum number of cases on the page; ``cases.csv`` has all of them."""


@dataclass(frozen=True)
class _Column:
    """One column of the table, with its CSS class (see `TextTable.column_styles`)."""

    title: str
    cells: Sequence[str]
    style: str = ""


def tabulate_cases(run: RunData) -> TextTable:
    """Return the table of the worst cases, with their predictions and metrics."""
    rows = _sort_worst_first(run)[:MAX_ROWS]
    columns = list(_list_columns(run, rows))
    return TextTable(
        "Cases",
        [column.title for column in columns],
        list(zip(*(column.cells for column in columns), strict=True)),
        _format_introduction(run),
        styles=["low" if _is_poor(run, row) else "" for row in rows],
        column_styles=[column.style for column in columns],
    )


def _sort_worst_first(run: RunData) -> list[Row]:
    """Return the rows by their `score_for_ranking`, the worst first; those without a score come last."""
    predictions = {} if run.has_masks else {prediction.case_id: prediction for prediction in run.predictions}

    def rank(row: Row) -> float:
        prediction = predictions.get(row.get("case_id", ""))
        value = score_for_ranking(
            row, prediction, run.headline, run.higher_is_better(run.headline), run.non_mask_outputs
        )
        return value if row.get("scored_frames", 1) and not math.isnan(value) else math.inf

    return sorted(run.rows, key=rank)


def _list_columns(run: RunData, rows: Sequence[Row]) -> Iterator[_Column]:
    """Yield the columns that apply to this run: ids, frame counts, predictions, metrics and withheld values."""
    yield _Column("case", [row.get("case_id", "") + (" ▾" if _is_poor(run, row) else "") for row in rows])
    if any(row.get("group_id") not in ("", row.get("case_id")) for row in run.rows):
        yield _Column("group", [row.get("group_id", "") for row in rows], "text")
    if run.has_masks:
        yield _Column("frames scored", [f"{row.get('scored_frames', '')} of {row.get('frames', '')}" for row in rows])
    elif any(task_of(output).belongs_to == "frame" for output in run.outputs):
        yield _Column("frames", [str(row.get("frames", "")) for row in rows])
    for output in run.non_mask_outputs:
        task = task_of(output)
        cells_by_row = [task.cells(output, row) for row in rows]
        style = "text" if task.classes(output) and task.belongs_to == "clip" else ""
        suffix = f" {output.name}" if len(run.non_mask_outputs) > 1 else ""
        for index, title in enumerate(task.heads(output, suffix)):
            yield _Column(title, [row_cells[index] for row_cells in cells_by_row], style)
    for name in _list_metrics(run):
        is_fraction = run.higher_is_better(name) and all(0 <= value <= 1 for value in run.values(name))
        cells = [number(row.get(name, math.nan)) for row in rows]
        yield _Column(name_number(run, name), cells, "bar" if name == run.headline and is_fraction else "")
    if any(map(read_withheld_reasons, run.rows)):
        yield _Column(
            "withheld", ["; ".join(dict.fromkeys(read_withheld_reasons(row).values())) for row in rows], "text"
        )


def _list_metrics(run: RunData) -> list[str]:
    """Return the metrics with values per case, the headline with its classes first.

    Metrics that are only 1 for right and 0 for wrong are omitted: ground truth and prediction already show that.
    """
    headline = run.headline
    other_columns = [column for column in run.columns if not run.split_off_class(column)[1] and column != headline]
    if run.has_masks and not run.non_mask_outputs:  # their many further metrics would make the table unreadable
        other_columns = [column for column in other_columns if column.partition("/")[2] in ("true", "predicted")]
    class_columns = [column for column in run.results.list_class_values(headline).values() if run.values(column)]
    # The values of a single class would only repeat the headline's.
    if len(class_columns) == 1 and run.values(class_columns[0]) == run.values(headline):
        class_columns = []
    columns = [headline, *class_columns, *other_columns]
    informative = [column for column in columns if run.values(column) and not run.results.is_redundant(column)]
    return [column for column in informative if run.has_masks or set(run.values(column)) - {0.0, 1.0}]


def _format_introduction(run: RunData) -> str:
    lead = f"Worst first, by {run.ranking_criterion}." if run.non_mask_outputs else "Worst first."
    lead += f" All values of all cases are in {StoredRun.CASES} next to this report."
    if len(run.rows) > MAX_ROWS:
        lead += f" The {MAX_ROWS} worst of {len(run.rows)} are listed."
    if num_poor := sum(_is_poor(run, row) for row in run.scored_rows):
        lead += f" {counted(num_poor, 'case')} marked ▾ {'is' if num_poor == 1 else 'are'} "
        if _is_single_label(run.outputs[0]):
            lead += "wrong."
        else:
            lead += f"no better than the average of the {run.results.baselines['constant'].label}."
    if num_unscored := len(run.rows) - len(run.scored_rows):
        ground_truth = "any annotated frame" if run.has_masks else "a known target"
        lead += f" {counted(num_unscored, 'case')} without {ground_truth}: not scored."
    return lead


def _is_single_label(output: OutputSpec) -> bool:
    """Return whether an output assigns exactly one class to a whole case, so that it is either right or wrong."""
    return task_of(output).exclusive and task_of(output).belongs_to == "clip"


def _is_poor(run: RunData, row: Row) -> bool:
    """Return whether a case is misclassified, or its headline metric is no better than the constant baseline."""
    output = run.outputs[0]
    if _is_single_label(output):
        true = row.get(f"true/{output.name}")
        predicted = row.get(f"predicted/{output.name}")
        return bool(true and predicted) and true != predicted
    if "constant" not in run.results.baselines:
        return False
    value: float = row.get(run.headline, math.nan)
    constant = run.results.baselines["constant"][run.headline].value
    return value <= constant if run.higher_is_better(run.headline) else value >= constant
