"""Score what a model predicted before it revised its predictions with the whole video in view.

Beside an output such as ``phase``, such a model also predicts ``phase:live`` (from the frames so far) and
``phase:single-frames`` (from each frame alone). A case's row keeps all three in ``row.scored.predicted``.
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid.evaluation.scorer import Scorer
from medvid.prediction.capabilities import LIVE_SUFFIX, SINGLE_FRAMES_SUFFIX
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.metrics.base import CaseMetric


def score_live(rows: Sequence[CaseRow], scorer: Scorer) -> dict[str, dict[str, float]]:
    """Return the entry ``live`` of ``summary.json``: the scores of predictions that use no later frames, if any."""
    scores = _score_alternative_predictions(rows, scorer, LIVE_SUFFIX)
    return {"live": scores} if scores else {}


def score_single_frames(rows: Sequence[CaseRow], scorer: Scorer) -> dict[str, dict[str, float]]:
    """Return the baseline ``single-frames`` by its name; empty if the model makes no such predictions."""
    scores = _score_alternative_predictions(rows, scorer, SINGLE_FRAMES_SUFFIX)
    return {"single-frames": scores} if scores else {}


def _score_alternative_predictions(rows: Sequence[CaseRow], scorer: Scorer, suffix: str) -> dict[str, float]:
    """Score the predictions stored under ``<output><suffix>``, for the outputs that have them in every scored case."""
    cases = [row.scored for row in rows if row["scored_frames"] and row.scored is not None]
    output_names = {
        output.name
        for output in scorer.non_mask_outputs
        if all(output.name + suffix in case.predicted for case in cases)
    }
    if not cases or not output_names:
        return {}
    alternative_rows = []
    for case in cases:
        predictions = {name: case.predicted[name + suffix] for name in output_names}
        row = CaseRow(scored_frames=1)  # any count above 0 marks a row as scored
        row.scored = replace(case, predicted={**case.predicted, **predictions})
        alternative_rows.append(row)
    metrics = [metric for metric in scorer.metrics if isinstance(metric, CaseMetric)]
    covered_metrics = [metric for metric in metrics if all(output.name in output_names for output in metric.outputs)]
    return summarise(alternative_rows, covered_metrics)
