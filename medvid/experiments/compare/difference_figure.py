"""The figure of each patient's difference from the reference, which is the first row (model) of a comparison.

Every other row gets a strip with one dot per patient, and above it the overall difference with its interval::

    model B                     ---◆---
    (18 better, 7 worse)    ·  · ·:··· ·· ·
                                  0            difference in Dice (right is better)

The differences are in the first metric (the *headline*). Some metrics, such as AUROC, have no value for one patient.
The dots then show the task's *fit score* (`Task.fit`), which rates the prediction for one case, and the headline's
interval gets a second panel. ``run.number(case_id, metric)`` is a metric's value in one case. Sizes are in inches.
"""

import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import Difference
from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.formatting import format_with_interval, metric_name
from medvid.reports.render.plots import ACCENT, INK, Axes, open_paper_figure, wrap
from medvid.reports.result_tables import describe_cases
from medvid.statistics.intervals import drop_nan_values
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.metrics import mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_non_mask_outputs, task_of

_FIGURE_WIDTH = 9.2
_ROW_LABEL_WIDTH = 2.2
_AXIS_LABELS_WIDTH = 5.6
"""The width that the labels of the panels' x-axes share."""
_MIN_ROW_HEIGHT = 0.6
_LINE_HEIGHT = 0.2
"""The height of one line of a label."""

# Vertical offsets from the centre of a row, in rows. The y-axis points down.
_INTERVAL_OFFSET = -0.2
_DOT_OFFSET_RANGE = (-0.02, 0.34)

_FIT_SCORE = ""
"""Stands in place of a metric's name for the task's fit score."""


def draw_differences(comparison: ComparisonResults, pdf: Path) -> None:
    """Draw each patient's difference from the reference, and the overall difference with its interval, to a PDF."""
    rows = comparison.rows[1:]
    if not rows:
        raise DataError("There is only one row.")
    patient_metric = _choose_patient_metric(comparison)
    differences_by_row = [subtract_by_patient(comparison, row, patient_metric) for row in rows]
    has_dots = any(differences_by_row)
    panel_metrics = [comparison.headline]
    if has_dots and patient_metric != comparison.headline:
        panel_metrics.insert(0, patient_metric)

    sign = 1 if comparison.is_higher_better(patient_metric) else -1
    labels = [
        wrap(row.label, _ROW_LABEL_WIDTH) + _format_gain_counts(sign * np.array(differences))
        for row, differences in zip(rows, differences_by_row, strict=True)
    ]
    data_name = comparison.first_run.data_name
    title = f"Paired difference from {comparison.reference} on {data_name}, {describe_cases(comparison)}"
    note = _compose_note(comparison.headline, patient_metric, has_dots)
    height = _compute_height(labels, num_panels=len(panel_metrics))

    with open_paper_figure(pdf, title, note, _FIGURE_WIDTH, height) as figure:
        panels = figure.subplots(1, len(panel_metrics), sharey=True, squeeze=False)[0]
        _draw_patient_dots(panels[0], differences_by_row)
        for axes, metric in zip(panels, panel_metrics, strict=True):
            x_label = wrap(_name_axis(comparison, metric), _AXIS_LABELS_WIDTH / len(panel_metrics))
            _set_up_axes(axes, labels, x_label)
            if all(metric in row.differences for row in rows):
                _draw_intervals(axes, [row.differences[metric] for row in rows])


def _compose_note(headline: str, patient_metric: str, has_dots: bool) -> str:
    note = "Each dot is a patient, averaged over cases and seeds. " if has_dots else ""
    note += "Diamonds and lines are the table's difference over all cases, and its 95 % interval."
    if patient_metric != headline:
        note += f" {metric_name(headline)} has no value for one patient."
    return note


def _compute_height(row_labels: Sequence[str], num_panels: int) -> float:
    most_lines = max(len(label.splitlines()) for label in row_labels)
    row_height = max(_MIN_ROW_HEIGHT, _LINE_HEIGHT * most_lines)
    x_axis_height = 0.5 + 0.3 * num_panels  # the label of a narrower panel wraps into more lines
    return x_axis_height + row_height * len(row_labels)


def _set_up_axes(axes: Axes, row_labels: Sequence[str], x_label: str) -> None:
    """Label the rows from top to bottom, and mark a difference of 0."""
    axes.axvline(0, color=INK, linewidth=0.8, linestyle=":")
    axes.set_yticks(range(len(row_labels)), row_labels)
    axes.set_ylim(len(row_labels) - 0.5, -0.5)
    axes.grid(axis="y", visible=False)
    axes.locator_params(axis="x", nbins=5)
    axes.set_xlabel(x_label)


def _find_output_with_fit_score(comparison: ComparisonResults) -> OutputSpec | None:
    """Return the first output other than a mask, if its per-case score (`Task.fit`) is comparable between models.

    Alarm scores are not comparable, because each model has its own scale for them.
    """
    outputs = list_non_mask_outputs(comparison.outputs)
    return outputs[0] if outputs and not task_of(outputs[0]).alarms else None


def _choose_patient_metric(comparison: ComparisonResults) -> str:
    """Return the metric of the dots, which is the first of these that has values for single cases.

    1. The headline.
    2. The fit score, if it is comparable between models.
    3. Any other metric.

    If there is none, `_FIT_SCORE` is returned all the same, and no patient has a value.
    """
    run = comparison.first_run
    has_fit_score = _find_output_with_fit_score(comparison) is not None
    metrics_to_try = [comparison.headline] if has_fit_score else comparison.top_level_names
    for metric in metrics_to_try:
        if any(math.isfinite(run.number(case_id, metric)) for case_id in run.rows):
            return metric
    return _FIT_SCORE


def subtract_by_patient(comparison: ComparisonResults, row: ComparisonRow, metric: str) -> list[float]:
    """Return each patient's difference from the reference in the metric ``metric``, averaged over cases and seeds.

    ``metric`` may be `_FIT_SCORE`.
    """
    output = _find_output_with_fit_score(comparison)

    def score(run: FinishedRun, case_id: str) -> float:
        if metric == _FIT_SCORE and output is not None:
            return task_of(output).fit(output, run.scored[case_id])
        return run.number(case_id, metric)

    by_patient: dict[str, list[float]] = {}
    for case_id, cells in comparison.first_run.rows.items():
        row_score = mean([score(run, case_id) for run in row.runs])
        reference_score = mean([score(run, case_id) for run in comparison.rows[0].runs])
        by_patient.setdefault(cells["group_id"], []).append(row_score - reference_score)
    return list(map(mean, drop_nan_values(by_patient)))


def _draw_patient_dots(axes: Axes, differences_by_row: Sequence[Sequence[float]]) -> None:
    """Draw a dot per patient, with a random vertical offset that keeps the dots apart and below the row's interval."""
    jitter = np.random.default_rng(0)
    for row_index, differences in enumerate(differences_by_row):
        heights = row_index + jitter.uniform(*_DOT_OFFSET_RANGE, len(differences))
        dot_size = 6 if len(differences) < 100 else 3
        axes.plot(differences, heights, "o", ms=dot_size, color=ACCENT, alpha=0.55, mec="none")


def _format_gain_counts(gains: Floats) -> str:
    return f"\n({(gains > 0).sum()} better, {(gains < 0).sum()} worse)" if len(gains) else ""


def _name_axis(comparison: ComparisonResults, metric: str) -> str:
    if metric == _FIT_SCORE:
        output = list_non_mask_outputs(comparison.outputs)[0]
        return f"gain, judged by {task_of(output).fit_meaning} (right is better)"
    better_side = "right" if comparison.is_higher_better(metric) else "left"
    return f"difference in {metric_name(metric)} ({better_side} is better)"


def _draw_intervals(axes: Axes, differences: Sequence[Difference]) -> None:
    """Draw the difference of each row with its interval, and write their numbers beside the axes."""
    for row_index, difference in enumerate(differences):
        y = row_index + _INTERVAL_OFFSET
        axes.plot([difference.low, difference.high], [y, y], color=INK)
        axes.plot(difference.difference, y, "D", color=INK)
    texts = [
        format_with_interval(difference.difference, difference.low, difference.high).replace(" (", "\n(")
        for difference in differences
    ]
    axes.secondary_yaxis("right").set_yticks(range(len(differences)), texts)
