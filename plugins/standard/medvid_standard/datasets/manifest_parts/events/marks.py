"""Convert labelled intervals (spans) to ranges of frame indices (marks), and these to a label for each frame.

A range of frames includes both ends. A range of times holds the frames from its start until just before its end,
counted from the clip's first frame. For a clip with 10 frames a second:

| spans as written      | marks                | why                                                  |
| --------------------- | -------------------- | ---------------------------------------------------- |
| ``10-20:a``           | a 10 to 20           | both ends are included                               |
| ``1s-2s:a``           | a 10 to 19           | frame 20 begins at 2 s                               |
| ``0-10:a;10-20:b``    | a 0 to 9, b 10 to 20 | a frame that both name goes to the range that starts |

`convert_track_to_marks` makes the marks, and `paint_frames` turns them into one value for each frame. A *slip* is an
overlap or gap of one or two frames, which counts as imprecision. Throughout, ``location`` is the prefix of error
messages, and ``notes`` is a list to which warnings for the user are appended.
"""

import bisect
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from medvid.faults import SettingNeededError
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.spans import Span, Timecode

BACKGROUND = "background"
UNKNOWN = "?"
MAX_OVERRUN_S = 1.0  # the end of a video is often rounded up to a whole second
MAX_SLIP_FRAMES = 2  # tools count and round differently
ROUNDING_S = 0.0006  # times are written to the millisecond
_MAX_DRIFT = 0.02  # of the times in a table against the frames, as a fraction of the elapsed time
_MAX_OFFSET_FRAMES = 1.5
_TIME_UNITS_S = (1, 1e-3, 1e-6, 1e-9)  # a table's times may be in seconds, milli-, micro- or nanoseconds
_SLIP_WARNING = (
    "Labelled ranges overlap in one frame or two, where one ends and the next starts: these frames get the next label."
)
_REPEATED_LABEL_NOTE = Remark("note", "Ranges or rows overlap, so some frames are given the same label twice.")
_NESTED_WARNING = (
    "Labelled ranges overlap where one lies inside another: its frames get the label of the inner one. If both happen "
    "at once, set dataset.unmarked=background."
)
_FRAME_RATE_WARNING = Remark(
    "guess",
    "The times in the table of frame labels disagree with its frame numbers, which are used: were the labels made at "
    "another frame rate? To use the times, remove the frame numbers.",
)

Kind = Literal["range", "single", "bout", "action", "instant", "flag", "phase", "start", "line"]
"""The kind of annotation, which determines what it implies for the unlabelled frames.

- ``range``, ``single``: some frames or one frame, which implies nothing about the others.
- ``bout``: an interval from a complete record of all events.
- ``action``: a bout that has an output of its own.
- ``instant``: an event without duration.
- ``flag``: a cell in the binary column of an action.
- ``phase``, ``start``, ``line``: annotations without gaps: a predicted phase, a label that lasts until the next one
  starts, or one line of text per frame.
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
        spans = _fit_lines(spans, clip.frames, location, notes)
    time_spans = [span for span in spans if isinstance(span.start, float)]  # floats are seconds
    frame_spans = [span for span in spans if not isinstance(span.start, float)]
    marks = []
    if time_spans:
        marks = _convert_time_spans(time_spans, clip, location, notes, keep_brief=track.kind == "bout")
    frame_marks = [_convert_frame_span(span, clip, location) for span in frame_spans]
    marks += _fit_ranges(sorted(frame_marks), clip.frames, location, notes)
    notes += _compare_rates(spans, clip)
    return _finish_marks(marks, track, clip.frames)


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


def _fit_lines(spans: list[Span], num_frames: int, location: str, notes: list[Note]) -> list[Span]:
    """Check that there is about one line of labels for each frame, and drop the surplus."""
    if abs(len(spans) - num_frames) > MAX_SLIP_FRAMES:
        raise DataError(
            f"{location}: there are {len(spans)} lines of labels, but the clip has {num_frames} frames. If they "
            "were made at another frame rate, give the table the columns time and label."
        )
    if len(spans) != num_frames:
        notes.append("The lines of labels are not quite as many as the frames: the first line is taken for frame 0.")
    return spans[:num_frames]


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
    painted = list(unmarked)
    used_marks = [mark for mark in marks if mark.name in values]
    used_marks.sort(key=lambda mark: (mark.first, -mark.last))  # an outer mark comes before those inside it
    overlapping: list[EventMark] = []  # the earlier marks that reach the current one, the innermost last
    for mark in used_marks:
        overlapping = [earlier for earlier in overlapping if earlier.last >= mark.first]
        while overlapping:
            notes.append(_check_overlap(overlapping[-1], mark, values, location))
            if _is_inside(mark, overlapping[-1]):
                break
            overlapping.pop()
        overlapping.append(mark)
        painted[mark.first : mark.last + 1] = [values[mark.name]] * (mark.last + 1 - mark.first)
    notes[:] = dict.fromkeys(notes)  # remove repeated notes from the caller's list
    return tuple(painted)


def _is_inside(mark: EventMark, earlier: EventMark) -> bool:
    """Return whether a mark lies within an earlier one, and is shorter."""
    has_same_frames = (mark.first, mark.last) == (earlier.first, earlier.last)
    return mark.last <= earlier.last and not has_same_frames


def _check_overlap(earlier: EventMark, later: EventMark, values: Mapping[str, float], location: str) -> Note:
    """Return the note on two overlapping marks. Raises `DataError` if it is unclear which label their frames get."""
    if values[later.name] == values[earlier.name]:
        return _REPEATED_LABEL_NOTE
    if is_slip(earlier, later):
        return _SLIP_WARNING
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


def _extend_starts(spans: Sequence[Span], clip: CineInfo, location: str) -> list[Span]:
    """Let each span last until the next one starts, and the last one until the clip ends."""
    if spans and all(isinstance(span.start, float) for span in spans):
        starts = [span.start for span in spans if isinstance(span.start, float)]
        end = list_times(clip, f"{location}: {spans[0].description}")[1]
        step = 0  # a range of times excludes its end
    else:
        starts = [_find_frame(span.start, span, clip, location) for span in spans]
        end = clip.frames
        step = 1  # a range of frames includes its end
    next_start = dict(itertools.pairwise([*sorted(set(starts)), end]))
    return [
        span._replace(start=start, end=max(start, next_start[start] - step))
        for start, span in zip(starts, spans, strict=True)
        if span.name
    ]


def _convert_frame_span(span: Span, clip: CineInfo, location: str) -> EventMark:
    first = _find_frame(span.start, span, clip, location)
    last = _find_frame(span.end, span, clip, location)
    return EventMark(first, last, span.name, span.description, "single" if first == last else "range")


def _fit_ranges(marks: list[EventMark], num_frames: int, location: str, notes: list[Note]) -> list[EventMark]:
    """Check sorted marks that were written as frame numbers against the clip, and separate those that share a frame."""
    for mark in marks:
        if mark.last < mark.first:
            raise DataError(f"{location}: {mark.description} ends before it starts. Write the first frame first.")
    marks = _separate_shared_frames(marks, num_frames, notes)
    last = max((mark.last for mark in marks), default=0)
    if marks and last >= num_frames:
        cause = " Frames count from 0: if yours count from 1, subtract 1." if last == num_frames else ""
        raise DataError(
            f"{location}: frame {last} is labelled, but the clip has {num_frames} frames (0 to {num_frames - 1})."
            + (cause or " Were the labels made on a longer video, or at another frame rate?")
        )
    return marks


def _separate_shared_frames(marks: list[EventMark], num_frames: int, notes: list[Note]) -> list[EventMark]:
    """Shorten each mark that ends where another starts: ``0-10:a;10-20:b`` → a 0 to 9, b 10 to 20."""
    label_by_start = {mark.first: mark.name for mark in marks if mark.first < mark.last}

    def ends_at_a_start(mark: EventMark) -> bool:
        return mark.first < mark.last and mark.last in label_by_start

    if any(ends_at_a_start(mark) and label_by_start[mark.last] != mark.name for mark in marks):
        notes.append(_SLIP_WARNING)
    separated = [mark._replace(last=mark.last - 1) if ends_at_a_start(mark) else mark for mark in marks]
    # ``0-10:a;10-20:b`` for a clip of 20 frames: the annotator excluded every end, so b is 10 to 19.
    # If the first range starts at 1, the frames were more likely counted from 1, which the caller reports.
    are_half_open = len(marks) > 1 and all(map(ends_at_a_start, marks[:-1])) and marks[-1].last == num_frames
    if are_half_open and marks[0].first != 1:
        separated[-1] = separated[-1]._replace(last=num_frames - 1)
    return separated


def _find_frame(time_point: float | Timecode, span: Span, clip: CineInfo, location: str) -> int:
    """Return the number of a frame. A timecode counts frames at the nominal rate: 30 for 29.97."""
    if not isinstance(time_point, Timecode):
        return int(time_point)
    if not clip.fps or clip.times_s:
        raise DataError(
            f"{location}: {span.description} is a timecode, but the clip has no constant frame rate. Give frames or "
            "seconds, or the rate in the column fps."
        )
    rate = round(clip.fps)
    minutes = time_point.seconds // 60
    if time_point.frame >= rate or (time_point.is_drop_frame and rate % 30):
        raise DataError(f"{location}: the timecode of {span.description} does not fit {clip.fps:g} frames a second.")
    # Drop-frame timecodes (SMPTE ST 12-1) skip 2 frame numbers at 30 fps, or 4 at 60, in all but every tenth minute.
    dropped = rate // 15 * (minutes - minutes // 10) if time_point.is_drop_frame else 0
    return time_point.seconds * rate + time_point.frame - dropped


def _convert_time_spans(
    spans: Sequence[Span], clip: CineInfo, location: str, notes: list[Note], keep_brief: bool
) -> list[EventMark]:
    """Return the frames of ranges of times; a moment labels the nearest frame.

    A range that lies between two frames labels the nearest too if ``keep_brief``, else none.
    """
    times, duration = list_times(clip, f"{location}: {spans[0].description}")
    marks: list[EventMark] = []
    moments: list[_Moment] = []
    for span in spans:
        assert isinstance(span.start, float)
        assert isinstance(span.end, float)
        _check_times(span.start, span.end, duration, f"{location}: {span.description}")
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
    """Return marks of one frame each. Of several moments on one frame, only those at the nearest time label it."""
    moments_by_frame: dict[int, list[_Moment]] = {}
    for moment in moments:
        moments_by_frame.setdefault(moment.frame, []).append(moment)
    marks = []
    for frame, candidates in moments_by_frame.items():
        nearest = min(candidates, key=lambda moment: moment.distance_s)
        spans = [moment.span for moment in candidates if moment.span.start == nearest.span.start]
        marks += [EventMark(frame, frame, span.name, span.description, "single") for span in spans]
    return marks


def _check_times(start_s: float, end_s: float, duration_s: float, subject: str) -> None:
    """Raise `DataError` if a range of times is reversed, or lies outside a clip of this duration."""
    if end_s < start_s:
        raise DataError(f"{subject} ends before it starts. Write the earlier time first.")
    if not 0 <= start_s <= duration_s + ROUNDING_S or end_s > duration_s + MAX_OVERRUN_S:
        fits_as_minutes = end_s % 60 == 0 and 0 < end_s / 60 <= duration_s + MAX_OVERRUN_S
        advice = " A spreadsheet takes 1:30 for hours and minutes: enter 0:01:30." if fits_as_minutes else ""
        raise DataError(
            f"{subject} runs from {start_s:g} to {end_s:g} s, but the clip lasts {duration_s:.6g} s. Times count from "
            f"its first frame.{advice}"
        )


def list_times(clip: CineInfo, subject: str) -> tuple[list[float], float]:
    """Return the seconds from the first frame to each frame, and to the end of the last."""
    if len(clip.times_s) > 1:
        times = [time - clip.times_s[0] for time in clip.times_s]
        return times, times[-1] + max(times[-1] - times[-2], times[-1] / (len(times) - 1))
    if not clip.fps:
        raise DataError(
            f"{subject} is a time, but the clip states no frame rate. Give frames, or the rate in the column fps."
        )
    return [frame / clip.fps for frame in range(clip.frames)], clip.frames / clip.fps


def _compare_rates(spans: Sequence[Span], clip: CineInfo) -> list[Note]:
    """Return a warning if a table's times, whatever their origin, advance faster or slower than the clip's frames."""
    frames_and_times = [
        (span.start, span.stated_time)
        for span in spans
        if isinstance(span.start, int) and span.stated_time is not None and span.start < clip.frames
    ]
    has_timing = clip.fps or len(clip.times_s) > 1
    if not frames_and_times or not has_timing:
        return []
    first_frame, first_time = min(frames_and_times)
    last_frame, last_time = max(frames_and_times)
    times, duration = list_times(clip, "")
    elapsed_s = times[last_frame] - times[first_frame]
    stated_elapsed = last_time - first_time  # in an unknown unit
    precision = _infer_precision([time for _, time in frames_and_times])
    tolerance_s = _MAX_DRIFT * elapsed_s + _MAX_OFFSET_FRAMES * duration / clip.frames
    for unit_s in _TIME_UNITS_S:
        if abs(stated_elapsed * unit_s - elapsed_s) <= tolerance_s + precision * unit_s:
            return []
    return [_FRAME_RATE_WARNING]


def _infer_precision(times: Sequence[float]) -> float:
    """Return the step to which times were rounded: 3, 7 → 1; 3.5, 7 → 0.1; any finer → 0.01."""
    for step in (1, 0.1):
        if all(round(time / step, 6).is_integer() for time in times):
            return step
    return 0.01
