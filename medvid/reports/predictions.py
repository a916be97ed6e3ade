"""The report's section on predictions, and the files of confusion matrices. Each task draws its own figures.

Numbers measured in masks, such as the ejection fraction, are included.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import count_class_confusions
from medvid.formatting import as_float, counted, number
from medvid.measuring.reasons import BY_CAMUS
from medvid.measuring.vocabulary import find_term
from medvid.prediction.lesions.following import THRESHOLDS
from medvid.reports.names import name_measured
from medvid.reports.render import figures
from medvid.reports.render.tables import Table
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


@dataclass(frozen=True)
class Predictions:
    """The figures of predictions, as HTML or tables. Whatever does not apply to a run is empty.

    Attributes:
        lesions: FROC curves: the fraction of lesions found against the false alarms.
        heart: the outlines and volumes at end diastole and end systole.
        measured: the agreement plots of the first quantity that is measured in masks.
        by_output: the figures that each output's task renders.
        further: the agreement plots of the other quantities, and the confusion matrix of pixels.
    """

    lesions: Sequence[Markup]
    heart: Sequence[Table]
    measured: Sequence[Markup]
    by_output: Mapping[str, Markup]
    further: Sequence[Markup]


def show_predictions(run: RunData) -> Predictions:
    """Draw the figures of all predictions."""
    measured = _list_measured(run)
    predicted_outputs = run.others if run.answers else ()
    return Predictions(
        lesions=_show_lesion_curves(run),
        heart=_tabulate_heart(run),
        measured=_plot_agreement(run, measured[:1]),
        by_output={output.name: Markup(task_of(output).pictures(output, run.answers)) for output in predicted_outputs},
        further=[*_plot_agreement(run, measured[1:]), *_plot_pixels(run)],
    )


def _plot_pixels(run: RunData) -> list[Markup]:
    """Return the confusion matrix of the pixels of masks."""
    masks = find_mask_output(run.outputs)
    if masks is None or run.pixels is None:
        return []
    alt = f"Confusion matrix of the pixels of {masks.name}"
    plot = figures.confusion_plot(run.pixels, masks.mask_classes, f"Confusion of {masks.name}", alt)
    caption = "Rows are true, columns predicted: annotated pixels of all cases, and their share of the true class."
    return [figures.render_figures([caption], plot)]


def _list_measured(run: RunData) -> list[str]:
    """Return the quantities that a metric measures in both the annotated and the predicted masks."""
    names = (column.removesuffix("/true") for column in run.columns if column.endswith("/true"))
    return [name for name in names if f"{name}/predicted" in run.columns]


def _plot_agreement(run: RunData, names: Sequence[str]) -> list[Markup]:
    """Return a scatter plot and a Bland-Altman plot for each of these quantities."""
    plots = []
    for name in names:
        pairs = list_pairs(name, run.scored)
        finite_pairs = pairs[np.isfinite(pairs).all(1)]
        if len(finite_pairs):
            plots.append(figures.render_agreement(name_measured(run, name, " from masks"), *finite_pairs.T))
    return plots


def write_confusions(run: RunData) -> None:
    """Write the confusion matrix of each output; if there are several, the files have the names of their outputs."""
    matrices = {
        output: count_class_confusions(output, run.answers)
        for output in run.others
        if task_of(output).exclusive and run.answers
    }
    if (masks := find_mask_output(run.outputs)) and run.pixels is not None:
        matrices = {replace(masks, classes=masks.mask_classes): run.pixels, **matrices}
    names = make_safe_names([output.name for output in matrices])
    for name, (output, counts) in zip(names, matrices.items(), strict=True):
        write_confusion(run.directory, f"-{name}" if len(matrices) > 1 else "", counts, output.classes)


def write_confusion(folder: Path, suffix: str, counts: Integers, classes: Sequence[str]) -> None:
    """Write a confusion matrix [K,K], one row per true class, as CSV files of counts and of row-normalised values."""
    for stem, cells in (("confusion", counts), ("confusion_normalised", figures.normalise_rows(counts))):
        lines = zip(classes, cells.tolist(), strict=True)
        rows = [{r"true \ predicted": name, **dict(zip(classes, line, strict=True))} for name, line in lines]
        write_rows(folder / f"{stem}{suffix}.csv", rows)


def _tabulate_heart(run: RunData) -> list[Table]:
    """Return the tables of outlines and of volumes; none unless the ventricle was scored at both ED and ES."""
    if math.isnan(run.result("dice-ed/epicardium")):
        return []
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
    return [
        Table("Outlines", head, outlines),
        Table("Volumes", measures, rows, after=camus_note if run.values(BY_CAMUS) else ""),
    ]


def _format_ed_and_es(run: RunData, metric: str, structure: str) -> str:
    """Return a metric of a structure at end diastole and at end systole, as "0.931; 0.902"."""
    digits = 3 if metric == "dice" else 1
    return "; ".join(number(run.result(f"{metric}-{phase}/{structure}"), digits) for phase in ("ed", "es"))


def _format_agreement(run: RunData, column: str, reference: str) -> list[str]:
    """Return the cells count, correlation, bias, SD and mean absolute error of a column's predicted values.

    They are compared with the column ``reference`` or, if that is empty, with the true values.
    """
    columns = (reference or f"{column}/true", f"{column}/predicted")
    pairs = np.array([[as_float(row.get(name)) for name in columns] for row in run.scored])
    count = np.isfinite(pairs).all(1).sum()
    statistics = compute_agreement("error", pairs)
    if not count:
        return []
    bias = statistics["error/bias"]
    deviation = (statistics["error/upper"] - bias) / 1.96  # the limits of agreement are the bias ± 1.96 SD
    errors = (bias, deviation, statistics["error"])
    return [str(count), number(statistics["error/correlation"]), *(number(error, 1) for error in errors)]


def _show_lesion_curves(run: RunData) -> list[Markup]:
    """Return a FROC curve and a table for the videos, and others for the stills; none if no lesions were scored."""
    if (
        not run.metrics.keys() >= {_LESIONS_FOUND, _FALSE_ALARMS, _EMPTY_FRAMES_MARKED}
        or not (run.directory / StoredRun.CURVES).is_file()
    ):
        return []
    threshold = run.record.get("lesions", {}).get("threshold")
    if threshold is None:
        return []
    curves = {(line["case_id"], line["curve"]): line for line in run.stored.table(StoredRun.CURVES)}

    def compute_rates(rows: list[Row], name: str, total: float | None = None) -> Floats:
        """Return a rate over these cases at each of the `THRESHOLDS`, and as the last item at the model's threshold.

        The cases' counts are summed, and divided by ``total`` or else by the sum of their totals; NaN if that is 0.
        """
        lines = [curves[row["case_id"], name + Metric.CURVE] for row in rows]
        counts = [sum(float(line[str(index)]) for line in lines) for index in range(len(THRESHOLDS))]
        counts.append(sum(row[f"{name}/count"] for row in rows))
        return np.divide(counts, total or sum(row[f"{name}/total"] for row in rows) or np.nan)

    sections = []
    for divisor in ("minute", "video", "still"):
        rows = [row for row in run.scored if _choose_divisor(row) == divisor]
        unit = f"false alarms a {divisor}"
        sensitivity = compute_rates(rows, _LESIONS_FOUND)
        marked_fraction = compute_rates(rows, _EMPTY_FRAMES_MARKED)
        false_alarms = compute_rates(rows, _FALSE_ALARMS, None if divisor == "minute" else len(rows))
        if sensitivity[0] > 0:  # false if there are no such cases, or if even the lowest threshold finds no lesion
            operating_point = (false_alarms[-1], sensitivity[-1])
            title = counted(len(rows), "still" if divisor == "still" else "video")
            # The curve runs from the highest threshold to the lowest, without the operating point.
            axis_labels = (unit, "share of lesions found")
            plot = figures.plot_froc(false_alarms[-2::-1], sensitivity[-2::-1], operating_point, axis_labels, title)
            indices = figures.subsample_indices(int(np.count_nonzero(sensitivity[:-1])), 8)
            columns = (sensitivity, false_alarms, marked_fraction)
            cells = [[f"{THRESHOLDS[index]:g}", *(number(rates[index], 2) for rates in columns)] for index in indices]
            table = Table(title, ["threshold", "found", unit, "empty frames marked"], cells)
            sections.append(figures.render_figures([], plot, table))
    if not sections:
        return []
    advice = "To choose another, run medvid-run calibrate RUN --threshold SCORE, and test it on other cases."
    return [figures.render_figures([f"A lesion needs a peak of {threshold:g}.", advice]), *sections]


def _choose_divisor(row: Row) -> str:
    """Return the unit per which a case's false alarms are counted. Without a frame rate, it cannot be the minute."""
    if row["frames"] == 1:
        return "still"
    return "minute" if row[f"{_FALSE_ALARMS}/total"] else "video"
