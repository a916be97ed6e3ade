"""Write the video files of one predicted case, for `medvid.reports.overlay.write_predicted`.

The files in the case's folder are:

    `VIDEO`          the frames with their masks or captions
    `POSTER`         the frame that a page shows until the video plays
    `PLAIN_VIDEO`    the frames without masks, for the switch on the page that hides them
    `PLAIN_POSTER`   the poster of that video
    `FULL_IMAGE`     in place of the video, for a still image that is larger than its poster
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.prediction.drawing import Bytes, overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.playback import FULL_IMAGE, PLAIN_POSTER, PLAIN_VIDEO, POSTER, VIDEO
from medvid.reports.render.captions import draw_captioned
from medvid.reports.render.draw import MAX_VIDEO_SIDE, MIN_VIDEO_SIDE, compute_display_size
from medvid.reports.render.overlay_frames import MAX_REPORT_SIDE, ShownFrame, make_writer, read_frames_with_masks
from medvid.reports.render.video import VideoWriter
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.specs import OutputSpec

_JPEG_QUALITY = 85


def write_predicted_captions(
    predicted: Predicted, case: Case, shown_frames: Sequence[int], is_time_lapse: bool
) -> None:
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


def write_predicted_masks(predicted: Predicted, mask_output: OutputSpec) -> None:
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
            write_poster(plain_image, folder / PLAIN_POSTER)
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
                write_poster(image, folder / POSTER)


def write_poster(image: Bytes, path: Path, aspect: float = 1.0) -> None:
    """Write an image as a JPEG file, scaled down to the size of a report's videos."""
    size = compute_display_size(image.shape[0], image.shape[1], min_side=1, max_side=MAX_REPORT_SIDE, aspect=aspect)
    Image.fromarray(resize_image(image, size)).save(path, quality=_JPEG_QUALITY)
