"""How many measurements of an evaluation were withheld, and why: its means say nothing about those cases."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from medvid.formatting import as_float, counted, metric_name
from medvid.measuring.reasons import BY_CAMUS, SPECKS, SWAPPED, WITHHELD, Reason
from medvid_core.errors import few

_ORDINARY = (Reason.NO_SCALE, Reason.ONE_FRAME)
"""Sound data often lack these, so only ``cases.csv`` says so."""


def reasons_of(row: Mapping[str, Any]) -> dict[str, str]:
    """Return what each metric withheld from a case and why, apart from what sound data often lack."""
    return {
        column.removeprefix(WITHHELD): cell
        for column, cell in row.items()
        if column.startswith(WITHHELD) and isinstance(cell, str) and cell and not cell.endswith(_ORDINARY)
    }


def has_failed(row: Mapping[str, Any], metric: str) -> bool:
    """Whether a case has no value of a metric because the prediction could not be measured."""
    return metric in reasons_of(row) and _lacks_prediction(row, metric)


def _lacks_prediction(row: Mapping[str, Any], value: str) -> bool:
    """Whether the annotation of a case gives a value, such as ``ejection-fraction/edv``, and its prediction none."""
    has_truth = not math.isnan(as_float(row.get(f"{value}/true")))
    return has_truth and math.isnan(as_float(row.get(f"{value}/predicted")))


def _has_pair(row: Mapping[str, Any], value: str) -> bool:
    """Whether both the annotation and the prediction of a case give a value, so that it enters a mean."""
    return not any(math.isnan(as_float(row.get(f"{value}/{side}"))) for side in ("true", "predicted"))


def withheld_warnings(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return warnings on withheld values, exchanged frames and specks, given the scored rows of ``cases.csv``."""
    cases = list(rows)
    found: dict[str, Counter[str]] = {}
    for row in cases:
        for metric, reason in reasons_of(row).items():
            found.setdefault(metric, Counter())[reason] += 1
    if "ejection-fraction" in found:  # the same cases would be named twice
        found.pop(BY_CAMUS, None)
    lines = []
    for metric, reasons in found.items():
        each = "; ".join(f"{reason} ({count})" for reason, count in reasons.most_common())
        values = (metric, f"{metric}/edv")
        withheld = [row for row in cases if metric in reasons_of(row)]
        blames_model = any(_lacks_prediction(row, value) for row in withheld for value in values)
        has_mean = any(_has_pair(row, value) for row in cases for value in values)
        flatters = has_mean and blames_model
        lines.append(
            f"{metric_name(metric).replace(' error', '')} from masks: values of {reasons.total()} of "
            f"{counted(len(cases), 'case')} are withheld and enter no mean"
            f"{', so the model looks better than it is' if flatters else ''}. Reasons: {each}."
        )
    if swapped := [str(row.get("case_id", "")) for row in cases if _is_swapped(row)]:
        lines.append(
            f"In {counted(len(swapped), 'case')} ({few(swapped)}), the annotated ventricle is larger in the frame "
            "named end systole than in the one named end diastole, so the two were exchanged. Check the data."
        )
    if specked := [str(row.get("case_id", "")) for row in cases if as_float(row.get(SPECKS)) > 0]:
        lines.append(
            f"The drawn masks of {counted(len(specked), 'case')} ({few(specked)}) have specks of a few stray pixels. "
            f"These are not counted as lesions; the column {SPECKS} gives their number."
        )
    return lines


def _is_swapped(row: Mapping[str, Any]) -> bool:
    return any(column.startswith(SWAPPED) and isinstance(cell, str) and cell for column, cell in row.items())
