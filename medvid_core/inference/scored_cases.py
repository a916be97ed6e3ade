"""Combine a model's predictions for one case with its ground truth, as a `ScoredCase` and as table columns."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.metrics.base import Floats
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import UNCALIBRATED_SUFFIX, ScoredCase

if TYPE_CHECKING:
    from torch import Tensor


def make_scored_case(case: Case, outputs: Sequence[OutputSpec], predicted: Mapping[str, Tensor]) -> ScoredCase:
    """Combine the predictions for a case with its ground truth."""
    # Besides the outputs, `predicted` may hold entries named OUTPUT:SUFFIX. Three kinds get fields of their own: for a
    # study, the predictions of its videos and their pooling weights; and the probabilities before calibration.
    arrays = {name: value.double().numpy() for name, value in predicted.items()}
    clips = _pop_by_suffix(arrays, PoolingSpec.OF_CLIPS)
    weights = _pop_by_suffix(arrays, PoolingSpec.OF_WEIGHTS)
    uncalibrated = _pop_by_suffix(arrays, UNCALIBRATED_SUFFIX)
    true: dict[str, Floats] = {}
    true_frames = {}
    previous_values = {}
    for output in outputs:
        task = task_of(output)
        if output.name in case.targets:  # a vector if the task has a value for each class, and otherwise a scalar
            shape = (-1,) if task.several else ()
            true[output.name] = np.asarray(case.targets[output.name], np.float64).reshape(shape)
        frame_values = task.true_frames(case, output)
        if frame_values is not None:
            true_frames[output.name] = frame_values
        if history := case.history.get(output.name):
            _, previous_value = history[-1]
            previous_values[output.name] = np.array([previous_value])
    has_frame_times = case.times_s and case.is_timed and not case.history
    return ScoredCase(
        case_id=case.case_id,
        group_id=case.group_id,
        predicted=arrays,
        clips=clips,
        weights=weights,
        uncalibrated=uncalibrated,
        true=true,
        true_frames=true_frames,
        fps=case.fps if case.fps and case.is_timed else math.nan,
        times_s=np.asarray(case.times_s, np.float64) if has_frame_times else None,
        spacing=case.spacing_at(_collect_points(case, outputs, arrays)) or (math.nan, math.nan),
        last=previous_values,
    )


def _pop_by_suffix(arrays: dict[str, Floats], suffix: str) -> dict[str, Floats]:
    """Remove the entries whose names end with ``suffix``, and return them under their names without it."""
    return {name.removesuffix(suffix): arrays.pop(name) for name in list(arrays) if name.endswith(suffix)}


def _collect_points(case: Case, outputs: Sequence[OutputSpec], predicted: Mapping[str, Floats]) -> Floats:
    """Return row and column [N,2] of the annotated points, or else of the predicted ones, to look up the spacing."""
    true_points = [point for frames in case.points.values() for points in frames.values() for point in points]
    predicted_points = []
    if case.regions and not true_points:  # without regions, the spacing is the same everywhere
        predicted_points = [predicted[output.name].reshape(-1, 2) for output in outputs if task_of(output).located]
    points_xy = np.concatenate([np.reshape(true_points, (-1, 2)), *predicted_points])
    return points_xy[:, ::-1]


def make_case_columns(case: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return ground truth and prediction of a whole case as columns of its row.

    ``true/<output>`` and ``predicted/<output>`` hold the name of a class or grade, or a number (several numbers:
    ``…/<output>/<number>``); ``last/<output>`` the previous measurement of a number; ``p/<output>/<class>`` a
    probability (grades: ``p/<output>/><grade>``, that of lying above the grade, for all but the last); and
    ``score/<output>``, for an anomaly, the mean of the highest sixteenth of its frames.
    """
    return {name: value for output in outputs for name, value in task_of(output).columns(output, case).items()}
