"""Marks, which are labelled ranges of frame indices, and how they become a label for each frame.

A mark includes both its ends. `span_conversion` makes marks from *spans*, the intervals as the user wrote them, and
`paint_frames` turns the marks of a clip into one value for each frame.

A *slip* is an overlap or gap of one or two frames, which counts as imprecision. Throughout, ``location`` is the prefix
of error messages, and ``notes`` is a list to which warnings for the user are appended.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from medvid.faults import SettingNeededError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.spans import Span

BACKGROUND = "background"
UNKNOWN = "?"  # the label that users give to frames whose class is not known
MAX_SLIP_FRAMES = 2  # tools count and round differently
SLIP_WARNING = (
    "Labelled ranges overlap in one frame or two, where one ends and the next starts: these frames get the next label."
)
_REPEATED_LABEL_NOTE = Remark("note", "Ranges or rows overlap, so some frames are given the same label twice.")
_NESTED_WARNING = (
    "Labelled ranges overlap where one lies inside another: its frames get the label of the inner one. If both happen "
    "at once, set dataset.unmarked=background."
)

Kind = Literal["range", "single", "bout", "action", "instant", "flag", "phase", "start", "line"]
"""The kind of annotation, which determines what it implies for the unlabelled frames.

- ``range``: some frames. It implies nothing about the other frames.
- ``single``: likewise, but one frame.
- ``bout``: an interval from a complete record of all events.
- ``action``: a bout that has an output of its own.
- ``instant``: an event without duration.
- ``flag``: a cell in the binary column of an action.
- ``phase``: a segment of a prediction that has no gaps.
- ``start``: a label that lasts until the next one starts, and so leaves no gaps.
- ``line``: a line of a text file that has one label for each frame.
"""


class EventTrack(NamedTuple):
    """Spans of one kind and one tier. Different tiers are independent layers of annotation, with separate outputs."""

    spans: list[Span]
    kind: Kind = "range"
    tier: str = ""


class EventMark(NamedTuple):
    """A label for the frames from ``first`` to ``last``, inclusive. ``description`` is how messages refer to it."""

    first: int
    last: int
    name: str
    description: str = ""
    kind: Kind = "range"
    tier: str = ""

    @property
    def num_frames(self) -> int:
        """The number of frames that the mark covers."""
        return self.last + 1 - self.first


def join_marks(marks: Iterable[EventMark]) -> list[EventMark]:
    """Join the marks of one label that touch or overlap, and return all in order."""
    joined: list[EventMark] = []
    for mark in sorted(marks, key=lambda mark: (mark.name, mark.first)):
        if joined and joined[-1].name == mark.name and mark.first <= joined[-1].last + 1:
            joined[-1] = joined[-1]._replace(last=max(mark.last, joined[-1].last))
        else:
            joined.append(mark)
    return sorted(joined)


def is_slip(mark: EventMark, following: EventMark) -> bool:
    """Return whether a mark overlaps the next one by only a frame or two, which is less than half of each."""
    overlap = mark.last + 1 - following.first
    shorter_extent = min(mark.last - mark.first, following.last - following.first)
    return 0 < overlap <= MAX_SLIP_FRAMES and 2 * overlap <= shorter_extent


def find_gaps(marks: Iterable[EventMark], num_frames: int) -> list[range]:
    """Return the runs of frames that no mark covers."""
    gaps = []
    next_frame = 0
    for mark in sorted(marks):
        gaps.append(range(next_frame, mark.first))
        next_frame = max(next_frame, mark.last + 1)
    return [gap for gap in (*gaps, range(next_frame, num_frames)) if gap]


def paint_frames(
    marks: Iterable[EventMark], values: Mapping[str, float], unmarked: Sequence[float], location: str, notes: list[Note]
) -> tuple[float, ...]:
    """Give each frame the value of the innermost mark around it, or else the value that it has in ``unmarked``.

    The marks a 0 to 4 and b 2 to 3 give the frames a, a, b, b, a. Marks whose label is not in ``values`` are ignored.

    Raises:
        DataError: if marks with different values overlap partly, by more than a slip (see `is_slip`).
    """
    used_marks = [mark for mark in marks if mark.name in values]
    used_marks.sort(key=lambda mark: (mark.first, -mark.last))  # an outer mark comes before those inside it
    for earlier, later in _find_overlaps(used_marks):
        notes.append(_check_overlap(earlier, later, values, location))
    notes[:] = dict.fromkeys(notes)  # remove repeated notes from the caller's list

    painted = list(unmarked)
    for mark in used_marks:
        painted[mark.first : mark.last + 1] = [values[mark.name]] * mark.num_frames
    return tuple(painted)


def _find_overlaps(sorted_marks: Iterable[EventMark]) -> Iterator[tuple[EventMark, EventMark]]:
    """Yield (earlier, later) for marks that overlap. A nested mark is paired with its innermost enclosing mark only."""
    open_marks: list[EventMark] = []  # the earlier marks that reach the current one, the innermost last
    for mark in sorted_marks:
        open_marks = [earlier for earlier in open_marks if earlier.last >= mark.first]
        while open_marks:
            innermost = open_marks[-1]
            yield innermost, mark
            if _is_inside(mark, innermost):
                break
            open_marks.pop()
        open_marks.append(mark)


def _is_inside(mark: EventMark, earlier: EventMark) -> bool:
    """Return whether a mark lies within an earlier one, and is shorter."""
    has_same_frames = (mark.first, mark.last) == (earlier.first, earlier.last)
    return mark.last <= earlier.last and not has_same_frames


def _check_overlap(earlier: EventMark, later: EventMark, values: Mapping[str, float], location: str) -> Note:
    """Return the note on two overlapping marks. Raises `DataError` if it is unclear which label their frames get."""
    if values[later.name] == values[earlier.name]:
        return _REPEATED_LABEL_NOTE
    if is_slip(earlier, later):
        return SLIP_WARNING
    if _is_inside(later, earlier):
        return _NESTED_WARNING
    raise _make_overlap_error(earlier, later, location)


def _make_overlap_error(earlier: EventMark, later: EventMark, location: str) -> SettingNeededError:
    return SettingNeededError(
        f"{location}: {earlier.description} and {later.description} overlap, so frame {later.first} has two labels, "
        f"{earlier.name!r} and {later.name!r}. Give each frame one label or, if these are actions that happen "
        "at once, set dataset.unmarked=background.",
        "dataset.unmarked",
    )
