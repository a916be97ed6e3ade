"""Render a prediction as the HTML that the demo page shows after an upload.

`render_result` fills the template ``result.html`` with the summary card that ``predictions.html`` also uses, the
timelines and charts, and a video with the predictions drawn on it, which ``viewer.js`` plays. Video and images are
embedded as data URIs, because the request's files are deleted as soon as it is answered.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from markupsafe import Markup

from medvid.formatting import counted
from medvid.media.text import iterate_redacted_frames
from medvid.prediction.class_order import has_segments
from medvid.prediction.colours import name_foreground_classes, palette, to_hex
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline
from medvid.prediction.writing import read_mask
from medvid.reports.card.building import make_card
from medvid.reports.render.captions import draw_marks
from medvid.reports.render.charts import render_charts
from medvid.reports.render.draw import compute_display_size, data_uri
from medvid.reports.render.pages import render
from medvid.reports.render.previews import compute_frame_times, draw_segment_thumbnails
from medvid.reports.render.segment_cards import choose_cards, render_cards
from medvid.reports.render.timeline import render_timeline
from medvid.reports.render.video import VideoWriter, choose_display_fps, compute_timestamps_ms
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

MIN_SIDE_PX = 512
MAX_SIDE_PX = 960
"""The limits for the sides of the displayed video, in pixels."""

_MAX_SHOWN_FRAMES = 1000
"""A longer video without masks or points is subsampled to this many frames, each shown at its original time."""


def render_result(
    predicted: Predicted, prompts: Sequence[Mapping[str, Any]], promptable_output: OutputSpec | None
) -> Markup:
    """Return the HTML of a clip's result. Its video is paused at the last prompt, and plays if there is none.

    Args:
        predicted: its folder must still exist.
        prompts: the visitor's clicks and boxes, as in a file of prompts.
        promptable_output: the segmentation output that can be prompted; None if the model takes no prompts.

    Raises:
        DataError: a frame cannot be read.
    """
    case = predicted.case
    card = make_card(predicted.prediction)
    height, width = image_size(case.streams["video"])
    display_size = compute_display_size(height, width, MIN_SIDE_PX, MAX_SIDE_PX, case.shown_aspect)
    video, fps = _render_video(predicted, display_size)
    timelines = predicted.prediction.plotted_timelines
    is_playable = not all(timeline.is_still for timeline in timelines)
    classes = promptable_output.classes if promptable_output else ()
    colours = {name: to_hex(palette(len(classes))[label]) for label, name in name_foreground_classes(classes).items()}
    return render(
        "medvid_deploy/serve/result.html",
        card=card,
        case=case,
        height=height,
        width=width,
        about=_describe_clip(case, height, width),
        video=video,
        fps=fps,
        times_ms=compute_timestamps_ms(case.times_s, case.fps),
        prompts=prompts,
        colours=colours,
        timelines=map(render_timeline, timelines),
        segments=[_render_segments(case, timeline, card.doubt) for timeline in timelines if choose_cards(timeline)],
        playback=compute_frame_times(case, range(case.frames)) if is_playable else None,
        curves=_plot_curves(predicted),
    )


def _render_segments(case: Case, timeline: Timeline, warning: str) -> Markup:
    sheet, shape = draw_segment_thumbnails(case, timeline)
    return render_cards(timeline, data_uri(sheet, "image/jpeg"), shape, warning)


def _plot_curves(predicted: Predicted) -> Markup:
    """Plot the outputs that have no timeline, each with a cursor that ``viewer.js`` moves during playback."""
    prediction = predicted.prediction
    outputs = [output for output in prediction.outputs if not has_segments(output)]
    plotted = replace(prediction, outputs=outputs, pixels=prediction.pixels if prediction.organ_areas else None)
    if not plotted.curves:
        return Markup()
    charts = [replace(chart, has_cursor=True) for chart in plotted.frame_charts]
    return render_charts([*charts, *plotted.forecast_charts], "The predictions over time")


def _render_video(predicted: Predicted, size: tuple[int, int]) -> tuple[str, float]:
    """Render the frames with their overlays. Return the video as a data URI, and its frames per second.

    With masks, the video is twice as high as ``size``: its lower half, which the page can show instead, has no masks.
    """
    case = predicted.case
    mask_output = find_mask_output(predicted.outputs)
    other_outputs = list_non_mask_outputs(predicted.outputs)
    frame_indices = list(range(case.frames))
    times_s = case.times_s
    has_spatial_outputs = bool(mask_output) or any(task_of(output).located for output in other_outputs)
    if case.frames > _MAX_SHOWN_FRAMES and not has_spatial_outputs:
        frame_indices = np.linspace(0, case.frames - 1, _MAX_SHOWN_FRAMES).round().astype(int).tolist()
        times_s = tuple(
            times_s[index] if times_s else index / (case.fps or choose_display_fps(None)) for index in frame_indices
        )
    with VideoWriter(predicted.folder / "page.webm", case.fps, times_s=times_s) as writer:
        for index, image in zip(frame_indices, iterate_redacted_frames(case, frame_indices), strict=True):
            if predicted.scored:
                rendered = np.asarray(draw_marks(image, index, predicted.scored, other_outputs, size))
            else:
                rendered = resize_image(image, size)
            if mask_output:
                mask = read_mask(predicted.masks[index])
                rendered = np.concatenate([overlay_prediction(rendered, mask, len(mask_output.classes)), rendered])
            writer.append(rendered)
    return data_uri(writer.path.read_bytes(), "video/webm"), writer.fps


def _describe_clip(case: Case, height: int, width: int) -> str:
    rate = f"at {case.fps:.3g} per second" if case.fps else "at an unknown rate"
    rate += " on average" if case.fps and case.times_s else ""
    unscaled = "several scales" if case.regions else "no scale in the file"
    scale = f"{case.spacing[1]:.2f} × {case.spacing[0]:.2f} mm each" if case.spacing else unscaled
    return f"{counted(case.frames, 'frame')} {rate} · {width} × {height} pixels, {scale}"
