"""The figures of a comparison, as PDF and PNG: each patient's difference, and the models' predictions side by side.

A *row* is one model of the comparison, and the first is the *reference*. The differences are plotted in the first
metric (the *headline*). Some metrics, such as AUROC, have no value for a single patient. The figure then uses the
task's *fit score* (`Task.fit`), which rates the prediction for one case. Sizes are in inches.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import Difference
from medvid.experiments.compare.compare import ComparisonResults, ComparisonRow
from medvid.experiments.compare.examples import draw_examples
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.formatting import format_with_interval, metric_name
from medvid.reports.render.draw import data_uri
from medvid.reports.render.plots import ACCENT, INK, Axes, collect_plots, open_paper_figure, wrap
from medvid.reports.result_tables import describe_cases
from medvid.statistics.intervals import drop_nan_values
from medvid.system.file_names import make_safe_names
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.metrics import mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

_THREE_COLUMN_SCALE = 0.82
"""Three plots side by side are scaled by this factor, so that their text stays legible at the width of a page."""
_FIGURE_WIDTH = 9.2
"""In inches."""
_ROW_LABEL_WIDTH = 2.2
_MIN_ROW_HEIGHT = 0.6
_LINE_HEIGHT = 0.2
"""The height of one line of a label."""

_FIT_SCORE = ""
"""Stands in place of a metric's name for the task's fit score."""


@dataclass(frozen=True)
class PaperFigure:
    """A figure in the folder of a comparison.

    Attributes:
        heading: the heading of its section in the page.
        pdf: the path of the PDF. A PNG of the same name is in the same folder.
        problem: the reason why it could not be drawn; empty if it was written.
    """

    heading: str
    pdf: Path
    problem: str = ""

    @property
    def picture(self) -> str:
        """The PNG as a ``data:`` URL."""
        return data_uri(self.pdf.with_suffix(".png").read_bytes(), "image/png")


def write_figures(
    comparison: ComparisonResults,
    out: Path,
    device: torch.device,
    log: Callable[[str], None],
    external_data: ExternalTestData | None = None,
) -> list[PaperFigure]:
    """Write the figures to a folder, replacing older ones. Pass ``external_data`` if the runs were scored on them."""

    def write(name: str, heading: str, draw: Callable[[Path], None]) -> PaperFigure:
        pdf = out / f"comparison-{name}.pdf"
        for old_file in (pdf, pdf.with_suffix(".png")):
            old_file.unlink(missing_ok=True)
        try:
            draw(pdf)
        except Exception as error:  # plugin code may draw it, and a failed figure must not prevent the tables
            log(f"note     The figure {pdf.name} could not be drawn. {error}")
            return PaperFigure(heading, pdf, str(error))
        return PaperFigure(heading, pdf)

    out.mkdir(parents=True, exist_ok=True)
    figures = [write("differences", "Each patient's difference", partial(_draw_differences, comparison))]
    if find_mask_output(comparison.outputs):
        figures.append(write("cases", "Cases side by side", partial(draw_examples, comparison, device, external_data)))
    outputs = list_non_mask_outputs(comparison.outputs)
    for name, output in zip(make_safe_names([output.name for output in outputs]), outputs, strict=True):
        draw = partial(_draw_predictions, comparison, output)
        figures.append(write(f"predictions-{name}", f"Predictions of {output.name}", draw))
    return figures


def _find_output_with_fit_score(comparison: ComparisonResults) -> OutputSpec | None:
    """Return the first output other than a mask, if its per-case score (`Task.fit`) is comparable between models.

    Alarm scores are not comparable, because each model has its own scale for them.
    """
    outputs = list_non_mask_outputs(comparison.outputs)
    return outputs[0] if outputs and not task_of(outputs[0]).alarms else None


def _choose_patient_metric(comparison: ComparisonResults) -> str:
    """Return the name of the metric that is plotted for each patient: the headline, if it is defined per case.

    Otherwise return `_FIT_SCORE`. If there is no comparable fit score either, return the first metric that is defined
    per case.
    """
    run = comparison.first_run
    candidates = [comparison.headline] if _find_output_with_fit_score(comparison) else comparison.top_level_names
    for metric in candidates:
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


def _draw_differences(comparison: ComparisonResults, pdf: Path) -> None:
    """Draw a strip plot of the paired differences per patient, with the overall difference and its interval.

    If the headline metric is not defined per patient, its overall difference is drawn in separate axes.
    """
    rows = comparison.rows[1:]
    if not rows:
        raise DataError("There is only one row.")
    patient_metric = _choose_patient_metric(comparison)
    differences_by_row = [subtract_by_patient(comparison, row, patient_metric) for row in rows]
    has_patient_values = any(differences_by_row)
    plotted_metrics = [comparison.headline]  # each gets axes of its own
    if has_patient_values and patient_metric != comparison.headline:
        plotted_metrics.insert(0, patient_metric)

    note = "Each dot is a patient, averaged over cases and seeds. " if has_patient_values else ""
    note += "Diamonds and lines are the table's difference over all cases, and its 95 % interval."
    if patient_metric != comparison.headline:
        note += f" {metric_name(comparison.headline)} has no value for one patient."
    sign = 1 if comparison.is_higher_better(patient_metric) else -1
    labels = [
        wrap(row.label, _ROW_LABEL_WIDTH) + _format_gain_counts(sign * np.array(differences))
        for row, differences in zip(rows, differences_by_row, strict=True)
    ]
    row_height = max(_MIN_ROW_HEIGHT, _LINE_HEIGHT * _count_most_lines(labels))
    data_name = comparison.first_run.data_name
    title = f"Paired difference from {comparison.reference} on {data_name}, {describe_cases(comparison)}"
    x_axis_height = 0.5 + 0.3 * len(plotted_metrics)  # the label of narrower axes wraps into more lines
    height = x_axis_height + row_height * len(rows)

    with open_paper_figure(pdf, title, note, _FIGURE_WIDTH, height) as figure:
        all_axes = figure.subplots(1, len(plotted_metrics), sharey=True, squeeze=False)[0]
        _draw_patient_dots(all_axes[0], differences_by_row)
        for axes, metric in zip(all_axes, plotted_metrics, strict=True):
            axes.axvline(0, color=INK, linewidth=0.8, linestyle=":")
            axes.set_yticks(range(len(rows)), labels)
            axes.set_ylim(len(rows) - 0.5, -0.5)
            axes.grid(axis="y", visible=False)
            axes.locator_params(axis="x", nbins=5)
            axes.set_xlabel(wrap(_name_axis(comparison, metric), 5.6 / len(plotted_metrics)))
            if all(metric in row.differences for row in rows):
                _draw_intervals(axes, [row.differences[metric] for row in rows])


def _count_most_lines(labels: Sequence[str]) -> int:
    return max(len(label.splitlines()) for label in labels)


def _draw_patient_dots(axes: Axes, differences_by_row: Sequence[Sequence[float]]) -> None:
    """Draw a dot per patient, with a random vertical offset that keeps the dots apart and below the row's interval."""
    jitter = np.random.default_rng(0)
    for row_index, differences in enumerate(differences_by_row):
        heights = row_index + jitter.uniform(-0.02, 0.34, len(differences))
        dot_size = 6 if len(differences) < 100 else 3
        axes.plot(differences, heights, "o", ms=dot_size, color=ACCENT, alpha=0.55, mec="none")


def _format_gain_counts(gains: Floats) -> str:
    return f"\n({(gains > 0).sum()} better, {(gains < 0).sum()} worse)" if len(gains) else ""


def _name_axis(comparison: ComparisonResults, metric: str) -> str:
    if metric == _FIT_SCORE:
        output = list_non_mask_outputs(comparison.outputs)[0]
        return f"gain, judged by {task_of(output).fit_meaning} (right is better)"
    return (
        f"difference in {metric_name(metric)} ({'right' if comparison.is_higher_better(metric) else 'left'} is better)"
    )


def _draw_intervals(axes: Axes, differences: Sequence[Difference]) -> None:
    """Draw the difference of each row with its interval, and write their numbers beside the axes."""
    for row_index, difference in enumerate(differences):
        axes.plot([difference.low, difference.high], [row_index - 0.2] * 2, color=INK)
        axes.plot(difference.difference, row_index - 0.2, "D", color=INK)
    texts = [
        format_with_interval(difference.difference, difference.low, difference.high).replace(" (", "\n(")
        for difference in differences
    ]
    axes.secondary_yaxis("right").set_yticks(range(len(differences)), texts)


def _draw_predictions(comparison: ComparisonResults, output: OutputSpec, pdf: Path) -> None:
    """Draw a column for each row, with the plots of a run's report, such as the confusion matrix and the ROC curves.

    Up to three models stand side by side, and further ones continue in a block below. Four are arranged two by two.
    """
    plots_by_row = []
    for row in comparison.rows:
        with collect_plots() as plots:  # captures the plots that the task would put into a report
            task_of(output).pictures(output, list(row.runs[0].scored.values()))
        plots_by_row.append(plots)
    layout_plots = max(plots_by_row, key=len)
    if not layout_plots:
        raise DataError("This task has no plots for these cases. See the report of each run.")
    num_columns = 2 if len(plots_by_row) == 4 else min(len(plots_by_row), 3)
    scale = _THREE_COLUMN_SCALE if num_columns == 3 else 1
    width = scale * max(plot.width for plot in layout_plots)
    labels = [wrap(row.label, 0.65 * width, 13) for row in comparison.rows]
    heights = [scale * plot.height for plot in layout_plots]
    label_lines = _count_most_lines(labels)
    labels = ["\n" * (label_lines - len(label.splitlines())) + label for label in labels]  # so the plots are level
    heights[0] += _LINE_HEIGHT * label_lines  # the first plot has the label above it
    num_blocks = math.ceil(len(plots_by_row) / num_columns)
    heights *= num_blocks  # repeats the list
    title = f"Predictions of {output.name} on {comparison.first_run.data_name}, {describe_cases(comparison)}"
    note = "Each model is shown with its first seed." if any(len(row.runs) > 1 for row in comparison.rows) else ""
    with open_paper_figure(pdf, title, note, num_columns * width, sum(heights)) as figure:
        cells = figure.subfigures(len(heights), num_columns, squeeze=False, height_ratios=heights)
        for row_index, plots in enumerate(plots_by_row):
            block, column = divmod(row_index, num_columns)
            for plot_index, plot in enumerate(plots):
                axes = cells[block * len(layout_plots) + plot_index, column].add_subplot()
                plot.draw(axes)
                if plot_index == 0:
                    axes.set_title(f"{labels[row_index]}\n{axes.get_title('left')}")
