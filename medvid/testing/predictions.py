"""Synthetic predictions for cases with known ground truth, to test metrics of all tasks except segmentation."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from medvid_core.metrics.base import Floats
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

NUM_CASES = 12
NUM_FRAMES = 32

GroundTruth = Floats
"""The ground truth of a case: a class or grade [], labels [K], numbers [D], frame labels [T], or points [T,K,2]."""


def with_target_statistics(output: OutputSpec) -> OutputSpec:
    """Return the output; for a regression, with the mean and standard deviation of the synthetic targets."""
    if output.task != "regression":
        return output
    values = np.stack([_make_truth(output, case_index) for case_index in range(NUM_CASES)])
    return replace(output, center=tuple(values.mean(0).tolist()), scale=tuple(values.std(0).tolist()))


def make_perfect_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return perfectly predicted cases: every class, grade and label occurs, and anomalies in every other case."""
    return _make_cases(output, lambda truth, case_index: _make_certain_prediction(output, truth))


def make_wrong_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return the same cases, predicted wrong in every respect; numbers are those of other cases."""
    return _make_cases(
        output,
        lambda truth, case_index: _make_certain_prediction(output, _make_wrong_labels(output, truth, case_index)),
    )


def make_random_cases(output: OutputSpec, seed: int) -> list[ScoredCase]:
    """Return the same cases, predicted at random."""
    rng = np.random.default_rng(seed)

    def sample_prediction(truth: GroundTruth, case_index: int) -> Floats:
        shape = _make_certain_prediction(output, truth).shape
        if output.task in ("regression", "points"):
            return rng.uniform(20.0, 80.0, shape)
        scores = rng.uniform(0.05, 1.0, shape)
        if output.task == "ordinal":
            return np.sort(scores)[::-1]
        return scores / scores.sum(-1, keepdims=True) if output.task.endswith("classification") else scores

    return _make_cases(output, sample_prediction)


def make_unannotated_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return two cases without annotation."""
    return [replace(case, true={}, true_frames={}) for case in make_random_cases(output, 99)[:2]]


def _make_cases(output: OutputSpec, predict: Callable[[GroundTruth, int], Floats]) -> list[ScoredCase]:
    cases = []
    for case_index in range(NUM_CASES):
        truth = _make_truth(output, case_index)
        has_frame_labels = task_of(output).belongs_to == "frame"
        video_truth = {}
        if not has_frame_labels:
            video_truth[output.name] = np.asarray(truth, np.float64)
        elif output.task == "anomaly":
            video_truth[output.name] = np.asarray(truth.max(), np.float64)
        alarm = {"threshold": 0.5, "false_alarms_per_hour": 1.0, "patients": NUM_CASES}
        last_visit = np.full(len(output.classes), 45.0 + 5.0 * (case_index % 3))
        cases.append(
            ScoredCase(
                case_id=f"case {case_index}",
                group_id=f"patient {case_index // 2}",
                predicted={output.name: predict(truth, case_index)},
                true=video_truth,
                true_frames={output.name: truth} if has_frame_labels else {},
                fps=25.0,
                alarms={output.name: alarm} if output.task == "anomaly" else {},
                last={output.name: last_visit} if output.task == "regression" else {},
            )
        )
    return cases


def _make_truth(output: OutputSpec, case_index: int) -> GroundTruth:
    num_classes = len(output.classes)
    if output.task == "multilabel":
        return np.array([float((case_index // (k + 1)) % 2) for k in range(num_classes)])
    if output.task == "regression":
        return np.array([28.0 + 4.0 * ((case_index + k) % NUM_CASES) for k in range(num_classes)])
    frames = np.arange(NUM_FRAMES)
    if output.task == "points":
        x = [20.0 + frames + 5 * point for point in range(num_classes)]  # [K,T]
        y = np.full((num_classes, NUM_FRAMES), 30.0 + case_index)
        return np.array([x, y], np.float64).transpose(2, 1, 0)  # [2,K,T] → [T,K,2]
    if output.task == "frame_classification":
        return ((frames // 6 + case_index) % num_classes).astype(np.float64)
    if output.task == "instants":
        return np.where(frames % 8 == 2, 1.0 + case_index % (num_classes - 1), 0.0)
    if output.task == "anomaly":
        return ((frames >= 8 + case_index) & (frames < 16 + case_index) & (case_index % 2 == 1)).astype(np.float64)
    return np.array(float(case_index % num_classes))


def _make_wrong_labels(output: OutputSpec, truth: GroundTruth, case_index: int) -> GroundTruth:
    if output.task == "regression":
        return _make_truth(output, case_index * 5 + 3)
    if output.task == "points":  # turned and stretched, so that distances and angles are wrong, too
        return truth[..., ::-1] * (1.0, 3.0) + 40
    if output.task == "ordinal":  # as far off as can be
        return np.where(truth < len(output.classes) / 2, len(output.classes) - 1.0, 0.0)
    if output.task in ("classification", "frame_classification"):
        return np.asarray((truth + 1) % len(output.classes), np.float64)
    if output.task == "instants":
        return np.zeros_like(truth)
    return 1 - truth


def _make_certain_prediction(output: OutputSpec, truth: GroundTruth) -> Floats:
    """Return the prediction that gives this truth with certainty."""
    if output.task in ("classification", "frame_classification", "instants"):
        return np.asarray(truth[..., None] == np.arange(len(output.classes)), np.float64)
    if output.task == "ordinal":
        return np.asarray(truth > np.arange(len(output.classes) - 1), np.float64)
    return truth.astype(np.float64)
