"""The answers of a model for one case, as columns of a table."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from medvid_core.data.cases import Case
from medvid_core.inference.windows import CONFIDENCE, UNCALIBRATED
from medvid_core.metrics.base import Floats, ScoredCase
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of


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
        fps=math.nan if case.fps is None else case.fps,
        times_s=np.asarray(case.times_s, np.float64) if case.times_s and not case.history else None,
        spacing=case.spacing_at(_points(case, outputs, arrays)) or (math.nan, math.nan),
        last=last_values(case, outputs),
    )


def _points(case: Case, outputs: Sequence[OutputSpec], predicted: Mapping[str, Floats]) -> Floats:
    """Return row and column [N,2] of the true points, or else of the predicted ones."""
    true = [point for frames in case.points.values() for points in frames.values() for point in points]
    located = [each.name for each in outputs if task_of(each).located] if case.regions and not true else []
    found = [predicted[name].reshape(-1, 2) for name in located]
    return np.concatenate([np.reshape(true, (-1, 2)), *found])[:, ::-1]


def last_values(case: Case, outputs: Sequence[OutputSpec]) -> dict[str, Floats]:
    """Return the previous measurement by output, [1]: see `ScoredCase.last`."""
    histories = {output.name: case.history.get(output.name) for output in outputs}
    return {name: np.array([history[-1][1]]) for name, history in histories.items() if history}


def case_columns(case: ScoredCase, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return ground truth and prediction of a whole case as columns of its row.

    ``true/<output>`` and ``predicted/<output>`` hold the name of a class or grade, or a number (several numbers:
    ``…/<output>/<number>``); ``last/<output>`` the previous measurement of a number; ``p/<output>/<class>`` a
    probability (grades: ``p/<output>/><grade>``, that of lying above the grade, for all but the last); and
    ``score/<output>``, for an anomaly, the mean of the highest sixteenth of its frames.
    """
    return {name: value for output in outputs for name, value in task_of(output).columns(output, case).items()}


def frame_columns(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[dict[str, Any]]:
    """Return ground truth and prediction for every frame of a case, one row per frame; empty if there are none."""
    of_frames = [output for output in outputs if task_of(output).belongs_to == "frame"]
    if not of_frames:
        return []
    rows: list[dict[str, Any]] = [
        {"case_id": case.case_id, "frame": frame} for frame in range(len(case.predicted[of_frames[0].name]))
    ]
    if case.times_s is not None and len(case.times_s) == len(rows):
        for row, time_s in zip(rows, case.times_s.tolist(), strict=True):
            row["time_s"] = round(time_s, 6)
    for output in of_frames:
        name, predicted = output.name, case.predicted[output.name]
        true = case.true_frames.get(name, np.full(len(predicted), math.nan))
        for row, value, known in zip(rows, predicted, true, strict=True):
            row |= task_of(output).frame_columns(output, value, known)
        for row, confidence in zip(rows, case.predicted.get(name + CONFIDENCE, ()), strict=False):
            row |= zip(
                (f"confidence/{name}/{each}" for each in output.classes),
                confidence[:, 0].round(3).tolist(),
                strict=True,
            )
    return rows


def _identity(case: Case) -> dict[str, Any]:
    return {"case_id": case.case_id, "group_id": case.group_id, "frames": case.frames}


def unread_clips(case: Case, scored: ScoredCase | None) -> list[str]:
    """Return a line for each video that the answer for a study lacks."""
    answers = next(iter(scored.clips.values()), ()) if scored else ()
    lost = [clip.case_id for clip, answer in zip(case.clips, answers, strict=False) if np.isnan(answer).all()]
    return [f"left out {name} of study {case.case_id}: it cannot be read (see medvid-run data check)" for name in lost]


def mask_classes(output: OutputSpec) -> tuple[str, ...]:
    """Return `OutputSpec.mask_classes`, for programs written for an earlier release."""
    return output.mask_classes
