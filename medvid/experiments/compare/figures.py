"""The figures of a comparison, as PDF and PNG: each patient's difference, and the models' predictions side by side."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import Difference
from medvid.experiments.compare.compare import Comparison, Entry
from medvid.experiments.compare.elsewhere import OtherData
from medvid.experiments.compare.examples import draw_examples
from medvid.formatting import in_brackets, metric_name
from medvid.reports.render.draw import data_uri
from medvid.reports.render.plots import ACCENT, INK, Axes, collect_plots, open_paper_figure, wrap
from medvid.reports.result_tables import describe_cases
from medvid.statistics.intervals import defined_values
from medvid.system.file_names import safe_names
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.metrics import mean
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks

_NARROWED = 0.82
"""Three plots in a line get this share of their size in a report, so that their text stays legible on a page."""


@dataclass(frozen=True)
class PaperFigure:
    """A figure in the folder of a comparison.

    Attributes:
        heading: of its section in the page.
        pdf: its file. The PNG lies beside it.
        problem: why it is missing; empty if it was written.
    """

    heading: str
    pdf: Path
    problem: str = ""

    @property
    def picture(self) -> str:
        """The PNG as a ``data:`` URL."""
        return data_uri(self.pdf.with_suffix(".png").read_bytes(), "image/png")


def write_figures(
    found: Comparison, out: Path, device: torch.device, say: Callable[[str], None], other: OtherData | None = None
) -> list[PaperFigure]:
    """Write the figures to a folder, replacing older ones. ``other`` are the data, if they are not the runs' own."""

    def write(name: str, heading: str, draw: Callable[[Path], None]) -> PaperFigure:
        pdf = out / f"comparison-{name}.pdf"
        for older in (pdf, pdf.with_suffix(".png")):
            older.unlink(missing_ok=True)
        try:
            draw(pdf)
        except Exception as error:  # a plugin's task may draw it, and no figure may cost the tables
            say(f"note     {pdf.name} is left out. {error}")
            return PaperFigure(heading, pdf, str(error))
        return PaperFigure(heading, pdf)

    out.mkdir(parents=True, exist_ok=True)
    figures = [write("differences", "Each patient's difference", partial(_draw_differences, found))]
    if masks_of(found.outputs):
        figures.append(write("cases", "Cases side by side", partial(draw_examples, found, device, other)))
    outputs = without_masks(found.outputs)
    for name, output in zip(safe_names([output.name for output in outputs]), outputs, strict=True):
        draw = partial(_draw_predictions, found, output)
        figures.append(write(f"predictions-{name}", f"Predictions of {output.name}", draw))
    return figures


def _find_fitted_output(found: Comparison) -> OutputSpec | None:
    """Return the first output that is no mask, if its `Task.fit` can be compared between models.

    Scores that raise alarms cannot: each model has its own scale for them.
    """
    return next((output for output in without_masks(found.outputs)[:1] if not task_of(output).alarms), None)


def _choose_dots(found: Comparison) -> str:
    """Return the value that is drawn for each patient: the headline, if single cases have it.

    Otherwise it is `Task.fit`, whose name is empty. Without a fit, it is the first value that single cases have.
    """
    run = found.first_run
    candidates = [found.headline] if _find_fitted_output(found) else found.main
    return next((name for name in candidates if any(math.isfinite(run.number(case, name)) for case in run.rows)), "")


def subtract_by_patient(found: Comparison, entry: Entry, name: str) -> list[float]:
    """Return each patient's mean difference from the reference, over cases and seeds, in a value of `_choose_dots`."""
    output = _find_fitted_output(found)

    def score(run: FinishedRun, case_id: str) -> float:
        if name or output is None:
            return run.number(case_id, name)
        return task_of(output).fit(output, run.scored[case_id])

    by_patient: dict[str, list[float]] = {}
    for case_id, cells in found.first_run.rows.items():
        ours = mean([score(run, case_id) for run in entry.runs])
        theirs = mean([score(run, case_id) for run in found.rows[0].runs])
        by_patient.setdefault(cells["group_id"], []).append(ours - theirs)
    return list(map(mean, defined_values(by_patient)))


def _draw_differences(found: Comparison, pdf: Path) -> None:
    """Draw a dot for each patient, and the table's difference. A headline that no patient has gets its own axes."""
    rows = found.rows[1:]
    if not rows:
        raise DataError("There is only one row.")
    name = _choose_dots(found)
    differences = [subtract_by_patient(found, entry, name) for entry in rows]
    names = list(dict.fromkeys([name, found.headline] if any(differences) else [found.headline]))
    note = "Each dot is a patient, averaged over cases and seeds. " if any(differences) else ""
    note += "Diamonds and lines are the table's difference over all cases, and its 95 % interval."
    if name != found.headline:
        note += f" {metric_name(found.headline)} has no value for one patient."
    sign = 1 if found.is_higher_better(name) else -1
    labels = [
        wrap(entry.label, 2.2) + _count_gains(sign * np.array(values))
        for entry, values in zip(rows, differences, strict=True)
    ]
    row_height = max(0.6, *(0.2 * len(label.splitlines()) for label in labels))
    title = f"Paired difference from {found.reference} on {found.first_run.data_name}, {describe_cases(found)}"
    with open_paper_figure(pdf, title, note, 9.2, 0.5 + 0.3 * len(names) + row_height * len(rows)) as figure:
        all_axes = figure.subplots(1, len(names), sharey=True, squeeze=False)[0]
        jitter = np.random.default_rng(0)
        for place, values in enumerate(differences):
            heights = place + jitter.uniform(-0.02, 0.34, len(values))
            size = 6 if len(values) < 100 else 3
            all_axes[0].plot(values, heights, "o", ms=size, color=ACCENT, alpha=0.55, mec="none")
        for axes, shown in zip(all_axes, names, strict=True):
            axes.axvline(0, color=INK, linewidth=0.8, linestyle=":")
            axes.set_yticks(range(len(rows)), labels)
            axes.set_ylim(len(rows) - 0.5, -0.5)
            axes.grid(axis="y", visible=False)
            axes.locator_params(axis="x", nbins=5)
            axes.set_xlabel(wrap(_name_axis(found, shown), 5.6 / len(names)))
            if all(shown in entry.differences for entry in rows):
                _draw_intervals(axes, [entry.differences[shown] for entry in rows])


def _count_gains(gains: Floats) -> str:
    return f"\n({(gains > 0).sum()} better, {(gains < 0).sum()} worse)" if len(gains) else ""


def _name_axis(found: Comparison, name: str) -> str:
    if not name:
        output = without_masks(found.outputs)[0]
        return f"gain, judged by {task_of(output).fit_meaning} (right is better)"
    return f"difference in {metric_name(name)} ({'right' if found.is_higher_better(name) else 'left'} is better)"


def _draw_intervals(axes: Axes, gaps: Sequence[Difference]) -> None:
    """Draw the difference of each row with its interval, and write their numbers beside the axes."""
    for place, gap in enumerate(gaps):
        axes.plot([gap.low, gap.high], [place - 0.2] * 2, color=INK)
        axes.plot(gap.difference, place - 0.2, "D", color=INK)
    texts = [in_brackets(gap.difference, gap.low, gap.high).replace(" (", "\n(") for gap in gaps]
    axes.secondary_yaxis("right").set_yticks(range(len(gaps)), texts)


def _draw_predictions(found: Comparison, output: OutputSpec, pdf: Path) -> None:
    """Draw a column for each row, with the plots of a run's report, such as the confusion matrix and the ROC curves."""
    by_row = []
    for entry in found.rows:
        with collect_plots() as plots:
            task_of(output).pictures(output, list(entry.runs[0].scored.values()))
        by_row.append(plots)
    kinds = max(by_row, key=len)
    if not kinds:
        raise DataError("This task has no plots for these cases. See the report of each run.")
    columns = 2 if len(by_row) == 4 else min(len(by_row), 3)
    scale = _NARROWED if columns == 3 else 1
    width = scale * max(plot.width for plot in kinds)
    labels = [wrap(entry.label, 0.65 * width, 13) for entry in found.rows]
    heights = [scale * plot.height for plot in kinds]
    label_lines = max(len(label.splitlines()) for label in labels)
    labels = ["\n" * (label_lines - len(label.splitlines())) + label for label in labels]  # so the plots are level
    heights[0] += 0.2 * label_lines
    heights *= math.ceil(len(by_row) / columns)
    title = f"Predictions of {output.name} on {found.first_run.data_name}, {describe_cases(found)}"
    note = "Each model is shown with its first seed." if any(len(entry.runs) > 1 for entry in found.rows) else ""
    with open_paper_figure(pdf, title, note, columns * width, sum(heights)) as figure:
        cells = figure.subfigures(len(heights), columns, squeeze=False, height_ratios=heights)
        for place, plots in enumerate(by_row):
            for kind, plot in enumerate(plots):
                axes = cells[place // columns * len(kinds) + kind, place % columns].add_subplot()
                plot.draw(axes)
                if kind == 0:
                    axes.set_title(f"{labels[place]}\n{axes.get_title('left')}")
