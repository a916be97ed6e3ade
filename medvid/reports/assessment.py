"""Visualise the measurements of a preprocessor, such as a gait analysis: lines drawn on frames, timelines and curves.

The input is the JSON file that `Assessment.display` names. Its entries are:

    frames       the indices of the analysed frames
    lines        for each of these frames, the polylines to draw, as (name, points (x, y) in source pixels)
    activities   for each of these frames, a label such as "walking"
    classes      all possible activities
    events       single moments, as (label, frame, seconds)
    curves       by chart title and curve name, one value for each analysed frame
    numbers      (title, text) pairs for the result card
    colours      optional: names in the order in which they get their colours

Here it is called ``display``. `write_assessment` turns it into files in the case's folder, and `render_assessment`
turns those into HTML. The time axis is in seconds or, if the frame rate is unknown, in frames.
"""

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from markupsafe import Markup
from PIL import Image

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.colours import Colours, palette, to_hex
from medvid.prediction.drawing import resize_image
from medvid.prediction.plotting.charts import Chart, ChartLine
from medvid.prediction.segments import FrameClock, Segment, Timeline
from medvid.reports.card import DISPLAYED
from medvid.reports.card.building import make_assessment_card
from medvid.reports.playback import Locate, render_playback, write_playback
from medvid.reports.render.charts import render_charts
from medvid.reports.render.draw import compute_display_size
from medvid.reports.render.pages import render
from medvid.reports.render.video import VideoWriter, compute_timestamps_ms
from medvid_core.arrays import Array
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
_MIN_VIDEO_SIDE = 360  # in pixels
_MAX_VIDEO_SIDE = 640
_CHART_WIDTH = 680


def write_assessment(assessment: Assessment, folder: Path, video: bool = True) -> None:
    """Write the card, the tables, and the files that `render_assessment` shows.

    Raises:
        DataError: the recording cannot be read.
    """
    _remove_earlier_files(folder)
    folder.mkdir(parents=True, exist_ok=True)
    make_assessment_card(assessment).write(folder)
    for name, rows in assessment.tables.items():
        write_rows(folder / name, rows)
    if assessment.display:
        _write_display(assessment, folder, video)


def render_assessment(folder: Path, locate: Locate, is_loaded: bool) -> Markup:
    """Return the timelines in a folder with their video, and the colours of its lines; nothing if there are none."""
    stored = read_json(folder / DISPLAYED)
    if not stored:
        return Markup()
    legend = render("medvid/reports/templates/legend.html", colours=stored["legend"])
    return render_playback(folder / _TIMELINE, locate, _POSTER, is_loaded) + legend


def _remove_earlier_files(folder: Path) -> None:
    """Remove the numbers, curves and tables of an earlier video with the same name."""
    earlier_tables = read_json(folder / DISPLAYED).get("tables", ())
    for name in (DISPLAYED, CURVES, *earlier_tables):
        (folder / Path(name).name).unlink(missing_ok=True)


def _write_display(assessment: Assessment, folder: Path, with_video: bool) -> None:
    """Convert the file `Assessment.display` into a table of events, a legend, charts, a video and timelines."""
    display = read_json(Path(assessment.display))
    case = assessment.recording
    clock = FrameClock.from_case(case)
    line_names = _list_line_names(display)
    colour_indices = _assign_colour_indices(display, line_names)
    colours = {name: _pick_colour(index) for name, index in colour_indices.items()}

    timelines = _make_timelines(display, clock, case.frames, colour_indices)
    _write_event_table(folder / EVENTS, timelines)

    legend = {name: to_hex(colours[name]) for name in line_names}
    summary = {"numbers": display["numbers"], "legend": legend, "curves": bool(display["curves"])}
    write_json(folder / DISPLAYED, summary | {"tables": list(assessment.tables)})

    positions = clock.positions[display["frames"]]  # of the analysed frames on the time axis
    if display["curves"]:
        charts = _make_charts(display, positions, clock, colours)
        write_text(folder / CURVES, render_charts(charts, "The measurements over time", _CHART_WIDTH))

    video_info: dict[str, Any] = {}
    if with_video:
        times_s = clock.assumed_seconds[display["frames"]].tolist()  # at a default frame rate, if it is unknown
        line_colours = {name: colours[name] for name in line_names}
        played_s = _write_video(case, display, line_colours, times_s, folder)
        video_info = {"file": _VIDEO, "times": (positions.round(3).tolist(), played_s), "is_time_lapse": False}
    write_playback(folder / _TIMELINE, case, timelines, video_info)


def _list_line_names(display: Mapping[str, Any]) -> list[str]:
    """Return the names of the polylines, in their order in the frames that have the most."""
    frames_by_line_count = sorted(display["lines"], key=len, reverse=True)
    return list(dict.fromkeys(name for lines in frames_by_line_count for name, _ in lines))


def _list_event_labels(display: Mapping[str, Any]) -> list[str]:
    return sorted({label for label, *_ in display["events"]})


def _assign_colour_indices(display: Mapping[str, Any], line_names: Sequence[str]) -> dict[str, int]:
    """Return a colour for each line, activity and event. The event "left heel strike" takes that of the line "left"."""
    event_labels = _list_event_labels(display)
    names = list(dict.fromkeys([*display.get("colours", ()), *line_names, *display["classes"], *event_labels]))
    colour_indices = {}
    for name in names:
        first_word = name.split()[0]
        colour_indices[name] = names.index(first_word if first_word in line_names else name)
    return colour_indices


def _pick_colour(index: int) -> Colours:
    """Return the RGB colour with this index, counted from 0 among the colours of foreground classes."""
    mask_value = index + 1  # the value 0 is the black background
    colour: Colours = palette(mask_value + 1)[mask_value]
    return colour


def _write_event_table(path: Path, timelines: Sequence[Timeline]) -> None:
    """Write the segments of all timelines as CSV, in temporal order."""
    columns = ("label", "start_s", "end_s", "start_frame", "end_frame")
    segments = [segment for timeline in timelines for segment in timeline.segments]
    segments.sort(key=lambda segment: segment.span)
    write_rows(path, [{name: getattr(segment, name) for name in columns} for segment in segments], columns)


def _make_timelines(
    display: Mapping[str, Any], clock: FrameClock, num_frames: int, colour_indices: Mapping[str, int]
) -> list[Timeline]:
    """Return a timeline of the activities, merged into segments, and one of the events. An empty one is omitted."""

    def make_timeline(name: str, segments: Sequence[Segment], labels: Sequence[str], is_instant: bool) -> Timeline:
        present_labels = {segment.label for segment in segments}
        whole_video = clock.make_segment(label="", frames=slice(0, num_frames))
        return Timeline(
            name=name,
            classes={label: colour_indices[label] for label in labels if label in present_labels},
            span=whole_video.span,
            is_timed=clock.seconds is not None,
            segments=[replace(segment, confidence=None) for segment in segments],
            truth=(),
            doubts=(),
            is_instant=is_instant,
            is_measured=True,
        )

    timelines = []
    if activities := _merge_activities(display, clock, num_frames):
        timelines.append(make_timeline("Activity", activities, display["classes"], is_instant=False))
    if events := _list_event_segments(display, clock):
        timelines.append(make_timeline("Events", events, _list_event_labels(display), is_instant=True))
    return timelines


def _merge_activities(display: Mapping[str, Any], clock: FrameClock, num_frames: int) -> list[Segment]:
    """Return a segment for each run of analysed frames with the same activity."""
    # An analysed frame stands for all frames up to the next analysed one, or up to the end of the video.
    borders = [*display["frames"], num_frames]
    segments = []
    start = 0
    for label, run in itertools.groupby(display["activities"]):
        end = start + len(list(run))
        segments.append(clock.make_segment(label, slice(borders[start], borders[end])))
        start = end
    return segments


def _list_event_segments(display: Mapping[str, Any], clock: FrameClock) -> list[Segment]:
    """Return each event as a segment without duration."""
    segments = []
    for label, frame, time_s in display["events"]:
        known_time_s = None if clock.seconds is None else time_s
        segments.append(
            Segment(label=label, start_frame=frame, end_frame=frame, start_s=known_time_s, end_s=known_time_s)
        )
    return segments


def _make_charts(
    display: Mapping[str, Any], positions: Array, clock: FrameClock, colours: Mapping[str, Colours]
) -> list[Chart]:
    """Return a chart for each group of curves, with dotted vertical lines at the events."""
    is_timed = clock.seconds is not None
    positions_by_event: dict[str, list[float]] = {}
    for label, frame, time_s in display["events"]:
        positions_by_event.setdefault(label, []).append(time_s if is_timed else frame)
    event_marks = [
        ChartLine(label, to_hex(colours[label]), event_positions, dashes="dotted")
        for label, event_positions in positions_by_event.items()
    ]
    charts = []
    for title, curves in display["curves"].items():
        lines = _make_chart_lines(curves, positions, colours)
        charts.append(Chart("time (s)" if is_timed else "frame", title, [*lines, *event_marks]))
    return charts


def _make_chart_lines(
    curves: Mapping[str, Sequence[float]], positions: Array, colours: Mapping[str, Colours]
) -> list[ChartLine]:
    """Return the curves of one chart. A curve that is named like a polyline, activity or event has its colour."""
    lines = []
    for index, (name, values) in enumerate(curves.items()):
        if name in colours:
            colour = to_hex(colours[name])
        elif len(curves) == 1:
            colour = "black"
        else:
            colour = to_hex(_pick_colour(index))
        lines.append(ChartLine(name, colour, positions, np.array(values, float)))
    return lines


def _write_video(
    case: Case, display: Mapping[str, Any], colours: Mapping[str, Colours], times_s: list[float], folder: Path
) -> list[float]:
    """Write the frames with their lines as a video, and one as its poster. Return each frame's time in the video."""
    source = case.streams["video"]
    frames = display["frames"]
    lines_by_frame = display["lines"]
    size = compute_display_size(*image_size(source), _MIN_VIDEO_SIDE, _MAX_VIDEO_SIDE, case.shown_aspect)
    scale = np.divide(size, image_size(source))[::-1]  # reversed from (height, width) to (x, y)
    fps = (len(frames) - 1) / (times_s[-1] - times_s[0]) if len(frames) > 1 else None
    poster_index = _choose_poster(lines_by_frame, line_names=list(colours))
    with VideoWriter(folder / _VIDEO, fps, times_s=times_s) as writer:
        for index, frame in enumerate(iterate_redacted_frames(case, frames)):
            image = resize_image(frame, size)
            for name, points in lines_by_frame[index]:
                # OpenCV counts from the centre of the first pixel.
                path = (np.multiply(points, scale) - 0.5).round().astype(np.int32)
                cv2.polylines(
                    image, [path], isClosed=False, color=colours[name].tolist(), thickness=2, lineType=cv2.LINE_AA
                )
            writer.append(image)
            if index == poster_index:
                Image.fromarray(image).save(folder / _POSTER, quality=85)
    return [stamp / 1000 for stamp in compute_timestamps_ms(times_s, fps)]


def _choose_poster(lines_by_frame: Sequence[Sequence[Any]], line_names: Sequence[str]) -> int:
    """Return the index of the preview image: the middle one of the frames that begin with the legend's first line."""
    candidates = []
    for index, lines in enumerate(lines_by_frame):
        if lines:
            first_name, _ = lines[0]
            if first_name == line_names[0]:
                candidates.append(index)
    return candidates[len(candidates) // 2] if candidates else 0
