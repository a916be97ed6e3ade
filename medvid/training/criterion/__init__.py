"""The model selection criterion: the first validation metric, with a penalty for failures that it would ignore.

Means skip undefined (NaN) values. A distance such as HD95 is undefined if a structure is missed altogether, so without
a penalty, a checkpoint that misses the hard lesions would get the better mean. For example, with two lesions::

    checkpoint   HD95 of the lesions   reported mean   criterion
    A            2 mm, 8 mm            5 mm            5 mm
    B            2 mm, missed (NaN)    2 mm            mean of 2 mm and the distance to the farthest pixel

`count_failures` wraps the metric for the validations of a run. The wrapper reports the same scores as the metric, and
only its ``criterion``, the number that selects the best checkpoint, is penalised. There are two wrappers:
`MaskCriterion` for metrics of masks, and `CaseCriterion` for all others.
"""

import math
from contextlib import suppress

from medvid.own.copying import copy_module
from medvid.training.criterion.cases import CaseCriterion
from medvid.training.criterion.masks import MaskCriterion
from medvid.training.resume import ResumeState
from medvid_core.errors import DataError
from medvid_core.io import checkpoint
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import Trainer
from medvid_core.training.validate import score_and_record

PENALTY = 1e6
"""The error assigned to a failure that the metric cannot measure. It makes the checkpoint with fewer failures win."""


def count_failures(metric: Metric | CaseMetric, higher_is_better: bool) -> Metric | CaseMetric:
    """Wrap a metric: it reports the same values, but its ``criterion`` penalises the last scoring's failures."""
    penalty = -PENALTY if higher_is_better else PENALTY
    if isinstance(metric, CaseMetric):
        return CaseCriterion(metric, penalty)
    has_custom_criterion = type(metric).criterion is not Metric.criterion
    return metric if has_custom_criterion else MaskCriterion(metric, penalty)


def rescore_earlier_best(trainer: Trainer, resume_state: ResumeState | None) -> None:
    """Recompute a best value that an earlier release stored without penalties, so that new values are comparable."""
    is_best_unpenalised = resume_state is not None and not resume_state.is_best_penalised
    if is_best_unpenalised and not math.isnan(trainer.state.best):
        _rescore_best_checkpoint(trainer)
    trainer.run.update(counts_failures=True)


def _rescore_best_checkpoint(trainer: Trainer) -> None:
    network = copy_module(trainer.strategy.gather_weights(trainer.scored_network))
    weights, _ = checkpoint.read(trainer.run.directory / StoredRun.BEST)
    network.load_state_dict(weights, strict=trainer.base is None)
    with suppress(DataError):  # the next validation reports this error
        rows = score_and_record(trainer, trainer.scorer, network, trainer.validation_cases, "validation")
        value = trainer.scorer.metrics[0].criterion(trainer.scorer.summarise(rows))
        if not math.isnan(value):
            trainer.state.best = value
            trainer.save()
