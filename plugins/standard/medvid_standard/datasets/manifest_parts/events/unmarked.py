"""Infer what frames without a temporal annotation mean: background (nothing happens), or an unknown class.

If someone marks every cough in a video, the other frames show no cough, and a model should learn that. If someone
labels the surgical phase of every 25th frame, the others are merely unlabelled. Files rarely say which is meant, so for
``dataset.unmarked=auto``, `infer_background` decides from the marks (labelled ranges of frames) of all videos.

A *run* is a maximal range of frames with one label. A *slip* is an overlap or gap of one or two frames, which counts as
imprecision; a *gap* here is a longer range of unmarked frames.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field

from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.marks import (
    BACKGROUND,
    MAX_SLIP_FRAMES,
    EventMark,
    find_gaps,
    is_slip,
    join_marks,
)

MIN_COMPLETE_FRACTION = 0.9  # the fraction of the frames from which labels count as complete
_REST_LABELS = {BACKGROUND, "rest", "none", "normal"}
_GAPLESS_KINDS = ("phase", "start", "line")  # meant to cover a whole video, so their gaps are no evidence of background


@dataclass
class MarkedVideo:
    """The marks of one video.

    Attributes:
        frames: the number of its frames.
        marks: its labelled ranges of frames. The frames of a mark without a name are unknown.
        location: the prefix of error messages about the marks.
        notes: receives warnings for the user, see `Case.notes`.
        is_blank: whether its cell in the manifest is empty, so that it may never have been annotated.
        targets: receives its `Case.frame_targets`.
    """

    frames: int
    marks: list[EventMark]
    location: str
    notes: list[Note] = field(default_factory=list)
    is_blank: bool = False
    targets: dict[str, tuple[float, ...]] = field(default_factory=dict)

    def list_neighbours(self) -> list[tuple[EventMark, EventMark]]:
        """Return each run of a class, other than the background, with the run that starts next."""
        return list(itertools.pairwise(join_marks(mark for mark in self.marks if mark.name not in ("", BACKGROUND))))

    def list_overlaps(self) -> list[tuple[EventMark, EventMark]]:
        """Return the neighbours that happen at once, for longer than a slip."""
        pairs = self.list_neighbours()
        return [
            (earlier, later) for earlier, later in pairs if later.first <= earlier.last and not is_slip(earlier, later)
        ]

    def list_gaps(self) -> list[range]:
        """Return the runs of unmarked frames that are too long to be slips."""
        return [gap for gap in find_gaps(self.marks, self.frames) if len(gap) > MAX_SLIP_FRAMES]


def are_single_frames(marks: Sequence[EventMark]) -> bool:
    """Return whether most marks were put on a single frame, and the others have at most slipped into a second one."""
    singles = sum(mark.first == mark.last and mark.kind in ("single", "flag") for mark in marks)
    return 2 * singles > len(marks) and all(mark.last - mark.first <= 1 for mark in marks)


def is_rest_marked(videos: Sequence[MarkedVideo]) -> bool:
    """Return whether a video has gaps although rest is labelled explicitly, so that gaps cannot mean rest."""
    return any(video.list_gaps() and any(mark.name.lower() in _REST_LABELS for mark in video.marks) for video in videos)


@dataclass(frozen=True)
class _Coverage:
    """How many frames of some videos are marked. Slips count as marked.

    Attributes:
        num_frames: the number of all frames.
        num_marked: the number of frames outside of gaps.
        num_leading: the number of frames in gaps at the start of a video.
        num_trailing: the number of frames in gaps at the end of a video.
    """

    num_frames: int
    num_marked: int
    num_leading: int
    num_trailing: int

    @property
    def is_sparse(self) -> bool:
        """Whether at most half of the frames are marked."""
        return 2 * self.num_marked <= self.num_frames

    def is_complete(self, num_ignored: int = 0) -> bool:
        """Return whether nearly all frames are marked, if ``num_ignored`` unmarked frames are not counted."""
        return self.num_marked >= MIN_COMPLETE_FRACTION * (self.num_frames - num_ignored)


def infer_background(videos: Sequence[MarkedVideo]) -> bool:
    """Return whether unmarked frames are background, judging by the pattern of the marks.

    Sparse, recurring or overlapping events suggest background. Phases that cover nearly all frames, or frames that are
    sampled at regular intervals, suggest that the remaining frames are just unlabelled.

    Raises:
        DataError: if the marks are inconclusive.
    """
    videos = [video for video in videos if any(mark.name and mark.kind not in _GAPLESS_KINDS for mark in video.marks)]
    marks = [mark for video in videos for mark in video.marks if mark.name]
    class_names = {mark.name for mark in marks}
    neighbours = [pair for video in videos for pair in video.list_neighbours()]
    coverage = _measure_coverage(videos)

    # The rules are tried in order, and the first that applies decides.
    if any(mark.kind == "bout" for mark in marks):  # bouts come from a complete record of events
        return any(video.list_gaps() or video.list_overlaps() for video in videos)
    if coverage.is_complete() or is_rest_marked(videos):
        return False
    if any(later.first + MAX_SLIP_FRAMES < earlier.last < later.last for earlier, later in neighbours):
        return True  # actions overlap
    if coverage.is_complete(num_ignored=coverage.num_trailing):
        return False  # the annotator stopped before the end
    if len(class_names) == 1:
        return True  # a single class would be useless without a background

    marks_are_single_frames = are_single_frames(marks) or all(mark.first == mark.last for mark in marks)
    if marks_are_single_frames:
        has_background = _infer_from_single_frames(videos, neighbours, coverage, len(class_names))
    else:
        has_background = _infer_from_ranges(neighbours, coverage)
    if has_background is not None:
        return has_background
    if any(video.list_neighbours() and not video.list_gaps() for video in videos):
        return False  # several classes fill a whole video, and leave no rest
    raise _make_inconclusive_error(coverage, marks_are_single_frames)


def _measure_coverage(videos: Sequence[MarkedVideo]) -> _Coverage:
    gaps = [(gap, video) for video in videos for gap in video.list_gaps()]
    num_frames = sum(video.frames for video in videos)
    return _Coverage(
        num_frames=num_frames,
        num_marked=num_frames - sum(len(gap) for gap, _ in gaps),
        num_leading=sum(len(gap) for gap, _ in gaps if gap.start == 0),
        num_trailing=sum(len(gap) for gap, video in gaps if gap.stop == video.frames),
    )


def _infer_from_single_frames(
    videos: Sequence[MarkedVideo],
    neighbours: Sequence[tuple[EventMark, EventMark]],
    coverage: _Coverage,
    num_classes: int,
) -> bool | None:
    """Return True for instants of alternating classes, False for regularly sampled frames, and None if unclear."""
    num_repeats = _count_repeats(neighbours)
    if num_repeats and all(map(_is_evenly_spaced, videos)):
        return False
    # With three or more classes and no more marks than classes in any video, each mark may be the start of a phase.
    may_be_phase_starts = num_classes > 2 and all(len(video.marks) <= num_classes for video in videos)
    classes_alternate = num_repeats < (1 - MIN_COMPLETE_FRACTION) * len(neighbours)
    if coverage.num_leading and classes_alternate and not may_be_phase_starts:
        return True
    return None


def _infer_from_ranges(neighbours: Sequence[tuple[EventMark, EventMark]], coverage: _Coverage) -> bool | None:
    """Return True for separate bouts, False for phases that lack only the start and the end, and None if unclear."""
    num_separated = sum(later.first - earlier.last - 1 > MAX_SLIP_FRAMES for earlier, later in neighbours)
    are_mostly_separated = 2 * num_separated >= len(neighbours)
    if are_mostly_separated:
        classes_often_repeat = 4 * _count_repeats(neighbours) > len(neighbours)
        return True if coverage.is_sparse or classes_often_repeat else None
    is_middle_complete = coverage.is_complete(num_ignored=coverage.num_leading + coverage.num_trailing)
    return False if is_middle_complete and not coverage.is_sparse else None


def _count_repeats(neighbours: Sequence[tuple[EventMark, EventMark]]) -> int:
    """Return how often a run is followed by one of the same class."""
    return sum(earlier.name == later.name for earlier, later in neighbours)


def _is_evenly_spaced(video: MarkedVideo) -> bool:
    """Return whether the runs of a video start at regular intervals, give or take one frame."""
    steps = {later.first - earlier.first for earlier, later in video.list_neighbours()}
    return not steps or max(steps) - min(steps) <= 1


def _make_inconclusive_error(coverage: _Coverage, marks_are_single_frames: bool) -> DataError:
    unmarked_fraction = 1 - coverage.num_marked / coverage.num_frames
    message = (
        f"{unmarked_fraction:.0%} of the frames have no label, and the files do not show what that means. "
        "Set dataset.unmarked=background if every event is marked and nothing happens in between, or "
        "dataset.unmarked=unknown if nobody has labelled these frames."
    )
    if marks_are_single_frames:
        message += " If each label lasts until the next one, give a table with the columns start and label."
    return DataError(message)
