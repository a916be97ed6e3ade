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
    SLACK_FRAMES,
    Mark,
    find_gaps,
    is_slip,
    join_marks,
)

NEARLY_ALL = 0.9  # the fraction of the frames from which labels count as complete
_REST_LABELS = {BACKGROUND, "rest", "none", "normal"}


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
    marks: list[Mark]
    location: str
    notes: list[Note] = field(default_factory=list)
    is_blank: bool = False
    targets: dict[str, tuple[float, ...]] = field(default_factory=dict)

    def list_neighbours(self) -> list[tuple[Mark, Mark]]:
        """Return each run of a class, other than the background, with the run that starts next."""
        return list(itertools.pairwise(join_marks(mark for mark in self.marks if mark.name not in ("", BACKGROUND))))

    def list_overlaps(self) -> list[tuple[Mark, Mark]]:
        """Return the neighbours that happen at once, for longer than a slip."""
        pairs = self.list_neighbours()
        return [
            (earlier, later) for earlier, later in pairs if later.first <= earlier.last and not is_slip(earlier, later)
        ]

    def list_gaps(self) -> list[range]:
        """Return the runs of unmarked frames that are too long to be slips."""
        return [gap for gap in find_gaps(self.marks, self.frames) if len(gap) > SLACK_FRAMES]


def are_single_frames(marks: Sequence[Mark]) -> bool:
    """Return whether most marks were put on a single frame, and the others have at most slipped into a second one."""
    singles = sum(mark.first == mark.last and mark.kind in ("single", "flag") for mark in marks)
    return 2 * singles > len(marks) and all(mark.last - mark.first <= 1 for mark in marks)


def is_rest_marked(videos: Sequence[MarkedVideo]) -> bool:
    """Return whether a video has gaps although rest is labelled explicitly, so that gaps cannot mean rest."""
    return any(video.list_gaps() and any(mark.name.lower() in _REST_LABELS for mark in video.marks) for video in videos)


def infer_background(videos: Sequence[MarkedVideo]) -> bool:
    """Return whether unmarked frames are background, judging by the pattern of the marks.

    Sparse, recurring or overlapping events suggest background. Phases that cover nearly all frames, or frames that are
    sampled at regular intervals, suggest that the remaining frames are just unlabelled.

    Raises:
        DataError: if the marks are inconclusive.
    """
    # Phases, starts and lines of labels are meant to cover a video, so their gaps are no evidence of background.
    videos = [
        video
        for video in videos
        if any(mark.name and mark.kind not in ("phase", "start", "line") for mark in video.marks)
    ]
    marks = [mark for video in videos for mark in video.marks if mark.name]
    pairs = [pair for video in videos for pair in video.list_neighbours()]
    gaps = [(gap, video) for video in videos for gap in video.list_gaps()]
    # Bouts come from a complete record of events: whatever lies between them is background.
    if any(mark.kind == "bout" for mark in marks):
        return bool(gaps) or any(video.list_overlaps() for video in videos)
    num_frames = sum(video.frames for video in videos)
    num_marked = num_frames - sum(len(gap) for gap, _ in gaps)
    num_leading = sum(len(gap) for gap, _ in gaps if gap.start == 0)
    num_trailing = sum(len(gap) for gap, video in gaps if gap.stop == video.frames)
    names = {mark.name for mark in marks}
    # The rules are tried in order, and the first that applies decides.
    if num_marked >= NEARLY_ALL * num_frames or is_rest_marked(videos):
        return False  # there are hardly any gaps, or rest has a label of its own
    if any(later.first + SLACK_FRAMES < earlier.last < later.last for earlier, later in pairs):
        return True  # actions overlap
    if num_marked >= NEARLY_ALL * (num_frames - num_trailing):
        return False  # the annotator stopped before the end
    if len(names) == 1:
        return True  # a single class would be useless without a background
    num_repeats = sum(earlier.name == later.name for earlier, later in pairs)  # successive runs of the same class
    advice = ""
    if are_single_frames(marks) or all(mark.first == mark.last for mark in marks):
        steps = [{later.first - earlier.first for earlier, later in video.list_neighbours()} for video in videos]
        if num_repeats and all(max(video_steps) - min(video_steps) <= 1 for video_steps in steps if video_steps):
            return False  # frames were sampled at even steps
        # With three or more classes and no more marks than classes in any video, each mark may be the start of a phase.
        may_be_phases = len(names) > 2 and all(len(video.marks) <= len(names) for video in videos)
        if num_leading and not may_be_phases and num_repeats < (1 - NEARLY_ALL) * len(pairs):
            return True  # instants of different classes alternate
        advice = " If each label lasts until the next one, give a table with the columns start and label."
    elif 2 * sum(later.first - earlier.last - 1 > SLACK_FRAMES for earlier, later in pairs) >= len(pairs):
        # At least half of the successive runs have a gap between them. They are bouts if they cover at most half of the
        # frames, or if a class follows itself in more than a quarter of the pairs.
        if 2 * num_marked <= num_frames or 4 * num_repeats > len(pairs):
            return True
    elif 2 * num_marked > num_frames and num_marked >= NEARLY_ALL * (num_frames - num_leading - num_trailing):
        return False  # phases, of which the beginning and the end are missing
    if any(video.list_neighbours() and not video.list_gaps() for video in videos):
        return False  # several classes fill a whole video, and leave no rest
    raise DataError(
        f"{1 - num_marked / num_frames:.0%} of the frames have no label, and the files do not show what that means. "
        "Set dataset.unmarked=background if every event is marked and nothing happens in between, or "
        f"dataset.unmarked=unknown if nobody has labelled these frames.{advice}"
    )
