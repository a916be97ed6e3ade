"""Warnings about clinical measurements from masks: withheld values, exchanged frames, and specks in the annotation.

A value is *withheld* if it is too unreliable to report. It is then NaN, and excluded from all means.

The functions read the rows of ``cases.csv``, one for each case. A *quantity* is a metric or one of its further values,
such as ``ejection-fraction/edv``, the end-diastolic volume. It has two columns: ``true`` is measured on the annotated
masks, and ``predicted`` on the model's. For example, a row may hold::

    ejection-fraction/true        58.0
    ejection-fraction/predicted   nan
    withheld/ejection-fraction    predicted EF: the ventricle's mask is fragmented
    swapped/ejection-fraction     ed_frame and es_frame    (only if these two frames were exchanged)
    lesions-found/specks          2                        (groups of a few stray pixels in the annotated masks)
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from medvid.formatting import as_float, counted, metric_name
from medvid.measuring.reasons import BY_CAMUS, SPECKS_COLUMN, SWAPPED_PREFIX, WITHHELD_PREFIX, Reason
from medvid_core.errors import join_truncated

_ORDINARY_REASONS = (Reason.NO_SCALE, Reason.ONE_FRAME)
"""Reasons that are common even in good data. They get no warning and appear only in ``cases.csv``."""


def read_withheld_reasons(row: Mapping[str, Any]) -> dict[str, str]:
    """Return metric → the reason why its value was withheld in this case, apart from the ordinary reasons."""
    return {
        column.removeprefix(WITHHELD_PREFIX): cell
        for column, cell in row.items()
        if column.startswith(WITHHELD_PREFIX) and _is_text(cell) and not cell.endswith(_ORDINARY_REASONS)
    }


def has_failed(row: Mapping[str, Any], metric: str) -> bool:
    """Whether a case has no value of a metric because the prediction could not be measured."""
    return metric in read_withheld_reasons(row) and _lacks_only_prediction(row, metric)


def list_withheld_warnings(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return warnings on withheld values, exchanged frames and specks, given the scored rows of ``cases.csv``."""
    rows = list(rows)
    reason_counts_by_metric = _count_reasons(rows)
    if "ejection-fraction" in reason_counts_by_metric:
        # This metric is the ejection fraction by another formula, so its warning would name the same cases again.
        reason_counts_by_metric.pop(BY_CAMUS, None)
    warnings = [_describe_withheld(rows, metric, counts) for metric, counts in reason_counts_by_metric.items()]

    swapped_ids = [_get_case_id(row) for row in rows if _has_swapped_frames(row)]
    if swapped_ids:
        warnings.append(
            f"In {counted(len(swapped_ids), 'case')} ({join_truncated(swapped_ids)}), "
            "the annotated ventricle is larger in the frame "
            "named end systole than in the one named end diastole, so the two were exchanged. Check the data."
        )

    speckled_ids = [_get_case_id(row) for row in rows if as_float(row.get(SPECKS_COLUMN)) > 0]
    if speckled_ids:
        warnings.append(
            f"The annotated masks of {counted(len(speckled_ids), 'case')} ({join_truncated(speckled_ids)}) have "
            "specks of a few stray pixels. These are not counted as lesions; "
            f"the column {SPECKS_COLUMN} gives their number."
        )
    return warnings


def _count_reasons(rows: Sequence[Mapping[str, Any]]) -> dict[str, Counter[str]]:
    """Return metric → reason → the number of cases whose value was withheld for that reason."""
    counts_by_metric: dict[str, Counter[str]] = {}
    for row in rows:
        for metric, reason in read_withheld_reasons(row).items():
            counts_by_metric.setdefault(metric, Counter())[reason] += 1
    return counts_by_metric


def _describe_withheld(rows: Sequence[Mapping[str, Any]], metric: str, reason_counts: Counter[str]) -> str:
    """Return the warning for one metric: how many of its values are withheld, and why."""
    title = metric_name(metric).replace(" error", "")  # the measurement is withheld, not its error
    consequence = ", so the model looks better than it is" if _is_mean_optimistic(rows, metric) else ""
    reasons = "; ".join(f"{reason} ({count})" for reason, count in reason_counts.most_common())
    return (
        f"{title} from masks: values of {reason_counts.total()} of {counted(len(rows), 'case')} "
        f"are withheld and excluded from all means{consequence}. Reasons: {reasons}."
    )


def _is_mean_optimistic(rows: Sequence[Mapping[str, Any]], metric: str) -> bool:
    """Whether a mean of the metric is reported, and omits cases in which only the model's masks failed."""
    quantities = (metric, f"{metric}/edv")  # volumes can be withheld while the ejection fraction is not
    withheld_rows = [row for row in rows if metric in read_withheld_reasons(row)]
    has_model_failure = any(_lacks_only_prediction(row, quantity) for row in withheld_rows for quantity in quantities)
    has_mean = any(_has_both_values(row, quantity) for row in rows for quantity in quantities)
    return has_mean and has_model_failure


def _lacks_only_prediction(row: Mapping[str, Any], quantity: str) -> bool:
    return _has_number(row, f"{quantity}/true") and not _has_number(row, f"{quantity}/predicted")


def _has_both_values(row: Mapping[str, Any], quantity: str) -> bool:
    return _has_number(row, f"{quantity}/true") and _has_number(row, f"{quantity}/predicted")


def _has_number(row: Mapping[str, Any], column: str) -> bool:
    return not math.isnan(as_float(row.get(column)))


def _has_swapped_frames(row: Mapping[str, Any]) -> bool:
    return any(column.startswith(SWAPPED_PREFIX) and _is_text(cell) for column, cell in row.items())


def _is_text(cell: object) -> bool:
    return isinstance(cell, str) and cell != ""


def _get_case_id(row: Mapping[str, Any]) -> str:
    return str(row.get("case_id", ""))
