"""Classes and numbers as a clinician calls them, with their units."""

import re
from collections.abc import Sequence

from medvid.formatting import joined, metric_name, name_quantity
from medvid.measuring.vocabulary import term
from medvid.prediction.colours import foreground, palette, to_hex
from medvid.reports.rundata import RunData
from medvid_core.tasks import task_of

_SPELT_OUT = {"EF": "Ejection fraction", "EDV": "End-diastolic volume", "ESV": "End-systolic volume"}
_WITHOUT_UNIT = {"correlation", "slope", "undefined", "missed", "seconds", "mm", "pixels"}
"""Parts of a metric that have no unit, or whose name says it."""
_IN_UNIT_OF_TARGET = ("mae", "rmse", "mae-low", "bland-altman")


def name_class(run: RunData, label: str) -> str:
    """Return ``Left ventricle (lv)`` for a structure of the vocabulary, and any other class as it is."""
    return name_structure(label) if label in run.mask_classes else label


def name_structure(label: str) -> str:
    """Return the name of a class of masks, spelt out if the vocabulary knows it."""
    known = term(label, "structure")
    return f"{known.meaning} ({label})" if known and known.meaning.lower() != label.lower() else label


def list_colours(classes: Sequence[str]) -> dict[str, str]:
    """Return the colour of each class of masks but the background, by its full name."""
    colours = palette(len(classes))
    return {name_structure(label): to_hex(colours[value]) for value, label in foreground(classes).items()}


def name_number(run: RunData, column: str) -> str:
    """Return the name of a column with its unit, such as ``End-diastolic volume, bias (ml)``."""
    return _add_unit(metric_name(column), find_unit(run, column))


def name_measured(run: RunData, name: str, suffix: str = "") -> str:
    """Return what a metric measures in masks, with ``suffix`` and the unit: ``Ejection fraction from masks (%)``."""
    return _add_unit(name_quantity(name, suffix), find_unit(run, f"{name}/true"))


def name_mean_error(run: RunData, name: str) -> str:
    """Return the title of such a metric's own value: ``End-diastolic volume: mean absolute error (ml)``."""
    return _add_unit(name_quantity(name, ": mean absolute error"), find_unit(run, name))


def _add_unit(name: str, unit: str) -> str:
    return spell_out(name) + (f" ({unit})" if unit else "")


def spell_out(name: str) -> str:
    """Replace the abbreviation with which the name of a cardiac measurement begins."""
    return re.sub(r"^E(F|DV|SV)\b", lambda found: _SPELT_OUT[found[0]], name)


def find_unit(run: RunData, column: str) -> str:
    """Return the unit of a column; empty for shares and coefficients."""
    metric, *parts = column.split("/")
    if _WITHOUT_UNIT.intersection(parts):
        return ""
    if metric.startswith("ejection-fraction"):
        return "ml" if {"edv", "esv"} & {*parts} else "%" if {"true", "predicted"} & {*parts} else "percentage points"
    if metric == "longitudinal-strain":
        return "%" if {"true", "predicted"} & {*parts} else "percentage points"
    if metric == "atrial-volume":
        return "ml"
    if metric == "detection-delay":
        return "frames"
    numbers = [output.name for output in run.outputs if task_of(output).numeric]
    of_target = f"the unit of {joined(numbers)}" if numbers and metric in _IN_UNIT_OF_TARGET else ""
    return next((unit for unit in ("mm", "pixels") if f"{metric}/{unit}" in run.columns), of_target)
