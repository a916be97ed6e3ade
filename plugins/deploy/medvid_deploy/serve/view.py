"""A prediction as HTML: the card of ``predictions.html``, beside a video that ``viewer.js`` plays."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from markupsafe import Markup

from medvid.formatting import counted
from medvid.media.text import iterate_shown
from medvid.prediction.colours import foreground, palette, to_hex
from medvid.prediction.drawing import resize_image, with_prediction
from medvid.prediction.order import has_segments
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline
from medvid.prediction.writing import read_mask
from medvid.reports.card import make_card
from medvid.reports.render.captions import marked
from medvid.reports.render.charts import render_charts
from medvid.reports.render.draw import data_uri, fitted_size
from medvid.reports.render.pages import render
from medvid.reports.render.previews import draw_segment_pictures, time_frames
from medvid.reports.render.timeline import choose_cards, render_cards, render_timeline
from medvid.reports.render.video import VideoWriter, shown_fps, shown_times
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks

SHORTEST, LONGEST = 512, 960
"""Sides of the video that is shown, in pixels."""

_MOST_PICTURES = 1000
"""Of a longer video without masks or points, the page shows only so many frames, each at its own time."""


def render_result(predicted: Predicted, prompts: Sequence[Mapping[str, Any]], prompted: OutputSpec | None) -> Markup:
    """Return everything that the page shows of a clip. Its video rests at the last prompt, and plays if there is none.

    Args:
        predicted: its folder must still exist.
        prompts: what the visitor has pointed at, as in a file of prompts.
        prompted: the masks that they can point at; None if the model takes no prompts.

    Raises:
        DataError: a frame cannot be read.
    """
    case = predicted.case
    card = make_card(predicted.prediction)
    remarks = [_punctuate(remark) for remark in card.remarks]
    height, width = image_size(case.streams["video"])
    video, fps = _draw_video(predicted, fitted_size(height, width, SHORTEST, LONGEST, case.shown_aspect))
    timelines = predicted.prediction.shown_timelines
    is_playable = not all(timeline.is_still for timeline in timelines)
    classes = prompted.classes if prompted else ()
    return render(
        "medvid_deploy/serve/result.html",
        card=replace(card, remarks=remarks),
        case=case,
        height=height,
        width=width,
        about=_describe_clip(case, height, width),
        video=video,
        fps=fps,
        times_ms=shown_times(case.times_s, case.fps),
        prompts=prompts,
        colours={name: to_hex(palette(len(classes))[value]) for value, name in foreground(classes).items()},
        timelines=map(render_timeline, timelines),
        segments=[_show_segments(case, timeline, card.doubt) for timeline in timelines if choose_cards(timeline)],
        playback=time_frames(case, range(case.frames)) if is_playable else None,
        curves=_plot_curves(predicted),
    )


def _punctuate(remark: Remark) -> Remark:
    """Return a remark with a capital and a full stop, which notes for the console lack."""
    text = remark.text[:1].upper() + remark.text[1:]
    return replace(remark, text=text if text.endswith((".", "?", "!")) else f"{text}.")


def _show_segments(case: Case, timeline: Timeline, doubt: str) -> Markup:
    sheet, shape = draw_segment_pictures(case, timeline)
    return render_cards(timeline, data_uri(sheet, "image/jpeg"), shape, doubt)


def _plot_curves(predicted: Predicted) -> Markup:
    """Return the curves of all that has no timeline, each with a cursor that ``viewer.js`` moves over its span."""
    found = predicted.prediction
    outputs = [output for output in found.outputs if not has_segments(output)]
    plotted = replace(found, outputs=outputs, pixels=found.pixels if found.organ_areas else None)
    if not plotted.curves:
        return Markup()
    charts = [replace(chart, has_cursor=True) for chart in plotted.frame_charts]
    return render_charts([*charts, *plotted.forecast_charts], "The answers over time")


def _draw_video(predicted: Predicted, size: tuple[int, int]) -> tuple[str, float]:
    """Return the frames with all that has a place in them, as the address of a video; and its frames per second.

    With masks, the video is twice as high as ``size``: its lower half, which the page can show instead, lacks them.
    """
    case = predicted.case
    masks = masks_of(predicted.outputs)
    others = without_masks(predicted.outputs)
    shown = list(range(case.frames))
    times_s = case.times_s
    if case.frames > _MOST_PICTURES and not masks and not any(task_of(output).located for output in others):
        shown = np.linspace(0, case.frames - 1, _MOST_PICTURES).round().astype(int).tolist()
        times_s = tuple(times_s[number] if times_s else number / (case.fps or shown_fps(None)) for number in shown)
    with VideoWriter(predicted.folder / "page.webm", case.fps, times_s=times_s) as writer:
        for number, image in zip(shown, iterate_shown(case, shown), strict=True):
            if predicted.scored:
                picture = np.asarray(marked(image, number, predicted.scored, others, size))
            else:
                picture = resize_image(image, size)
            if masks:
                mask = read_mask(predicted.masks[number])
                picture = np.concatenate([with_prediction(picture, mask, len(masks.classes)), picture])
            writer.append(picture)
    return data_uri(writer.path.read_bytes(), "video/webm"), writer.fps


def _describe_clip(case: Case, height: int, width: int) -> str:
    rate = f"at {case.fps:.3g} per second" if case.fps else "at an unknown rate"
    rate += " on average" if case.fps and case.times_s else ""
    unscaled = "several scales" if case.regions else "no scale in the file"
    scale = f"{case.spacing[1]:.2f} × {case.spacing[0]:.2f} mm each" if case.spacing else unscaled
    return f"{counted(case.frames, 'frame')} {rate} · {width} × {height} pixels, {scale}"
