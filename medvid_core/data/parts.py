"""A data set that is divided into its training, validation and test parts, and the classes that its cases hold."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from medvid_core.data.cases import Case, Index
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Splits = dict[str, list[Case]]
"""The cases of each part, under the keys ``train``, ``val`` and ``test``."""


@dataclass(frozen=True)
class Data:
    """The indexed data set of a run.

    Attributes:
        index: all cases as the data set has them.
        splits: the cases of each part, prepared where they have been.
        fallen: ids of cases that cannot be used but belong to a part of the resumed run or of the file of folds.
        notes: what the parts lack, see `medvid.cohort.splits.remarks`.
        absent: id of each training case of a resumed run that is missing now → its number of clips per epoch.
        fingerprint: of the index, if it has been computed already.
        drawn_only: whether scores leave model-labelled masks out; validation and test cases are then without them.
    """

    index: Index
    splits: Splits
    fallen: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    absent: Mapping[str, int] = field(default_factory=dict)
    fingerprint: str = ""
    drawn_only: bool = False


def classes_of(case: Case, outputs: Sequence[OutputSpec]) -> frozenset[str]:
    """Return the true classes of a case or of its frames, as ``output: class``; none for masks."""
    return frozenset(
        f"{output.name}: {name}" for output in outputs for name in task_of(output).classes_in(case, output)
    )


def all_classes(outputs: Sequence[OutputSpec]) -> list[str]:
    """Return every class that a case could hold, as ``output: class``; numbers have none."""
    return [f"{output.name}: {name}" for output in outputs for name in task_of(output).classes(output)]
