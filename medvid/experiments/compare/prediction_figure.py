"""The figure that puts the plots from each model's report side by side, such as confusion matrices and ROC curves.

Each model gets a column. Up to three stand side by side, and further ones continue in a *block* below. Four models are
arranged two by two::

    block 0    A: confusion matrix    B: confusion matrix
               A: ROC curves          B: ROC curves
    block 1    C: confusion matrix    D: confusion matrix
               C: ROC curves          D: ROC curves

A *row* of the comparison is a model, not a row of this grid. Sizes are in inches.
"""

import math
from collections.abc import Sequence
from pathlib import Path

from medvid.experiments.compare.results import ComparisonResults, ComparisonRow
from medvid.reports.render.plots import Plot, collect_plots, open_paper_figure, wrap
from medvid.reports.result_tables import describe_cases
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_THREE_COLUMN_SCALE = 0.82
"""Three plots side by side are scaled by this factor, so that their text stays legible at the width of a page."""
_LINE_HEIGHT = 0.2
"""The height of one line of a label."""


def draw_predictions(comparison: ComparisonResults, output: OutputSpec, pdf: Path) -> None:
    """Draw the plots of one output for each model, from its first seed, to a PDF."""
    plots_by_model = [_collect_report_plots(row, output) for row in comparison.rows]
    longest_column = max(plots_by_model, key=len)  # it determines the sizes
    if not longest_column:
        raise DataError("This task has no plots for these cases. See the report of each run.")

    num_models = len(plots_by_model)
    num_columns = 2 if num_models == 4 else min(num_models, 3)
    num_blocks = math.ceil(num_models / num_columns)
    scale = _THREE_COLUMN_SCALE if num_columns == 3 else 1
    column_width = scale * max(plot.width for plot in longest_column)
    labels, label_height = _wrap_labels(comparison.rows, column_width)
    heights_in_block = [scale * plot.height for plot in longest_column]
    heights_in_block[0] += label_height  # the first plot has the model's label above it
    heights = heights_in_block * num_blocks

    title = f"Predictions of {output.name} on {comparison.first_run.data_name}, {describe_cases(comparison)}"
    note = "Each model is shown with its first seed." if any(len(row.runs) > 1 for row in comparison.rows) else ""
    with open_paper_figure(pdf, title, note, num_columns * column_width, sum(heights)) as figure:
        cells = figure.subfigures(len(heights), num_columns, squeeze=False, height_ratios=heights)
        for model_index, plots in enumerate(plots_by_model):
            block, column = divmod(model_index, num_columns)
            top_of_block = block * len(heights_in_block)
            for plot_index, plot in enumerate(plots):
                axes = cells[top_of_block + plot_index, column].add_subplot()
                plot.draw(axes)
                if plot_index == 0:
                    axes.set_title(f"{labels[model_index]}\n{axes.get_title('left')}")


def _collect_report_plots(row: ComparisonRow, output: OutputSpec) -> list[Plot]:
    """Return the plots that the output's task would put into the report of the row's first run, not yet drawn."""
    with collect_plots() as plots:
        task_of(output).pictures(output, list(row.runs[0].scored.values()))
    return plots


def _wrap_labels(rows: Sequence[ComparisonRow], column_width: float) -> tuple[list[str], float]:
    """Return the models' labels and their height. Short labels begin with empty lines, so that the plots are level."""
    labels = [wrap(row.label, 0.65 * column_width, points=13) for row in rows]
    num_lines = max(len(label.splitlines()) for label in labels)
    padded_labels = ["\n" * (num_lines - len(label.splitlines())) + label for label in labels]
    return padded_labels, _LINE_HEIGHT * num_lines
