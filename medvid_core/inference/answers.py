"""The answers of a model for one case, beside its ground truth."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.metrics.base import Floats
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import UNCALIBRATED, ScoredCase

if TYPE_CHECKING:
    from torch import Tensor


def with_truth(case: Case, outputs: Sequence[OutputSpec], predicted: Mapping[str, Tensor]) -> ScoredCase:
    """Combine the predictions for a case with its ground truth."""
    arrays = {name: value.double().numpy() for name, value in predicted.items()}
    clips, weights, uncalibrated = (
        {name.removesuffix(end): arrays.pop(name) for name in list(arrays) if name.endswith(end)}
        for end in (PoolingSpec.OF_CLIPS, PoolingSpec.OF_WEIGHTS, UNCALIBRATED)
    )
    return ScoredCase(
        case_id=case.case_id,
        group_id=case.group_id,
        predicted=arrays,
        clips=clips,
        weights=weights,
        uncalibrated=uncalibrated,
        true={
            output.name: np.asarray(case.targets[output.name], np.float64).reshape(
                (-1,) if task_of(output).several else ()
            )
            for output in outputs
            if output.name in case.targets
        },
        true_frames={
            output.name: known for output in outputs if (known := task_of(output).true_frames(case, output)) is not None
        },
        fps=case.fps if case.fps and case.is_timed else math.nan,
        times_s=np.asarray(case.times_s, np.float64) if case.times_s and case.is_timed and not case.history else None,
        spacing=case.spacing_at(_points(case, outputs, arrays)) or (math.nan, math.nan),
        last={each.name: np.array([past[-1][1]]) for each in outputs if (past := case.history.get(each.name))},
    )


def _points(case: Case, outputs: Sequence[OutputSpec], predicted: Mapping[str, Floats]) -> Floats:
    """Return row and column [N,2] of the true points, or else of the predicted ones."""
    true = [point for frames in case.points.values() for points in frames.values() for point in points]
    located = [each.name for each in outputs if task_of(each).located] if case.regions and not true else []
    found = [predicted[name].reshape(-1, 2) for name in located]
    return np.concatenate([np.reshape(true, (-1, 2)), *found])[:, ::-1]


def case_columns(case: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return ground truth and prediction of a whole case as columns of its row.

    ``true/<output>`` and ``predicted/<output>`` hold the name of a class or grade, or a number (several numbers:
    ``…/<output>/<number>``); ``last/<output>`` the previous measurement of a number; ``p/<output>/<class>`` a
    probability (grades: ``p/<output>/><grade>``, that of lying above the grade, for all but the last); and
    ``score/<output>``, for an anomaly, the mean of the highest sixteenth of its frames.
    """
    return {name: value for output in outputs for name, value in task_of(output).columns(output, case).items()}
