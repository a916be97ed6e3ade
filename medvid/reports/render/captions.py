"""Render predictions other than masks with the video: as captions, and as curves of per-frame values (tracks)."""

from collections.abc import Iterator, Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.class_order import has_segments
from medvid.prediction.drawing import Bytes, resize_image
from medvid.reports.render.captionbox import Captions
from medvid.reports.render.draw import (
    MAX_STILL_SIDE,
    MIN_STILL_SIDE,
    NUM_STILLS,
    compute_display_size,
    draw_frame_row,
    font,
)
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Track, task_of

_MIN_WIDTH = 256  # pixels: captions need some width, even if the video is narrow
_STILL_SCALE = 1.5  # of the captions below a strip of stills, which a page shows reduced


def list_tracks(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[Track]:
    """Return the per-frame predictions of a case, for the outputs that have any."""
    candidates = [task_of(output).track(output, case) for output in outputs]
    return [track for track in candidates if track is not None]


def _list_curves(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[Track]:
    """Return the tracks that no timeline shows."""
    return list_tracks(case, [output for output in outputs if not has_segments(output)])


def list_caption_lines(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[str]:
    """Return prediction and ground truth for the whole case, one line per output."""
    return [line for output in outputs for line in task_of(output).words(output, case)]


def draw_marks(
    image: Bytes, frame: int, case: ScoredCase, outputs: Sequence[OutputSpec], size: tuple[int, int]
) -> Image.Image:
    """Return a frame [H,W,3] at another size (height, width), with its class and its points drawn on it."""
    scale = size[0] / image.shape[0]
    # Marks are drawn with one scale for both axes. So if the pixels are not square, the frame is first resized in its
    # stored proportions, and stretched to ``size`` together with the marks.
    width = round(scale * image.shape[1])
    canvas = Image.fromarray(resize_image(image, size if abs(width - size[1]) <= 2 else (size[0], max(1, width))))
    for output in outputs:
        task_of(output).mark(output, case, frame, canvas, scale)
    canvas = canvas.resize(size[::-1], Image.Resampling.BILINEAR)
    for row, output in enumerate(filter(has_segments, outputs)):
        index = int(case.get_weighted(output.name)[frame].argmax())
        pen = ImageDraw.Draw(canvas)
        position = (5, 3 + 18 * row)
        pen.text(position, output.classes[index], "white", font(14), stroke_width=2, stroke_fill="black")
    return canvas


def make_captions(text_lines: Sequence[str], tracks: Sequence[Track], size: tuple[int, int]) -> Captions:
    """Return the captions and curves to go above an image of this size (height, width) in pixels."""
    return Captions(text_lines, tracks, max(size[1], _MIN_WIDTH))


def stack_images(above: Image.Image, below: Image.Image) -> Image.Image:
    """Return two images one above the other, each centred, on black."""
    width = max(above.width, below.width)
    sheet = Image.new("RGB", (width, above.height + below.height))
    sheet.paste(above, ((width - above.width) // 2, 0))
    sheet.paste(below, ((width - below.width) // 2, above.height))
    return sheet


def add_captions(row: Image.Image, text_lines: Sequence[str], tracks: Sequence[Track]) -> Image.Image:
    """Return a row of stills with captions and curves below, legible even when a page shows it reduced."""
    scale = _STILL_SCALE if row.width > 2 * _MIN_WIDTH else 1.0
    return stack_images(row, Captions(text_lines, tracks, max(row.width, _MIN_WIDTH), scale).image)


def draw_captioned_strip(
    case: Case, scored: ScoredCase, outputs: Sequence[OutputSpec], frames: Sequence[int]
) -> Image.Image:
    """Return a few of the frames side by side, with all predictions below them.

    Raises:
        DataError: a frame cannot be read.
    """
    frame_indices = [
        frames[round(position)] for position in np.linspace(0, len(frames) - 1, min(NUM_STILLS, len(frames)))
    ]
    size = compute_display_size(*image_size(case.streams["video"]), MIN_STILL_SIDE, MAX_STILL_SIDE, case.shown_aspect)
    pairs = zip(iterate_redacted_frames(case, frame_indices), frame_indices, strict=True)
    shown = [np.asarray(draw_marks(image, number, scored, outputs, size)) for image, number in pairs]
    row = draw_frame_row(shown, [f"frame {number}" for number in frame_indices])
    return add_captions(row, list_caption_lines(scored, outputs), _list_curves(scored, outputs))


def draw_captioned(
    case: Case,
    scored: ScoredCase,
    outputs: Sequence[OutputSpec],
    shown: Sequence[int],
    max_side: int,
    extra_lines: Sequence[str] = (),
) -> Iterator[Bytes]:
    """Yield the frames, each below the predictions, the ``extra_lines`` of text, and curves with a cursor.

    The frame is at the bottom, so that the player's controls do not cover the captions.

    Raises:
        DataError: a frame cannot be read.
    """
    size = compute_display_size(*image_size(case.streams["video"]), _MIN_WIDTH, max_side, case.shown_aspect)
    captions = make_captions([*list_caption_lines(scored, outputs), *extra_lines], _list_curves(scored, outputs), size)
    for number, image in zip(shown, iterate_redacted_frames(case, shown), strict=True):
        yield np.asarray(stack_images(captions.render_at(number), draw_marks(image, number, scored, outputs, size)))
