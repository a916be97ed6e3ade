"""Formatting of numbers, lists and metric names for tables, web pages and the console.

A metric's key is ``metric`` or ``metric/submetric``, where the submetric is a class or a statistic: ``dice/lv``.
"""

import math
import re
from collections.abc import Sequence
from typing import Any

UNDEFINED = "–"
_MEASUREMENT_NAMES = {"longitudinal-strain": "Longitudinal strain", "atrial-volume": "Atrial volume"}
_METRIC_NAMES = {
    "mae": "MAE",
    "grade-mae": "MAE in grades",
    "mae-low": "MAE, low values",
    "ece": "ECE",
    "brier": "Brier score",
    "iou": "IoU",
    "lr": "learning rate",
    "f-measure": "F-measure",
    "r2": "R²",
    "kappa": "Kappa, quadratic weights",
    "bland-altman": "Limits of agreement, half width",
    "auroc-below": "AUROC, low values",
    "auroc-worsened": "AUROC, fallen by 10 or more",
    "c-index": "C-index of the change",
    "sensitivity-at-95-specificity": "Sensitivity at 95 % specificity",
    "instant-f1": "F1 of instants",
    "segmental-f1-foreground": "F1 of bouts",
    "pck": "PCK",
    **{metric: f"{quantity} error" for metric, quantity in _MEASUREMENT_NAMES.items()},
    "events-found": "Fraction of events found",
    "false-alarms": "False alarms an hour",
    "false-alarm-time": "Fraction of normal time under alarm",
    "dice-present": "Dice where present",
    "lesions-found": "Fraction of lesions found",
    "empty-frames-marked": "Fraction of empty frames marked",
    "alarm-delay": "Delay of alarms in seconds",
    "phase-jaccard": "Phase Jaccard",
    "duration-error": "Duration error in seconds",
    "hausdorff": "Hausdorff distance",
    "recall-absent-zero": "Recall, 0 for absent classes",
}
_ABBREVIATIONS = {
    "auroc": "AUROC",
    "ap": "AP",
    "rmse": "RMSE",
    "f1": "F1",
    "hd95": "HD95",
    "asd": "ASD",
    "assd": "ASSD",
}
_SUBMETRIC_NAMES = {
    "bland-altman": {"bias": "Bias", "lower": "Limits of agreement, lower", "upper": "Limits of agreement, upper"},
    "ece": {"intercept": "Calibration intercept", "slope": "Calibration slope"},
    "frame-auroc": {"per-video": "Frame AUROC within videos"},
    "frame-ap": {"per-video": "Frame AP, mean over videos"},
    "video-auroc": {"max": "Video AUROC, by the highest frame"},
    "video-ap": {"max": "Video AP, by the highest frame"},
    "sensitivity-at-95-specificity": {
        "specificity": "Specificity reached",
        "video": "Sensitivity at 95 % specificity, videos",
        "video-specificity": "Specificity reached, videos",
    },
    "edit-score": {"segment-ratio": "Predicted segments for each true one"},
    "detection-delay": {"seconds": "Detection delay, seconds", "missed": "Detection delay, fraction missed"},
}
_EJECTION_FRACTION_FORMULAS = {
    "ejection-fraction": "",
    "ejection-fraction-area-length": "by area and length",
    "ejection-fraction-camus": "by CAMUS's formula",
}
_CARDIAC_PHASES = {"ed": "end diastole", "es": "end systole"}
_VOLUME_NAMES = {"edv": "EDV", "esv": "ESV"}
_AGREEMENT_STATISTICS = {
    "rmse": "RMSE",
    "lower": "limits of agreement, lower",
    "upper": "limits of agreement, upper",
    "undefined": "fraction undefined",
}


_CONTROL_CHARACTERS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""Characters that control a terminal or the text direction: all control characters but tab and line feed."""


def number(value: float, digits: int = 3) -> str:
    """Return a number as written in tables: fixed digits, fewer for large ones, ``–`` if undefined."""
    if math.isnan(value):
        return UNDEFINED
    would_round_to_zero = value != 0 and abs(value) < 0.5 * 10**-digits
    if would_round_to_zero or abs(value) >= 1e5:
        return f"{value:.2g}"
    decimals = digits if abs(value) < 100 else 1
    return f"{value:.{decimals}f}"


def format_with_deviation(value: float, deviation: float) -> str:
    """Return ``mean ± sd``, without the second if it is undefined."""
    return number(value) if math.isnan(deviation) else f"{number(value)} ± {number(deviation)}"


def format_with_interval(value: float, low: float, high: float) -> str:
    """Return ``0.912 (0.880 to 0.944)``; only the value if there is no interval."""
    return number(value) if math.isnan(low) else f"{number(value)} ({number(low)} to {number(high)})"


def metric_name(name: str) -> str:
    """Return a metric's readable name. The examples are in the order of the rules.

    | key | name |
    | --- | --- |
    | ``ejection-fraction/edv`` | EDV error |
    | ``atrial-volume/rmse`` | Atrial volume, RMSE |
    | ``ece/slope`` | Calibration slope |
    | ``auroc-below/40`` | AUROC, true value below 40 |
    | ``mae-low/below-40`` | MAE, true value below 40 |
    | ``segmental-f1/50`` | Segmental F1, 50 % overlap |
    | ``dice-ed`` | Dice at end diastole |
    | ``dice/lv`` | Dice, lv |
    """
    metric, _, submetric = name.partition("/")
    if metric in _EJECTION_FRACTION_FORMULAS:
        return _name_ejection_fraction(_EJECTION_FRACTION_FORMULAS[metric], submetric.split("/") if submetric else [])
    if metric in _MEASUREMENT_NAMES and submetric:
        return f"{_MEASUREMENT_NAMES[metric]}, {_AGREEMENT_STATISTICS.get(submetric, submetric)}"
    if submetric in _SUBMETRIC_NAMES.get(metric, {}):
        return _SUBMETRIC_NAMES[metric][submetric]
    if metric == "auroc-below" and submetric.isdigit():
        return f"AUROC, true value below {submetric}"
    if metric == "mae-low" and submetric.startswith("below-"):
        return f"MAE, true value below {submetric.removeprefix('below-')}"
    if metric.startswith("segmental-f1") and submetric.isdigit():
        return f"{metric_name(metric)}, {submetric} % overlap"
    base_metric, _, phase = metric.rpartition("-")
    if base_metric and phase in _CARDIAC_PHASES:
        label = f"{metric_name(base_metric)} at {_CARDIAC_PHASES[phase]}"
    else:
        label = _METRIC_NAMES.get(metric) or _prettify_name(metric)
    return f"{label}, {submetric.replace('/', ', ')}" if submetric else label


def name_quantity(name: str, suffix: str = "") -> str:
    """Return what a metric measures, followed by ``suffix``: ``ejection-fraction/edv`` → ``EDV``."""
    metric, *qualifiers = name.split("/")
    if metric in _EJECTION_FRACTION_FORMULAS:
        return _name_ejection_fraction(_EJECTION_FRACTION_FORMULAS[metric], qualifiers, suffix)
    return (_MEASUREMENT_NAMES.get(name) or metric_name(name)) + suffix


def _name_ejection_fraction(formula: str, qualifiers: list[str], suffix: str = " error") -> str:
    """Name an ejection fraction metric: the qualifiers ``biplane``, ``edv``, ``bias`` give ``EDV, bias, biplane``.

    If no qualifier names a statistic, ``suffix`` follows the quantity.
    """
    quantity = next((_VOLUME_NAMES[key] for key in qualifiers if key in _VOLUME_NAMES), "EF")
    statistic = "".join(key for key in qualifiers if key != "biplane" and key not in _VOLUME_NAMES)
    labels = [quantity, _AGREEMENT_STATISTICS.get(statistic, statistic)] if statistic else [quantity + suffix]
    if "biplane" in qualifiers:
        labels.append("biplane")
    if formula:
        labels.append(formula)
    return ", ".join(labels)


def _prettify_name(metric: str) -> str:
    """Return ``Balanced accuracy`` for ``balanced-accuracy``: abbreviations in capitals, words as words."""
    words = metric.replace("_", "-").split("-")
    first, *rest = [_ABBREVIATIONS.get(word, word) for word in words]
    return " ".join([first[:1].upper() + first[1:], *rest])


def truncate_text(text: object, max_length: int = 20) -> str:
    """Return a text on one line, with a limited number of characters."""
    line = " ".join(str(text).split())
    return line if len(line) <= max_length else f"{line[: max_length - 1]}…"


def duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as ``2 h 5 min``."""
    if math.isnan(seconds):
        return UNDEFINED
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, seconds_left = divmod(round(seconds), 60)
    hours, minutes_left = divmod(minutes, 60)
    return f"{hours} h {minutes_left} min" if hours else f"{minutes} min {seconds_left} s"


def joined(items: Sequence[str]) -> str:
    """Return ``a``, ``a and b``, ``a, b and c``."""
    if not items:
        return ""
    if len(items) == 1:
        return items[0]
    return f"{', '.join(items[:-1])} and {items[-1]}"


def as_float(value: Any) -> float:
    """Convert a value to float, or return NaN if that is not possible."""
    try:
        return float(value)
    except TypeError, ValueError:
        return math.nan


def counted(count: int, noun: str) -> str:
    """Return ``1 case``, ``2 cases``, ``3 studies``."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s".replace("studys", "studies")
    return f"{count} {noun if count == 1 else plural}"


def escape_control_characters(text: object) -> str:
    """Return a text with its control characters escaped, as in ``\\x1b``.

    Names of files, classes and cases are untrusted: unescaped, they could clear the terminal or fake a line of output.
    """
    return _CONTROL_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], str(text))
