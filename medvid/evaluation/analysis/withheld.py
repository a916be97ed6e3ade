"""Warnings on withheld measurements: values too unreliable to report, which are therefore excluded from all means."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from medvid.formatting import as_float, counted, metric_name
from medvid.measuring.reasons import BY_CAMUS, SPECKS, SWAPPED, WITHHELD, Reason
from medvid_core.errors import join_truncated

_ORDINARY_REASONS = (Reason.NO_SCALE, Reason.ONE_FRAME)
"""Reasons that are common even in good data. They get no warning and appear only in ``cases.csv``."""


def read_withheld_reasons(row: Mapping[str, Any]) -> dict[str, str]:
    """Return metric → the reason why its value of a case was withheld, apart from the ordinary reasons."""
    return {
        column.removeprefix(WITHHELD): cell
        for column, cell in row.items()
        if column.startswith(WITHHELD) and isinstance(cell, str) and cell and not cell.endswith(_ORDINARY_REASONS)
    }


def has_failed(row: Mapping[str, Any], metric: str) -> bool:
    """Whether a case has no value of a metric because the prediction could not be measured."""
    return metric in read_withheld_reasons(row) and _lacks_prediction(row, metric)


def _lacks_prediction(row: Mapping[str, Any], value: str) -> bool:
    """Return whether a value, such as ``ejection-fraction/edv``, exists for the annotation but not the prediction."""
    has_truth = not math.isnan(as_float(row.get(f"{value}/true")))
    return has_truth and math.isnan(as_float(row.get(f"{value}/predicted")))


def _has_pair(row: Mapping[str, Any], value: str) -> bool:
    """Whether both the annotation and the prediction of a case give a value, so that it enters a mean."""
    return not any(math.isnan(as_float(row.get(f"{value}/{side}"))) for side in ("true", "predicted"))


def list_withheld_warnings(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return warnings on withheld values, exchanged frames and specks, given the scored rows of ``cases.csv``."""
    cases = list(rows)
    reasons_by_metric: dict[str, Counter[str]] = {}
    for row in cases:
        for metric, reason in read_withheld_reasons(row).items():
            reasons_by_metric.setdefault(metric, Counter())[reason] += 1
    if "ejection-fraction" in reasons_by_metric:  # the same cases would be named twice
        reasons_by_metric.pop(BY_CAMUS, None)
    lines = []
    for metric, reasons in reasons_by_metric.items():
        details = "; ".join(f"{reason} ({count})" for reason, count in reasons.most_common())
        values = (metric, f"{metric}/edv")
        withheld = [row for row in cases if metric in read_withheld_reasons(row)]
        is_model_failure = any(_lacks_prediction(row, value) for row in withheld for value in values)
        has_mean = any(_has_pair(row, value) for row in cases for value in values)
        is_optimistic = has_mean and is_model_failure
        lines.append(
            f"{metric_name(metric).replace(' error', '')} from masks: values of {reasons.total()} of "
            f"{counted(len(cases), 'case')} are withheld and excluded from all means"
            f"{', so the model looks better than it is' if is_optimistic else ''}. Reasons: {details}."
        )
    if swapped_ids := [str(row.get("case_id", "")) for row in cases if _is_swapped(row)]:
        lines.append(
            f"In {counted(len(swapped_ids), 'case')} ({join_truncated(swapped_ids)}), "
            "the annotated ventricle is larger in the frame "
            "named end systole than in the one named end diastole, so the two were exchanged. Check the data."
        )
    if speckled_ids := [str(row.get("case_id", "")) for row in cases if as_float(row.get(SPECKS)) > 0]:
        lines.append(
            f"The annotated masks of {counted(len(speckled_ids), 'case')} ({join_truncated(speckled_ids)}) have "
            f"specks of a few stray pixels. These are not counted as lesions; the column {SPECKS} gives their number."
        )
    return lines


def _is_swapped(row: Mapping[str, Any]) -> bool:
    return any(column.startswith(SWAPPED) and isinstance(cell, str) and cell for column, cell in row.items())
