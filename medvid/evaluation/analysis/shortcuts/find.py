"""Find metadata columns that predict a label without the video.

If one hospital supplied most of the ill patients, the column ``site`` predicts the diagnosis. A model may then learn
to recognise that hospital's scanner instead of the disease: a "shortcut". `find_shortcuts` takes these steps:

1. Read the columns, and drop those that merely restate the label (`annotation`).
2. Turn each column into categories; numbers are also divided into ranges, called "bands" (`columns`).
3. Predict each patient's label from the other patients in the same category (`lookup`).
4. Report the column if that removes enough of the error, and a permutation test is significant.

A "target" is one thing to predict: the class or grade of an output, or one of its labels or numbers (`problems`).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.evaluation.analysis.shortcuts.annotation import find_annotation_columns
from medvid.evaluation.analysis.shortcuts.columns import PROPERTIES, ColumnKey, categorise, read_columns
from medvid.evaluation.analysis.shortcuts.lookup import LeaveOnePatientOut
from medvid.evaluation.analysis.shortcuts.problems import TASKS, PredictionProblem, iterate_problems, subsample
from medvid.evaluation.results import is_better
from medvid_core.arrays import Floats, Integers
from medvid_core.data.cases import Case, Index
from medvid_core.specs import OutputSpec

SIGNIFICANCE_LEVEL = 0.05
"""The chance of any false alarm if no column is informative. It is divided among all tests (Bonferroni)."""
MIN_EXPLAINED = 0.05
"""A column must remove this fraction of the squared error: for two classes, a balanced accuracy of about 0.61."""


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


class _Candidate(NamedTuple):
    """A column to test against one target, with the category of each case in which that target is known."""

    output: OutputSpec
    problem: PredictionProblem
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
    cases = subsample([case for case in labelled_cases if _has_files(case)])
    if not cases:
        return []
    cells_by_column = read_columns(cases)
    annotation_columns = find_annotation_columns(cells_by_column, cases, outputs)
    if index is not None:
        annotation_columns |= _find_original_annotation_columns(index)
    metadata = {name: cells for name, cells in cells_by_column.items() if name not in annotation_columns}
    candidates = list(_iterate_candidates(cases, supported_outputs, categorise(cases, metadata)))
    return sorted(_test_candidates(candidates), key=lambda shortcut: -shortcut.explained)


def _find_original_annotation_columns(index: Index) -> set[str]:
    """Return the columns that restate any label of the data set, as it was before its classes were mapped."""
    cases = subsample([case for case in index.cases if case.targets])
    return find_annotation_columns(read_columns(cases), cases, index.outputs) if cases else set()


def _iterate_candidates(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], categories_by_column: Mapping[ColumnKey, Integers]
) -> Iterator[_Candidate]:
    """Yield every pair of a target and a column in which both vary."""
    for output in outputs:
        for problem in iterate_problems(cases, output):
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
    shortcuts: dict[tuple[str, str], Shortcut] = {}  # by column and target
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


def _compute_balanced_accuracy(problem: PredictionProblem, predicted: Floats) -> tuple[float | None, float | None]:
    """Return the balanced accuracy over cases and that of guessing; None unless the targets are classes."""
    if not problem.targets.balanced:
        return None, None
    true = problem.targets.values.argmax(1)
    is_best = np.isclose(predicted, predicted.max(1, keepdims=True))
    credit = is_best[np.arange(len(true)), true] / is_best.sum(1)  # a tie is a guess
    recalls = [credit[true == true_class].mean() for true_class in np.unique(true)]
    return float(np.mean(recalls)), 1 / len(recalls)


def list_shortcut_warnings(shortcuts: Sequence[Shortcut]) -> list[str]:
    """Return a warning for each target that columns predict."""
    targets = dict.fromkeys(shortcut.target for shortcut in shortcuts)
    return [_describe_shortcuts([other for other in shortcuts if other.target == target]) for target in targets]


def _describe_shortcuts(shortcuts: Sequence[Shortcut]) -> str:
    """Return the warning about the columns that predict one target, which are given the strongest first."""
    strongest = shortcuts[0]
    target = strongest.target
    if strongest.chance is None:  # a number or a grade
        by_column = ", ".join(f"{shortcut.column} {shortcut.explained:.2f}" for shortcut in shortcuts)
        scores = f"Fraction of the variance explained: {by_column}"
    else:
        by_column = ", ".join(f"{shortcut.column} {shortcut.balanced_accuracy:.2f}" for shortcut in shortcuts)
        scores = f"Balanced accuracy: {by_column}; guessing {strongest.chance:.2f}"
    warning = (
        f"'{target}' can be predicted in unseen patients without looking at the video. {scores}. A model may learn "
        f"'{strongest.column}' instead: it has to beat that, and be tested on data where the two are unrelated."
    )
    perfect_columns = [shortcut.column for shortcut in shortcuts if shortcut.balanced_accuracy == 1]
    possible_copies = [f"'{column}'" for column in perfect_columns if column not in PROPERTIES]
    if possible_copies:
        warning += f" If {' or '.join(possible_copies)} is only another code for '{target}', remove that column."
    return warning
