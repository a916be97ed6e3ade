"""The report's tables for echocardiography: outlines and volumes at end diastole (ED) and end systole (ES).

They are read from result columns such as these:

    dice-ed/epicardium                 a metric of one structure at one phase
    ejection-fraction/edv/true         the end-diastolic volume, measured in the annotated masks
    ejection-fraction/edv/predicted    the same, measured in the predicted masks
"""

import math

import numpy as np

from medvid.formatting import as_float, number
from medvid.measuring.reasons import BY_CAMUS
from medvid.measuring.vocabulary import find_term
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import RunData
from medvid.statistics.agreement import compute_agreement

_OUTLINE_METRICS = {"dice": "Dice", "assd": "Mean distance", "hausdorff": "Hausdorff distance"}


def tabulate_heart(run: RunData) -> list[TextTable]:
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
    planes = "/biplane" if run.values("ejection-fraction/biplane") else ""  # biplane if both views were measured
    by_guideline = f"ejection-fraction{planes}"
    by_camus = f"{BY_CAMUS}{planes}"
    cells_by_title = {
        "End-diastolic volume, ml": _format_agreement(run, f"{by_guideline}/edv"),
        "End-systolic volume, ml": _format_agreement(run, f"{by_guideline}/esv"),
        "Ejection fraction by the guideline, %": _format_agreement(run, by_guideline),
        "Ejection fraction by CAMUS's formula, %": _format_agreement(run, by_camus),
        "The same against the stated value, %": _format_agreement(run, by_camus, reference=f"{BY_CAMUS}/stated"),
    }
    rows = [[title, *cells] for title, cells in cells_by_title.items() if cells]
    measures = ["biplane" if planes else "single plane", "cases", "correlation", "bias", "SD", "mean absolute error"]
    camus_note = "CAMUS gives both phases the longest axis, so its ejection fraction is about 8 points lower."
    return TextTable("Volumes", measures, rows, after=camus_note if run.values(BY_CAMUS) else "")


def _format_ed_and_es(run: RunData, metric: str, structure: str) -> str:
    """Return a metric of a structure at end diastole and at end systole, as "0.931; 0.902"."""
    digits = 3 if metric == "dice" else 1
    return "; ".join(number(run.result(f"{metric}-{phase}/{structure}"), digits) for phase in ("ed", "es"))


def _format_agreement(run: RunData, column: str, reference: str = "") -> list[str]:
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
