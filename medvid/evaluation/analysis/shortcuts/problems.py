"""Express an output's ground truth as regression problems, so that one predictor (a mean) serves all tasks.

| task | problems | values of one case |
| --- | --- | --- |
| classification | one | one-hot: class 1 of three is (0, 1, 0) |
| ordinal | one | cumulative: grade 2 of 0 to 3 is (1, 1, 0) |
| multilabel | one per label | absent is (1, 0), and present (0, 1) |
| regression | one per number | that number |
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from medvid.evaluation.analysis.shortcuts.lookup import Targets, predict
from medvid_core.arrays import Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec

TASKS = ("classification", "ordinal", "multilabel", "regression")
"""The tasks whose targets can be predicted from a column."""

MAX_CASES = 2000
"""Larger data sets are subsampled to this size, because each case's file must be opened to read its frame size."""


@dataclass(frozen=True)
class PredictionProblem:
    """One target: the indices of the cases in which it is known, and its values there."""

    name: str
    case_indices: Integers
    targets: Targets


def subsample(cases: Sequence[Case]) -> list[Case]:
    """Return at most `MAX_CASES` cases, sorted by id. The sample is random, but the same every time."""
    ordered = sorted(cases, key=lambda case: case.case_id)
    chosen_indices = np.random.default_rng(0).permutation(len(ordered))[:MAX_CASES]
    return [ordered[index] for index in sorted(chosen_indices)]


def iterate_problems(cases: Sequence[Case], output: OutputSpec) -> Iterator[PredictionProblem]:
    """Yield the problems of an output, except those whose target is known in none of the cases."""
    num_problems = _count_problems(output)
    is_categorical = output.task in ("classification", "multilabel")
    rows = [np.broadcast_to(case.targets.get(output.name, np.nan), num_problems) for case in cases]
    true_by_problem: np.ndarray = np.array(rows, np.float64).T  # [problem, case]; NaN where unknown
    patient_indices: dict[str, int] = {}  # in order of appearance, so that pseudonyms change nothing
    patients = np.array([patient_indices.setdefault(case.group_id, len(patient_indices)) for case in cases])
    for index, true in enumerate(true_by_problem):
        case_indices = np.flatnonzero(~np.isnan(true))
        if not len(case_indices):
            continue
        name = f"{output.name}/{output.classes[index]}" if num_problems > 1 else output.name
        values = _encode(true[case_indices, None], output).astype(np.float64)
        targets = Targets.build(values, patients[case_indices], balanced=is_categorical)
        yield PredictionProblem(name, case_indices, targets)


def _count_problems(output: OutputSpec) -> int:
    return len(output.classes) if output.task in ("multilabel", "regression") else 1


def _encode(true: Floats, output: OutputSpec) -> np.ndarray:
    """Return the values [N,K] for the true classes, grades, labels or numbers [N,1], as in the table above."""
    num_classes = len(output.classes)
    if output.task == "classification":
        return np.equal(true, np.arange(num_classes))
    if output.task == "ordinal":
        return np.greater(true, np.arange(num_classes - 1))
    if output.task == "multilabel":
        return np.equal(true, np.arange(2))
    return true


def predict_output(
    output: OutputSpec, training_cases: Sequence[Case], training_categories: Integers, test_categories: Integers
) -> Floats | None:
    """Return the predictions [M,K] for the categories [M] of test cases, in the form of a model's predictions.

    Returns None if some target is known in none of the training cases.
    """
    predictions = [
        predict(problem.targets, training_categories[problem.case_indices], test_categories)
        for problem in iterate_problems(training_cases, output)
    ]
    if len(predictions) < _count_problems(output):
        return None
    if output.task == "multilabel":  # keep the probability that the label is present
        predictions = [probabilities[:, 1:] for probabilities in predictions]
    return np.hstack(predictions)
