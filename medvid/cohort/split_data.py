"""A data set with its train, validation and test splits, and checks on the classes that they contain."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from medvid.settings.parsing import quote_setting
from medvid_core.caller import spell_argument
from medvid_core.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, task_of

Splits = dict[str, list[Case]]
"""The cases of each split, under the keys ``train``, ``val`` and ``test``."""


@dataclass(frozen=True)
class SplitData:
    """The data set of a run, split into training, validation and test.

    Attributes:
        index: all cases, as the data set lists them.
        splits: the cases of each split, after any preprocessing.
        unusable_ids: the ids of cases that a file of folds lists, but that cannot be used.
        notes: messages for the user, such as which classes a split lacks.
        missing_clip_counts: the training cases of a resumed run that are missing now, as case id → its number of clips
            in an epoch.
        fingerprint: a hash of the index; empty if it has not been computed yet.
        scores_manual_only: whether only manual masks are scored. Validation and test cases then have no model-labelled
            ones.
        unlabelled: the videos without masks that ``train.unlabelled`` learns from. Some may also be training cases
            whose labels the model does not predict. None is of a validation or test patient.
        omitted: the ids of the cases that stay in their split, but are neither trained on nor scored; see
            ``train.max_train_cases``.
        overlap_ids: the ids of the cases that are in no split, because their patients would be in two splits.
    """

    index: Index
    splits: Splits
    unusable_ids: tuple[str, ...] = ()
    notes: tuple[Note, ...] = ()
    missing_clip_counts: Mapping[str, int] = field(default_factory=dict)
    fingerprint: str = ""
    scores_manual_only: bool = False
    unlabelled: Sequence[Case] = ()
    omitted: frozenset[str] = frozenset()
    overlap_ids: tuple[str, ...] = ()

    def list_used(self, split: str) -> list[Case]:
        """Return the cases of a split without the omitted ones."""
        return [case for case in self.splits[split] if case.case_id not in self.omitted]


def find_classes(case: Case, outputs: Sequence[OutputSpec]) -> frozenset[str]:
    """Return the true classes of a case or of its frames, as ``output: class``; none for masks."""
    return frozenset(
        f"{output.name}: {name}" for output in outputs for name in task_of(output).classes_in(case, output)
    )


def list_classes(outputs: Sequence[OutputSpec]) -> list[str]:
    """Return every class that a case could hold, as ``output: class``; numbers have none."""
    return [f"{output.name}: {name}" for output in outputs for name in task_of(output).classes(output)]


def require_two_classes(splits: Splits, outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if any output has a single label in all cases, or every output has in the training cases."""
    for output in outputs:
        if label := _find_only_label((case for cases in splits.values() for case in cases), output):
            other_outputs = [other.name for other in outputs if other != output]
            advice = "Add videos with another class"
            if other_outputs:
                advice += f", or exclude this output with {quote_setting('outputs', other_outputs)}"
            raise DataError(
                f"Only one label occurs for {output.name}, {label!r}, so there is nothing to tell apart. {advice}."
            )
    only_labels = [_find_only_label(splits["train"], output) for output in outputs]
    if only_labels and all(only_labels):
        raise DataError(
            f"Only one label occurs for {outputs[0].name} in the training cases, {only_labels[0]!r}. Add videos with "
            "another class, or change their split or, if they have none, split.seed, split.val or split.test."
        )


def require_abnormal_cases(training: Sequence[Case], outputs: Sequence[OutputSpec]) -> None:
    """Raise a `DataError` if all outputs are anomaly outputs, and all labelled training cases are normal."""
    for output in outputs:
        task = task_of(output)
        is_anomaly_output = task.alarms
        if not is_anomaly_output:
            return
        known_labels = {task.stratum(case, output) for case in training} - {"unknown"}
        if known_labels != {"normal"}:
            return
    raise DataError(
        f"All training videos are normal, so labels cannot teach {outputs[0].name!r}. Add abnormal ones, or use "
        f"{spell_argument('model', 'cnn-mamba')} with preset=auto and loss=normal-only, "
        "which learns from normal videos alone."
    )


def _find_only_label(cases: Iterable[Case], output: OutputSpec) -> str:
    """Return the label that all annotated cases share; empty if there are several, or the task has no classes."""
    task = task_of(output)
    has_class_labels = not task.numeric and (task.exclusive or task.several or task.optional)
    if not has_class_labels:
        return ""
    labels: set[str] = set()
    for case in cases:
        if has_target(case, output):
            classes = task.classes_in(case, output)
            labels.update(["|".join(sorted(classes)) or "no label"] if task.several else classes)
        if len(labels.union(task.optional)) > 1:
            return ""
    return min(labels, default="")
