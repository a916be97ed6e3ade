"""Warnings (`Remark` objects) about missing or contradictory information in the files of a data set."""

import re
from collections.abc import Iterable
from dataclasses import replace

from medvid.remarks import merge_remarks
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark, as_remark

UNANNOTATED = "unannotated"
"""The code of the remark that videos are skipped only because they lack annotation. A run that uses them omits it."""

GUESSED_FRAMES = Remark(
    "doubt",
    "The images may be separate stills, but are read as frames of a video: set dataset.stills=true or false.",
    code="guessed_frames",
)
"""Predictions repeat this remark as a warning."""

_MAX_VARIANTS = 3
"""Up to this many remarks that differ only in their numbers are all shown. Of more, only the first is."""
_NUMBERS = re.compile(r"\d+([.,] ?\d+| and \d+)*")


class UnannotatedError(DataError):
    """Videos can be read, but have no annotation."""


def reword(note: Note, text: str) -> Note:
    """Return a note of the same kind and code with another text."""
    return replace(note, text=text) if isinstance(note, Remark) else text


def collect_case_notes(cases: Iterable[Case]) -> list[Remark]:
    """Return each remark in `Case.notes` once, with its cases."""
    variants: dict[Remark, list[Remark]] = {}
    for remark in merge_remarks((case.case_id, video.notes) for case in cases for video in (case, *case.clips)):
        without_numbers = replace(remark, text=_NUMBERS.sub("", remark.text), cases=())
        variants.setdefault(without_numbers, []).append(remark)
    remarks = []
    for similar in variants.values():
        remarks += similar if len(similar) <= _MAX_VARIANTS else [_join_variants(similar)]
    return remarks


def _join_variants(similar: list[Remark]) -> Remark:
    first = similar[0]
    cases = dict.fromkeys(case_id for remark in similar for case_id in remark.cases)
    return replace(first, text=f"{first.text} These numbers are those of the first case.", cases=tuple(cases))


def reject_guesses(notes: Iterable[Note], settings: object) -> None:
    """Raise a DataError if any note is a guess, unless the data set's ``settings`` accept these."""
    causes = " ".join(str(note) for note in notes if as_remark(note).kind == "guess")
    if causes and not getattr(settings, "accept_guesses", True):
        raise DataError(f"The data are ambiguous. {causes} To read them as guessed, set dataset.accept_guesses=true.")
