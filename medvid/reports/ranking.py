"""Rank the scored cases, to choose the best and the worst as examples for a report."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from medvid.evaluation.analysis.withheld import has_failed
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from medvid_core.evaluation.scoring import CaseRow


def score_for_ranking(
    row: Mapping[str, Any],
    prediction: ScoredCase | None,
    metric: str,
    higher_is_better: bool,
    outputs: Sequence[OutputSpec],
) -> float:
    """Return a score by which cases are ranked, larger being better: the metric, or else `Task.fit`.

    The fit is that of the first output: the probability of the true class, labels or frames; the negative error of a
    number or grade; the anomaly score, negated for a normal case. The result is NaN without ground truth, and minus
    infinity if the prediction could not be measured.
    """
    if has_failed(row, metric):
        return -math.inf
    value = row.get(metric, math.nan)
    if isinstance(value, float) and not math.isnan(value):
        return value if higher_is_better else -value
    return math.nan if prediction is None else task_of(outputs[0]).fit(outputs[0], prediction)


def select_best_and_worst(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, count: int, outputs: Sequence[OutputSpec] = ()
) -> tuple[list[str], list[str]]:
    """Return the ids of the best and of the worst cases (see `score_for_ranking`), without overlap."""
    ranked = _rank(rows, metric, higher_is_better, outputs)
    better_half = ranked[: math.ceil(len(ranked) / 2)]
    best = [case_id for value, case_id in better_half[:count] if value > -math.inf]
    worst = [case_id for _, case_id in reversed(ranked[len(best) :][-count:])] if count else []
    return best, worst


def list_worst(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, count: int, outputs: Sequence[OutputSpec] = ()
) -> list[str]:
    """Return the ids of the worst cases, without those that tie with the best case."""
    scores = {case_id: value for value, case_id in _rank(rows, metric, higher_is_better, outputs)}
    highest = max(scores.values(), default=math.nan)
    _, worst = select_best_and_worst(rows, metric, higher_is_better, count, outputs)
    return [case_id for case_id in worst if scores[case_id] < highest]


def _rank(
    rows: Sequence[CaseRow], metric: str, higher_is_better: bool, outputs: Sequence[OutputSpec]
) -> list[tuple[float, str]]:
    """Return the score and the id of each case that has a score, the best first."""
    scored = [row for row in rows if row["scored_frames"]]
    scores = [(score_for_ranking(row, row.scored, metric, higher_is_better, outputs), row["case_id"]) for row in scored]
    defined = [(score, case_id) for score, case_id in scores if not math.isnan(score)]
    return sorted(defined, key=lambda pair: pair[0], reverse=True)
