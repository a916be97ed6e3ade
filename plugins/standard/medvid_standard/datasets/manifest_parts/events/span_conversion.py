"""Convert spans (labelled intervals as the user wrote them) to marks (labelled ranges of frame indices).

A range of frames includes both ends. A range of times holds the frames from its start until just before its end,
counted from the clip's first frame. For a clip with 10 frames a second:

| spans as written      | marks                | why                                                  |
| --------------------- | -------------------- | ---------------------------------------------------- |
| ``10-20:a``           | a 10 to 20           | both ends are included                               |
| ``1s-2s:a``           | a 10 to 19           | frame 20 begins at 2 s                               |
| ``0-10:a;10-20:b``    | a 0 to 9, b 10 to 20 | a frame that both name goes to the range that starts |

A *track* is a list of spans of one kind. Most kinds are converted alike, but these need an extra step:

- ``start``: the spans have no end, so each lasts until the next one starts.
- ``line``: a text file has one label per frame, so its length must be the clip's.
- ``flag``: a table has a column of 0 and 1 for each action, and frames without a row are unknown.
- ``bout``: the spans are a complete record of events, so even one that falls between two frames is kept.

Throughout, ``location`` is the prefix of error messages, and warnings for the user are appended to ``notes``.
"""

import bisect
import itertools
from collections.abc import Sequence
from typing import NamedTuple

from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.clip_times import (
    ROUNDING_S,
    check_times,
    compare_rates,
    find_frame,
    list_times,
)
from medvid_standard.datasets.manifest_parts.events.marks import (
    MAX_SLIP_FRAMES,
    SLIP_WARNING,
    UNKNOWN,
    EventMark,
    EventTrack,
    find_gaps,
    join_marks,
)
from medvid_standard.datasets.manifest_parts.events.spans import Span


class _Moment(NamedTuple):
    """A span that is too short to hold a frame, with the nearest frame and its distance from it."""

    span: Span
    frame: int
    distance_s: float


def convert_track_to_marks(track: EventTrack, clip: CineInfo, location: str, notes: list[Note]) -> list[EventMark]:
    """Return the sorted marks of a track. Raises `DataError` if they do not fit the clip."""
    spans = track.spans
    if track.kind == "start":
        spans = _extend_starts(spans, clip, location)
    if track.kind == "line":
        spans = _trim_lines_to_clip(spans, clip.frames, location, notes)
    time_spans = [span for span in spans if span.is_in_seconds]
    frame_spans = [span for span in spans if not span.is_in_seconds]  # frame numbers or timecodes
    marks = []
    if time_spans:
        marks = _convert_time_spans(time_spans, clip, location, notes, keep_brief=track.kind == "bout")
    frame_marks = [_convert_frame_span(span, clip, location) for span in frame_spans]
    marks += _fit_ranges_to_clip(sorted(frame_marks), clip.frames, location, notes)
    notes += compare_rates(spans, clip)
    return _finish_marks(marks, track, clip.frames)


def _extend_starts(spans: Sequence[Span], clip: CineInfo, location: str) -> list[Span]:
    """Let each span last until the next one starts, and the last one until the clip ends.

    A span without a label only ends the span before it, and is dropped.
    """
    if spans and all(span.is_in_seconds for span in spans):
        starts = [span.start for span in spans if isinstance(span.start, float)]
        clip_end = list_times(clip, f"{location}: {spans[0].description}").duration_s
        gap_to_next = 0  # a range of times excludes its end
    else:
        starts = [find_frame(span.start, span, clip, location) for span in spans]
        clip_end = clip.frames
        gap_to_next = 1  # a range of frames includes its end
    next_start = dict(itertools.pairwise([*sorted(set(starts)), clip_end]))
    return [
        span._replace(start=start, end=max(start, next_start[start] - gap_to_next))
        for start, span in zip(starts, spans, strict=True)
        if span.name
    ]


def _trim_lines_to_clip(spans: list[Span], num_frames: int, location: str, notes: list[Note]) -> list[Span]:
    """Check that there is about one line of labels for each frame, and drop the surplus."""
    if abs(len(spans) - num_frames) > MAX_SLIP_FRAMES:
        raise DataError(
            f"{location}: there are {len(spans)} lines of labels, but the clip has {num_frames} frames. If they "
            "were made at another frame rate, give the table the columns time and label."
        )
    if len(spans) != num_frames:
        notes.append("The lines of labels are not quite as many as the frames: the first line is taken for frame 0.")
    return spans[:num_frames]


def _convert_time_spans(
    spans: Sequence[Span], clip: CineInfo, location: str, notes: list[Note], keep_brief: bool
) -> list[EventMark]:
    """Return the marks of spans in seconds.

    A span that holds no frame labels the nearest frame if it has no duration, or with ``keep_brief``. Otherwise it is
    dropped with a warning.
    """
    times, duration = list_times(clip, f"{location}: {spans[0].description}")
    marks: list[EventMark] = []
    moments: list[_Moment] = []
    for span in spans:
        assert isinstance(span.start, float)
        assert isinstance(span.end, float)
        check_times(span.start, span.end, duration, f"{location}: {span.description}")
        first = bisect.bisect_left(times, span.start - ROUNDING_S)
        after_last = bisect.bisect_left(times, span.end - ROUNDING_S)
        if first < after_last:
            marks.append(EventMark(first, after_last - 1, span.name, span.description))
        elif span.start == span.end or keep_brief:
            neighbours = (frame for frame in (first - 1, first) if 0 <= frame < len(times))
            distance_s, nearest_frame = min((abs(times[frame] - span.start), frame) for frame in neighbours)
            moments.append(_Moment(span, nearest_frame, distance_s))
        else:
            notes.append("A labelled range of times lies between two frames, and labels neither.")
    marks += _mark_moments(moments)
    if not marks:
        raise DataError(
            f"{location}: no range of times is as long as a frame. Write seconds, or times such as 0:01:30."
        )
    return marks


def _mark_moments(moments: Sequence[_Moment]) -> list[EventMark]:
    """Return marks of one frame each. If moments compete for a frame, those nearest to it in time win."""
    moments_by_frame: dict[int, list[_Moment]] = {}
    for moment in moments:
        moments_by_frame.setdefault(moment.frame, []).append(moment)
    marks = []
    for frame, candidates in moments_by_frame.items():
        nearest = min(candidates, key=lambda moment: moment.distance_s)
        spans = [moment.span for moment in candidates if moment.span.start == nearest.span.start]
        marks += [EventMark(frame, frame, span.name, span.description, "single") for span in spans]
    return marks


def _convert_frame_span(span: Span, clip: CineInfo, location: str) -> EventMark:
    first = find_frame(span.start, span, clip, location)
    last = find_frame(span.end, span, clip, location)
    return EventMark(first, last, span.name, span.description, "single" if first == last else "range")


def _fit_ranges_to_clip(marks: list[EventMark], num_frames: int, location: str, notes: list[Note]) -> list[EventMark]:
    """Check sorted marks that were written as frame numbers against the clip, and separate those that share a frame."""
    for mark in marks:
        if mark.last < mark.first:
            raise DataError(f"{location}: {mark.description} ends before it starts. Write the first frame first.")
    marks = _separate_shared_frames(marks, num_frames, notes)
    last = max((mark.last for mark in marks), default=0)
    if marks and last >= num_frames:
        if last == num_frames:
            advice = "Frames count from 0: if yours count from 1, subtract 1."
        else:
            advice = "Were the labels made on a longer video, or at another frame rate?"
        raise DataError(
            f"{location}: frame {last} is labelled, but the clip has {num_frames} frames (0 to {num_frames - 1}). "
            f"{advice}"
        )
    return marks


def _separate_shared_frames(marks: list[EventMark], num_frames: int, notes: list[Note]) -> list[EventMark]:
    """Shorten each mark that ends where another starts: ``0-10:a;10-20:b`` → a 0 to 9, b 10 to 20."""
    label_by_start = {mark.first: mark.name for mark in marks if mark.first < mark.last}

    def ends_at_a_start(mark: EventMark) -> bool:
        return mark.first < mark.last and mark.last in label_by_start

    if any(ends_at_a_start(mark) and label_by_start[mark.last] != mark.name for mark in marks):
        notes.append(SLIP_WARNING)
    separated = [mark._replace(last=mark.last - 1) if ends_at_a_start(mark) else mark for mark in marks]
    # ``0-10:a;10-20:b`` for a clip of 20 frames: the annotator excluded every end, so b is 10 to 19.
    # If the first range starts at 1, the frames were more likely counted from 1, which the caller reports.
    are_half_open = len(marks) > 1 and all(map(ends_at_a_start, marks[:-1])) and marks[-1].last == num_frames
    if are_half_open and marks[0].first != 1:
        separated[-1] = separated[-1]._replace(last=num_frames - 1)
    return separated


def _finish_marks(marks: list[EventMark], track: EventTrack, num_frames: int) -> list[EventMark]:
    """Join the marks of a track where they touch, give them its kind and tier, and drop those without a label."""
    if track.kind == "flag":  # frames that have no row in a table of binary columns are unknown
        marks = marks + [EventMark(gap[0], gap[-1], UNKNOWN) for gap in find_gaps(marks, num_frames)]
    # Join touching marks of one label, but not if any marks overlap: `paint_frames` must then see how they are nested.
    are_disjoint = all(earlier.last < later.first for earlier, later in itertools.pairwise(sorted(marks)))
    if track.kind == "flag" or are_disjoint:
        marks = join_marks(marks)
    if track.kind != "range":  # otherwise each mark keeps its own kind, "range" or "single"
        marks = [mark._replace(kind=track.kind) for mark in marks]
    return sorted(mark._replace(tier=track.tier) for mark in marks if mark.name)
