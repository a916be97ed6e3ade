"""The report's section on predictions, and the files of confusion matrices. Each task draws its own figures.

Numbers measured in masks, such as the ejection fraction, are included.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import count_class_confusions
from medvid.formatting import as_float, counted, number
from medvid.measuring.reasons import BY_CAMUS
from medvid.measuring.vocabulary import find_term
from medvid.prediction.lesions.following import THRESHOLDS
from medvid.reports.names import name_measured
from medvid.reports.render import figures
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import Row, RunData
from medvid.statistics.agreement import compute_agreement, list_pairs
from medvid.system.file_names import make_safe_names
from medvid_core.arrays import Floats, Integers
from medvid_core.io.tables import write_rows
from medvid_core.metrics import Metric
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output, task_of

_OUTLINE_METRICS = {"dice": "Dice", "assd": "Mean distance", "hausdorff": "Hausdorff distance"}

_LESIONS_FOUND = "lesions-found"
_FALSE_ALARMS = "false-alarms-a-minute"
_EMPTY_FRAMES_MARKED = "empty-frames-marked"
_MAX_THRESHOLD_ROWS = 8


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
        lesions=_render_lesion_curves(run),
        heart=_tabulate_heart(run),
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


def _tabulate_heart(run: RunData) -> list[TextTable]:
    """Return the tables of outlines and of volumes; none unless the ventricle was scored at both ED and ES."""
    if math.isnan(run.result("dice-ed/epicardium")):
        return []
    return [_tabulate_outlines(run), _tabulate_volumes(run)]


def _tabulate_outlines(run: RunData) -> TextTable:
    """Return the overlap and the contour distances of each cardiac structure."""
    names = {entry.name: name for name in run.mask_classes if (entry := find_term(name, "structure"))}
    structures = {"cavity": names["lv"], "epicardium": "epicardium", "atrium": names.get("la")}
    outlines = [
        [title, *(_format_ed_and_es(run, metric, structure) for metric in _OUTLINE_METRICS)]
        for title, structure in structures.items()
        if structure
    ]
    unit = "mm" if "hausdorff-ed/mm" in run.columns else "pixels"
    head = [
        "end diastole; end systole",
        *(f"{name}, {unit}" if name != "Dice" else name for name in _OUTLINE_METRICS.values()),
    ]
    return TextTable("Outlines", head, outlines)


def _tabulate_volumes(run: RunData) -> TextTable:
    """Return the agreement of the volumes and the ejection fraction with their reference values."""
    # Row title → (column, reference), see `_format_agreement`. The volumes are biplane if both views were measured.
    planes = "/biplane" if run.values("ejection-fraction/biplane") else ""
    pairs = {
        "End-diastolic volume, ml": (f"ejection-fraction{planes}/edv", ""),
        "End-systolic volume, ml": (f"ejection-fraction{planes}/esv", ""),
        "Ejection fraction by the guideline, %": (f"ejection-fraction{planes}", ""),
        "Ejection fraction by CAMUS's formula, %": (f"{BY_CAMUS}{planes}", ""),
        "The same against the stated value, %": (f"{BY_CAMUS}{planes}", f"{BY_CAMUS}/stated"),
    }
    rows = [[title, *cells] for title, pair in pairs.items() if (cells := _format_agreement(run, *pair))]
    measures = ["biplane" if planes else "single plane", "cases", "correlation", "bias", "SD", "mean absolute error"]
    camus_note = "CAMUS gives both phases the longest axis, so its ejection fraction is about 8 points lower."
    return TextTable("Volumes", measures, rows, after=camus_note if run.values(BY_CAMUS) else "")


def _format_ed_and_es(run: RunData, metric: str, structure: str) -> str:
    """Return a metric of a structure at end diastole and at end systole, as "0.931; 0.902"."""
    digits = 3 if metric == "dice" else 1
    return "; ".join(number(run.result(f"{metric}-{phase}/{structure}"), digits) for phase in ("ed", "es"))


def _format_agreement(run: RunData, column: str, reference: str) -> list[str]:
    """Return the cells count, correlation, bias, SD and mean absolute error of a column's predicted values.

    They are compared with the column ``reference`` or, if that is empty, with the true values.
    """
    columns = (reference or f"{column}/true", f"{column}/predicted")
    pairs = np.array([[as_float(row.get(name)) for name in columns] for row in run.scored_rows])
    count = np.isfinite(pairs).all(1).sum()
    statistics = compute_agreement("error", pairs)
    if not count:
        return []
    bias = statistics["error/bias"]
    deviation = (statistics["error/upper"] - bias) / 1.96  # the limits of agreement are the bias ± 1.96 SD
    errors = (bias, deviation, statistics["error"])
    return [str(count), number(statistics["error/correlation"]), *(number(error, 1) for error in errors)]


def _render_lesion_curves(run: RunData) -> list[Markup]:
    """Return a FROC curve and a table for the videos, and others for the stills; none if no lesions were scored."""
    has_lesion_metrics = run.metrics.keys() >= {_LESIONS_FOUND, _FALSE_ALARMS, _EMPTY_FRAMES_MARKED}
    if not has_lesion_metrics or not (run.directory / StoredRun.CURVES).is_file():
        return []
    threshold = run.record.get("lesions", {}).get("threshold")
    if threshold is None:
        return []
    curves = {(line["case_id"], line["curve"]): line for line in run.stored.table(StoredRun.CURVES)}
    sections = []
    for divisor in ("minute", "video", "still"):
        rows = [row for row in run.scored_rows if _choose_divisor(row) == divisor]
        if section := _render_froc(curves, rows, divisor):
            sections.append(section)
    if not sections:
        return []
    rule = f"A lesion counts as found if its peak score reaches the threshold of {threshold:g}."
    advice = "To choose another, run medvid-run calibrate RUN --threshold SCORE, and test it on other cases."
    return [figures.render_figures([rule, advice]), *sections]


type _CurveLines = Mapping[tuple[str, str], Mapping[str, str]]
"""The lines of `StoredRun.CURVES`, by case id and curve name. Each has a count for every one of the `THRESHOLDS`."""


class _Rates(NamedTuple):
    """A rate, such as the sensitivity, at each of the `THRESHOLDS` (lowest first) and at the model's threshold."""

    by_threshold: Floats
    at_model_threshold: float


def _compute_rates(curves: _CurveLines, rows: Sequence[Row], metric: str, total: float | None = None) -> _Rates:
    """Sum the counts of these cases, and divide them by ``total`` or else by their summed totals; NaN if that is 0."""
    lines = [curves[row["case_id"], metric + Metric.CURVE] for row in rows]
    counts = [sum(float(line[str(index)]) for line in lines) for index in range(len(THRESHOLDS))]
    model_count = sum(row[f"{metric}/count"] for row in rows)
    denominator = total or sum(row[f"{metric}/total"] for row in rows) or math.nan
    return _Rates(np.divide(counts, denominator), model_count / denominator)


def _render_froc(curves: _CurveLines, rows: Sequence[Row], divisor: str) -> Markup:
    """Return the FROC curve and the table of thresholds for these cases; empty if no threshold finds a lesion."""
    sensitivity = _compute_rates(curves, rows, _LESIONS_FOUND)
    marked_fraction = _compute_rates(curves, rows, _EMPTY_FRAMES_MARKED)
    false_alarms = _compute_rates(curves, rows, _FALSE_ALARMS, total=None if divisor == "minute" else len(rows))
    finds_lesions = sensitivity.by_threshold[0] > 0
    if not finds_lesions:
        return Markup()

    title = counted(len(rows), "still" if divisor == "still" else "video")
    unit = f"false alarms a {divisor}"
    plot = figures.plot_froc(
        false_alarms.by_threshold[::-1],  # from the highest threshold to the lowest
        sensitivity.by_threshold[::-1],
        operating_point=(false_alarms.at_model_threshold, sensitivity.at_model_threshold),
        axis_labels=(unit, "fraction of lesions found"),
        title=title,
    )
    num_useful_thresholds = int(np.count_nonzero(sensitivity.by_threshold))
    columns = (sensitivity.by_threshold, false_alarms.by_threshold, marked_fraction.by_threshold)
    cells = [
        [f"{THRESHOLDS[index]:g}", *(number(rates[index], 2) for rates in columns)]
        for index in figures.subsample_indices(num_useful_thresholds, _MAX_THRESHOLD_ROWS)
    ]
    return figures.render_figures(
        [], plot, TextTable(title, ["threshold", "found", unit, "empty frames marked"], cells)
    )


def _choose_divisor(row: Row) -> str:
    """Return the unit per which a case's false alarms are counted. Without a frame rate, it cannot be the minute."""
    if row["frames"] == 1:
        return "still"
    return "minute" if row[f"{_FALSE_ALARMS}/total"] else "video"
