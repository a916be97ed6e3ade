"""Synthetic predictions for cases with known ground truth, to test metrics of all tasks except segmentation.

With K classes and T frames, the arrays of a case are:

    task                  ground truth                    prediction
    classification        class index []                  probabilities [K]
    ordinal               grade []                        probabilities [K-1] of lying above each grade
    multilabel            0 or 1 [K]                      probabilities [K]
    regression            numbers [K]                     numbers [K]
    frame_classification  class index [T]                 probabilities [T,K]
    instants              event class [T], 0 for none     probabilities [T,K]
    anomaly               0 or 1 [T]                      scores [T]
    points                x and y [T,K,2]                 x and y [T,K,2]
"""

from dataclasses import replace

import numpy as np

from medvid_core.metrics.base import Floats
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

NUM_CASES = 12
NUM_FRAMES = 32

GroundTruth = Floats


def with_target_statistics(output: OutputSpec) -> OutputSpec:
    """Return the output; for a regression, with the mean and standard deviation of the synthetic targets."""
    if output.task != "regression":
        return output
    values = np.stack([_make_truth(output, case_index) for case_index in range(NUM_CASES)])
    return replace(output, center=tuple(values.mean(0).tolist()), scale=tuple(values.std(0).tolist()))


def make_perfect_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return perfectly predicted cases: every class, grade and label occurs, and anomalies in every other case."""
    return [_make_case(output, case_index, _predict_perfectly(output, case_index)) for case_index in range(NUM_CASES)]


def make_wrong_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return the same cases, predicted wrong in every respect; numbers are those of other cases."""
    return [_make_case(output, case_index, _predict_wrongly(output, case_index)) for case_index in range(NUM_CASES)]


def make_random_cases(output: OutputSpec, seed: int) -> list[ScoredCase]:
    """Return the same cases, predicted at random."""
    rng = np.random.default_rng(seed)
    return [
        _make_case(output, case_index, _predict_randomly(output, case_index, rng)) for case_index in range(NUM_CASES)
    ]


def make_unannotated_cases(output: OutputSpec) -> list[ScoredCase]:
    """Return two cases without annotation."""
    return [replace(case, true={}, true_frames={}) for case in make_random_cases(output, seed=99)[:2]]


def _make_case(output: OutputSpec, case_index: int, prediction: Floats) -> ScoredCase:
    """Return a case with its ground truth and this prediction. Each patient has two cases."""
    name = output.name
    truth = _make_truth(output, case_index)
    has_frame_labels = task_of(output).belongs_to == "frame"
    case = ScoredCase(
        case_id=f"case {case_index}",
        group_id=f"patient {case_index // 2}",
        predicted={name: prediction},
        true={} if has_frame_labels else {name: np.asarray(truth, np.float64)},
        true_frames={name: truth} if has_frame_labels else {},
        fps=25.0,
    )
    if output.task == "anomaly":
        is_video_abnormal = np.asarray(truth.max(), np.float64)
        alarm = {"threshold": 0.5, "false_alarms_per_hour": 1.0, "patients": NUM_CASES}
        return replace(case, true={name: is_video_abnormal}, alarms={name: alarm})
    if output.task == "regression":
        previous_measurement = np.full(len(output.classes), 45.0 + 5.0 * (case_index % 3))
        return replace(case, last={name: previous_measurement})
    return case


def _make_truth(output: OutputSpec, case_index: int) -> GroundTruth:
    """Return the ground truth of a case. The numbers are arbitrary, and only make the cases differ."""
    num_classes = len(output.classes)
    frames = np.arange(NUM_FRAMES)
    match output.task:
        case "multilabel":  # label 0 switches with every case, label 1 with every second, and so on
            return np.array([float((case_index // (label + 1)) % 2) for label in range(num_classes)])
        case "regression":  # 28, 32, …, 72
            return np.array([28.0 + 4.0 * ((case_index + column) % NUM_CASES) for column in range(num_classes)])
        case "points":  # a row of points 5 pixels apart, which moves right by a pixel per frame
            x = [20.0 + frames + 5 * point for point in range(num_classes)]  # [K,T]
            y = np.full((num_classes, NUM_FRAMES), 30.0 + case_index)
            return np.array([x, y], np.float64).transpose(2, 1, 0)  # [2,K,T] → [T,K,2]
        case "frame_classification":  # the classes take turns, for 6 frames each
            return ((frames // 6 + case_index) % num_classes).astype(np.float64)
        case "instants":  # an event in frames 2, 10, 18 and 26
            event_class = 1.0 + case_index % (num_classes - 1)
            return np.where(frames % 8 == 2, event_class, 0.0)
        case "anomaly":  # odd cases have 8 abnormal frames in a row
            has_anomaly = case_index % 2 == 1
            onset = 8 + case_index
            return (has_anomaly & (frames >= onset) & (frames < onset + 8)).astype(np.float64)
        case _:  # a class or a grade
            return np.array(float(case_index % num_classes))


def _predict_perfectly(output: OutputSpec, case_index: int) -> Floats:
    return _make_certain_prediction(output, _make_truth(output, case_index))


def _predict_wrongly(output: OutputSpec, case_index: int) -> Floats:
    return _make_certain_prediction(output, _make_wrong_labels(output, case_index))


def _predict_randomly(output: OutputSpec, case_index: int, rng: np.random.Generator) -> Floats:
    shape = _predict_perfectly(output, case_index).shape
    if output.task in ("regression", "points"):
        return rng.uniform(20.0, 80.0, shape)
    scores = rng.uniform(0.05, 1.0, shape)
    if output.task == "ordinal":  # lying above a higher grade is less likely
        return np.sort(scores)[::-1]
    if output.task.endswith("classification"):
        return scores / scores.sum(-1, keepdims=True)
    return scores


def _make_wrong_labels(output: OutputSpec, case_index: int) -> GroundTruth:
    """Return labels that have the form of a case's ground truth, and differ from it."""
    truth = _make_truth(output, case_index)
    num_classes = len(output.classes)
    match output.task:
        case "regression":  # the numbers of another case
            return _make_truth(output, case_index * 5 + 3)
        case "points":  # x and y are swapped and stretched, so that distances and angles are wrong, too
            return truth[..., ::-1] * (1.0, 3.0) + 40
        case "ordinal":  # the most distant grade
            return np.where(truth < num_classes / 2, num_classes - 1.0, 0.0)
        case "classification" | "frame_classification":  # the next class
            return np.asarray((truth + 1) % num_classes, np.float64)
        case "instants":  # no event
            return np.zeros_like(truth)
        case _:  # multilabel and anomaly
            return 1 - truth


def _make_certain_prediction(output: OutputSpec, truth: GroundTruth) -> Floats:
    """Return the prediction that gives this truth with certainty."""
    if output.task in ("classification", "frame_classification", "instants"):
        return np.asarray(truth[..., None] == np.arange(len(output.classes)), np.float64)
    if output.task == "ordinal":
        return np.asarray(truth > np.arange(len(output.classes) - 1), np.float64)
    return truth.astype(np.float64)
