"""Predictions other than masks, shown with the video: words, and curves of values per frame."""

from collections.abc import Iterator, Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import iterate_shown
from medvid.prediction.drawing import Bytes, resize_image
from medvid.prediction.order import has_segments
from medvid.reports.render.captionbox import Captions
from medvid.reports.render.draw import STILL_LONGEST, STILL_SIDE, STILLS, fitted_size, font, frame_row
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Track, task_of

_NARROWEST = 256  # pixels: words need some width, even if the video is narrow
_STILL_SCALE = 1.5  # scale of words below a still, which a page shows reduced


def tracks(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[Track]:
    """Return the predictions for the frames of a case."""
    found = [task_of(output).track(output, case) for output in outputs]
    return [track for track in found if track is not None]


def _list_curves(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[Track]:
    """Return the tracks that no timeline shows."""
    return tracks(case, [output for output in outputs if not has_segments(output)])


def lines(case: ScoredCase, outputs: Sequence[OutputSpec]) -> list[str]:
    """Return prediction and ground truth for the whole case, one line per output."""
    return [line for output in outputs for line in task_of(output).words(output, case)]


def marked(
    image: Bytes, frame: int, case: ScoredCase, outputs: Sequence[OutputSpec], size: tuple[int, int]
) -> Image.Image:
    """Return a frame [H,W,3] at another size (height, width), with its class and its points drawn on it."""
    scale = size[0] / image.shape[0]
    width = round(scale * image.shape[1])  # marks have one scale, so oblong pixels are stretched after them
    picture = Image.fromarray(resize_image(image, size if abs(width - size[1]) <= 2 else (size[0], max(1, width))))
    for output in outputs:
        task_of(output).mark(output, case, frame, picture, scale)
    picture = picture.resize(size[::-1], Image.Resampling.BILINEAR)
    for row, output in enumerate(filter(has_segments, outputs)):
        index = int(case.get_weighted(output.name)[frame].argmax())
        pen, place = ImageDraw.Draw(picture), (5, 3 + 18 * row)
        pen.text(place, output.classes[index], "white", font(14), stroke_width=2, stroke_fill="black")
    return picture


def captions_for(words: Sequence[str], tracks: Sequence[Track], size: tuple[int, int]) -> Captions:
    """Return words and curves to go above a picture of a given height and width in pixels."""
    return Captions(words, tracks, max(size[1], _NARROWEST))


def stacked(above: Image.Image, below: Image.Image) -> Image.Image:
    """Return two pictures one above the other, each centred, on black."""
    width = max(above.width, below.width)
    sheet = Image.new("RGB", (width, above.height + below.height))
    sheet.paste(above, ((width - above.width) // 2, 0))
    sheet.paste(below, ((width - below.width) // 2, above.height))
    return sheet


def with_words(row: Image.Image, words: Sequence[str], tracks: Sequence[Track]) -> Image.Image:
    """Return a row of stills with words and curves below, legible even when a page shows it reduced."""
    scale = _STILL_SCALE if row.width > 2 * _NARROWEST else 1.0
    return stacked(row, Captions(words, tracks, max(row.width, _NARROWEST), scale).image)


def still(case: Case, scored: ScoredCase, outputs: Sequence[OutputSpec], frames: Sequence[int]) -> Image.Image:
    """Return a few of the frames side by side, and below them all predictions. DataError: one cannot be read."""
    numbers = [frames[round(place)] for place in np.linspace(0, len(frames) - 1, min(STILLS, len(frames)))]
    size = fitted_size(*image_size(case.streams["video"]), STILL_SIDE, STILL_LONGEST, case.shown_aspect)
    pairs = zip(iterate_shown(case, numbers), numbers, strict=True)
    shown = [np.asarray(marked(image, number, scored, outputs, size)) for image, number in pairs]
    row = frame_row(shown, [f"frame {number}" for number in numbers])
    return with_words(row, lines(scored, outputs), _list_curves(scored, outputs))


def draw_captioned(
    case: Case,
    scored: ScoredCase,
    outputs: Sequence[OutputSpec],
    shown: Sequence[int],
    longest: int,
    more: Sequence[str] = (),
) -> Iterator[Bytes]:
    """Yield frames under the predictions, ``more`` lines of words, and curves with a cursor.

    The frame comes last, because players put their controls at the bottom. DataError: a frame cannot be read.
    """
    size = fitted_size(*image_size(case.streams["video"]), _NARROWEST, longest, case.shown_aspect)
    captions = captions_for([*lines(scored, outputs), *more], _list_curves(scored, outputs), size)
    for number, image in zip(shown, iterate_shown(case, shown), strict=True):
        yield np.asarray(stacked(captions.at(number), marked(image, number, scored, outputs, size)))
