"""Test the metrics that wrap a function of the user (`FunctionMetric`) before training."""

from dataclasses import replace
from typing import Any

from medvid.fitting.session import Session
from medvid.own.copying import copy_module
from medvid.own.functions import FunctionMetric
from medvid.training.trial.failures import explain_failure
from medvid_core.evaluation.scoring import score_cases
from medvid_core.metrics.base import Metric


def try_metrics(session: Session) -> list[str]:
    """Reject a user-defined metric that fails, and warn if the one that selects the checkpoint may select badly."""
    scorer = session.scorer
    for metric in scorer.metrics:
        if not isinstance(metric, FunctionMetric):
            continue
        dummy_error = metric.find_failure()  # calls the function on dummy predictions
        if dummy_error:
            _try_metric_on_real_cases(session, metric, dummy_error)
    return _check_selection_metric(scorer.metrics[0])


def _try_metric_on_real_cases(session: Session, metric: Any, dummy_error: BaseException) -> None:
    """Give a second chance to a metric that has failed on dummy predictions: it may need something that real ones have.

    Raises:
        ConfigError: it fails again. The message quotes ``dummy_error``.
    """
    scorer = session.scorer
    advice = " Give options with functools.partial, such as partial(f1_score, average='macro')."
    with explain_failure(f"Your metric {metric.name!r} fails", advice):
        cases = session.list_cases_to_score("val") or session.list_cases_to_score(session.reported_split)
        network = copy_module(session.network).to(scorer.device)
        metric_scorer = replace(scorer, metrics=(metric,))
        is_mask_metric = isinstance(metric, Metric)
        trial_cases = cases[:1] if is_mask_metric else cases
        try:
            metric_scorer.summarise(score_cases(network, trial_cases, metric_scorer))
        except Exception as error:
            raise dummy_error from error


def _check_selection_metric(metric: object) -> list[str]:
    """Return a warning if the first metric, which selects the best checkpoint, is the user's and may select badly."""
    if not isinstance(metric, FunctionMetric):
        return []
    if any(call.scores_empty_as_perfect for call in metric.calls.values()):
        return [
            f"The metric {metric.name} scores an empty mask as perfect, so it prefers checkpoints that miss "
            "structures. Return float('nan') for a miss, or put another metric first."
        ]
    if metric.find_direction() is None:
        return [
            f"A perfect and a poor prediction do not show whether higher is better for {metric.name}, so its highest "
            "value chooses the checkpoint. If lower is better, set my_metric.higher_is_better = False."
        ]
    return []
