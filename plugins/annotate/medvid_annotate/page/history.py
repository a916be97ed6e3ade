"""The undo and redo stacks of the annotation page. Each browser tab has its own pair."""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from medvid_annotate.drawings import Drawing
from medvid_annotate.drawings.hashes import hash_drawing

MAX_UNDO_STEPS = 50
"""The number of edits that one tab can undo."""


class FrameLocation(NamedTuple):
    """The indices of a video and of a frame."""

    video: int
    frame: int


@dataclass(frozen=True)
class UndoStep:
    """An entry of the undo or redo stack: restore ``drawing``, provided that the frame still has ``expected``."""

    location: FrameLocation
    drawing: Drawing | None
    expected: Drawing | None


class History:
    """The edits that can be undone and redone. The caller must hold a lock.

    Attributes:
        undo_stacks: by tab, the steps that undo its edits, the latest last.
        redo_stacks: by tab, the steps that redo what it has undone, the latest last.
    """

    def __init__(self) -> None:
        self.undo_stacks: dict[str, deque[UndoStep]] = defaultdict(_create_stack)
        self.redo_stacks: dict[str, deque[UndoStep]] = defaultdict(_create_stack)

    def record_edit(self, tab: str, undo_step: UndoStep) -> None:
        """Add the step that undoes a new edit. After a new edit, nothing can be redone."""
        self.undo_stacks[tab].append(undo_step)
        self.redo_stacks[tab].clear()

    def amend_edit(self, location: FrameLocation, old_result: Drawing, new_result: Drawing | None) -> None:
        """Make the steps that expect ``old_result`` on a frame expect ``new_result``, so that they still apply."""
        old_digest = hash_drawing(old_result)

        def amend(step: UndoStep) -> UndoStep:
            expects_old_result = step.location == location and hash_drawing(step.expected) == old_digest
            return replace(step, expected=new_result) if expects_old_result else step

        self.map_steps(amend)

    def map_steps(self, change: Callable[[UndoStep], UndoStep]) -> None:
        """Replace each step of all stacks, and drop those that would then do nothing."""
        for stack in (*self.undo_stacks.values(), *self.redo_stacks.values()):
            changed = list(map(change, stack))
            stack.clear()
            stack.extend(step for step in changed if hash_drawing(step.drawing) != hash_drawing(step.expected))


def _create_stack() -> deque[UndoStep]:
    return deque(maxlen=MAX_UNDO_STEPS)
