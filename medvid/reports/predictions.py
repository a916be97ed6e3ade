"""The report's section on predictions, and the files of confusion matrices. Each task draws its own figures.

Numbers measured in masks, such as the ejection fraction, are included.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import confusion_of
from medvid.formatting import as_float, counted, number
from medvid.measuring.reasons import BY_CAMUS
from medvid.measuring.vocabulary import term
from medvid.prediction.lesions.following import THRESHOLDS
from medvid.reports.names import name_measured
from medvid.reports.render import figures
from medvid.reports.render.tables import Table
from medvid.reports.rundata import Row, RunData
from medvid.statistics.agreement import agreement, list_pairs
from medvid.system.file_names import safe_names
from medvid_core.arrays import Floats, Integers
from medvid_core.io.tables import write_rows
from medvid_core.metrics import Metric
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of, task_of

_OF_OUTLINES = {"dice": "Dice", "assd": "Mean distance", "hausdorff": "Hausdorff distance"}

_FOUND, _FALSE, _MARKED = "lesions-found", "false-alarms-a-minute", "empty-frames-marked"


@dataclass(frozen=True)
class Predictions:
    """The figures of predictions, as HTML or tables. Whatever does not apply to a run is empty.

    Attributes:
        lesions: the lesions found against the false alarms.
        heart: the outlines and volumes at both ends of the beat.
        measured: the agreement of the first number that is measured in masks.
        by_output: what each task draws.
        further: the agreement of the other numbers, and the confusion of pixels.
    """

    lesions: Sequence[Markup]
    heart: Sequence[Table]
    measured: Sequence[Markup]
    by_output: Mapping[str, Markup]
    further: Sequence[Markup]


def show_predictions(run: RunData) -> Predictions:
    """Draw the figures of all predictions."""
    measured = _list_measured(run)
    answered = run.others if run.answers else ()
    return Predictions(
        lesions=_show_lesion_curves(run),
        heart=_tabulate_heart(run),
        measured=_plot_agreement(run, measured[:1]),
        by_output={output.name: Markup(task_of(output).pictures(output, run.answers)) for output in answered},
        further=[*_plot_agreement(run, measured[1:]), *_plot_pixels(run)],
    )


def _plot_pixels(run: RunData) -> list[Markup]:
    """Return the confusion matrix of the pixels of masks."""
    masks = masks_of(run.outputs)
    if masks is None or run.pixels is None:
        return []
    alt = f"Confusion matrix of the pixels of {masks.name}"
    drawn = figures.confusion_plot(run.pixels, masks.mask_classes, f"Confusion of {masks.name}", alt)
    words = "Rows are true, columns predicted: annotated pixels of all cases, and their share of the true class."
    return [figures.render_figures([words], drawn)]


def _list_measured(run: RunData) -> list[str]:
    """Return the numbers that a metric measures in both the drawn and the predicted masks."""
    names = (column.removesuffix("/true") for column in run.columns if column.endswith("/true"))
    return [name for name in names if f"{name}/predicted" in run.columns]


def _plot_agreement(run: RunData, names: Sequence[str]) -> list[Markup]:
    """Return predicted against true, and the agreement, for some of these numbers."""
    found = []
    for name in names:
        pairs = list_pairs(name, run.scored)
        known = pairs[np.isfinite(pairs).all(1)]
        if len(known):
            found.append(figures.render_agreement(name_measured(run, name, " from masks"), *known.T))
    return found


def write_confusions(run: RunData) -> None:
    """Write the confusion matrix of each output; if there are several, the files have the names of their outputs."""
    matrices = {o: confusion_of(o, run.answers) for o in run.others if task_of(o).exclusive and run.answers}
    if (masks := masks_of(run.outputs)) and run.pixels is not None:
        matrices = {replace(masks, classes=masks.mask_classes): run.pixels, **matrices}
    names = safe_names([output.name for output in matrices])
    for name, (output, counts) in zip(names, matrices.items(), strict=True):
        write_confusion(run.directory, f"-{name}" if len(matrices) > 1 else "", counts, output.classes)


def write_confusion(folder: Path, suffix: str, counts: Integers, classes: Sequence[str]) -> None:
    """Write a matrix [K,K], rows true, as ``confusion<suffix>.csv``, and its shares of each true class beside it."""
    for stem, cells in (("confusion", counts), ("confusion_normalised", figures.shares_of(counts))):
        lines = zip(classes, cells.tolist(), strict=True)
        rows = [{r"true \ predicted": name, **dict(zip(classes, line, strict=True))} for name, line in lines]
        write_rows(folder / f"{stem}{suffix}.csv", rows)


def _tabulate_heart(run: RunData) -> list[Table]:
    """Return both halves of the table; nothing unless the ventricle was scored at both ends of the beat."""
    if math.isnan(run.result("dice-ed/epicardium")):
        return []
    names = {known.name: name for name in run.mask_classes if (known := term(name, "structure"))}
    parts = {"cavity": names["lv"], "epicardium": "epicardium", "atrium": names.get("la")}
    outlines = [
        [title, *(_format_both(run, metric, part) for metric in _OF_OUTLINES)] for title, part in parts.items() if part
    ]
    unit = "mm" if "hausdorff-ed/mm" in run.columns else "pixels"
    head = [
        "end diastole; end systole",
        *(f"{name}, {unit}" if name != "Dice" else name for name in _OF_OUTLINES.values()),
    ]
    planes = "/biplane" if run.values("ejection-fraction/biplane") else ""
    pairs = {
        "End-diastolic volume, ml": (f"ejection-fraction{planes}/edv", ""),
        "End-systolic volume, ml": (f"ejection-fraction{planes}/esv", ""),
        "Ejection fraction by the guideline, %": (f"ejection-fraction{planes}", ""),
        "Ejection fraction by CAMUS's formula, %": (f"{BY_CAMUS}{planes}", ""),
        "The same against the stated value, %": (f"{BY_CAMUS}{planes}", f"{BY_CAMUS}/stated"),
    }
    rows = [[title, *cells] for title, pair in pairs.items() if (cells := _compare(run, *pair))]
    measures = ["biplane" if planes else "single plane", "cases", "correlation", "bias", "SD", "mean absolute error"]
    caveat = "CAMUS gives both phases the longest axis, so its ejection fraction is about 8 points lower."
    return [
        Table("Outlines", head, outlines),
        Table("Volumes", measures, rows, after=caveat if run.values(BY_CAMUS) else ""),
    ]


def _format_both(run: RunData, metric: str, part: str) -> str:
    return "; ".join(number(run.result(f"{metric}-{end}/{part}"), 3 if metric == "dice" else 1) for end in ("ed", "es"))


def _compare(run: RunData, column: str, reference: str) -> list[str]:
    """Return how the predicted values of a column agree with a reference, by default with its true values."""
    columns = (reference or f"{column}/true", f"{column}/predicted")
    pairs = np.array([[as_float(row.get(name)) for name in columns] for row in run.scored])
    count = np.isfinite(pairs).all(1).sum()
    found = agreement("error", pairs)
    errors = (found["error/bias"], (found["error/upper"] - found["error/bias"]) / 1.96, found["error"])
    return [str(count), number(found["error/correlation"]), *(number(each, 1) for each in errors)] if count else []


def _show_lesion_curves(run: RunData) -> list[Markup]:
    """Return a curve and a table for the videos, and others for the stills; nothing if no lesions were scored."""
    if not run.metrics.keys() >= {_FOUND, _FALSE, _MARKED} or not (run.directory / StoredRun.CURVES).is_file():
        return []
    if (threshold := run.record.get("lesions", {}).get("threshold")) is None:
        return []
    curves = {(line["case_id"], line["curve"]): line for line in run.stored.table(StoredRun.CURVES)}

    def add_up(rows: list[Row], name: str, total: float | None = None) -> Floats:
        """Return a ratio at each threshold, and last at the model's own."""
        lines = [curves[row["case_id"], name + Metric.CURVE] for row in rows]
        counts = [sum(float(line[str(place)]) for line in lines) for place in range(len(THRESHOLDS))]
        counts.append(sum(row[f"{name}/count"] for row in rows))
        return np.divide(counts, total or sum(row[f"{name}/total"] for row in rows) or np.nan)

    shown = []
    for divisor in ("minute", "video", "still"):
        rows = [row for row in run.scored if _choose_divisor(row) == divisor]
        unit = f"false alarms a {divisor}"
        found, marked = add_up(rows, _FOUND), add_up(rows, _MARKED)
        false = add_up(rows, _FALSE, None if divisor == "minute" else len(rows))
        if found[0] > 0:
            own = (false[-1], found[-1])
            title = counted(len(rows), "still" if divisor == "still" else "video")
            plot = figures.plot_froc(false[-2::-1], found[-2::-1], own, (unit, "share of lesions found"), title)
            places = figures.few(int(np.count_nonzero(found[:-1])), 8)
            cells = [[f"{THRESHOLDS[n]:g}", *(number(each[n], 2) for each in (found, false, marked))] for n in places]
            table = Table(title, ["threshold", "found", unit, "empty frames marked"], cells)
            shown.append(figures.render_figures([], plot, table))
    advice = "To choose another, run medvid-run calibrate RUN --threshold SCORE, and test it on other cases."
    return [figures.render_figures([f"A lesion needs a peak of {threshold:g}.", advice]), *shown] if shown else []


def _choose_divisor(row: Row) -> str:
    """Return what a case's false alarms are counted in. A video without a frame rate has no minutes."""
    if row["frames"] == 1:
        return "still"
    return "minute" if row[f"{_FALSE}/total"] else "video"
