"""Render the *cards* below a timeline as HTML: buttons with the thumbnail, the times and the warnings of a segment.

A segment is a run of frames of one class, a single instant, an alarm, a peak of the anomaly score (a *moment*), or the
time in which a lesion is visible. `Timeline` says which of these it holds.
"""

from collections.abc import Sequence
from typing import NamedTuple

from markupsafe import Markup

from medvid.prediction.lesion_list import Lesion
from medvid.prediction.segments import Segment, Timeline
from medvid.reports.render.pages import render
from medvid.reports.render.timeline_labels import (
    format_length,
    format_position,
    get_colour,
    select_events,
)

MAX_CARDS = 60


class _SegmentCard(NamedTuple):
    """The button of one segment, with the lines of text below its label."""

    segment: Segment
    colour: str
    details: Sequence[str]
    warnings: Sequence[str]


def choose_cards(timeline: Timeline) -> list[Segment]:
    """Return the segments that get a card, at most `MAX_CARDS`."""
    if timeline.lesions or timeline.lists_moments:  # these are already sorted: by confidence, or by anomaly score
        return list(timeline.segments[:MAX_CARDS])
    if timeline.is_measured and timeline.is_instant:  # instants that a preprocessor has found, and not the model
        return []
    # The longest segments, in temporal order. Background gets cards only if there is nothing else.
    events = select_events(timeline, timeline.segments) or timeline.segments
    longest = sorted(events, key=lambda segment: -segment.length)[:MAX_CARDS]
    return sorted(longest, key=lambda segment: segment.start_frame)


def render_cards(timeline: Timeline, sheet: str = "", aspect_ratio: float = 1.0, page_warning: str = "") -> Markup:
    """Return a button for each segment of `choose_cards`; nothing if there is none.

    Args:
        timeline: the segments.
        sheet: the URL of a sprite sheet with their thumbnails, one below the other; empty if there is none.
        aspect_ratio: the aspect ratio (width over height) of one thumbnail.
        page_warning: a warning that the page already shows, and that no lesion need repeat.
    """
    buttons = [_make_card(timeline, segment, page_warning) for segment in choose_cards(timeline)]
    if not buttons:
        return Markup()
    return render(
        "medvid/reports/templates/segments.html",
        timeline=timeline,
        buttons=buttons,
        is_selection=len(buttons) == MAX_CARDS and len(timeline.segments) > MAX_CARDS,
        sheet=sheet,
        shape=aspect_ratio,
    )


def _make_card(timeline: Timeline, segment: Segment, page_warning: str) -> _SegmentCard:
    colour = get_colour(timeline, segment.label)
    if lesion := timeline.lesions.get(segment.label):
        details = _describe_lesion(timeline, segment, lesion)
        warnings = _list_lesion_warnings(lesion, page_warning)
    else:
        details = _describe_segment(timeline, segment)
        warnings = _list_segment_warnings(segment)
    return _SegmentCard(segment, colour, details, warnings)


def _describe_lesion(timeline: Timeline, segment: Segment, lesion: Lesion) -> list[str]:
    """Return the lines on the card of a lesion: its size, composition and confidence, and when it is visible."""
    area = f"{lesion.area:,.1f} mm²" if lesion.unit == "mm" else f"{lesion.area:,.0f} pixels"
    composition = [f"{fraction:.0%} {name}" for name, fraction in lesion.shares.items() if 0 < fraction < 1]
    lines = [lesion.describe_size(), ", ".join([f"area {area}", *composition]), f"confidence {lesion.confidence:.3f}"]
    if not timeline.is_still:
        lines += [_describe_time(timeline, segment), f"measured in frame {lesion.best_frame}"]
    return lines


def _describe_segment(timeline: Timeline, segment: Segment) -> list[str]:
    """Return the lines on the card of any other segment, such as ``["1.5 s to 4 s", "2.5 s · 93% sure"]``."""
    facts = [] if timeline.is_instant else [format_length(timeline, segment.length)]
    if segment.score is not None:
        facts.append(f"score {segment.score:g}")
    elif segment.confidence is not None:
        facts.append(f"{segment.confidence:.0%} sure")
    return [_describe_time(timeline, segment), " · ".join(facts)]


def _describe_time(timeline: Timeline, segment: Segment) -> str:
    """Return when a segment or an instant occurs: in seconds, or in frames if the video has no frame rate."""
    if not timeline.is_timed:
        if timeline.is_instant:
            return f"frame {segment.start_frame}"
        return f"frames {segment.start_frame} to {segment.end_frame}"
    start, end = (format_position(timeline, position) for position in segment.span)
    return start if timeline.is_instant else f"{start} to {end}"


def _list_lesion_warnings(lesion: Lesion, page_warning: str) -> list[str]:
    warnings = []
    if lesion.cut_off:
        warnings.append("cut off by the edge")
    if reason := lesion.doubt:
        warnings.append("unreliable" if reason == page_warning else reason)  # the page states that one in full
    return warnings


def _list_segment_warnings(segment: Segment) -> list[str]:
    warnings = []
    if segment.doubtful:
        warnings.append("unreliable")
    if segment.unusual_order:
        warnings.append("unusual order")
    return warnings
