"""Videos with the predictions drawn on them ("overlays"). There are two entry points:

- `write_overlays` writes the best and the worst scored cases into ``overlays/``, for the report of a run.
- `write_predicted` writes one case of ``predict`` into that case's folder, for the page `medvid.reports.gallery`.

Masks are drawn onto the frames. Other predictions, such as classes and numbers, are shown as captions. Burned-in text
is blacked out in both. The terms for the files are:

    still strip   a few frames side by side, in one image
    poster        the frame that a page shows until the video plays
    timeline      the predicted segments over time, as JSON; see `medvid.reports.playback`
    time-lapse    a short video of frames selected from a long one
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from av.error import FFmpegError

from medvid.evaluation.scored import Scored
from medvid.measuring.beat import get_annotated_ed_es_frames, get_duration_s
from medvid.measuring.curve_shape import beat_obstacle
from medvid.measuring.vocabulary import find_term
from medvid.media.held import cache_frames
from medvid.media.text import iterate_redacted_frames
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.class_order import has_segments, read_orders
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline
from medvid.prediction.timelines import make_timelines
from medvid.reports.playback import POSTER, RECORDING, TIMELINE, VIDEO, copy_recording, describe_video, write_playback
from medvid.reports.predicted_video import write_poster, write_predicted_captions, write_predicted_masks
from medvid.reports.ranking import select_best_and_worst
from medvid.reports.render.captions import draw_captioned, draw_captioned_strip, list_caption_lines
from medvid.reports.render.draw import (
    MAX_STILL_SIDE,
    MIN_STILL_SIDE,
    MIN_VIDEO_SIDE,
    NUM_STILLS,
    Still,
    compute_display_size,
    draw_strip,
)
from medvid.reports.render.overlay_frames import MAX_REPORT_SIDE, ShownFrame, make_writer, read_frames_with_masks
from medvid.reports.render.previews import choose_preview_frames
from medvid.reports.studies import choose_leading_video
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.errors import MedvidError, describe_system_error
from medvid_core.io.json import write_json
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of

FOLDER = "overlays"
MAX_REPORT_FRAMES = 64
"""Maximum number of frames per video in the report, which keeps it small."""
_LONG_VIDEO_FRAMES = 1000
"""A longer video gets only a time-lapse from ``predict``, if timelines and captions can show all its predictions."""
_TIME_LAPSE_FRAMES = 500
_REPORT_TIME_LAPSE_FRAMES = 90
_TIMELINE_VIDEO_SIDE = 256  # pixels: four such videos fit into a report
_PNG_LEVEL = 3  # over twice as fast as the default, for files that are a tenth larger


def choose_report_frames(case: Case) -> range:
    """Return the frames of a case that the report shows: the first ones, or those around the first annotated one."""
    first_annotated = min(case.annotated) if case.annotated else 0
    start = 0
    if first_annotated >= MAX_REPORT_FRAMES:  # a window at the start would miss it
        centred_start = first_annotated - MAX_REPORT_FRAMES // 2
        latest_start = max(0, case.frames - MAX_REPORT_FRAMES)
        start = min(centred_start, latest_start)
    return range(start, min(start + MAX_REPORT_FRAMES, case.frames))


def choose_still_frames(case: Case, shown_frames: range) -> list[int]:
    """Return the frames of the still strip: evenly spaced, with the nearest ones moved onto annotated frames."""
    num_stills = min(NUM_STILLS, len(shown_frames))
    chosen = [round(frame) for frame in np.linspace(shown_frames.start, shown_frames.stop - 1, num_stills)]
    annotated_frames = [frame for frame in shown_frames if case.is_labelled(frame)]
    for annotated_frame in annotated_frames[:NUM_STILLS]:
        replaceable = [frame for frame in chosen if not case.is_labelled(frame)]
        if annotated_frame not in chosen and replaceable:
            nearest = min(replaceable, key=lambda frame: abs(frame - annotated_frame))
            chosen[chosen.index(nearest)] = annotated_frame
    return sorted(set(chosen))


def iterate_shown_frames(blocks: Iterable[FrameBlock], case: Case, frame_range: range) -> Iterator[ShownFrame]:
    """Yield the requested frames, in order, as their predictions arrive; later blocks are not computed.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    for block in blocks:
        if block.frames[0] >= frame_range.stop:
            return
        row_by_frame = {frame: row for row, frame in enumerate(block.frames) if frame in frame_range}
        predicted_masks = map(block.classes, row_by_frame.values())
        yield from read_frames_with_masks(case, list(row_by_frame), predicted_masks, block.source_size)


def name_phases(case: Case, classes: Sequence[str]) -> dict[int, str]:
    """Return the names of the end-diastolic and the end-systolic frame, by frame index; empty if they are unknown.

    They come from the data set's metadata or, where possible, from the annotated area of the left ventricle.
    """
    stated_frames = get_annotated_ed_es_frames(case)
    annotated_frames = [frame for frame in stated_frames or range(case.frames) if case.is_labelled(frame)]
    # The areas take precedence, since metadata sometimes swap the two phases.
    phase_frames = _find_phases_by_area(case, classes, annotated_frames) or stated_frames
    return dict(zip(phase_frames, ("end diastole", "end systole"), strict=False))


def _find_phases_by_area(case: Case, classes: Sequence[str], annotated_frames: Sequence[int]) -> tuple[int, int] | None:
    """Return the frames with the largest and the smallest annotated ventricle; None if they need not be ED and ES."""
    ventricle_classes = [
        index for index, label in name_foreground_classes(classes).items() if find_term(label) == find_term("lv")
    ]
    is_frame_pair = len(annotated_frames) == 2
    is_short_annotated_clip = len(annotated_frames) == case.frames and case.frames <= MAX_REPORT_FRAMES
    if len(ventricle_classes) != 1 or not (is_frame_pair or is_short_annotated_clip):
        return None
    size = image_size(case.streams["video"])
    masks = (read_case_masks(case, [frame], size)[0] for frame in annotated_frames)
    areas = np.array([(mask == ventricle_classes[0]).sum() for mask in masks])
    if not 0 < areas.min() < areas.max():
        return None
    # A whole clip must also look like a heartbeat. For that check, area to the power 1.5 approximates the volume.
    is_no_heartbeat = not is_frame_pair and beat_obstacle(areas**1.5, get_duration_s(case))
    if is_no_heartbeat:
        return None
    return annotated_frames[int(areas.argmax())], annotated_frames[int(areas.argmin())]


def draw_still(
    frame: ShownFrame, num_classes: int, aspect: float, phase: str = "", side: int = MAX_STILL_SIDE
) -> Still:
    """Return a small copy of a frame with and without its masks, labelled with its ``phase`` or else its number."""
    height, width = frame.image.shape[:2]
    image = resize_image(frame.image, compute_display_size(height, width, MIN_STILL_SIDE, side, aspect))
    overlay = overlay_prediction(image, frame.predicted_mask, num_classes, frame.true_mask)
    label = (phase or f"frame {frame.index}") + ("" if frame.true_mask is not None else ", not annotated")
    return Still(label, image, overlay)


def _write_mask_overlay(blocks: Iterable[FrameBlock], case: Case, stem: Path, classes: Sequence[str]) -> dict[str, Any]:
    """Write the video and the still strip of one case with its masks; return their entry for ``index.json``."""
    video_path = Path(f"{stem}.webm")
    strip_path = Path(f"{stem}.png")
    shown_frames = choose_report_frames(case)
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
                annotated_areas[frame.index] = -1 if frame.true_mask is None else int(np.count_nonzero(frame.true_mask))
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


@cache_frames()
def _write_caption_overlay(
    case: Case, prediction: ScoredCase, stem: Path, outputs: Sequence[OutputSpec], timelines: Sequence[Timeline] = ()
) -> dict[str, Any]:
    """Write the video and the still strip of one case with captions; return their entry for ``index.json``.

    With timelines, these are written too, and the video is a small one that spans the whole case.
    """
    video_path = stem.with_name(f"{stem.name}.webm")
    strip_path = stem.with_name(f"{stem.name}.png")
    case = choose_leading_video(case, prediction)
    if timelines:
        shown_frames = choose_preview_frames(case, timelines, _REPORT_TIME_LAPSE_FRAMES)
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


def write_overlays(scored: Scored) -> list[dict[str, Any]]:
    """Write video and stills of the best and worst cases, and their index, which is returned, into ``overlays/``.

    Best and worst are by the first metric, or by `score_for_ranking` if that has no value for a case.
    The videos show masks or, without any, ``captions`` of the predictions: see ``shows`` in the index. If an overlay
    cannot be written, only that one is skipped: this is logged, and the index lists the case with its ``problem``.
    """
    scorer = scored.scorer
    metric = scorer.metrics[0].name
    num_examples = scorer.settings.overlays
    best, worst = select_best_and_worst(
        scored.rows, metric, scored.metrics[metric], num_examples, scorer.non_mask_outputs
    )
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
        elif "timeline" not in entry:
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


def write_predicted(predicted: Predicted) -> None:
    """Write `VIDEO` and `POSTER`: predicted masks, and annotated ones if there are any; without masks, captions.

    Segments get their timeline. For a long video of classes, `VIDEO` is a time-lapse, or a plain copy replaces it.
    A still image gets no video.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    folder = predicted.folder
    case = predicted.case
    timelines = predicted.prediction.plotted_timelines
    mask_output = find_mask_output(predicted.outputs)
    if predicted.scored is not None and not mask_output:
        case = choose_leading_video(case, predicted.scored)
    is_time_lapse = case.frames > _LONG_VIDEO_FRAMES and not any(map(_is_drawn_on_each_frame, predicted.outputs))

    # A copy of the recording is better than a time-lapse, and needs no re-encoding. It is not always possible.
    if is_time_lapse and predicted.scored and timelines:
        recording_info = copy_recording(folder / RECORDING, case)
        if recording_info:
            (middle_image,) = iterate_redacted_frames(case, [case.frames // 2])
            write_poster(middle_image, folder / POSTER, case.shown_aspect)
            write_playback(folder / TIMELINE, case, timelines, recording_info)
            return

    shown_frames = choose_preview_frames(case, timelines, _TIME_LAPSE_FRAMES) if is_time_lapse else range(case.frames)
    if mask_output:
        write_predicted_masks(predicted, mask_output)
    else:
        write_predicted_captions(predicted, case, shown_frames, is_time_lapse)
    if timelines:
        video_info = describe_video(folder / VIDEO, case, shown_frames)
        if case.frames <= 1:  # a still image has no video file
            video_info["file"] = ""
        write_playback(folder / TIMELINE, case, timelines, video_info)


def _is_drawn_on_each_frame(output: OutputSpec) -> bool:
    """Return whether an output needs every frame: it has neither a timeline nor a single value for the clip."""
    return not has_segments(output) and task_of(output).belongs_to != "clip"
