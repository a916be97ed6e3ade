"""Write the video of one case of ``predict``, with the predictions drawn on it as masks or as captions.

The files in the case's folder are:

    `VIDEO`          the frames with their masks or captions
    `POSTER`         the frame that a page shows until the video plays
    `PLAIN_VIDEO`    the frames without masks, for the switch on the page that hides them
    `PLAIN_POSTER`   the poster of that video
    `FULL_IMAGE`     in place of the video, for a still image that is larger than its poster
    `TIMELINE`       the predicted segments over time, as JSON; see `medvid.reports.playback`
    `RECORDING`      in place of the video, a plain copy of a long recording

A *time-lapse* is a short video of frames selected from a long one. Burned-in text is blacked out.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.class_order import has_segments
from medvid.prediction.drawing import Bytes, overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline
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
from medvid.reports.render.captions import draw_captioned
from medvid.reports.render.draw import MAX_VIDEO_SIDE, MIN_VIDEO_SIDE, compute_display_size
from medvid.reports.render.overlay_frames import MAX_REPORT_SIDE, ShownFrame, make_writer, read_frames_with_masks
from medvid.reports.render.previews import choose_preview_frames
from medvid.reports.render.video import VideoWriter
from medvid.reports.studies import choose_leading_video
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of

_JPEG_QUALITY = 85
_LONG_VIDEO_FRAMES = 1000
"""A longer video gets only a time-lapse, if timelines and captions can show all its predictions."""
_TIME_LAPSE_FRAMES = 500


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
        was_copied = _write_recording_with_timelines(folder, case, timelines)
        if was_copied:
            return

    shown_frames = choose_preview_frames(case, timelines, _TIME_LAPSE_FRAMES) if is_time_lapse else range(case.frames)
    if mask_output:
        _write_masks(predicted, mask_output)
    else:
        _write_captions(predicted, case, shown_frames, is_time_lapse)
    if timelines:
        video_info = describe_video(folder / VIDEO, case, shown_frames)
        if case.frames <= 1:  # a still image has no video file
            video_info["file"] = ""
        write_playback(folder / TIMELINE, case, timelines, video_info)


def _is_drawn_on_each_frame(output: OutputSpec) -> bool:
    """Return whether an output needs every frame: it has neither a timeline nor a single value for the clip."""
    return not has_segments(output) and task_of(output).belongs_to != "clip"


def _write_recording_with_timelines(folder: Path, case: Case, timelines: Sequence[Timeline]) -> bool:
    """Write `RECORDING` with its poster and timelines. Return False if the recording cannot be copied."""
    recording_info = copy_recording(folder / RECORDING, case)
    if not recording_info:
        return False
    (middle_image,) = iterate_redacted_frames(case, [case.frames // 2])
    _write_poster(middle_image, folder / POSTER, case.shown_aspect)
    write_playback(folder / TIMELINE, case, timelines, recording_info)
    return True


def _write_captions(predicted: Predicted, case: Case, shown_frames: Sequence[int], is_time_lapse: bool) -> None:
    """Write the video with the predictions as captions. Its first frame is the poster."""
    assert predicted.scored is not None
    extra_lines = [*_describe_decisions(predicted), *predicted.prediction.withheld.describe()]
    if is_time_lapse:
        extra_lines.append("time-lapse")
    max_side = MAX_REPORT_SIDE if is_time_lapse else MAX_VIDEO_SIDE
    images = draw_captioned(case, predicted.scored, predicted.outputs, shown_frames, max_side, extra_lines)
    _write_video_and_poster(predicted.folder, case, shown_frames, images, poster_frame=shown_frames[0])


def _describe_decisions(predicted: Predicted) -> list[str]:
    """Return a caption line with the findings that are positive under the first decision rule, if there is a rule."""
    decisions = predicted.prediction.decisions
    if not decisions:
        return []
    rule = decisions[0].rule
    positive = [decision.label for decision in decisions if decision.rule == rule and decision.positive]
    return [f"positive at {rule}: {', '.join(positive) or 'none'}"]


def _write_masks(predicted: Predicted, mask_output: OutputSpec) -> None:
    """Write the video with and without its masks. The frame with the largest masks is the poster."""
    folder = predicted.folder
    case = predicted.case
    all_frames = range(case.frames)
    source_size = image_size(case.streams["video"])
    overlay_size = compute_display_size(*source_size, MIN_VIDEO_SIDE, MAX_VIDEO_SIDE, case.shown_aspect)
    plain_size = compute_display_size(*source_size, min_side=1, max_side=MAX_REPORT_SIDE, aspect=case.shown_aspect)
    pixel_counts = predicted.prediction.pixels  # per frame and class, [T,K]; column 0 is the background
    poster_frame = 0 if pixel_counts is None else int(pixel_counts[:, 1:].sum(1).argmax())

    def read_predicted_mask(frame: int) -> Bytes:
        """Return a frame's predicted mask. The file is not read if the counts show that it is empty."""
        is_empty = pixel_counts is not None and not pixel_counts[frame, 1:].any()
        return np.zeros(source_size, np.uint8) if is_empty else read_mask(predicted.masks[frame])

    def write_plain_and_draw_overlay(frame: ShownFrame, plain_writer: VideoWriter) -> Bytes:
        """Write a frame without masks, and return it with masks. Doing both at once decodes the video only once."""
        plain_image = resize_image(frame.image, plain_size)
        if case.frames > 1:
            plain_writer.append(plain_image)
        if frame.index == poster_frame:
            _write_poster(plain_image, folder / PLAIN_POSTER)
        image = resize_image(frame.image, overlay_size)
        return overlay_prediction(image, frame.predicted_mask, len(mask_output.classes), frame.true_mask)

    with make_writer(folder / PLAIN_VIDEO, case, all_frames) as writer:
        frames = read_frames_with_masks(case, all_frames, map(read_predicted_mask, all_frames), source_size)
        overlays = (write_plain_and_draw_overlay(frame, writer) for frame in frames)
        _write_video_and_poster(folder, case, all_frames, overlays, poster_frame)


def _write_video_and_poster(
    folder: Path, case: Case, frames: Sequence[int], images: Iterable[Bytes], poster_frame: int
) -> None:
    """Write rendered frames as `VIDEO`, or a still image as `FULL_IMAGE`, and one of them as `POSTER`."""
    with make_writer(folder / VIDEO, case, frames) as writer:
        for frame, image in zip(frames, images, strict=True):
            if case.frames > 1:
                writer.append(image)
            elif max(image.shape[:2]) > MAX_REPORT_SIDE:
                Image.fromarray(image).save(folder / FULL_IMAGE, quality=_JPEG_QUALITY)
            if frame == poster_frame:
                _write_poster(image, folder / POSTER)


def _write_poster(image: Bytes, path: Path, aspect: float = 1.0) -> None:
    """Write an image as a JPEG file, scaled down to the size of a report's videos."""
    size = compute_display_size(image.shape[0], image.shape[1], min_side=1, max_side=MAX_REPORT_SIDE, aspect=aspect)
    Image.fromarray(resize_image(image, size)).save(path, quality=_JPEG_QUALITY)
