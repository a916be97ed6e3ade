"""Find the columns that predict a label in unseen patients, and predict from them as a baseline."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from medvid.evaluation.analysis.shortcuts.annotation import find_annotation_columns
from medvid.evaluation.analysis.shortcuts.columns import PROPERTIES, categorise, read_columns
from medvid.evaluation.analysis.shortcuts.lookup import HeldOut, Targets, predict
from medvid.evaluation.results import is_better
from medvid_core.arrays import Floats, Integers
from medvid_core.data.cases import Case, Index
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

TASKS = ("classification", "ordinal", "multilabel", "regression")
LEVEL = 0.05
"""The highest chance of any alarm in data whose columns say nothing, shared among all tests (Bonferroni)."""
LEAST_EXPLAINED = 0.05
"""A column must remove this share of the squared error: for two classes, a balanced accuracy of about 0.61."""
MOST_CASES = 2000
"""Most cases that are tested or learnt from, drawn at random: each one's file is opened for its frame size."""
MOST_BASELINES = 3


@dataclass(frozen=True)
class Shortcut:
    """A column that predicts a target. It holds none of the column's values, which may identify patients.

    Attributes:
        column: its name.
        in_bands: whether its numbers were divided into bands.
        output: the name of the output.
        target: that name, and the label or number if the output has several.
        explained: the share of the squared error of a constant that it removes in unseen patients.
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
class _Question:
    """One target: the indices of the cases in which it is known, and its values there."""

    name: str
    known: Integers
    targets: Targets


def find_shortcuts(cases: Sequence[Case], outputs: Sequence[OutputSpec], index: Index | None = None) -> list[Shortcut]:
    """Return the columns that predict a class, grade, label or number, the strongest first.

    A column that restates the annotation is none. Nor have generated data any: their columns are the parameters from
    which they are drawn.

    Args:
        cases: those to test, with the targets of ``outputs``.
        outputs: what is predicted.
        index: their data set as it was read, with the classes before ``evaluate.map`` and the labels that the model
            does not predict.
    """
    asked = [output for output in outputs if output.task in TASKS]
    cases = _sample([case for case in cases if _recorded(case) and any(o.name in case.targets for o in asked)])
    if not cases:
        return []
    cells = read_columns(cases)
    annotation = find_annotation_columns(cells, cases, outputs)
    if index is not None:
        as_read = _sample([case for case in index.cases if case.targets])
        annotation |= find_annotation_columns(read_columns(as_read), as_read, index.outputs) if as_read else set()
    columns = categorise(cases, {name: cells[name] for name in cells if name not in annotation})
    tests = [
        (output, question, key, categories[question.known])
        for output in asked
        for question in _questions(cases, output)
        if question.targets.patients.max() and np.ptp(question.targets.values, axis=0).any()
        for key, categories in columns.items()
        if np.ptp(categories[question.known])
    ]
    found: dict[tuple[str, str], Shortcut] = {}
    for output, question, (column, in_bands), categories in tests:
        held_out = HeldOut(question.targets)
        other = found.get((column, question.name))
        explained = held_out.explained(categories)
        if explained < (other.explained if other else LEAST_EXPLAINED):
            continue
        accuracy, chance = scores = _accuracy(question, held_out.predict(categories))
        if accuracy is not None and chance is not None and not is_better(accuracy, chance, is_higher_better=True):
            continue
        if held_out.beats_chance(categories, LEVEL / len(tests)):
            found[column, question.name] = Shortcut(column, in_bands, output.name, question.name, explained, *scores)
    return sorted(found.values(), key=lambda shortcut: -shortcut.explained)


def _recorded(case: Case) -> bool:
    return any(source.paths or source.url for source in case.streams.values())


def _sample(cases: Sequence[Case]) -> list[Case]:
    ordered = sorted(cases, key=lambda case: case.case_id)
    return [ordered[place] for place in sorted(np.random.default_rng(0).permutation(len(ordered))[:MOST_CASES])]


def _questions(cases: Sequence[Case], output: OutputSpec) -> Iterator[_Question]:
    """Yield one question for a class or grade, and one for each label or number that some case has."""
    separate = output.task in ("multilabel", "regression")
    count = len(output.classes)
    width = count if separate else 1
    of_classes = output.task in ("classification", "multilabel")
    true = np.array([np.broadcast_to(case.targets.get(output.name, np.nan), width) for case in cases], np.float64)
    numbers: dict[str, int] = {}  # in order of appearance, so that pseudonyms change nothing
    patients = np.array([numbers.setdefault(case.group_id, len(numbers)) for case in cases])
    for place, column in enumerate(true.T):
        known = np.flatnonzero(~np.isnan(column))
        values = column[known, None]
        if of_classes:
            values = values == np.arange(2 if separate else count)
        elif output.task == "ordinal":
            values = values > np.arange(count - 1)
        name = f"{output.name}/{output.classes[place]}" if width > 1 else output.name
        if len(known):
            yield _Question(name, known, Targets.of(values.astype(np.float64), patients[known], of_classes))


def _accuracy(question: _Question, predicted: Floats) -> tuple[float | None, float | None]:
    """Return the balanced accuracy over cases and that of guessing; None unless the targets are classes."""
    if not question.targets.balanced:
        return None, None
    true = question.targets.values.argmax(1)
    chosen = np.isclose(predicted, predicted.max(1, keepdims=True))
    credit = chosen[np.arange(len(true)), true] / chosen.sum(1)  # a tie is a guess
    recalls = [credit[true == each].mean() for each in np.unique(true)]
    return float(np.mean(recalls)), 1 / len(recalls)


def strongest(shortcuts: Sequence[Shortcut]) -> list[Shortcut]:
    """Return the shortcuts that become baselines: the best of each column, for the first few columns."""
    best: dict[str, Shortcut] = {}
    for shortcut in shortcuts:
        best.setdefault(shortcut.column, shortcut)
    return list(best.values())[:MOST_BASELINES]


def answers_from(
    shortcut: Shortcut, cases: Sequence[Case], scored: Sequence[ScoredCase], outputs: Sequence[OutputSpec]
) -> list[ScoredCase]:
    """Return scored cases as a column predicts them, having learnt from the other cases; empty if these do not suffice.

    Args:
        shortcut: names the column.
        cases: the scored cases and those to learn from.
        scored: a model's predictions, with the ground truth.
        outputs: what the model predicts; only those with one of `TASKS` are answered.
    """
    by_id = {case.case_id: case for case in cases}
    tested = {case.case_id for case in scored}
    training = _sample([case for case in cases if case.case_id not in tested and case.targets])
    if not training or not tested or not tested <= by_id.keys():
        return []
    both = [*training, *(by_id[case.case_id] for case in scored)]
    columns = categorise(both, read_columns(both, shortcut.column))
    categories = columns.get((shortcut.column, shortcut.in_bands), columns.get((shortcut.column, False)))
    if categories is None:
        return []
    predicted = {}
    for output in (output for output in outputs if output.task in TASKS):
        parts = [
            predict(q.targets, categories[q.known], categories[len(training) :]) for q in _questions(training, output)
        ]
        if len(parts) < (len(output.classes) if output.task in ("multilabel", "regression") else 1):
            return []
        predicted[output.name] = np.hstack([part[:, 1:] if output.task == "multilabel" else part for part in parts])
    return [
        replace(case, predicted={name: values[row] for name, values in predicted.items()}, uncalibrated={})
        for row, case in enumerate(scored)
    ]


def shortcut_warnings(shortcuts: Sequence[Shortcut]) -> list[str]:
    """Return a warning for each target that columns predict."""
    lines = []
    for target in dict.fromkeys(shortcut.target for shortcut in shortcuts):
        own = [shortcut for shortcut in shortcuts if shortcut.target == target]
        chance = own[0].chance
        if chance is None:
            scores = "Share of the variance explained: " + ", ".join(f"{s.column} {s.explained:.2f}" for s in own)
        else:
            named = ", ".join(f"{s.column} {s.balanced_accuracy:.2f}" for s in own)
            scores = f"Balanced accuracy: {named}; guessing {chance:.2f}"
        lines.append(
            f"'{target}' can be predicted in unseen patients without looking at the video. {scores}. A model may learn "
            f"'{own[0].column}' instead: it has to beat that, and be tested on data where the two are unrelated."
        )
        if copies := [f"'{s.column}'" for s in own if s.balanced_accuracy == 1 and s.column not in PROPERTIES]:
            lines[-1] += f" If {' or '.join(copies)} is only another code for '{target}', remove that column."
    return lines
