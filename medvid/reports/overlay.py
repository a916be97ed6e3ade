"""Write the overlays for the report of a run: videos of the best and the worst cases with their predictions.

Masks are drawn onto the frames. Other predictions, such as classes and numbers, are shown as captions. Burned-in text
is blacked out in both. The folder ``overlays/`` gets these files, where NAME is a case:

    NAME.webm         the video
    NAME.png          the still strip: a few frames side by side, in one image
    NAME.timeline.*   for predicted segments over time: their JSON file, and a small captioned video of the whole case
    index.json        an entry for each case, with its result, its files, and the frames that they show

The ``poster`` of an entry is the frame of its video that the page shows as a preview.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from av.error import FFmpegError

from medvid.evaluation.scored import Scored
from medvid.media.held import cache_frames
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.class_order import has_segments, read_orders
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.segments import Timeline
from medvid.prediction.timelines import make_timelines
from medvid.reports.playback import describe_video, write_playback
from medvid.reports.ranking import select_best_and_worst
from medvid.reports.render.captions import draw_captioned, draw_captioned_strip, list_caption_lines
from medvid.reports.render.draw import (
    MIN_VIDEO_SIDE,
    compute_display_size,
    draw_strip,
)
from medvid.reports.render.overlay_frames import MAX_REPORT_SIDE, ShownFrame, make_writer
from medvid.reports.render.previews import choose_preview_frames
from medvid.reports.stills import (
    choose_report_frames,
    choose_still_frames,
    draw_still,
    iterate_shown_frames,
    name_phases,
)
from medvid.reports.studies import choose_leading_video
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import MedvidError, describe_system_error
from medvid_core.io.json import write_json
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

FOLDER = "overlays"
_TIMELINE_VIDEO_FRAMES = 90
_TIMELINE_VIDEO_SIDE = 256  # pixels: four such videos fit into a report
_PNG_LEVEL = 3  # over twice as fast as the default, for files that are a tenth larger


def write_overlays(scored: Scored) -> list[dict[str, Any]]:
    """Write video and stills of the best and worst cases, and their index, which is returned, into ``overlays/``.

    Best and worst are by the first metric, or by `score_for_ranking` if that has no value for a case.
    The videos show masks or, without any, ``captions`` of the predictions: see ``shows`` in the index. If an overlay
    cannot be written, only that one is skipped: this is logged, and the index lists the case with its ``problem``.
    """
    scorer = scored.scorer
    metric = scorer.metrics[0].name
    higher_is_better = scored.metrics[metric]
    num_examples = scorer.settings.overlays
    best, worst = select_best_and_worst(scored.rows, metric, higher_is_better, num_examples, scorer.non_mask_outputs)
    case_ids = [*best, *worst]
    ranks = ["best"] * len(best) + ["worst"] * len(worst)
    examples = list(zip(case_ids, ranks, make_safe_names(case_ids), strict=True))

    cases_by_id = {case.case_id: case for case in scored.cases}
    rows_by_id = {row["case_id"]: row for row in scored.rows}
    directory = scored.folder / FOLDER
    directory.mkdir(parents=True, exist_ok=True)
    index: list[dict[str, Any]] = []
    for case_id, rank, file_name in scored.progress.track(examples, "overlays"):
        row = rows_by_id[case_id]
        prediction = row.scored  # all predictions other than masks
        caption = list_caption_lines(prediction, scorer.non_mask_outputs) if prediction is not None else []
        entry = {"case_id": case_id, "kind": rank, "metric": metric, "value": row.get(metric), "words": caption}
        index.append(entry | _write_example(scored, cases_by_id[case_id], prediction, directory / file_name))
    write_json(directory / "index.json", index)
    return index


def _write_example(scored: Scored, case: Case, prediction: ScoredCase | None, stem: Path) -> dict[str, Any]:
    """Write the overlays of one scored case; return their entry for ``index.json``, with any ``problem``.

    A model with both segments and masks gets two videos: one for the timeline, and one with the masks.
    """
    scorer = scored.scorer
    outputs = scorer.non_mask_outputs
    entry: dict[str, Any] = {}
    try:
        if prediction is not None and _needs_timeline(prediction, outputs):
            timelines = make_timelines(prediction, outputs, read_orders(scored.model), case.source_frames)
            entry |= _write_caption_overlay(case, prediction, Path(f"{stem}.timeline"), outputs, timelines)
        if scorer.masks is not None:
            blocks = scorer.segment(scored.model, case)  # masks are not kept after scoring, so predict them again
            entry |= _write_mask_overlay(blocks, case, stem, scorer.masks.classes)
        elif "timeline" not in entry:  # the video of a timeline already has the captions
            assert prediction is not None
            entry |= _write_caption_overlay(case, prediction, stem, outputs)
    except (MedvidError, OSError, FFmpegError) as error:
        if describe_system_error(error):  # a fault of the system, such as a full disk, is not this case's problem
            raise
        scored.progress.say(f"The overlay of {case.case_id} was skipped: {error}")
        entry["problem"] = str(error)
    return entry


def _needs_timeline(prediction: ScoredCase, outputs: Sequence[OutputSpec]) -> bool:
    """Return whether a prediction has segments over time: those of an output, or alarms from an anomaly threshold."""
    has_alarms = any("threshold" in alarm for alarm in prediction.alarms.values())
    return has_alarms or any(map(has_segments, outputs))


def _write_mask_overlay(blocks: Iterable[FrameBlock], case: Case, stem: Path, classes: Sequence[str]) -> dict[str, Any]:
    """Write the video and the still strip of one case with its masks; return their entry for ``index.json``."""
    video_path = Path(f"{stem}.webm")
    strip_path = Path(f"{stem}.png")
    shown_frames = choose_report_frames(case)
    # For a heart, the frames of end diastole and end systole, in this order, with these names.
    phases = {frame: phase for frame, phase in name_phases(case, classes).items() if frame in shown_frames}
    # If the cardiac phases are known, treat them as the only annotated frames, so that the strip includes them.
    strip_case = replace(case, labelled=tuple(sorted(phases))) if phases else case
    still_frames = choose_still_frames(strip_case, shown_frames)
    size = compute_display_size(*image_size(case.streams["video"]), MIN_VIDEO_SIDE, MAX_REPORT_SIDE, case.shown_aspect)

    stills = []
    annotated_areas = {}
    with make_writer(video_path, case, shown_frames) as writer:
        for frame in iterate_shown_frames(blocks, case, shown_frames):
            image = resize_image(frame.image, size)
            writer.append(overlay_prediction(image, frame.predicted_mask, len(classes), frame.true_mask))
            if frame.index in still_frames:
                stills.append(draw_still(frame, len(classes), case.shown_aspect, phases.get(frame.index, "")))
                annotated_areas[frame.index] = _count_annotated_pixels(frame)
    draw_strip(stills).save(strip_path, compress_level=_PNG_LEVEL)

    # The poster is the end-diastolic frame, or else the still with the largest annotated area.
    largest_area_frame = max(annotated_areas, key=lambda index: annotated_areas[index])
    poster_frame = next(iter(phases), largest_area_frame)
    entry = _make_index_entry(case, video_path, strip_path, shown_frames, writer.fps)
    return entry | {
        "shows": "masks",
        "poster": poster_frame - shown_frames.start,
        "phase": phases.get(poster_frame, ""),
    }


def _count_annotated_pixels(frame: ShownFrame) -> int:
    """Return the area of a frame's annotation; -1 without one, so that such a frame ranks below an empty mask."""
    return -1 if frame.true_mask is None else int(np.count_nonzero(frame.true_mask))


@cache_frames()
def _write_caption_overlay(
    case: Case, prediction: ScoredCase, stem: Path, outputs: Sequence[OutputSpec], timelines: Sequence[Timeline] = ()
) -> dict[str, Any]:
    """Write the video and the still strip of one case with captions; return their entry for ``index.json``.

    With timelines, these are written too, and the video is a small one that spans the whole case.
    """
    video_path = stem.with_name(f"{stem.name}.webm")
    strip_path = stem.with_name(f"{stem.name}.png")
    case = choose_leading_video(case, prediction)  # of a study with several videos, only one is shown
    if timelines:
        shown_frames = choose_preview_frames(case, timelines, _TIMELINE_VIDEO_FRAMES)
        max_side = _TIMELINE_VIDEO_SIDE
    else:
        shown_frames = choose_report_frames(case)
        max_side = MAX_REPORT_SIDE

    with make_writer(video_path, case, shown_frames) as writer:
        for image in draw_captioned(case, prediction, outputs, shown_frames, max_side):
            writer.append(image)
    draw_captioned_strip(case, prediction, outputs, shown_frames).save(strip_path, compress_level=_PNG_LEVEL)

    entry = _make_index_entry(case, video_path, strip_path, shown_frames, writer.fps) | {"shows": "captions"}
    if timelines:
        timeline_path = stem.with_name(f"{stem.name}.json")
        write_playback(timeline_path, case, timelines, describe_video(video_path, case, shown_frames))
        entry |= {"poster": len(shown_frames) // 2, "timeline": timeline_path.name}
    return entry


def _make_index_entry(
    case: Case, video_path: Path, strip_path: Path, shown_frames: Sequence[int], playback_fps: float
) -> dict[str, Any]:
    return {
        "video": video_path.name,
        "still": strip_path.name,
        "frames": case.frames,
        "first_frame": shown_frames[0],
        "frames_shown": len(shown_frames),
        "fps": case.fps,
        "fps_shown": playback_fps,
    }
