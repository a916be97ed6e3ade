"""What medvid tells its user about data, runs and predictions, beside their numbers."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from medvid_core.errors import few

Kind = Literal["note", "finding", "caveat", "doubt", "guess", "caution"]


@dataclass(frozen=True)
class Remark:
    """Something that the user should know about data, a run or a prediction.

    Attributes:
        kind: a ``note`` says what was done, a ``finding`` what was seen, and a ``caveat`` that a value is unchecked or
            biased. A ``doubt`` says what was assumed and may be wrong, a ``guess`` is a doubt for which data are
            refused, and a ``caution`` says that an answer or a score should not be trusted.
        text: the remark itself.
        of_model: whether it holds for every video. A list of videos shows it only once.
        withholds: whether it is a caution so grave that no measurement is given.
        code: the name by which a program recognises it, whatever its wording; empty if it is only for people.
        cases: the ids of the cases that it is about, in a list of remarks on several.
    """

    kind: Kind
    text: str
    of_model: bool = False
    withholds: bool = False
    code: str = ""
    cases: tuple[str, ...] = ()

    @property
    def needs_action(self) -> bool:
        """Whether the user should check or mend something. Other remarks only inform."""
        return self.kind in ("doubt", "guess", "caution")

    def __str__(self) -> str:
        """Return the text, with the number of its cases and the first of them."""
        if not self.cases:
            return self.text
        cases = f"({len(self.cases)} {'case' if len(self.cases) == 1 else 'cases'}: {few(self.cases)})"
        return f"{self.text[:-1]} {cases}." if self.text.endswith(".") else f"{self.text} {cases}"


Note = Remark | str
"""A remark, or a plain text, which stands for a ``doubt``."""


def as_remark(note: Note) -> Remark:
    """Return the remark that a note stands for."""
    return note if isinstance(note, Remark) else Remark("doubt", note)


def make_remarks(kind: Kind, texts: Iterable[str]) -> list[Remark]:
    """Return a remark for each distinct text that is not empty."""
    return [Remark(kind, text) for text in dict.fromkeys(texts) if text]


def has_code(notes: Iterable[Note], code: str) -> bool:
    """Whether any of the notes is a remark with this code."""
    return any(isinstance(note, Remark) and note.code == code for note in notes)
