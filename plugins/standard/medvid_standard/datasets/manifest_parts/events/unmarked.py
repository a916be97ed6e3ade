"""Infer what frames without a temporal annotation mean: background (nothing happens), or an unknown class.

If someone marks every cough in a video, the other frames show no cough, and a model should learn that. If someone
labels the surgical phase of every 25th frame, the others are merely unlabelled. Files rarely say which is meant, so for
``dataset.unmarked=auto``, `infer_background` decides from the marks (labelled ranges of frames) of all videos.

A *run* is a maximal range of frames with one label. A *slip* is an overlap or gap of one or two frames, which counts as
imprecision; a *gap* here is a longer range of unmarked frames. *Neighbours* are a run and the next one in its video.

A mark's ``kind`` tells how it was annotated: ``single`` is one frame, ``flag`` a cell in a binary column, and ``bout``
an interval from a complete record of all events. ``phase``, ``start`` and ``line`` are meant to cover a whole video.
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
_GAPLESS_KINDS = ("phase", "start", "line")  # gaps between these are no evidence of background

type _Neighbours = Sequence[tuple[EventMark, EventMark]]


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

    The first rule that applies decides:

    1. Marks are bouts: background, if they leave gaps or overlap.
    2. Nearly all frames are marked, or rest has a label of its own: unknown.
    3. Neighbours overlap: background.
    4. Nearly all frames are marked up to where the annotator stopped: unknown.
    5. There is a single class, which would be useless without a background: background.
    6. The spacing of the marks is typical of events (background), or of sampled frames or phases (unknown).
    7. Several classes fill a whole video, and leave no rest: unknown.

    Raises:
        DataError: if the marks are inconclusive.
    """
    videos = [video for video in videos if any(mark.name and mark.kind not in _GAPLESS_KINDS for mark in video.marks)]
    marks = [mark for video in videos for mark in video.marks if mark.name]
    class_names = {mark.name for mark in marks}
    neighbours = [pair for video in videos for pair in video.list_neighbours()]
    coverage = _measure_coverage(videos)

    if any(mark.kind == "bout" for mark in marks):  # rule 1
        return any(video.list_gaps() or video.list_overlaps() for video in videos)
    if coverage.is_complete() or is_rest_marked(videos):  # rule 2
        return False
    if any(_overlap_partly(earlier, later) for earlier, later in neighbours):  # rule 3
        return True
    if coverage.is_complete(num_ignored=coverage.num_trailing):  # rule 4
        return False
    if len(class_names) == 1:  # rule 5
        return True

    marks_are_single_frames = are_single_frames(marks) or all(mark.first == mark.last for mark in marks)
    if marks_are_single_frames:  # rule 6
        if _are_sampled_frames(videos, neighbours):
            return False
        if _are_alternating_instants(videos, neighbours, coverage, len(class_names)):
            return True
    else:
        if _are_separate_events(neighbours, coverage):
            return True
        if _are_phases_without_ends(neighbours, coverage):
            return False

    if any(video.list_neighbours() and not video.list_gaps() for video in videos):  # rule 7
        return False
    raise _make_inconclusive_error(coverage, marks_are_single_frames)


def _overlap_partly(earlier: EventMark, later: EventMark) -> bool:
    """Return whether the later run starts well before the earlier one ends, and outlasts it."""
    return later.first + MAX_SLIP_FRAMES < earlier.last < later.last


def _measure_coverage(videos: Sequence[MarkedVideo]) -> _Coverage:
    gaps = [(gap, video) for video in videos for gap in video.list_gaps()]
    num_frames = sum(video.frames for video in videos)
    return _Coverage(
        num_frames=num_frames,
        num_marked=num_frames - sum(len(gap) for gap, _ in gaps),
        num_leading=sum(len(gap) for gap, _ in gaps if gap.start == 0),
        num_trailing=sum(len(gap) for gap, video in gaps if gap.stop == video.frames),
    )


def _are_sampled_frames(videos: Sequence[MarkedVideo], neighbours: _Neighbours) -> bool:
    """Return whether every Nth frame seems to be labelled: the marks are evenly spaced, and a class repeats."""
    return _count_repeats(neighbours) > 0 and all(_is_evenly_spaced(video) for video in videos)


def _are_alternating_instants(
    videos: Sequence[MarkedVideo], neighbours: _Neighbours, coverage: _Coverage, num_classes: int
) -> bool:
    """Return whether single frames mark instants that take turns, such as end diastole and end systole."""
    # With three or more classes and no more marks than classes in any video, each mark may be the start of a phase.
    may_be_phase_starts = num_classes > 2 and all(len(video.marks) <= num_classes for video in videos)
    classes_alternate = _count_repeats(neighbours) < (1 - MIN_COMPLETE_FRACTION) * len(neighbours)
    has_leading_gap = coverage.num_leading > 0
    return has_leading_gap and classes_alternate and not may_be_phase_starts


def _are_separate_events(neighbours: _Neighbours, coverage: _Coverage) -> bool:
    """Return whether ranges have gaps between them, and either cover few frames or often repeat their class."""
    classes_often_repeat = _count_repeats(neighbours) > len(neighbours) / 4
    return _are_mostly_separated(neighbours) and (coverage.is_sparse or classes_often_repeat)


def _are_phases_without_ends(neighbours: _Neighbours, coverage: _Coverage) -> bool:
    """Return whether ranges adjoin and cover most frames, leaving only the start and end of the videos unmarked."""
    is_middle_complete = coverage.is_complete(num_ignored=coverage.num_leading + coverage.num_trailing)
    return not _are_mostly_separated(neighbours) and is_middle_complete and not coverage.is_sparse


def _are_mostly_separated(neighbours: _Neighbours) -> bool:
    """Return whether at least half of the neighbours have a gap between them."""
    num_separated = sum(later.first - earlier.last - 1 > MAX_SLIP_FRAMES for earlier, later in neighbours)
    return num_separated >= len(neighbours) / 2


def _count_repeats(neighbours: _Neighbours) -> int:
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
