"""Put numbers, lists and the names of metrics into words, for tables, pages and the console."""

import math
import re
from collections.abc import Sequence
from typing import Any

UNDEFINED = "–"
_MEASURED = {"longitudinal-strain": "Longitudinal strain", "atrial-volume": "Atrial volume"}
_NAMES = {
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
    **{metric: f"{quantity} error" for metric, quantity in _MEASURED.items()},
    "events-found": "Share of events found",
    "false-alarms": "False alarms an hour",
    "false-alarm-time": "Share of normal time under alarm",
    "dice-present": "Dice where present",
    "lesions-found": "Share of lesions found",
    "empty-frames-marked": "Share of empty frames marked",
    "alarm-delay": "Delay of alarms in seconds",
    "phase-jaccard": "Phase Jaccard",
    "duration-error": "Duration error in seconds",
    "hausdorff": "Hausdorff distance",
    "recall-absent-zero": "Recall, 0 for absent classes",
}
_CAPITALS = {
    **{"auroc": "AUROC", "ap": "AP", "rmse": "RMSE", "f1": "F1"},
    **{"hd95": "HD95", "asd": "ASD", "assd": "ASSD"},
}
_PARTS = {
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
    "detection-delay": {"seconds": "Detection delay, seconds", "missed": "Detection delay, share missed"},
}
_FROM_MASKS = {
    "ejection-fraction": "",
    "ejection-fraction-area-length": "by area and length",
    "ejection-fraction-camus": "by CAMUS's formula",
}
_PHASES = {"ed": "end diastole", "es": "end systole"}
_QUANTITIES = {"edv": "EDV", "esv": "ESV"}
_AGREEMENT = {
    "rmse": "RMSE",
    "lower": "limits of agreement, lower",
    "upper": "limits of agreement, upper",
    "undefined": "share undefined",
}


_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""Characters that steer a terminal or the direction of writing: all control characters but tab and line feed."""


def number(value: float, digits: int = 3) -> str:
    """Return a number as written in tables: fixed digits, fewer for large ones, ``–`` if undefined."""
    if math.isnan(value):
        return UNDEFINED
    if value and (abs(value) < 0.5 * 10**-digits or abs(value) >= 1e5):
        return f"{value:.2g}"
    return f"{value:.{digits if abs(value) < 100 else 1}f}"


def with_deviation(value: float, deviation: float) -> str:
    """Return ``mean ± sd``, without the second if it is undefined."""
    return number(value) if math.isnan(deviation) else f"{number(value)} ± {number(deviation)}"


def in_brackets(value: float, low: float, high: float) -> str:
    """Return ``0.912 (0.880 to 0.944)``; only the value if there is no interval."""
    return number(value) if math.isnan(low) else f"{number(value)} ({number(low)} to {number(high)})"


def metric_name(name: str) -> str:
    """Return a metric's readable name: ``dice`` → ``Dice``; ``dice/lv`` → ``Dice, lv``."""
    metric, _, part = name.partition("/")
    if metric in _FROM_MASKS:
        return _from_masks(_FROM_MASKS[metric], part.split("/") if part else [])
    if metric in _MEASURED and part:
        return f"{_MEASURED[metric]}, {_AGREEMENT.get(part, part)}"
    if part in _PARTS.get(metric, {}):
        return _PARTS[metric][part]
    if metric == "auroc-below" and part.isdigit():
        return f"AUROC, true value below {part}"
    if metric == "mae-low" and part.startswith("below-"):
        return f"MAE, true value below {part.removeprefix('below-')}"
    if metric.startswith("segmental-f1") and part.isdigit():
        return f"{metric_name(metric)}, {part} % overlap"
    of, _, phase = metric.rpartition("-")
    at_phase = of and phase in _PHASES
    shown = f"{metric_name(of)} at {_PHASES[phase]}" if at_phase else _NAMES.get(metric) or _in_words(metric)
    return f"{shown}, {part.replace('/', ', ')}" if part else shown


def name_quantity(name: str, suffix: str = "") -> str:
    """Return what a metric measures, followed by ``suffix``: ``ejection-fraction/edv`` → ``EDV``."""
    metric, *parts = name.split("/")
    if metric in _FROM_MASKS:
        return _from_masks(_FROM_MASKS[metric], parts, suffix)
    return (_MEASURED.get(name) or metric_name(name)) + suffix


def _from_masks(formula: str, parts: list[str], suffix: str = " error") -> str:
    """Return ``EDV, bias, biplane`` for the parts ``biplane``, ``edv``, ``bias`` of an ejection fraction from masks.

    Where no part names a statistic, ``suffix`` follows the quantity.
    """
    what = next((_QUANTITIES[part] for part in parts if part in _QUANTITIES), "EF")
    planes = ["biplane"] if "biplane" in parts else []
    rest = "".join(part for part in parts if part != "biplane" and part not in _QUANTITIES)
    said = _AGREEMENT.get(rest, rest)
    return ", ".join([what + suffix if not rest else f"{what}, {said}", *planes, *([formula] if formula else [])])


def _in_words(metric: str) -> str:
    """Return ``Balanced accuracy`` for ``balanced-accuracy``: abbreviations in capitals, words as words."""
    words = metric.replace("_", "-").split("-")
    first, *rest = [_CAPITALS.get(word, word) for word in words]
    return " ".join([first[:1].upper() + first[1:], *rest])


def shortened(text: object, most: int = 20) -> str:
    """Return a text on one line, with a limited number of characters."""
    line = " ".join(str(text).split())
    return line if len(line) <= most else f"{line[: most - 1]}…"


def duration(seconds: float) -> str:
    """Return seconds in the two largest units."""
    if math.isnan(seconds):
        return UNDEFINED
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes_left = divmod(minutes, 60)
    return f"{hours} h {minutes_left} min" if hours else f"{minutes} min {rest} s"


def joined(parts: Sequence[str]) -> str:
    """Return ``a``, ``a and b``, ``a, b and c``."""
    return parts[0] if len(parts) == 1 else f"{', '.join(parts[:-1])} and {parts[-1]}" if parts else ""


def as_float(value: Any) -> float:
    """Return a number, NaN for anything else."""
    try:
        return float(value)
    except TypeError, ValueError:
        return math.nan


def counted(count: int, noun: str) -> str:
    """Return ``1 case``, ``2 cases``, ``3 studies``."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s".replace("studys", "studies")
    return f"{count} {noun if count == 1 else plural}"


def printable(text: object) -> str:
    """Return a text whose control characters are spelt out, as ``\\x1b``.

    Names of files, classes and cases may come from others: in a terminal they could clear the screen, or show a false
    line.
    """
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], str(text))
