"""Videos with the predictions drawn on them ("overlays"). There are two entry points:

- `write_overlays` writes the best and the worst scored cases into ``overlays/``, for the report of a run.
- `write_predicted` writes one case of ``predict`` into that case's folder, for the page `medvid.reports.gallery`.

Masks are drawn onto the frames. Other predictions, such as classes and numbers, are shown as captions. Burned-in text
is blacked out in both. The terms for the files are:

    still strip   a few frames side by side, in one image
    poster        the frame that a page shows until the video plays
    timeline      the predicted segments over time, as JSON; see `medvid.reports.playback`
    time-lapse    a short video of frames selected from a long one
    plain         without masks, for the switch on the page that hides them
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from av.error import FFmpegError
from PIL import Image

from medvid.evaluation.scored import Scored
from medvid.measuring.beat import beat_obstacle, get_annotated_ed_es_frames, get_duration_s
from medvid.measuring.vocabulary import find_term
from medvid.media.held import FRAMES_PER_READ, cache_frames
from medvid.media.text import iterate_redacted_frames
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.class_order import has_segments, read_orders
from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.drawing import Bytes, overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline, make_timelines
from medvid.prediction.writing import read_mask
from medvid.reports.playback import (
    FULL_IMAGE,
    PLAIN_POSTER,
    PLAIN_VIDEO,
    POSTER,
    RECORDING,
    TIMELINE,
    VIDEO,
    copy_recording,
    describe_video,
    write_playback,
)
from medvid.reports.ranking import select_best_and_worst
from medvid.reports.render.captions import draw_captioned, draw_captioned_strip, list_caption_lines
from medvid.reports.render.draw import (
    MAX_STILL_SIDE,
    MAX_VIDEO_SIDE,
    MIN_STILL_SIDE,
    MIN_VIDEO_SIDE,
    NUM_STILLS,
    Still,
    compute_display_size,
    draw_strip,
)
from medvid.reports.render.previews import TIME_LAPSE_FPS, choose_preview_frames
from medvid.reports.render.video import VideoWriter
from medvid.reports.studies import choose_leading_video
from medvid.system.file_names import make_safe_names
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks, split_into_chunks
from medvid_core.errors import DataError, MedvidError, describe_system_error
from medvid_core.io.json import write_json
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of

FOLDER = "overlays"
MAX_REPORT_FRAMES = 64
"""Maximum number of frames per video in the report, which keeps it small."""
MAX_REPORT_SIDE = 512
"""Longer side of a video in the report, in pixels."""
_LONG_VIDEO_FRAMES = 1000
"""A longer video gets only a time-lapse from ``predict``, if timelines and captions can show all its predictions."""
_TIME_LAPSE_FRAMES = 500
_REPORT_TIME_LAPSE_FRAMES = 90
_TIMELINE_VIDEO_SIDE = 256  # pixels: four such videos fit into a report
_JPEG_QUALITY = 85
_PNG_LEVEL = 3  # over twice as fast as the default, for files that are a tenth larger


@dataclass(frozen=True)
class ShownFrame:
    """One frame with its masks.

    Attributes:
        number: its index in the source.
        image: uint8 [H,W,3].
        predicted: class of each pixel, uint8 [H,W].
        truth: annotated class of each pixel, uint8 [H,W], 255 = unlabelled; None: not annotated.
    """

    number: int
    image: Bytes
    predicted: Bytes
    truth: Bytes | None


def choose_report_frames(case: Case) -> range:
    """Return the frames of a case that the report shows: the first ones, or those around the first annotated one."""
    first = min(case.annotated) if case.annotated else 0
    # Centre the window on the first annotated frame only if a window at the start would miss it.
    start = (
        0 if first < MAX_REPORT_FRAMES else min(first - MAX_REPORT_FRAMES // 2, max(0, case.frames - MAX_REPORT_FRAMES))
    )
    return range(start, min(start + MAX_REPORT_FRAMES, case.frames))


def choose_still_frames(case: Case, shown: range) -> list[int]:
    """Return the frames of the still strip: evenly spaced, with the nearest ones moved onto annotated frames."""
    picks = [round(frame) for frame in np.linspace(shown.start, shown.stop - 1, min(NUM_STILLS, len(shown)))]
    # In the loop, ``free`` holds the positions of the picks that are not yet on an annotated frame.
    for annotated_frame in [frame for frame in shown if case.is_labelled(frame)][:NUM_STILLS]:
        free = [i for i, frame in enumerate(picks) if not case.is_labelled(frame)]
        if annotated_frame not in picks and free:
            picks[min(free, key=lambda i: abs(picks[i] - annotated_frame))] = annotated_frame
    return sorted(set(picks))


def iterate_shown_frames(blocks: Iterable[FrameBlock], case: Case, frame_range: range) -> Iterator[ShownFrame]:
    """Yield the requested frames, in order, as their predictions arrive; later blocks are not computed.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    for block in blocks:
        if block.frames[0] >= frame_range.stop:
            return
        rows = {frame: row for row, frame in enumerate(block.frames) if frame in frame_range}  # within the block
        yield from _join_frames(case, list(rows), map(block.classes, rows.values()), block.source_size)


def _join_frames(
    case: Case, frame_indices: Sequence[int], masks: Iterable[Bytes], size: tuple[int, int]
) -> Iterator[ShownFrame]:
    """Yield frames of this height and width, with these predicted masks and the annotated ones."""
    truths = _read_truths(case, frame_indices, size)
    for number, image, mask, truth in zip(
        frame_indices, iterate_redacted_frames(case, frame_indices), masks, truths, strict=True
    ):
        if image.shape[:2] != size:
            raise DataError(
                f"{case.case_id}: frame {number} has {image.shape[1]} x {image.shape[0]} pixels, but its video has "
                f"{size[1]} x {size[0]}. Give all frames one size."
            )
        yield ShownFrame(number, image, mask, truth)


def _read_truths(case: Case, frame_indices: Sequence[int], size: tuple[int, int]) -> Iterator[Bytes | None]:
    """Yield the annotated mask of each frame, or None. Masks are read in chunks, to limit memory."""
    for chunk in split_into_chunks(case.streams["video"], frame_indices, FRAMES_PER_READ):
        labelled = [number for number in chunk if case.is_labelled(number)]
        truths = dict(zip(labelled, read_case_masks(case, labelled, size)[0], strict=True))
        yield from map(truths.get, chunk)


def name_phases(case: Case, classes: Sequence[str]) -> dict[int, str]:
    """Return the names of the end-diastolic and the end-systolic frame, by frame index; empty if they are unknown.

    They come from the data set's metadata or, where possible, from the annotated area of the left ventricle.
    """
    phase_frames = get_annotated_ed_es_frames(case)
    cavities = [
        value for value, label in name_foreground_classes(classes).items() if find_term(label) == find_term("lv")
    ]
    annotated = [frame for frame in phase_frames or range(case.frames) if case.is_labelled(frame)]
    # Use the areas if there is one ventricle class, and either two annotated frames or a short, fully annotated clip.
    if len(cavities) == 1 and (len(annotated) == 2 or len(annotated) == case.frames <= MAX_REPORT_FRAMES):
        size = image_size(case.streams["video"])
        areas = np.array([(read_case_masks(case, [frame], size)[0] == cavities[0]).sum() for frame in annotated])
        # A whole clip must also look like a heartbeat. For that check, area to the power 1.5 approximates the volume.
        if 0 < areas.min() < areas.max() and (
            len(annotated) == 2 or not beat_obstacle(areas**1.5, get_duration_s(case))
        ):
            phase_frames = annotated[areas.argmax()], annotated[areas.argmin()]  # metadata sometimes swap the two
    return dict(zip(phase_frames, ("end diastole", "end systole"), strict=False))


def draw_still(
    frame: ShownFrame, num_classes: int, aspect: float, phase: str = "", side: int = MAX_STILL_SIDE
) -> Still:
    """Return a small copy of a frame with and without its masks, labelled with its ``phase`` or else its number."""
    height, width = frame.image.shape[:2]
    image = resize_image(frame.image, compute_display_size(height, width, MIN_STILL_SIDE, side, aspect))
    overlay = overlay_prediction(image, frame.predicted, num_classes, frame.truth)
    label = (phase or f"frame {frame.number}") + ("" if frame.truth is not None else ", not annotated")
    return Still(label, image, overlay)


def _write_overlay(blocks: Iterable[FrameBlock], case: Case, stem: Path, names: Sequence[str]) -> dict[str, Any]:
    """Write video and still strip of one case; return their entry for the index."""
    shown = choose_report_frames(case)
    phases = {frame: phase for frame, phase in name_phases(case, names).items() if frame in shown}
    # If the cardiac phases are known, pass them off as the only annotated frames, so that the strip includes them.
    still_indices = choose_still_frames(replace(case, labelled=tuple(sorted(phases))) if phases else case, shown)
    stills = []
    annotated_areas = {}
    video = Path(f"{stem}.webm")
    strip_path = Path(f"{stem}.png")
    aspect = case.shown_aspect
    size = compute_display_size(*image_size(case.streams["video"]), MIN_VIDEO_SIDE, MAX_REPORT_SIDE, aspect)
    with _make_writer(video, case, shown) as writer:
        for frame in iterate_shown_frames(blocks, case, shown):
            writer.append(overlay_prediction(resize_image(frame.image, size), frame.predicted, len(names), frame.truth))
            if frame.number in still_indices:
                stills.append(draw_still(frame, len(names), aspect, phases.get(frame.number, "")))
                annotated_areas[frame.number] = -1 if frame.truth is None else int(np.count_nonzero(frame.truth))
    draw_strip(stills).save(strip_path, compress_level=_PNG_LEVEL)
    # The poster is the end-diastolic frame, or else the still with the largest annotated area.
    poster = next(iter(phases), max(annotated_areas, key=annotated_areas.__getitem__))
    entry = _make_index_entry(case, video, strip_path, shown, writer.fps)
    return {**entry, "shows": "masks", "poster": poster - shown.start, "phase": phases.get(poster, "")}


@cache_frames()
def _write_captions(
    case: Case, scored: ScoredCase, stem: Path, outputs: Sequence[OutputSpec], timelines: Sequence[Timeline] = ()
) -> dict[str, Any]:
    """Write video and some frames of one case without masks; return their entry for the index.

    With timelines, these are written too, and the video is a small one that spans the whole case.
    """
    case = choose_leading_video(case, scored)
    shown = (
        choose_preview_frames(case, timelines, _REPORT_TIME_LAPSE_FRAMES) if timelines else choose_report_frames(case)
    )
    video = stem.with_name(f"{stem.name}.webm")
    strip_path = stem.with_name(f"{stem.name}.png")
    playback = stem.with_name(f"{stem.name}.json")
    with _make_writer(video, case, shown) as writer:
        for image in draw_captioned(
            case, scored, outputs, shown, _TIMELINE_VIDEO_SIDE if timelines else MAX_REPORT_SIDE
        ):
            writer.append(image)
    draw_captioned_strip(case, scored, outputs, shown).save(strip_path, compress_level=_PNG_LEVEL)
    entry = {**_make_index_entry(case, video, strip_path, shown, writer.fps), "shows": "captions"}
    if timelines:
        write_playback(playback, case, timelines, describe_video(video, case, shown))
        entry |= {"poster": len(shown) // 2, "timeline": playback.name}
    return entry


def _make_writer(path: Path, case: Case, shown: Sequence[int]) -> VideoWriter:
    """Return a video writer for these frames: in real time if they are a range, otherwise as a time-lapse."""
    if isinstance(shown, range):
        return VideoWriter(path, case.fps, times_s=case.times_s[shown.start : shown.stop : shown.step])
    return VideoWriter(path, TIME_LAPSE_FPS)


def _make_index_entry(case: Case, video: Path, strip_path: Path, shown: Sequence[int], fps: float) -> dict[str, Any]:
    return {
        "video": video.name,
        "still": strip_path.name,
        "frames": case.frames,
        "first_frame": shown[0],
        "frames_shown": len(shown),
        "fps": case.fps,
        "fps_shown": fps,
    }


def write_overlays(scored: Scored) -> list[dict[str, Any]]:
    """Write video and stills of the best and worst cases, and their index, which is returned, into ``overlays/``.

    Best and worst are by the first metric, or by `score_for_ranking` if that has no value for a case.
    The videos show masks or, without any, ``captions`` of the predictions: see ``shows`` in the index. If an overlay
    cannot be written, only that one is skipped: this is logged, and the index lists the case with its ``problem``.
    """
    rows = scored.rows
    scorer = scored.scorer
    metric = scorer.metrics[0].name
    best, worst = select_best_and_worst(rows, metric, scored.metrics[metric], scorer.settings.overlays, scorer.others)
    cases_by_id = {case.case_id: case for case in scored.cases}
    values = {row["case_id"]: row.get(metric) for row in rows}
    # Masks are not kept after scoring, so they are predicted again below. ``row.scored`` has all other predictions.
    predictions = {row["case_id"]: row.scored for row in rows if row.scored is not None}
    directory = scored.folder / FOLDER
    directory.mkdir(parents=True, exist_ok=True)
    index: list[dict[str, Any]] = []
    kinds = ["best"] * len(best) + ["worst"] * len(worst)
    examples = list(zip([*best, *worst], kinds, make_safe_names([*best, *worst]), strict=True))
    for case_id, kind, name in scored.progress.track(examples, "overlays"):
        case = cases_by_id[case_id]
        prediction = predictions.get(case_id)
        caption = list_caption_lines(prediction, scorer.others) if prediction is not None else []
        entry = {"case_id": case_id, "kind": kind, "metric": metric, "value": values[case_id], "words": caption}
        has_alarms = prediction is not None and any("threshold" in alarm for alarm in prediction.alarms.values())
        try:
            # A model with both segments and masks gets two videos: one for the timeline, and one with the masks.
            if prediction is not None and (has_alarms or any(map(has_segments, scorer.others))):
                orders = read_orders(scored.model)
                timelines = make_timelines(prediction, scorer.others, orders, case.source_frames)
                stem = directory / f"{name}.timeline"
                entry |= _write_captions(case, prediction, stem, scorer.others, timelines)
            if scorer.masks is not None:
                blocks = scorer.segment(scored.model, case)
                entry |= _write_overlay(blocks, case, directory / name, scorer.masks.classes)
            elif "timeline" not in entry:
                entry |= _write_captions(case, predictions[case_id], directory / name, scorer.others)
        except (MedvidError, OSError, FFmpegError) as error:
            if describe_system_error(error):  # a fault of the system, such as a full disk, is not this case's problem
                raise
            scored.progress.say(f"overlay of {case_id} left out: {error}")
            entry["problem"] = str(error)
        index.append(entry)
    write_json(directory / "index.json", index)
    return index


def write_predicted(predicted: Predicted) -> None:
    """Write `VIDEO` and `POSTER`: predicted masks, and annotated ones if there are any; without masks, captions.

    Segments get their timeline. For a long video of classes, `VIDEO` is a time-lapse, or a plain copy replaces it.
    A still image gets no video.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    folder = predicted.folder
    case = predicted.case
    scored = predicted.scored
    timelines = predicted.prediction.shown_timelines
    # Whether no output has to be drawn frame by frame: each is shown by a timeline, or has one value for the clip.
    needs_no_drawing = all(has_segments(output) or task_of(output).belongs_to == "clip" for output in predicted.outputs)
    if scored is not None and not find_mask_output(predicted.outputs):
        case = choose_leading_video(case, scored)
    is_long = needs_no_drawing and case.frames > _LONG_VIDEO_FRAMES
    if is_long and scored and timelines:
        # Prefer a copy of the recording, which needs no re-encoding. If none can be made, a time-lapse follows below.
        video = copy_recording(folder / RECORDING, case)
        if video:
            (image,) = iterate_redacted_frames(case, [case.frames // 2])
            _write_poster(image, folder / POSTER, case.shown_aspect)
            write_playback(folder / TIMELINE, case, timelines, video)
            return
    shown = choose_preview_frames(case, timelines, _TIME_LAPSE_FRAMES) if is_long else range(case.frames)
    if masks := find_mask_output(predicted.outputs):
        _write_predicted_masks(predicted, masks)
    else:
        assert scored is not None
        extra_lines = [*_describe_decisions(predicted), *predicted.prediction.withheld.describe()]
        if is_long:
            extra_lines.append("time-lapse")
        images = draw_captioned(
            case, scored, predicted.outputs, shown, MAX_REPORT_SIDE if is_long else MAX_VIDEO_SIDE, extra_lines
        )
        _write_video_and_poster(folder, case, shown, images, poster=shown[0])
    if timelines:
        video = describe_video(folder / VIDEO, case, shown)
        write_playback(folder / TIMELINE, case, timelines, video if case.frames > 1 else video | {"file": ""})


def _describe_decisions(predicted: Predicted) -> list[str]:
    """Return a caption line with the findings that are positive under the first decision rule, if there is a rule."""
    decisions = predicted.prediction.decisions
    if not decisions:
        return []
    rule = decisions[0].rule
    positive = [decision.label for decision in decisions if decision.rule == rule and decision.positive]
    return [f"positive at {rule}: {', '.join(positive) or 'none'}"]


def _write_predicted_masks(predicted: Predicted, masks: OutputSpec) -> None:
    """Write the video with and without its masks. The frame with the largest masks is the poster."""
    folder = predicted.folder
    case = predicted.case
    shown = range(case.frames)
    source_size = image_size(case.streams["video"])
    size = compute_display_size(*source_size, MIN_VIDEO_SIDE, MAX_VIDEO_SIDE, case.shown_aspect)
    plain_size = compute_display_size(*source_size, 1, MAX_REPORT_SIDE, case.shown_aspect)
    counts = predicted.prediction.pixels  # pixels per frame and class, [T,K]; column 0 is the background
    poster = 0 if counts is None else int(counts[:, 1:].sum(1).argmax())

    def read(frame: int) -> Bytes:
        """Return a frame's predicted mask. The file is not read if the counts show that it is empty."""
        is_empty = counts is not None and not counts[frame, 1:].any()
        return np.zeros(source_size, np.uint8) if is_empty else read_mask(predicted.masks[frame])

    def draw(frame: ShownFrame) -> Bytes:
        """Return the overlay of a frame, and write its plain version meanwhile, so that it is decoded only once."""
        plain = resize_image(frame.image, plain_size)
        if case.frames > 1:
            plain_writer.append(plain)
        if frame.number == poster:
            _write_poster(plain, folder / PLAIN_POSTER)
        return overlay_prediction(resize_image(frame.image, size), frame.predicted, len(masks.classes), frame.truth)

    with _make_writer(folder / PLAIN_VIDEO, case, shown) as plain_writer:
        frames = _join_frames(case, shown, map(read, shown), source_size)
        _write_video_and_poster(folder, case, shown, map(draw, frames), poster)


def _write_video_and_poster(
    folder: Path, case: Case, shown: Sequence[int], images: Iterable[Bytes], poster: int
) -> None:
    """Write rendered frames as `VIDEO`, or a still image as `FULL_IMAGE`, and the frame ``poster`` as `POSTER`."""
    with _make_writer(folder / VIDEO, case, shown) as writer:
        for number, image in zip(shown, images, strict=True):
            if case.frames > 1:
                writer.append(image)
            elif max(image.shape[:2]) > MAX_REPORT_SIDE:
                Image.fromarray(image).save(folder / FULL_IMAGE, quality=_JPEG_QUALITY)
            if number == poster:
                _write_poster(image, folder / POSTER)


def _write_poster(image: Bytes, path: Path, aspect: float = 1.0) -> None:
    size = compute_display_size(image.shape[0], image.shape[1], 1, MAX_REPORT_SIDE, aspect)
    Image.fromarray(resize_image(image, size)).save(path, quality=_JPEG_QUALITY)
