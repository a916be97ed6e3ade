"""Find metadata columns that predict a label without the video, and use such a column as a baseline.

If one hospital supplied most of the ill patients, the column ``site`` predicts the diagnosis. A model may then learn
to recognise that hospital's scanner instead of the disease: a "shortcut". `find_shortcuts` takes these steps:

1. Read the columns, and drop those that merely restate the label (`annotation`).
2. Turn each column into categories; numbers are also divided into ranges, called "bands" (`columns`).
3. Predict each patient's label from the other patients in the same category (`lookup`).
4. Report the column if that removes enough of the error, and a permutation test is significant.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from medvid.evaluation.analysis.shortcuts.annotation import find_annotation_columns
from medvid.evaluation.analysis.shortcuts.columns import PROPERTIES, categorise, read_columns
from medvid.evaluation.analysis.shortcuts.lookup import LeaveOnePatientOut, Targets, predict
from medvid.evaluation.results import is_better
from medvid_core.arrays import Floats, Integers
from medvid_core.data.cases import Case, Index
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

TASKS = ("classification", "ordinal", "multilabel", "regression")
SIGNIFICANCE_LEVEL = 0.05
"""The chance of any false alarm if no column is informative. It is divided among all tests (Bonferroni)."""
MIN_EXPLAINED = 0.05
"""A column must remove this fraction of the squared error: for two classes, a balanced accuracy of about 0.61."""
MAX_CASES = 2000
"""Larger data sets are subsampled to this size, because each case's file must be opened to read its frame size."""
MAX_BASELINES = 3
"""At most this many columns become baselines."""


@dataclass(frozen=True)
class Shortcut:
    """A column that predicts a target. It holds none of the column's values, which may identify patients.

    Attributes:
        column: its name.
        in_bands: whether its numbers were divided into bands.
        output: the name of the output.
        target: that name, and the label or number if the output has several.
        explained: the fraction of a constant prediction's squared error that it removes in held-out patients.
        balanced_accuracy: in unseen patients; None for numbers and grades.
        chance: the balanced accuracy of guessing; None likewise.
    """

    column: str
    in_bands: bool
    output: str
    target: str
    explained: float
    balanced_accuracy: float | None
    chance: float | None


@dataclass(frozen=True)
class _PredictionProblem:
    """One target: the indices of the cases in which it is known, and its values there."""

    name: str
    case_indices: Integers
    targets: Targets


class _Candidate(NamedTuple):
    """A column to test against one target, with the category of each case in which that target is known."""

    output: OutputSpec
    problem: _PredictionProblem
    column: str
    in_bands: bool
    categories: Integers


def find_shortcuts(cases: Sequence[Case], outputs: Sequence[OutputSpec], index: Index | None = None) -> list[Shortcut]:
    """Return the columns that predict a class, grade, label or number, the strongest first.

    Columns that restate the annotation are ignored. So are synthetic cases, whose columns are the parameters from
    which they were generated.

    Args:
        cases: those to test, with the targets of ``outputs``.
        outputs: what is predicted.
        index: their data set as it was read, with the classes before ``evaluate.map`` and the labels that the model
            does not predict.
    """
    supported_outputs = [output for output in outputs if output.task in TASKS]
    labelled_cases = [case for case in cases if any(output.name in case.targets for output in supported_outputs)]
    cases = _subsample([case for case in labelled_cases if _has_files(case)])
    if not cases:
        return []
    cells_by_column = read_columns(cases)
    annotation_columns = find_annotation_columns(cells_by_column, cases, outputs)
    if index is not None:
        original_cases = _subsample([case for case in index.cases if case.targets])
        if original_cases:
            annotation_columns |= find_annotation_columns(read_columns(original_cases), original_cases, index.outputs)
    metadata = {name: cells for name, cells in cells_by_column.items() if name not in annotation_columns}
    candidates = list(_iterate_candidates(cases, supported_outputs, categorise(cases, metadata)))
    return sorted(_test_candidates(candidates), key=lambda shortcut: -shortcut.explained)


def _iterate_candidates(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], categories_by_column: Mapping[tuple[str, bool], Integers]
) -> Iterator[_Candidate]:
    """Yield every pair of a target and a column in which both vary. A column's key is (name, whether in bands)."""
    for output in outputs:
        for problem in _iterate_problems(cases, output):
            has_several_patients = problem.targets.patients.max() > 0
            target_varies = np.ptp(problem.targets.values, axis=0).any()
            if not (has_several_patients and target_varies):
                continue
            for (column, in_bands), all_categories in categories_by_column.items():
                categories = all_categories[problem.case_indices]
                if np.ptp(categories):  # a constant column predicts nothing
                    yield _Candidate(output, problem, column, in_bands, categories)


def _test_candidates(candidates: Sequence[_Candidate]) -> list[Shortcut]:
    """Return the candidates that are shortcuts. If a column passes both with and without bands, the better counts."""
    shortcuts: dict[tuple[str, str], Shortcut] = {}
    for output, problem, column, in_bands, categories in candidates:
        predictor = LeaveOnePatientOut(problem.targets)
        previous = shortcuts.get((column, problem.name))
        explained = predictor.compute_explained(categories)
        explained_to_beat = previous.explained if previous else MIN_EXPLAINED
        if explained < explained_to_beat:
            continue
        accuracy, chance = _compute_balanced_accuracy(problem, predictor.predict(categories))
        if _is_no_better_than_guessing(accuracy, chance):
            continue
        if predictor.beats_chance(categories, SIGNIFICANCE_LEVEL / len(candidates)):
            shortcut = Shortcut(
                column=column,
                in_bands=in_bands,
                output=output.name,
                target=problem.name,
                explained=explained,
                balanced_accuracy=accuracy,
                chance=chance,
            )
            shortcuts[column, problem.name] = shortcut
    return list(shortcuts.values())


def _is_no_better_than_guessing(accuracy: float | None, chance: float | None) -> bool:
    """Return whether a balanced accuracy is at most that of guessing; false for numbers and grades, which have none."""
    if accuracy is None or chance is None:
        return False
    return not is_better(accuracy, chance, is_higher_better=True)


def _has_files(case: Case) -> bool:
    """Return whether a case is read from files or a URL, which synthetic cases are not."""
    return any(source.paths or source.url for source in case.streams.values())


def _subsample(cases: Sequence[Case]) -> list[Case]:
    """Return at most `MAX_CASES` cases, sorted by id. The sample is random, but the same every time."""
    ordered = sorted(cases, key=lambda case: case.case_id)
    return [ordered[index] for index in sorted(np.random.default_rng(0).permutation(len(ordered))[:MAX_CASES])]


def _iterate_problems(cases: Sequence[Case], output: OutputSpec) -> Iterator[_PredictionProblem]:
    """Yield one problem for a class or grade, and one for each label or regression target that some case has."""
    is_per_column = output.task in ("multilabel", "regression")
    num_classes = len(output.classes)
    width = num_classes if is_per_column else 1
    is_categorical = output.task in ("classification", "multilabel")
    true = np.array([np.broadcast_to(case.targets.get(output.name, np.nan), width) for case in cases], np.float64)
    patient_indices: dict[str, int] = {}  # in order of appearance, so that pseudonyms change nothing
    patients = np.array([patient_indices.setdefault(case.group_id, len(patient_indices)) for case in cases])
    for index, column in enumerate(true.T):
        case_indices = np.flatnonzero(~np.isnan(column))
        values = column[case_indices, None]
        if is_categorical:  # one-hot; a label has the two classes absent and present
            values = values == np.arange(2 if is_per_column else num_classes)
        elif output.task == "ordinal":  # cumulative: grade 2 of 0 to 3 becomes (1, 1, 0)
            values = values > np.arange(num_classes - 1)
        name = f"{output.name}/{output.classes[index]}" if width > 1 else output.name
        if len(case_indices):
            targets = Targets.build(values.astype(np.float64), patients[case_indices], balanced=is_categorical)
            yield _PredictionProblem(name, case_indices, targets)


def _compute_balanced_accuracy(problem: _PredictionProblem, predicted: Floats) -> tuple[float | None, float | None]:
    """Return the balanced accuracy over cases and that of guessing; None unless the targets are classes."""
    if not problem.targets.balanced:
        return None, None
    true = problem.targets.values.argmax(1)
    is_best = np.isclose(predicted, predicted.max(1, keepdims=True))
    credit = is_best[np.arange(len(true)), true] / is_best.sum(1)  # a tie is a guess
    recalls = [credit[true == true_class].mean() for true_class in np.unique(true)]
    return float(np.mean(recalls)), 1 / len(recalls)


def select_strongest(shortcuts: Sequence[Shortcut]) -> list[Shortcut]:
    """Return the shortcuts that become baselines: the best of each column, for the first few columns."""
    best: dict[str, Shortcut] = {}
    for shortcut in shortcuts:
        best.setdefault(shortcut.column, shortcut)
    return list(best.values())[:MAX_BASELINES]


def predict_from_column(
    shortcut: Shortcut, cases: Sequence[Case], scored: Sequence[ScoredCase], outputs: Sequence[OutputSpec]
) -> list[ScoredCase]:
    """Predict scored cases from a column alone, fitted to the other cases; empty if those are not sufficient.

    Args:
        shortcut: names the column.
        cases: the scored cases and those to fit to.
        scored: a model's predictions, with the ground truth.
        outputs: what the model predicts; only outputs with one of `TASKS` get a prediction.
    """
    case_by_id = {case.case_id: case for case in cases}
    tested_ids = {case.case_id for case in scored}
    training_cases = _subsample([case for case in cases if case.case_id not in tested_ids and case.targets])
    if not training_cases or not tested_ids or not tested_ids <= case_by_id.keys():
        return []
    all_cases = [*training_cases, *(case_by_id[case.case_id] for case in scored)]
    columns = categorise(all_cases, read_columns(all_cases, shortcut.column))
    plain_categories = columns.get((shortcut.column, False))  # without bands
    categories = columns.get((shortcut.column, shortcut.in_bands), plain_categories)
    if categories is None:
        return []
    predicted = {}
    for output in outputs:
        if output.task not in TASKS:
            continue
        predictions = _predict_output(output, training_cases, categories)
        if predictions is None:
            return []
        predicted[output.name] = predictions
    return [
        replace(case, predicted={name: values[row] for name, values in predicted.items()}, uncalibrated={})
        for row, case in enumerate(scored)
    ]


def _predict_output(output: OutputSpec, training_cases: Sequence[Case], categories: Integers) -> Floats | None:
    """Return the predictions [M,K] for M test cases; None if some target is known in none of the training cases.

    ``categories`` holds those of the training cases, followed by those of the test cases.
    """
    test_categories = categories[len(training_cases) :]
    predictions = [
        predict(problem.targets, categories[problem.case_indices], test_categories)
        for problem in _iterate_problems(training_cases, output)
    ]
    num_problems = len(output.classes) if output.task in ("multilabel", "regression") else 1
    if len(predictions) < num_problems:
        return None
    if output.task == "multilabel":  # keep the probability that the label is present
        predictions = [probabilities[:, 1:] for probabilities in predictions]
    return np.hstack(predictions)


def list_shortcut_warnings(shortcuts: Sequence[Shortcut]) -> list[str]:
    """Return a warning for each target that columns predict."""
    lines = []
    for target in dict.fromkeys(shortcut.target for shortcut in shortcuts):
        matches = [shortcut for shortcut in shortcuts if shortcut.target == target]
        chance = matches[0].chance
        if chance is None:
            by_column = ", ".join(f"{match.column} {match.explained:.2f}" for match in matches)
            scores = f"Fraction of the variance explained: {by_column}"
        else:
            by_column = ", ".join(f"{match.column} {match.balanced_accuracy:.2f}" for match in matches)
            scores = f"Balanced accuracy: {by_column}; guessing {chance:.2f}"
        lines.append(
            f"'{target}' can be predicted in unseen patients without looking at the video. {scores}. A model may learn "
            f"'{matches[0].column}' instead: it has to beat that, and be tested on data where the two are unrelated."
        )
        copies = [
            f"'{match.column}'" for match in matches if match.balanced_accuracy == 1 and match.column not in PROPERTIES
        ]
        if copies:
            lines[-1] += f" If {' or '.join(copies)} is only another code for '{target}', remove that column."
    return lines
