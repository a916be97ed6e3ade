"""Flaws of an evaluation, such as data leakage, that may make its scores too optimistic.

Program logic reads these codes, never the wording of a note.
"""

import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Any

from medvid_core.remarks import Note, Remark, as_remark


class Flaw(StrEnum):
    """A methodological flaw of an evaluation. Records store the values, which must therefore never change."""

    STRADDLING = "straddling"  # a patient is in both the training and the test split
    LEARNT_BEFORE = "learnt_before"  # the initial weights were trained on test patients
    SEEN_UNLABELLED = "seen_unlabelled"  # test videos were used in training, without their labels
    UNKNOWN_PATIENTS = "unknown_patients"  # overlap with the training patients cannot be checked
    MODEL_LABELLED = "model_labelled"  # the ground truth was made by a model
    SCRIBBLES = "scribbles"  # most pixels of the masks are unlabelled
    UNTESTED_CLASSES = "untested_classes"  # a class does not occur in any test case
    SKIPPED_CASES = "skipped_cases"  # some cases were excluded from the evaluation

    def make_warning(self, text: str) -> Remark:
        """Return the text as a warning that has this flaw as its code."""
        return Remark("caution", text, code=self.value)


STRADDLING_NOTE = Flaw.STRADDLING.make_warning(
    "Clips of one patient are on both sides of the split (split.group=none or split.keep_shared=true): the result "
    "says nothing about other patients."
)
LEARNT_BEFORE_NOTE = Flaw.LEARNT_BEFORE.make_warning(
    "The run that made --weights was trained or validated on some of the test cases, or on patients with their "
    "ids: the result is too optimistic."
)
MODEL_LABELLED_NOTE = Flaw.MODEL_LABELLED.make_warning(
    "The scores rest on model-labelled masks: they show agreement with the model that made these, not accuracy."
)
SCRIBBLES_NOTE = Flaw.SCRIBBLES.make_warning(
    "Most pixels of the masks are unlabelled, as with scribbles: the scores and the estimate of quality cover only "
    "the labelled pixels, and say little about the outlines. Annotate some patients fully, and evaluate on those."
)

_LEGACY_NOTE_PATTERNS = {
    Flaw.STRADDLING: "^clips of one patient are on both sides of the split",
    Flaw.LEARNT_BEFORE: "^the run that made --weights was trained",
    Flaw.SEEN_UNLABELLED: "in training, but without labels|without labels, which may flatter them",
    Flaw.UNKNOWN_PATIENTS: "no record of the recordings the model|its patients (cannot be recognised|may go unnoticed)",
    Flaw.MODEL_LABELLED: "^the scores rest on model-labelled masks",
    Flaw.SCRIBBLES: "^most pixels of the masks are unlabelled",
    Flaw.UNTESTED_CLASSES: "^no test case holds ",
    Flaw.SKIPPED_CASES: "^(left out|… and) ",
}
"""Patterns for the notes of releases 0.1 to 0.6, which recorded no flaws. They stay as they are if a note changes."""


def read_flaws(record: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return each `Flaw` in the record of a run or an evaluation, of any release, with the notes that describe it."""
    if "flaws" in record:
        return dict(record["flaws"])
    notes = record.get("notes") or ()
    return collect_flaws(
        flaw.make_warning(note)
        for note in notes
        for flaw, pattern in _LEGACY_NOTE_PATTERNS.items()
        if re.search(pattern, note)
    )


def collect_flaws(notes: Iterable[Note], record: Mapping[str, Any] | None = None) -> dict[str, list[str]]:
    """Return the entry ``flaws`` of a record: the flaws already in ``record``, and those of the new ``notes``."""
    flaws = {code: list(texts) for code, texts in (read_flaws(record) if record else {}).items()}
    for remark in map(as_remark, notes):
        if remark.code in tuple(Flaw):
            flaws.setdefault(remark.code, []).append(str(remark))
    return {code: list(dict.fromkeys(texts)) for code, texts in flaws.items()}
