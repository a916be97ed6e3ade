"""Check the estimated Dice, which needs no annotation, against the true Dice."""

import math
import statistics
from collections.abc import Iterable, Mapping
from typing import Any

from medvid.formatting import as_float

BAD_DICE = 0.7
GOOD_DICE = 0.85
"""Masks with a Dice below `BAD_DICE` should be flagged as unreliable, and those above `GOOD_DICE` should not."""


def evaluate_quality_estimate(rows: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Count the flagged bad and good cases, and average the errors; empty if no row has both Dice values."""
    comparable_rows = [
        row for row in rows if math.isfinite(as_float(row.get("estimated_dice")) - as_float(row.get("dice")))
    ]
    if not comparable_rows:
        return {}
    errors = [row["estimated_dice"] - row["dice"] for row in comparable_rows]
    bad_flags = [row.get("doubtful") == "yes" for row in comparable_rows if row["dice"] < BAD_DICE]
    good_flags = [row.get("doubtful") == "yes" for row in comparable_rows if row["dice"] > GOOD_DICE]
    return {
        "cases": len(comparable_rows),
        "bad": len(bad_flags),
        "bad_cautioned": sum(bad_flags),
        "good": len(good_flags),
        "good_cautioned": sum(good_flags),
        "mean_absolute_error": statistics.fmean(map(abs, errors)),
        "bias": statistics.fmean(errors),
    }
