"""The report's section on predictions, and the files of confusion matrices. Each task draws its own figures.

Numbers measured in masks, such as the ejection fraction, are included.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import count_class_confusions
from medvid.reports.heart_tables import tabulate_heart
from medvid.reports.lesion_curves import render_lesion_curves
from medvid.reports.names import name_measured
from medvid.reports.render import figures
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import RunData
from medvid.statistics.agreement import list_pairs
from medvid.system.file_names import make_safe_names
from medvid_core.arrays import Integers
from medvid_core.io.tables import write_rows
from medvid_core.tasks import find_mask_output, task_of


@dataclass(frozen=True)
class PredictionFigures:
    """The figures of predictions, as HTML or tables. Whatever does not apply to a run is empty.

    Attributes:
        lesions: FROC curves: the fraction of lesions found against the false alarms.
        heart: the outlines and volumes at end diastole and end systole.
        measured: the agreement plots of the first quantity that is measured in masks.
        by_output: the figures that each output's task renders.
        further: the agreement plots of the other quantities, and the confusion matrix of pixels.
    """

    lesions: Sequence[Markup]
    heart: Sequence[TextTable]
    measured: Sequence[Markup]
    by_output: Mapping[str, Markup]
    further: Sequence[Markup]


def render_predictions(run: RunData) -> PredictionFigures:
    """Draw the figures of all predictions."""
    measured = _list_measured_quantities(run)
    predicted_outputs = run.non_mask_outputs if run.predictions else ()
    return PredictionFigures(
        lesions=render_lesion_curves(run),
        heart=tabulate_heart(run),
        measured=_plot_agreement(run, measured[:1]),
        by_output={
            output.name: Markup(task_of(output).pictures(output, run.predictions)) for output in predicted_outputs
        },
        further=[*_plot_agreement(run, measured[1:]), *_plot_pixel_confusion(run)],
    )


def _plot_pixel_confusion(run: RunData) -> list[Markup]:
    """Return the confusion matrix of the pixels of masks."""
    masks = find_mask_output(run.outputs)
    if masks is None or run.pixel_confusion is None:
        return []
    alt = f"Confusion matrix of the pixels of {masks.name}"
    plot = figures.confusion_plot(run.pixel_confusion, masks.mask_classes, f"Confusion of {masks.name}", alt)
    caption = "Rows are true, columns predicted: annotated pixels of all cases, and their fraction of the true class."
    return [figures.render_figures([caption], plot)]


def _list_measured_quantities(run: RunData) -> list[str]:
    """Return the quantities that a metric measures in both the annotated and the predicted masks."""
    names = (column.removesuffix("/true") for column in run.columns if column.endswith("/true"))
    return [name for name in names if f"{name}/predicted" in run.columns]


def _plot_agreement(run: RunData, names: Sequence[str]) -> list[Markup]:
    """Return a scatter plot and a Bland-Altman plot for each of these quantities."""
    plots = []
    for name in names:
        pairs = list_pairs(name, run.scored_rows)
        finite_pairs = pairs[np.isfinite(pairs).all(1)]
        if len(finite_pairs):
            plots.append(figures.render_agreement(name_measured(run, name, " from masks"), *finite_pairs.T))
    return plots


def write_confusions(run: RunData) -> None:
    """Write the confusion matrix of each output; if there are several, the files have the names of their outputs."""
    matrices = {
        output: count_class_confusions(output, run.predictions)
        for output in run.non_mask_outputs
        if task_of(output).exclusive and run.predictions
    }
    if (masks := find_mask_output(run.outputs)) and run.pixel_confusion is not None:
        matrices = {replace(masks, classes=masks.mask_classes): run.pixel_confusion, **matrices}
    names = make_safe_names([output.name for output in matrices])
    for name, (output, counts) in zip(names, matrices.items(), strict=True):
        write_confusion(run.directory, f"-{name}" if len(matrices) > 1 else "", counts, output.classes)


def write_confusion(folder: Path, suffix: str, counts: Integers, classes: Sequence[str]) -> None:
    """Write a confusion matrix [K,K], one row per true class, as CSV files of counts and of row-normalised values."""
    for stem, cells in (("confusion", counts), ("confusion_normalised", figures.normalise_rows(counts))):
        lines = zip(classes, cells.tolist(), strict=True)
        rows = [{r"true \ predicted": name, **dict(zip(classes, line, strict=True))} for name, line in lines]
        write_rows(folder / f"{stem}{suffix}.csv", rows)
