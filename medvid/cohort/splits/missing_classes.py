"""Notes on the classes that a split lacks, such as::

    No test case holds mask: lesion: the result says nothing about it. Hold out more patients (split.test).

A class is named as ``output: class``. It is reported once, for the first of training, test and validation that lacks
it. Training may lack the *optional* classes (`CaseContent.list_optional_classes`) without a note.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from medvid.cohort.contents import MAX_SCANNED_MASKS, CaseContent
from medvid.cohort.split_data import Splits, list_classes
from medvid.runs.flaws import Flaw
from medvid_core.data.cases import Case
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec


class _MissingClassRule(NamedTuple):
    """How a class that is missing from one split is reported.

    Attributes:
        title: the split's name in messages.
        consequence: what it means that the split lacks the class.
        min_patients: how many patients must have the class for sampling to put one of them into this split.
    """

    title: str
    consequence: str
    min_patients: int


_MISSING_CLASS_RULES = {
    "train": _MissingClassRule("training", "the model cannot learn it", min_patients=1),
    "test": _MissingClassRule("test", "the result says nothing about it", min_patients=2),
    "val": _MissingClassRule("validation", "the best weights are chosen without it", min_patients=3),
}


def describe_missing_classes(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, CaseContent], random_split: bool
) -> list[Note]:
    """Return one note per split that lacks classes: which ones, the consequence, and the remedy.

    Args:
        splits: the cases of each split.
        outputs: what is predicted.
        contents: the classes of each case, by case id.
        random_split: whether the splits were sampled, and not predefined by the data or a file.
    """
    all_classes = set(list_classes(outputs))
    if all(_contains_all_classes(cases, contents, all_classes) for cases in splits.values() if cases):
        return []
    patients_by_split = {split: _find_patients_by_class(cases, contents) for split, cases in splits.items()}
    is_subsampled = any(content.annotated > MAX_SCANNED_MASKS for content in contents.values())
    qualifier = f" in the {MAX_SCANNED_MASKS} masks of each video that were scanned" if is_subsampled else ""
    unreported_classes = list_classes(outputs)
    optional_classes = CaseContent.list_optional_classes(outputs)
    notes = []
    for split, rule in _MISSING_CLASS_RULES.items():
        missing = [name for name in unreported_classes if name not in patients_by_split[split]]
        if split == "train":
            missing = [name for name in missing if name not in optional_classes]
        if not splits[split] or not missing:
            continue
        unreported_classes = [name for name in unreported_classes if name not in missing]
        num_patients = min(_count_patients_with_class(name, patients_by_split) for name in missing)
        remedy = _advise_on_missing_class(split, num_patients, random_split)
        note = f"No {rule.title} case holds {join_truncated(missing)}{qualifier}: {rule.consequence}. {remedy}."
        notes.append(Flaw.UNTESTED_CLASSES.make_warning(note) if split == "test" else note)
    return notes


def _count_patients_with_class(class_name: str, patients_by_split: Mapping[str, Mapping[str, set[str]]]) -> int:
    """Count the patients who have a class, given split → class → patients."""
    return len(set[str]().union(*(patients.get(class_name, ()) for patients in patients_by_split.values())))


def _advise_on_missing_class(split: str, num_patients: int, random_split: bool) -> str:
    """Return the remedy for a split that lacks a class which ``num_patients`` patients of the data set have."""
    rule = _MISSING_CLASS_RULES[split]
    if num_patients < rule.min_patients:
        return "Add patients who have it"
    if not random_split:
        return f"Put some who have it into the {rule.title} split"
    if split == "train":
        return "Add patients who have it, or hold nobody out (split.test=0 split.val=0)"
    return f"Hold out more patients (split.{split})"


def _contains_all_classes(cases: Sequence[Case], contents: Mapping[str, CaseContent], classes: set[str]) -> bool:
    """Whether each of the classes occurs in some case. It returns early, usually after a few cases."""
    for case in cases:
        classes = classes - contents[case.case_id].classes
        if not classes:
            return True
    return False


def _find_patients_by_class(cases: Sequence[Case], contents: Mapping[str, CaseContent]) -> dict[str, set[str]]:
    """Return, by class, the patients whose cases contain it."""
    patients_by_class: dict[str, set[str]] = {}
    for case in cases:
        for name in contents[case.case_id].classes:
            patients_by_class.setdefault(name, set()).add(case.group_id)
    return patients_by_class
