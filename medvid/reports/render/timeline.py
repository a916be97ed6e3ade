"""Render the segments of a video over time (a `Timeline`) as HTML.

::

    labelled    AAAAAABBBBBBBBCCCC     ribbons: all classes in one row, for the ground truth and for the prediction
    predicted   AAAAABBBBBBBBBBCCC
    unreliable      ###                warnings: where the prediction is unreliable
                0    10 s   20 s       the clock
    A           #####                  lanes: one row for each class
    B                ##########

Each row is a `_Lane`. A *span* is a start and an end, in seconds or else in frames. An *event* is a segment that is not
background. Besides runs of one class, the segments may be instants without a duration, alarms, peaks of an anomaly
score (*moments*), or the times in which lesions are visible; `Timeline` says which.

``timeline.css`` lays it out, and ``timeline.js`` connects it with the video in the ``data-playback`` around it.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from markupsafe import Markup

from medvid.formatting import UNDEFINED, counted
from medvid.prediction.segments import Segment, Timeline
from medvid.reports.render.pages import render
from medvid.reports.render.timeline_labels import (
    format_length,
    format_position,
    get_background,
    get_colour,
    select_events,
)
from medvid.statistics.segments import find_segments

_MAX_LANES = 12
"""The maximum number of lanes for lesions. With more classes than this, those that a video lacks get no lane."""
_LANE_RESOLUTION = 1000
"""The width of a lane in SVG units. Bars are rounded to them, which limits the size of a page."""
# The other measures of a lane, in the same units.
_LANE_HEIGHT = 10
_TRUTH_BOTTOM = 2  # in the lane of a class, the ground truth is a thin line at the top
_PREDICTION_TOP = 3  # and the prediction begins below that line
_MIN_BAR_WIDTH = 2  # so that a brief event stays visible in a long video
_CHANGE_MARK_WIDTH = 5

_MAX_TICKS = 9
_CLOCK_STEPS_S = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200)

type _Spans = Sequence[Sequence[float]]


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


def render_timeline(timeline: Timeline, has_lanes: bool = True) -> Markup:
    """Return the labelled segments above the predicted ones, the marks, the clock and the lanes."""
    if timeline.is_still:
        return Markup()
    start, end = timeline.span
    return render(
        "medvid/reports/templates/timeline.html",
        timeline=timeline,
        steps=_LANE_RESOLUTION,
        ribbons=_make_ribbons(timeline),
        ticks=_list_ticks(timeline),
        length=format_length(timeline, end - start),
        lanes=_make_lanes(timeline) if has_lanes else (),
    )


def render_legend(timeline: Timeline) -> Markup:
    """Return the colour of each class, for timelines without lanes."""
    colours = {label: get_colour(timeline, label) for label in timeline.classes}
    return render("medvid/reports/templates/legend.html", colours=colours)


def _make_ribbons(timeline: Timeline) -> Iterator[_Lane]:
    """Yield the rows above the clock: all labelled segments, all predicted ones, and the warnings."""
    if timeline.truth:
        yield _make_ribbon(timeline, "labelled", timeline.truth)
    if timeline.segments:
        # Measured segments come from a preprocessor, and not from the model.
        yield _make_ribbon(timeline, "found" if timeline.is_measured else "predicted", timeline.segments)
    if unreliable_spans := timeline.doubts:
        bars = _Bars(_draw_spans(timeline, unreliable_spans))
        yield _Lane("warning", "unreliable", [bars], _format_total(timeline, unreliable_spans))
    # A change of class in an unusual order is marked at the start of its segment, as a span of length 0.
    change_positions = [segment.span[0] for segment in timeline.segments if segment.unusual_order]
    if change_positions:
        marks = [(position, position) for position in change_positions]
        bars = _Bars(_draw_spans(timeline, marks, min_width=_CHANGE_MARK_WIDTH))
        yield _Lane("warning", "unusual order", [bars], counted(len(marks), "change"))


def _make_ribbon(timeline: Timeline, name: str, segments: Sequence[Segment]) -> _Lane:
    """Return one row with segments of all classes. The events are drawn over the background."""
    background = get_background(timeline)
    has_brief_events = timeline.is_instant or timeline.lesions or background
    min_width = _MIN_BAR_WIDTH if has_brief_events else 0
    spans_by_label: dict[str, list[tuple[float, float]]] = {}
    for segment in segments:
        spans_by_label.setdefault(segment.label, []).append(segment.span)
    background_first = sorted(timeline.classes, key=lambda label: label != background)
    bars = [
        _Bars(_draw_spans(timeline, spans_by_label[label], min_width=min_width), get_colour(timeline, label), label)
        for label in background_first
        if label in spans_by_label
    ]
    num_events = len(select_events(timeline, segments))
    return _Lane("ribbon", name, bars, total=counted(num_events, _choose_event_noun(timeline, segments)))


def _choose_event_noun(timeline: Timeline, segments: Sequence[Segment]) -> str:
    if timeline.lesions:
        return "lesion"
    if timeline.alarm_rule:
        if segments is timeline.truth:  # annotated events, as opposed to the model's alarms
            return "event"
        return "moment" if timeline.lists_moments else "alarm"
    if timeline.is_instant:
        return "instant"
    return "bout" if get_background(timeline) else "segment"


def _make_lanes(timeline: Timeline) -> Iterator[_Lane]:
    """Yield the rows below the clock: one for each class or lesion."""
    labels = list(timeline.lesions)[:_MAX_LANES] if timeline.lesions else list(timeline.classes)
    shows_absent_classes = len(timeline.classes) <= _MAX_LANES
    for label in labels:
        predicted_spans = _list_spans(timeline.segments, label)
        true_spans = _list_spans(timeline.truth, label)
        if predicted_spans or true_spans or shows_absent_classes:
            yield _make_class_lane(timeline, label, predicted_spans, true_spans)


def _make_class_lane(timeline: Timeline, label: str, predicted_spans: _Spans, true_spans: _Spans) -> _Lane:
    """Return the row of one class: its predicted spans, below a thin line where it is labelled, and their totals."""
    if timeline.is_instant:
        predicted_total = counted(len(predicted_spans), "time")
        true_total = counted(len(true_spans), "time")
    else:
        predicted_total = _format_total(timeline, predicted_spans)
        if len(predicted_spans) > 1:
            predicted_total += f" in {len(predicted_spans)} parts"
        true_total = _format_total(timeline, true_spans)
    has_truth = bool(timeline.truth)
    colour = get_colour(timeline, label)
    bars = [
        _Bars(_draw_spans(timeline, predicted_spans, top=_PREDICTION_TOP if has_truth else 0), colour),
        _Bars(_draw_spans(timeline, true_spans, bottom=_TRUTH_BOTTOM)),
    ]
    return _Lane("class", label, bars, predicted_total, labelled=true_total if has_truth else "", colour=colour)


def _format_total(timeline: Timeline, spans: _Spans) -> str:
    return format_length(timeline, sum(end - start for start, end in spans)) if spans else UNDEFINED


def _list_ticks(timeline: Timeline) -> list[tuple[str, str]]:
    """Return the labels of the clock with their CSS positions, such as ``[("0 s", "0.00%"), ("5 s", "12.50%")]``."""
    start, end = timeline.span
    round_numbers = [digit * 10**power for power in range(12) for digit in (1, 2, 5)]
    candidate_steps = [*_CLOCK_STEPS_S, *round_numbers] if timeline.is_timed else round_numbers
    duration = end - start
    step = next(step for step in candidate_steps if _MAX_TICKS * step > duration)
    tick_limit = end - duration / 12  # the last label needs room
    ticks = step * np.arange(math.ceil(start / step), tick_limit / step)
    return [(format_position(timeline, tick), f"{(tick - start) / duration:.2%}") for tick in ticks]


def _draw_spans(
    timeline: Timeline, spans: _Spans, *, top: int = 0, bottom: int = _LANE_HEIGHT, min_width: int = _MIN_BAR_WIDTH
) -> str:
    """Return one SVG path with a bar for each span; bars that touch are merged. The sizes are in SVG units."""
    is_covered = np.zeros(_LANE_RESOLUTION, np.int64)
    spans_in_units = np.interp(np.reshape(list(spans), (-1, 2)), timeline.span, (0, _LANE_RESOLUTION))
    for span_start, span_end in spans_in_units.round().astype(int):
        bar_start = min(span_start, _LANE_RESOLUTION - min_width)
        bar_end = max(span_end, span_start + min_width)
        is_covered[bar_start:bar_end] = 1
    _, starts, ends = find_segments(is_covered, excluded_class=0)
    return "".join(f"M{start} {top}H{end}V{bottom}H{start}z" for start, end in zip(starts, ends, strict=True))


def _list_spans(segments: Sequence[Segment], label: str) -> list[tuple[float, float]]:
    return [segment.span for segment in segments if segment.label == label]
