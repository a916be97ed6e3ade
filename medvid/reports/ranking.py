"""Which cases went best and worst: those are the ones that a report shows."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from medvid.evaluation.analysis.withheld import has_failed
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from medvid_core.evaluation.scoring import CaseRow


def merit(
    row: Mapping[str, Any],
    answer: ScoredCase | None,
    metric: str,
    higher_is_better: bool,
    outputs: Sequence[OutputSpec],
) -> float:
    """Return how well a case went (larger is better): its value of the metric, or its fit if that is undefined.

    The fit is that of the first output: probability of the true class, labels or frames; the negative error of a number
    or grade; the score of an anomaly, negated if there is none. NaN without ground truth. A case whose prediction
    could not be measured is the worst.
    """
    if has_failed(row, metric):
        return -math.inf
    value = row.get(metric, math.nan)
    if isinstance(value, float) and not math.isnan(value):
        return value if higher_is_better else -value
    return math.nan if answer is None else task_of(outputs[0]).fit(outputs[0], answer)


def best_and_worst(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, count: int, outputs: Sequence[OutputSpec] = ()
) -> tuple[list[str], list[str]]:
    """Return the ids of the best and of the worst cases (see `merit`), without overlap."""
    ranked = _rank(rows, metric, higher_is_better, outputs)
    better_half = ranked[: math.ceil(len(ranked) / 2)]
    best = [case_id for value, case_id in better_half[:count] if value > -math.inf]
    worst = [case_id for _, case_id in reversed(ranked[len(best) :][-count:])] if count else []
    return best, worst


def list_worst(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, count: int, outputs: Sequence[OutputSpec] = ()
) -> list[str]:
    """Return the ids of the worst cases, without those that went as well as the best one."""
    merits = {case_id: value for value, case_id in _rank(rows, metric, higher_is_better, outputs)}
    highest = max(merits.values(), default=math.nan)
    _, worst = best_and_worst(rows, metric, higher_is_better, count, outputs)
    return [case_id for case_id in worst if merits[case_id] < highest]


def _rank(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, outputs: Sequence[OutputSpec]
) -> list[tuple[float, str]]:
    """Return the merit and the id of each case that has one, the best first."""
    scored = [row for row in rows if row["scored_frames"]]
    merits = [(merit(row, row.scored, metric, higher_is_better, outputs), row["case_id"]) for row in scored]
    return sorted((pair for pair in merits if not math.isnan(pair[0])), key=lambda pair: pair[0], reverse=True)
