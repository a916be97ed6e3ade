"""Show the `Made.display` of a preprocessor: lines over the frames of a recording, timelines and curves."""

import itertools
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from markupsafe import Markup
from PIL import Image

from medvid.media.text import iterate_shown
from medvid.prediction.colours import palette, to_hex
from medvid.prediction.drawing import resize_image
from medvid.prediction.plotting.charts import Chart, Line
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid.reports.card import DISPLAYED, make_assessment_card
from medvid.reports.playback import Locate, render_playback, write_playback
from medvid.reports.render.charts import render_charts
from medvid.reports.render.draw import fitted_size
from medvid.reports.render.pages import render
from medvid.reports.render.video import VideoWriter, shown_times
from medvid_core.data.cases import Assessment, Case
from medvid_core.data.readers import image_size
from medvid_core.io.files import write_text
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import write_rows

EVENTS = "times.csv"
CURVES = "measured.svg"
_TIMELINE = "measured-timeline.json"
_VIDEO = "measured.webm"
_POSTER = "measured.jpg"
_SHORTEST, _LONGEST = 360, 640  # the sides of the video
_CHART_WIDTH = 680


def write_assessment(assessment: Assessment, folder: Path, video: bool = True) -> None:
    """Write the card, the tables, and what `render_assessment` shows. DataError: the recording cannot be read."""
    earlier = read_json(folder / DISPLAYED).get("tables", ())  # those of an earlier video with this name
    for name in (DISPLAYED, CURVES, *earlier):
        (folder / Path(name).name).unlink(missing_ok=True)
    folder.mkdir(parents=True, exist_ok=True)
    make_assessment_card(assessment).write(folder)
    for name, rows in assessment.tables.items():
        write_rows(folder / name, rows)
    if not assessment.display:
        return
    display = read_json(Path(assessment.display))
    case = assessment.recording
    clock = FrameClock.from_case(case)
    fullest = sorted(display["lines"], key=len, reverse=True)
    drawn = dict.fromkeys(name for lines in fullest for name, _ in lines)
    events = sorted({label for label, *_ in display["events"]})
    names = list(dict.fromkeys([*display.get("colours", ()), *drawn, *display["classes"], *events]))
    # A colour has one meaning on the page. An event such as "left heel strike" takes that of the line "left".
    places = {name: names.index(name.split()[0] if name.split()[0] in drawn else name) for name in names}
    colours = {name: palette(place + 2)[-1] for name, place in places.items()}
    timelines = _make_timelines(display, clock, case.frames, places)
    columns = ("label", "start_s", "end_s", "start_frame", "end_frame")
    segments = sorted((each for timeline in timelines for each in timeline.segments), key=lambda each: each.span)
    write_rows(folder / EVENTS, [{name: getattr(each, name) for name in columns} for each in segments], columns)
    legend = {name: to_hex(colours[name]) for name in drawn}
    positions = clock.positions[display["frames"]]
    shown = {"numbers": display["numbers"], "legend": legend, "curves": bool(display["curves"])}
    write_json(folder / DISPLAYED, shown | {"tables": list(assessment.tables)})
    if display["curves"]:
        charts = _make_charts(display, positions, clock, colours)
        write_text(folder / CURVES, render_charts(charts, "The measurements over time", _CHART_WIDTH))
    played: dict[str, Any] = {}
    if video:
        times_s = (positions if clock.seconds is not None else clock.assumed_seconds[display["frames"]]).tolist()
        played_s = _write_video(case, display, {name: colours[name] for name in drawn}, times_s, folder)
        played = {"file": _VIDEO, "times": (positions.round(3).tolist(), played_s), "is_time_lapse": False}
    write_playback(folder / _TIMELINE, case, timelines, played)


def render_assessment(folder: Path, locate: Locate, is_loaded: bool) -> Markup:
    """Return the timelines in a folder with their video, and the colours of its lines; nothing if there are none."""
    if not (stored := read_json(folder / DISPLAYED)):
        return Markup()
    legend = render("medvid/reports/templates/legend.html", colours=stored["legend"])
    return render_playback(folder / _TIMELINE, locate, _POSTER, is_loaded) + legend


def _make_timelines(
    display: Mapping[str, Any], clock: FrameClock, frames: int, places: Mapping[str, int]
) -> list[Timeline]:
    borders = [*display["frames"], frames]
    activities = []
    start = 0
    for label, run in itertools.groupby(display["activities"]):
        end = start + len(list(run))
        activities.append(clock.make_segment(label, slice(borders[start], borders[end])))
        start = end
    events = []
    kinds = sorted({label for label, *_ in display["events"]})
    for label, frame, time_s in display["events"]:
        times = {} if clock.seconds is None else {"start_s": time_s, "end_s": time_s}
        events.append(Segment(label=label, start_frame=frame, end_frame=frame, **times))
    return [
        Timeline(
            name=name,
            classes={label: places[label] for label in labels if any(each.label == label for each in segments)},
            span=clock.make_segment("", slice(0, frames)).span,
            is_timed=clock.seconds is not None,
            segments=[replace(each, confidence=None) for each in segments],
            truth=(),
            doubts=(),
            is_instant=segments is events,
            is_measured=True,
        )
        for name, segments, labels in (("Activity", activities, display["classes"]), ("Events", events, kinds))
        if segments
    ]


def _make_charts(
    display: Mapping[str, Any], positions: Any, clock: FrameClock, colours: Mapping[str, Any]
) -> list[Chart]:
    events: dict[str, list[float]] = {}
    for name, frame, time_s in display["events"]:
        events.setdefault(name, []).append(frame if clock.seconds is None else time_s)
    marks = [Line(name, to_hex(colours[name]), places, dashes="dotted") for name, places in events.items()]
    charts = []
    for label, curves in display["curves"].items():
        spare = ["black"] if len(curves) == 1 else [to_hex(colour) for colour in palette(len(curves) + 1)[1:]]
        lines = [
            Line(name, to_hex(colours[name]) if name in colours else colour, positions, np.array(values, float))
            for (name, values), colour in zip(curves.items(), spare, strict=False)
        ]
        charts.append(Chart("frame" if clock.seconds is None else "time (s)", label, [*lines, *marks]))
    return charts


def _write_video(
    case: Case, display: Mapping[str, Any], colours: Mapping[str, Any], times_s: list[float], folder: Path
) -> list[float]:
    """Write the frames with their lines, and one as the poster. Return when the video shows each."""
    source, frames, lines = case.streams["video"], display["frames"], display["lines"]
    size = fitted_size(*image_size(source), _SHORTEST, _LONGEST, case.shown_aspect)
    scale = np.divide(size, image_size(source))[::-1]
    fps = (len(frames) - 1) / (times_s[-1] - times_s[0]) if len(frames) > 1 else None
    drawn = [place for place, own in enumerate(lines) if own and own[0][0] == next(iter(colours))]
    with VideoWriter(folder / _VIDEO, fps, times_s=times_s) as writer:
        for place, image in enumerate(iterate_shown(case, frames)):
            picture = resize_image(image, size)
            for name, points in lines[place]:
                path = (np.multiply(points, scale) - 0.5).round().astype(np.int32)
                cv2.polylines(picture, [path], False, colours[name].tolist(), 2, cv2.LINE_AA)
            writer.append(picture)
            if place == (drawn[len(drawn) // 2] if drawn else 0):
                Image.fromarray(picture).save(folder / _POSTER, quality=85)
    return [stamp / 1000 for stamp in shown_times(times_s, fps)]
