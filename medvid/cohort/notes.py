"""Remarks on what the files of a data set leave unknown or contradict."""

import re
from collections.abc import Iterable
from dataclasses import replace

from medvid.remarks import merge_remarks
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark, as_remark

UNANNOTATED = "unannotated"
"""The code of a remark that videos are left out only for lack of annotation. A run that learns from them omits it."""

GUESSED_FRAMES = Remark(
    "doubt",
    "the pictures may be separate stills, but are read as frames of a video: set dataset.stills=true or false",
    code="guessed_frames",
)
"""Predictions repeat this remark as a caution."""

_MOST_VARIANTS = 3
"""So many remarks that differ only in their numbers are each said. Of more, the first stands for all."""
_NUMBERS = re.compile(r"\d+([.,] ?\d+| and \d+)*")


class UnannotatedError(DataError):
    """Videos can be read, but have no annotation."""


def reword(note: Note, text: str) -> Note:
    """Return a note of the same kind and code with another text."""
    return replace(note, text=text) if isinstance(note, Remark) else text


def case_notes(cases: Iterable[Case]) -> list[Remark]:
    """Return each remark in `Case.notes` once, with its cases."""
    variants: dict[Remark, list[Remark]] = {}
    for remark in merge_remarks((case.case_id, video.notes) for case in cases for video in (case, *case.clips)):
        without_numbers = replace(remark, text=_NUMBERS.sub("", remark.text), cases=())
        variants.setdefault(without_numbers, []).append(remark)
    remarks = []
    for alike in variants.values():
        remarks += alike if len(alike) <= _MOST_VARIANTS else [_join_variants(alike)]
    return remarks


def _join_variants(alike: list[Remark]) -> Remark:
    first = alike[0]
    cases = dict.fromkeys(case_id for remark in alike for case_id in remark.cases)
    return replace(first, text=f"{first.text.removesuffix('.')}; the numbers are the first case's", cases=tuple(cases))


def refuse_guesses(notes: Iterable[Note], settings: object) -> None:
    """Raise a DataError if any note is a guess, unless the data set's ``settings`` accept these."""
    causes = "; ".join(str(note) for note in notes if as_remark(note).kind == "guess")
    if causes and not getattr(settings, "accept_guesses", True):
        raise DataError(f"The data are ambiguous: {causes}. To read them as guessed, set dataset.accept_guesses=true.")
