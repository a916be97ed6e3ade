"""The interface through which the training loop reports progress. A subclass in ``medvid`` draws console bars."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Literal

from medvid_core.remarks import Note, as_remark

LineKind = Literal["message", "once", "detail", "closing", "script"]
"""The kind of a line, which decides whether the console shows it.

By default, a ``message`` is shown, a ``once`` only the first time, and a ``detail`` not at all. A ``closing`` line is
part of the summary at the end of a training or an evaluation, and is hidden if the command has its own summary. A
``script`` line is a plain result, such as a score, which is hidden where that summary takes its place.
"""


class Display:
    """Receives the progress and the messages of a training. This base class shows nothing."""

    def say(self, line: str, kind: LineKind = "message") -> None:
        """Show one line."""

    def note(self, note: Note) -> None:
        """Show a note or warning once. One of the kind ``note``, which only reports what was done, is a detail."""
        self.say(f"note     {note}", "detail" if as_remark(note).kind == "note" else "once")

    def track[T](self, items: Sequence[T], title: str) -> Iterator[T]:
        """Yield the items, and show how many of them are done."""
        return iter(items)

    def start_training(self, total_steps: int, finished_steps: int, steps_per_epoch: int, validate_every: int) -> None:
        """Begin to show the training. All arguments count steps; ``validate_every`` is 0 if there is no validation."""

    def show_step(self, step: int, loss: float) -> None:
        """Show that a step has ended."""

    def time_validation(self) -> AbstractContextManager[None]:
        """Return a context that measures the duration of a validation."""
        return nullcontext()

    def show_score(self, metric: str, value: float) -> None:
        """Show the result of the latest validation."""
