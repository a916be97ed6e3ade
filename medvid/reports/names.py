"""Display names of classes and metrics in clinical terms, with their units."""

import re
from collections.abc import Sequence

from medvid.formatting import joined, metric_name, name_quantity
from medvid.measuring.vocabulary import find_term
from medvid.prediction.colours import name_foreground_classes, palette, to_hex
from medvid.reports.rundata import RunData
from medvid_core.tasks import task_of

_FULL_NAMES = {"EF": "Ejection fraction", "EDV": "End-diastolic volume", "ESV": "End-systolic volume"}
_WITHOUT_UNIT = {"correlation", "slope", "undefined", "missed", "seconds", "mm", "pixels"}
"""Components of a metric's name (after a slash) that have no unit, or that are the unit."""
_IN_UNIT_OF_TARGET = ("mae", "rmse", "mae-low", "bland-altman")


def name_class(run: RunData, label: str) -> str:
    """Return ``Left ventricle (lv)`` for a structure of the vocabulary, and any other class as it is."""
    return name_structure(label) if label in run.mask_classes else label


def name_structure(label: str) -> str:
    """Return the name of a mask class, spelt out if it is a structure of the vocabulary."""
    entry = find_term(label, "structure")
    return f"{entry.meaning} ({label})" if entry and entry.meaning.lower() != label.lower() else label


def list_colours(classes: Sequence[str]) -> dict[str, str]:
    """Return the colour of each class of masks but the background, by its full name."""
    colours = palette(len(classes))
    return {name_structure(label): to_hex(colours[value]) for value, label in name_foreground_classes(classes).items()}


def find_class_colour(run: RunData, label: str) -> str | None:
    """Return the colour of a class, ``#rrggbb``; None if it is not a class. The background is black."""
    for output in run.outputs:
        if label in output.classes:
            offset = 0 if task_of(output).belongs_to == "pixel" else 1  # skip the colour of the background
            colours = palette(len(output.classes) + offset)[offset:]
            return to_hex(colours[output.classes.index(label)])
    return None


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
    return re.sub(r"^E(F|DV|SV)\b", lambda match: _FULL_NAMES[match[0]], name)


def find_unit(run: RunData, column: str) -> str:
    """Return the unit of a result column, such as ``ejection-fraction/edv``; empty for fractions and coefficients."""
    metric, *components = column.split("/")
    if _WITHOUT_UNIT.intersection(components):
        return ""
    if metric.startswith("ejection-fraction") and ("edv" in components or "esv" in components):
        return "ml"
    if metric.startswith("ejection-fraction") or metric == "longitudinal-strain":
        is_measurement = "true" in components or "predicted" in components  # otherwise it is an error
        return "%" if is_measurement else "percentage points"
    if metric == "atrial-volume":
        return "ml"
    if metric == "detection-delay":
        return "frames"
    for unit in ("mm", "pixels"):
        if f"{metric}/{unit}" in run.columns:
            return unit
    numeric_outputs = [output.name for output in run.outputs if task_of(output).numeric]
    return f"the unit of {joined(numeric_outputs)}" if numeric_outputs and metric in _IN_UNIT_OF_TARGET else ""
