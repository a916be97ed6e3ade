"""Render the segments of a video over time (a `Timeline`) as HTML.

::

    labelled    AAAAAABBBBBBBBCCCC     ribbons: all classes in one row, for the ground truth and for the prediction
    predicted   AAAAABBBBBBBBBBCCC
    unreliable      ###                warnings: where the prediction is unreliable
                0    10 s   20 s       the clock
    A           #####                  lanes: one row for each class
    B                ##########

Each row is a `_Lane`. A *span* is a start and an end, in seconds or else in frames. An *event* is a segment that is not
background. A *card* is a button below the timeline, with the thumbnail and the times of one segment.

``timeline.css`` lays it out, and ``timeline.js`` connects it with the video in the ``data-playback`` around it.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from markupsafe import Markup

from medvid.formatting import UNDEFINED, counted
from medvid.measuring.vocabulary import find_background
from medvid.prediction.colours import palette, to_hex
from medvid.prediction.segments import Segment, Timeline
from medvid.reports.render.pages import render
from medvid.statistics.segments import find_segments as find_runs

MAX_CARDS = 60
_MAX_LANES = 12
"""The maximum number of lanes for lesions. With more classes than this, those that a video lacks get no lane."""
_LANE_RESOLUTION = 1000
"""The resolution of a lane, which limits the size of a page however many segments there are."""
_BACKGROUND_COLOUR = "#8886"
_MAX_TICKS = 9
_CLOCK_STEPS_S = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200)


class _Bars(NamedTuple):
    """Spans of one colour, as an SVG path."""

    path: str
    colour: str = "currentColor"
    title: str = ""


class _Lane(NamedTuple):
    """A row of the timeline.

    Attributes:
        kind: its CSS class: ``ribbon``, ``warning`` or ``class``.
        name: its title.
        bars: what is drawn in it.
        total: the total length or the number of its bars, as text.
        labelled: the same for the ground truth; empty without labels.
        colour: the colour of its class, if it shows only one.
    """

    kind: str
    name: str
    bars: Sequence[_Bars]
    total: str
    labelled: str = ""
    colour: str = ""


class _SegmentCard(NamedTuple):
    """The button of one segment, with the lines of text below its label."""

    segment: Segment
    colour: str
    details: Sequence[str]
    warnings: Sequence[str]


def choose_cards(timeline: Timeline) -> list[Segment]:
    """Return the segments that get a card with a thumbnail: the longest ones, except background, in temporal order.

    Lesions are ordered by their confidence instead, and anomalous moments by their score.
    """
    if timeline.lesions or timeline.lists_moments:
        return list(timeline.segments[:MAX_CARDS])
    if timeline.is_measured and timeline.is_instant:
        return []
    events = _select_events(timeline, timeline.segments) or timeline.segments
    longest = sorted(events, key=lambda segment: -segment.length)[:MAX_CARDS]
    return sorted(longest, key=lambda segment: segment.start_frame)


def render_timeline(timeline: Timeline, has_lanes: bool = True) -> Markup:
    """Return the labelled segments above the predicted ones, the marks, the clock and the lanes."""
    if timeline.is_still:
        return Markup()
    return render(
        "medvid/reports/templates/timeline.html",
        timeline=timeline,
        steps=_LANE_RESOLUTION,
        ribbons=_make_ribbons(timeline),
        ticks=_list_ticks(timeline),
        length=_format_length(timeline, timeline.span[1] - timeline.span[0]),
        lanes=_make_lanes(timeline) if has_lanes else (),
    )


def render_legend(timeline: Timeline) -> Markup:
    """Return the colour of each class, for timelines without lanes."""
    colours = {label: _get_colour(timeline, label) for label in timeline.classes}
    return render("medvid/reports/templates/legend.html", colours=colours)


def render_cards(timeline: Timeline, sheet: str = "", aspect_ratio: float = 1.0, page_warning: str = "") -> Markup:
    """Return a button for each segment of `choose_cards`; nothing if there is none.

    Args:
        timeline: the segments.
        sheet: the URL of a sprite sheet with their thumbnails, one below the other; empty if there is none.
        aspect_ratio: the aspect ratio (width over height) of one thumbnail.
        page_warning: a warning that the page already shows, and that no lesion need repeat.
    """
    buttons = [
        _SegmentCard(
            segment=segment,
            colour=_get_colour(timeline, segment.label),
            details=_describe_segment(timeline, segment),
            warnings=_list_warnings(timeline, segment, page_warning),
        )
        for segment in choose_cards(timeline)
    ]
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


def _describe_segment(timeline: Timeline, segment: Segment) -> list[str]:
    """Return the lines on the card of a segment."""
    when = _describe_time(timeline, segment)
    if lesion := timeline.lesions.get(segment.label):
        area = f"{lesion.area:,.1f} mm²" if lesion.unit == "mm" else f"{lesion.area:,.0f} pixels"
        composition = [f"{fraction:.0%} {name}" for name, fraction in lesion.shares.items() if 0 < fraction < 1]
        lines = [
            lesion.describe_size(),
            ", ".join([f"area {area}", *composition]),
            f"confidence {lesion.confidence:.3f}",
        ]
        return lines if timeline.is_still else [*lines, when, f"measured in frame {lesion.best_frame}"]
    facts = [] if timeline.is_instant else [_format_length(timeline, segment.length)]
    if segment.score is not None:
        facts.append(f"score {segment.score:g}")
    elif segment.confidence is not None:
        facts.append(f"{segment.confidence:.0%} sure")
    return [when, " · ".join(facts)]


def _describe_time(timeline: Timeline, segment: Segment) -> str:
    """Return when a segment or an instant occurs: in seconds, or in frames if the video has no frame rate."""
    if not timeline.is_timed:
        if timeline.is_instant:
            return f"frame {segment.start_frame}"
        return f"frames {segment.start_frame} to {segment.end_frame}"
    start, end = (_format_position(timeline, position) for position in segment.span)
    return start if timeline.is_instant else f"{start} to {end}"


def _list_warnings(timeline: Timeline, segment: Segment, page_warning: str) -> list[str]:
    """Return the warnings on the card of a segment or a lesion."""
    warnings = []
    if lesion := timeline.lesions.get(segment.label):
        if lesion.cut_off:
            warnings.append("cut off by the edge")
        if reason := lesion.doubt:
            warnings.append("unreliable" if reason == page_warning else reason)  # the page states that one in full
        return warnings
    if segment.doubtful:
        warnings.append("unreliable")
    if segment.unusual_order:
        warnings.append("unusual order")
    return warnings


def _format_position(timeline: Timeline, position: float) -> str:
    """Format a position as a player's clock, as seconds if the video is under a minute, or as a frame if untimed."""
    if not timeline.is_timed:
        return f"{position:.0f}"
    if timeline.span[1] < 60:
        return f"{round(position, 2):g} s"
    minutes, seconds = divmod(int(position), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}" if minutes >= 60 else f"{minutes}:{seconds:02}"


def _get_background(timeline: Timeline) -> str:
    """Return the label that means that nothing happens; empty if there is none."""
    if timeline.alarm_rule:
        return "normal"
    if timeline.lesions:
        return ""
    index = find_background(timeline.classes)
    return list(timeline.classes)[index] if index >= 0 else ""


def _select_events(timeline: Timeline, segments: Sequence[Segment]) -> list[Segment]:
    background = _get_background(timeline)
    return [segment for segment in segments if segment.label != background]


def _count_events(timeline: Timeline, segments: Sequence[Segment]) -> str:
    """Return the number of segments other than background, with the noun that suits the timeline."""
    return counted(len(_select_events(timeline, segments)), _choose_event_noun(timeline, segments))


def _choose_event_noun(timeline: Timeline, segments: Sequence[Segment]) -> str:
    if timeline.lesions:
        return "lesion"
    if timeline.alarm_rule:
        if segments is timeline.truth:  # annotated events, as opposed to the model's alarms
            return "event"
        return "moment" if timeline.lists_moments else "alarm"
    if timeline.is_instant:
        return "instant"
    return "bout" if _get_background(timeline) else "segment"


def _format_length(timeline: Timeline, length: float) -> str:
    if not timeline.is_timed:
        return counted(round(length), "frame")
    minutes, seconds = divmod(round(length), 60)
    return f"{minutes} min {seconds} s" if minutes else f"{length:.3g} s"


def _make_ribbons(timeline: Timeline) -> Iterator[_Lane]:
    """Yield one lane with all labelled segments, one with all predicted ones, and lanes with their warnings."""
    prediction_title = "found" if timeline.is_measured else "predicted"
    ribbons = {"labelled": timeline.truth, prediction_title: timeline.segments}
    for name, segments in ribbons.items():
        if segments:
            yield _Lane("ribbon", name, _draw_ribbon(timeline, segments), _count_events(timeline, segments))
    if unreliable_spans := timeline.doubts:
        bars = _Bars(_draw_spans(timeline, unreliable_spans))
        yield _Lane("warning", "unreliable", [bars], _format_total(timeline, unreliable_spans))
    # A change of class in an unusual order is marked at the start of its segment, as a span of length 0.
    if change_positions := [segment.span[0] for segment in timeline.segments if segment.unusual_order]:
        bars = _Bars(_draw_spans(timeline, [(position, position) for position in change_positions], min_width=5))
        yield _Lane("warning", "unusual order", [bars], counted(len(change_positions), "change"))


def _make_lanes(timeline: Timeline) -> Iterator[_Lane]:
    """Yield the segments of each class with their total, below a thin line where it is labelled."""
    labels = list(timeline.lesions)[:_MAX_LANES] if timeline.lesions else list(timeline.classes)
    for label in labels:
        predicted = _list_spans(timeline.segments, label)
        true = _list_spans(timeline.truth, label)
        if not predicted and not true and len(timeline.classes) > _MAX_LANES:
            continue
        if timeline.is_instant:
            total = counted(len(predicted), "time")
            labelled = counted(len(true), "time")
        else:
            total = _format_total(timeline, predicted) + (f" in {len(predicted)} parts" if len(predicted) > 1 else "")
            labelled = _format_total(timeline, true)
        colour = _get_colour(timeline, label)
        # Of a lane's 10 units of height, the ground truth takes the top 2, and the prediction begins at 3.
        bars = [
            _Bars(_draw_spans(timeline, predicted, top=3 if timeline.truth else 0), colour),
            _Bars(_draw_spans(timeline, true, bottom=2)),
        ]
        yield _Lane("class", label, bars, total, labelled=labelled if timeline.truth else "", colour=colour)


def _format_total(timeline: Timeline, spans: Sequence[Sequence[float]]) -> str:
    return _format_length(timeline, sum(end - start for start, end in spans)) if spans else UNDEFINED


def _list_ticks(timeline: Timeline) -> list[tuple[str, str]]:
    """Return the labels of the clock, each with its distance from the left end."""
    start, end = timeline.span
    round_numbers = [digit * 10**power for power in range(12) for digit in (1, 2, 5)]
    candidate_steps = [*_CLOCK_STEPS_S, *round_numbers] if timeline.is_timed else round_numbers
    duration = end - start
    step = next(step for step in candidate_steps if _MAX_TICKS * step > duration)
    tick_limit = end - duration / 12  # the last label needs room
    ticks = step * np.arange(math.ceil(start / step), tick_limit / step)
    return [(_format_position(timeline, tick), f"{(tick - start) / (end - start):.2%}") for tick in ticks]


def _draw_ribbon(timeline: Timeline, segments: Sequence[Segment]) -> list[_Bars]:
    """Draw the events over the background, with a minimum width so that brief ones stay visible in a long video."""
    background = _get_background(timeline)
    min_width = 2 if timeline.is_instant or timeline.lesions or background else 0
    spans: dict[str, list[tuple[float, float]]] = {}
    for segment in segments:
        spans.setdefault(segment.label, []).append(segment.span)
    background_first = sorted(timeline.classes, key=lambda label: label != background)
    return [
        _Bars(_draw_spans(timeline, spans[label], min_width=min_width), _get_colour(timeline, label), label)
        for label in background_first
        if label in spans
    ]


def _draw_spans(
    timeline: Timeline, spans: Iterable[Sequence[float]], *, top: int = 0, bottom: int = 10, min_width: int = 2
) -> str:
    """Return one SVG path with a bar for each span; bars that touch are merged.

    A lane is `_LANE_RESOLUTION` units wide and 10 high. ``top``, ``bottom`` and ``min_width`` are in these units.
    """
    is_covered = np.zeros(_LANE_RESOLUTION, np.int64)
    spans_in_units = np.interp(np.reshape(list(spans), (-1, 2)), timeline.span, (0, _LANE_RESOLUTION))
    for span_start, span_end in spans_in_units.round().astype(int):
        bar_start = min(span_start, _LANE_RESOLUTION - min_width)
        bar_end = max(span_end, span_start + min_width)
        is_covered[bar_start:bar_end] = 1
    _, starts, ends = find_runs(is_covered, excluded_class=0)
    return "".join(f"M{start} {top}H{end}V{bottom}H{start}z" for start, end in zip(starts, ends, strict=True))


def _list_spans(segments: Sequence[Segment], label: str) -> list[tuple[float, float]]:
    return [segment.span for segment in segments if segment.label == label]


def _get_colour(timeline: Timeline, label: str) -> str:
    if label == _get_background(timeline):
        return _BACKGROUND_COLOUR
    # ``classes`` maps a label to its index. Class i takes entry i + 1 of the palette, whose entry 0 is black.
    return to_hex(palette(timeline.classes[label] + 2)[-1])
