"""The parts of a data set (training, validation, test), and the classes that their cases must hold."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from medvid.settings.parsing import quoted_setting
from medvid_core.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, task_of

Splits = dict[str, list[Case]]
"""The cases of each part, under the keys ``train``, ``val`` and ``test``."""


@dataclass(frozen=True)
class Data:
    """The data set of a run, split into training, validation and test.

    Attributes:
        index: all cases, as the data set lists them.
        splits: the cases of each part, after any preprocessing.
        fallen: the ids of cases that a file of folds names, but that cannot be used.
        notes: messages for the user, such as which classes a part lacks.
        absent: the training cases of a resumed run that are missing now, as case id → its number of clips in an epoch.
        fingerprint: a hash of the index; empty if it has not been computed yet.
        drawn_only: whether only masks that people drew are scored. Validation and test cases then have no others.
        unlabelled: the videos without masks that ``train.unlabelled`` learns from. Some may also be training cases
            whose labels the model does not predict. None is of a validation or test patient.
        omitted: the ids of the cases that keep their place in a part, but are neither learnt from nor scored; see
            ``train.max_train_cases``.
        shared: the ids of the cases that are in no part, because their patients would be on both sides of the split.
    """

    index: Index
    splits: Splits
    fallen: tuple[str, ...] = ()
    notes: tuple[Note, ...] = ()
    absent: Mapping[str, int] = field(default_factory=dict)
    fingerprint: str = ""
    drawn_only: bool = False
    unlabelled: Sequence[Case] = ()
    omitted: frozenset[str] = frozenset()
    shared: tuple[str, ...] = ()

    def list_used(self, part: str) -> list[Case]:
        """Return the cases of a part without the omitted ones."""
        return [case for case in self.splits[part] if case.case_id not in self.omitted]


def find_classes(case: Case, outputs: Sequence[OutputSpec]) -> frozenset[str]:
    """Return the true classes of a case or of its frames, as ``output: class``; none for masks."""
    return frozenset(
        f"{output.name}: {name}" for output in outputs for name in task_of(output).classes_in(case, output)
    )


def list_classes(outputs: Sequence[OutputSpec]) -> list[str]:
    """Return every class that a case could hold, as ``output: class``; numbers have none."""
    return [f"{output.name}: {name}" for output in outputs for name in task_of(output).classes(output)]


def require_two_answers(splits: Splits, outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if an output has one answer in all cases, or every output has one in the training cases."""
    for output in outputs:
        if answer := _find_only_answer((case for cases in splits.values() for case in cases), output):
            others = [other.name for other in outputs if other != output]
            raise DataError(
                f"Only one answer occurs for {output.name}, {answer!r}, so there is nothing to tell apart. Add videos "
                "with another class"
                + (f", or leave this output out with {quoted_setting('outputs', others)}." if others else ".")
            )
    answers = [_find_only_answer(splits["train"], output) for output in outputs]
    if answers and all(answers):
        raise DataError(
            f"Only one answer occurs for {outputs[0].name} in the training cases, {answers[0]!r}. Add videos with "
            "another class, or change their split or, if they have none, split.seed, split.val or split.test."
        )


def require_abnormal_cases(training: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if only anomalies are to be learnt, and no label shows one."""
    for output in outputs:
        task = task_of(output)
        if not task.alarms or {task.stratum(case, output) for case in training} - {"unknown"} != {"normal"}:
            return
    raise DataError(
        f"All training videos are normal, so labels cannot teach {outputs[0].name!r}. Add abnormal ones, or use "
        "--model cnn-mamba with preset=auto and loss=normal-only, which learns from normal videos alone."
    )


def _find_only_answer(cases: Iterable[Case], output: OutputSpec) -> str:
    """Return the answer of all annotated cases; empty if there are several, or the task has no classes."""
    task = task_of(output)
    if task.numeric or not (task.exclusive or task.several or task.optional):
        return ""
    answers: set[str] = set()
    for case in cases:
        if has_target(case, output):
            classes = task.classes_in(case, output)
            answers.update(["|".join(sorted(classes)) or "no label"] if task.several else classes)
        if len(answers.union(task.optional)) > 1:
            return ""
    return min(answers, default="")
