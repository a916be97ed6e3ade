"""The report's FROC curves: the fraction of lesions found against the rate of false alarms, at every threshold.

The cases are divided into three groups by the unit in which their false alarms are counted. Each group gets a curve:

    minute   videos with a frame rate
    video    videos without one
    still    single images
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from markupsafe import Markup

from medvid.formatting import counted, number
from medvid.prediction.lesions.following import THRESHOLDS
from medvid.reports.render import figures
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import Row, RunData
from medvid_core.arrays import Floats
from medvid_core.metrics import Metric
from medvid_core.runs.stored import StoredRun

_LESIONS_FOUND = "lesions-found"
_FALSE_ALARMS = "false-alarms-a-minute"
_EMPTY_FRAMES_MARKED = "empty-frames-marked"
_MAX_THRESHOLD_ROWS = 8

type _CurveLines = Mapping[tuple[str, str], Mapping[str, str]]
"""The lines of `StoredRun.CURVES`, by case id and curve name. Each has a count for every one of the `THRESHOLDS`."""


class _Rates(NamedTuple):
    """A rate, such as the sensitivity, at each of the `THRESHOLDS` (lowest first) and at the model's threshold."""

    by_threshold: Floats
    at_model_threshold: float


def render_lesion_curves(run: RunData) -> list[Markup]:
    """Return a FROC curve and a table for the videos, and others for the stills; none if no lesions were scored."""
    has_lesion_metrics = run.metrics.keys() >= {_LESIONS_FOUND, _FALSE_ALARMS, _EMPTY_FRAMES_MARKED}
    if not has_lesion_metrics or not (run.directory / StoredRun.CURVES).is_file():
        return []
    threshold = run.record.get("lesions", {}).get("threshold")
    if threshold is None:
        return []
    curves = {(line["case_id"], line["curve"]): line for line in run.stored.table(StoredRun.CURVES)}
    sections = []
    for rate_unit in ("minute", "video", "still"):
        rows = [row for row in run.scored_rows if _choose_rate_unit(row) == rate_unit]
        if section := _render_froc(curves, rows, rate_unit):
            sections.append(section)
    if not sections:
        return []
    rule = f"A lesion counts as found if its peak score reaches the threshold of {threshold:g}."
    advice = "To choose another, run medvid-run calibrate RUN --threshold SCORE, and test it on other cases."
    return [figures.render_figures([rule, advice]), *sections]


def _choose_rate_unit(row: Row) -> str:
    """Return the unit per which a case's false alarms are counted. Without a frame rate, it cannot be the minute."""
    if row["frames"] == 1:
        return "still"
    return "minute" if row[f"{_FALSE_ALARMS}/total"] else "video"


def _render_froc(curves: _CurveLines, rows: Sequence[Row], rate_unit: str) -> Markup:
    """Return the FROC curve and the table of thresholds for these cases; empty if no threshold finds a lesion."""
    sensitivity = _compute_rates(curves, rows, _LESIONS_FOUND)
    marked_fraction = _compute_rates(curves, rows, _EMPTY_FRAMES_MARKED)
    false_alarms = _compute_rates(curves, rows, _FALSE_ALARMS, total=None if rate_unit == "minute" else len(rows))
    finds_lesions = sensitivity.by_threshold[0] > 0
    if not finds_lesions:
        return Markup()

    title = counted(len(rows), "still" if rate_unit == "still" else "video")
    rate_title = f"false alarms a {rate_unit}"
    plot = figures.plot_froc(
        false_alarms.by_threshold[::-1],  # from the highest threshold to the lowest
        sensitivity.by_threshold[::-1],
        operating_point=(false_alarms.at_model_threshold, sensitivity.at_model_threshold),
        axis_labels=(rate_title, "fraction of lesions found"),
        title=title,
    )
    num_useful_thresholds = int(np.count_nonzero(sensitivity.by_threshold))
    columns = (sensitivity.by_threshold, false_alarms.by_threshold, marked_fraction.by_threshold)
    cells = [
        [f"{THRESHOLDS[index]:g}", *(number(rates[index], 2) for rates in columns)]
        for index in figures.subsample_indices(num_useful_thresholds, _MAX_THRESHOLD_ROWS)
    ]
    return figures.render_figures(
        [], plot, TextTable(title, ["threshold", "found", rate_title, "empty frames marked"], cells)
    )


def _compute_rates(curves: _CurveLines, rows: Sequence[Row], metric: str, total: float | None = None) -> _Rates:
    """Sum the counts of these cases, and divide them by ``total`` or else by their summed totals; NaN if that is 0."""
    lines = [curves[row["case_id"], metric + Metric.CURVE] for row in rows]
    counts = [sum(float(line[str(index)]) for line in lines) for index in range(len(THRESHOLDS))]
    model_count = sum(row[f"{metric}/count"] for row in rows)
    denominator = total or sum(row[f"{metric}/total"] for row in rows) or math.nan
    return _Rates(np.divide(counts, denominator), model_count / denominator)
