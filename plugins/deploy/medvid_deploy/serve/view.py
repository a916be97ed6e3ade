"""Render a prediction as the HTML that the demo page shows after an upload.

`render_result` fills the template ``result.html`` with the summary card that ``predictions.html`` also uses, the
timelines and charts, and a video with the predictions drawn on it, which ``viewer.js`` plays. Video and images are
embedded as data URIs, because the request's files are deleted as soon as it is answered.

A `Predicted` holds the clip (``case``), its mask files (``masks``), and all other results (``prediction``). A
`Timeline` is a coloured bar of temporal segments, such as surgical phases or the frames that show a lesion.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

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
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

MIN_SIDE_PX = 512
MAX_SIDE_PX = 960
"""The limits for the sides of the displayed video, in pixels."""

_MAX_SHOWN_FRAMES = 1000
"""A longer video without masks or points is subsampled to this many frames, each shown at its original time."""


class _ShownFrames(NamedTuple):
    """The frames that the page's video shows, with their times in seconds. Without times, they are evenly spaced."""

    indices: list[int]
    times_s: Sequence[float]


def render_result(
    predicted: Predicted, prompts: Sequence[Mapping[str, Any]], promptable_output: OutputSpec | None
) -> Markup:
    """Return the HTML of a clip's result. Its video is paused at the last prompt, and plays if there is none.

    Args:
        predicted: the clip's results, whose folder must still exist.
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
    has_time_axis = any(not timeline.is_still for timeline in timelines)  # lesions in a single image have none
    prompt_colours = _choose_prompt_colours(promptable_output)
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
        colours=prompt_colours,
        timelines=map(render_timeline, timelines),
        segments=_render_segment_buttons(case, timelines, page_warning=card.doubt),
        playback=compute_frame_times(case, range(case.frames)) if has_time_axis else None,
        curves=_plot_curves(predicted),
    )


def _choose_prompt_colours(promptable_output: OutputSpec | None) -> dict[str, str]:
    """Return the hexadecimal colour of each class that can be prompted, by its name."""
    classes = promptable_output.classes if promptable_output else ()
    return {name: to_hex(palette(len(classes))[label]) for label, name in name_foreground_classes(classes).items()}


def _render_segment_buttons(case: Case, timelines: Sequence[Timeline], page_warning: str) -> list[Markup]:
    """Render each timeline's main segments as buttons with thumbnails. They do not repeat ``page_warning``."""
    button_groups = []
    for timeline in timelines:
        main_segments = choose_cards(timeline)
        if not main_segments:
            continue
        sprite_sheet, aspect_ratio = draw_segment_thumbnails(case, timeline)
        button_groups.append(render_cards(timeline, data_uri(sprite_sheet, "image/jpeg"), aspect_ratio, page_warning))
    return button_groups


def _plot_curves(predicted: Predicted) -> Markup:
    """Plot the outputs that have no timeline, each with a cursor that ``viewer.js`` moves during playback."""
    prediction = predicted.prediction
    outputs_without_timeline = [output for output in prediction.outputs if not has_segments(output)]
    # The masks' pixel counts are plotted as areas, unless all classes are lesions, which have a timeline.
    pixel_counts = prediction.pixels if prediction.organ_areas else None
    plotted = replace(prediction, outputs=outputs_without_timeline, pixels=pixel_counts)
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
    has_masks_or_points = bool(mask_output) or any(task_of(output).located for output in other_outputs)
    shown = _choose_shown_frames(case, may_subsample=not has_masks_or_points)
    with VideoWriter(predicted.folder / "page.webm", case.fps, times_s=shown.times_s) as writer:
        for index, image in zip(shown.indices, iterate_redacted_frames(case, shown.indices), strict=True):
            frame = _draw_labels_and_points(image, index, predicted, other_outputs, size)
            if mask_output:
                with_mask = overlay_prediction(frame, read_mask(predicted.masks[index]), len(mask_output.classes))
                frame = np.concatenate([with_mask, frame])
            writer.append(frame)
    return data_uri(writer.path.read_bytes(), "video/webm"), writer.fps


def _choose_shown_frames(case: Case, may_subsample: bool) -> _ShownFrames:
    """Return all frames or, for a long video that may be subsampled, evenly spread ones at their original times."""
    if case.frames <= _MAX_SHOWN_FRAMES or not may_subsample:
        return _ShownFrames(list(range(case.frames)), case.times_s)
    indices = np.linspace(0, case.frames - 1, _MAX_SHOWN_FRAMES).round().astype(int).tolist()
    if case.times_s:
        return _ShownFrames(indices, tuple(case.times_s[index] for index in indices))
    fps = case.fps or choose_display_fps(fps=None)
    return _ShownFrames(indices, tuple(index / fps for index in indices))


def _draw_labels_and_points(
    image: Array, frame_index: int, predicted: Predicted, outputs: Sequence[OutputSpec], size: tuple[int, int]
) -> Array:
    """Return an RGB frame resized to ``size``, with its predicted classes and points, if there are any."""
    non_mask_predictions = predicted.scored
    if not non_mask_predictions:
        return resize_image(image, size)
    return np.asarray(draw_marks(image, frame_index, non_mask_predictions, outputs, size))


def _describe_clip(case: Case, height: int, width: int) -> str:
    """Return a line such as ``120 frames at 30 per second · 640 × 480 pixels, 0.30 × 0.30 mm each``."""
    frames = counted(case.frames, "frame")
    return f"{frames} {_describe_frame_rate(case)} · {width} × {height} pixels, {_describe_pixel_size(case)}"


def _describe_frame_rate(case: Case) -> str:
    if not case.fps:
        return "at an unknown rate"
    if case.times_s:  # the frames are unevenly spaced
        return f"at {case.fps:.3g} per second on average"
    return f"at {case.fps:.3g} per second"


def _describe_pixel_size(case: Case) -> str:
    if case.spacing:
        height_mm, width_mm = case.spacing
        return f"{width_mm:.2f} × {height_mm:.2f} mm each"
    if case.regions:  # ultrasound regions, each with its own spacing
        return "several scales"
    return "no scale in the file"
