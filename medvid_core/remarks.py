"""Notes and warnings about data, runs and predictions. Each is a `Remark`, whose kind gives its severity."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from medvid_core.errors import join_truncated

Kind = Literal["note", "finding", "caveat", "doubt", "guess", "caution"]


@dataclass(frozen=True)
class Remark:
    """A note or warning for the user about data, a run or a prediction.

    Attributes:
        kind: three kinds only inform. A ``note`` reports what was done, a ``finding`` what was observed, and a
            ``caveat`` that a value is unchecked or biased. The other three are warnings. A ``doubt`` reports an
            assumption that may be wrong, a ``guess`` is an assumption so unsafe that the data are rejected, and a
            ``caution`` means that a prediction or a score should not be trusted.
        text: the message.
        of_model: whether it concerns the model, and so holds for every video. A list of videos shows it only once.
        withholds: whether it is a ``caution`` so serious that no measurement is reported.
        code: an identifier by which programs recognise it, whatever its wording; empty if none needs to.
        cases: the ids of the affected cases, if the remark summarises several.
    """

    kind: Kind
    text: str
    of_model: bool = False
    withholds: bool = False
    code: str = ""
    cases: tuple[str, ...] = ()

    @property
    def needs_action(self) -> bool:
        """Whether it is a warning, on which the user should check or fix something. Other remarks only inform."""
        return self.kind in ("doubt", "guess", "caution")

    def __str__(self) -> str:
        """Return the text, with the number of its cases and the first of them."""
        if not self.cases:
            return self.text
        cases = f"({len(self.cases)} {'case' if len(self.cases) == 1 else 'cases'}: {join_truncated(self.cases)})"
        return f"{self.text[:-1]} {cases}." if self.text.endswith(".") else f"{self.text} {cases}"


Note = Remark | str
"""A remark, or a plain text, which stands for a ``doubt``."""


def as_remark(note: Note) -> Remark:
    """Return a note as a `Remark`. Plain text becomes one of the kind ``doubt``."""
    return note if isinstance(note, Remark) else Remark("doubt", note)


def make_remarks(kind: Kind, texts: Iterable[str]) -> list[Remark]:
    """Return a remark for each distinct text that is not empty."""
    return [Remark(kind, text) for text in dict.fromkeys(texts) if text]


def has_code(notes: Iterable[Note], code: str) -> bool:
    """Whether any of the notes is a remark with this code."""
    return any(isinstance(note, Remark) and note.code == code for note in notes)
