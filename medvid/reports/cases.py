"""The report's table of per-case results, sorted from worst to best.

A *row* holds the results of one case, as in ``cases.csv``. The *headline* is the run's first metric. A case is *poor*,
and marked ▾, if it is misclassified or no better than the baseline that always predicts the same.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from medvid.evaluation.analysis.withheld import read_withheld_reasons
from medvid.formatting import counted, number
from medvid.reports.names import name_number
from medvid.reports.ranking import score_for_ranking
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import Row, RunData
from medvid.reports.rundata.columns import list_columns_without_class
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
        is_scored = bool(row.get("scored_frames", 1))
        return value if is_scored and not math.isnan(value) else math.inf

    return sorted(run.rows, key=rank)


def _list_columns(run: RunData, rows: Sequence[Row]) -> Iterator[_Column]:
    """Yield the columns that apply to this run, from left to right, with a cell for each of these rows."""
    yield from _list_id_columns(run, rows)
    yield from _list_frame_count_columns(run, rows)
    for output in run.non_mask_outputs:
        yield from _list_prediction_columns(run, rows, output)
    for metric in _list_metrics(run):
        yield _make_metric_column(run, rows, metric)
    if any(map(read_withheld_reasons, run.rows)):
        yield _Column("withheld", [_join_withheld_reasons(row) for row in rows], style="text")


def _list_id_columns(run: RunData, rows: Sequence[Row]) -> Iterator[_Column]:
    """Yield the case ids, and the groups (patients) unless they would only repeat these."""
    yield _Column("case", [row.get("case_id", "") + (" ▾" if _is_poor(run, row) else "") for row in rows])
    has_groups = any(row.get("group_id") not in ("", row.get("case_id")) for row in run.rows)
    if has_groups:
        yield _Column("group", [row.get("group_id", "") for row in rows], style="text")


def _list_frame_count_columns(run: RunData, rows: Sequence[Row]) -> Iterator[_Column]:
    """Yield the number of frames, if the model predicts something for each frame."""
    if run.has_masks:
        yield _Column("frames scored", [f"{row.get('scored_frames', '')} of {row.get('frames', '')}" for row in rows])
    elif any(task_of(output).belongs_to == "frame" for output in run.outputs):
        yield _Column("frames", [str(row.get("frames", "")) for row in rows])


def _list_prediction_columns(run: RunData, rows: Sequence[Row], output: OutputSpec) -> Iterator[_Column]:
    """Yield the columns that the task of an output defines, such as its true and its predicted class."""
    task = task_of(output)
    cells_by_row = [task.cells(output, row) for row in rows]
    shows_class_names = bool(task.classes(output)) and task.belongs_to == "clip"
    title_suffix = f" {output.name}" if len(run.non_mask_outputs) > 1 else ""
    for index, title in enumerate(task.heads(output, title_suffix)):
        cells = [row_cells[index] for row_cells in cells_by_row]
        yield _Column(title, cells, style="text" if shows_class_names else "")


def _make_metric_column(run: RunData, rows: Sequence[Row], metric: str) -> _Column:
    """Return the values of a metric. Those of the headline are drawn as bars if they are scores from 0 to 1."""
    is_fraction = run.higher_is_better(metric) and all(0 <= value <= 1 for value in run.values(metric))
    cells = [number(row.get(metric, math.nan)) for row in rows]
    return _Column(name_number(run, metric), cells, style="bar" if metric == run.headline and is_fraction else "")


def _join_withheld_reasons(row: Row) -> str:
    """Return why values of a case are not reported, with each reason once."""
    return "; ".join(dict.fromkeys(read_withheld_reasons(row).values()))


def _list_metrics(run: RunData) -> list[str]:
    """Return the metrics that get a column: the headline, its value for each class, and then the others."""
    candidates = [run.headline, *_list_headline_classes(run), *_list_other_metrics(run)]
    return [metric for metric in candidates if _is_informative(run, metric)]


def _list_headline_classes(run: RunData) -> list[str]:
    """Return the headline metric of each class, such as ``dice/lv``; none if the only one would repeat the headline."""
    metrics = [metric for metric in run.results.list_class_values(run.headline).values() if run.values(metric)]
    repeats_headline = len(metrics) == 1 and run.values(metrics[0]) == run.values(run.headline)
    return [] if repeats_headline else metrics


def _list_other_metrics(run: RunData) -> list[str]:
    """Return the metrics other than the headline, without those of single classes."""
    metrics = [metric for metric in list_columns_without_class(run) if metric != run.headline]
    has_only_masks = run.has_masks and not run.non_mask_outputs
    if not has_only_masks:
        return metrics
    # The many metrics of masks would make the table unreadable. Keep only measurements, as ``ejection-fraction/true``.
    return [metric for metric in metrics if metric.partition("/")[2] in ("true", "predicted")]


def _is_informative(run: RunData, metric: str) -> bool:
    """Return whether a metric has per-case values that the other columns do not already show."""
    values = run.values(metric)
    if not values or run.results.is_redundant(metric):
        return False
    is_right_or_wrong = set(values) <= {0.0, 1.0}  # the true and the predicted class show that, except for masks
    return run.has_masks or not is_right_or_wrong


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
