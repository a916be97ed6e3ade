"""Predictions other than masks, shown with the video: words, and curves of values per frame."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

from medvid.media.text import read_shown
from medvid.prediction.drawing import Bytes, resize_frame
from medvid.prediction.order import has_segments
from medvid.reports.render.captionbox import Captions
from medvid.reports.render.draw import fitted_size, font, frame_row
from medvid.reports.render.previews import TIME_LAPSE_FPS
from medvid.reports.render.video import VideoWriter, read_together
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Track, task_of

_NARROWEST = 256  # pixels: words need some width, even if the video is narrow
_STILLS, _STILL_SIDE, _STILL_LONGEST = 5, 200, 320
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


class Panel:
    """Draws picture, words and curves of one case; the picture last, because players put their controls at the bottom.

    Args:
        case: the case with prediction and ground truth.
        outputs: outputs of the model.
        size: height and width of the picture, pixels.
        more: further lines of words.
    """

    def __init__(
        self, case: ScoredCase, outputs: Sequence[OutputSpec], size: tuple[int, int], more: Sequence[str] = ()
    ) -> None:
        self.case, self.outputs, self.size = case, outputs, size
        self.words = captions_for([*lines(case, outputs), *more], _list_curves(case, outputs), size)

    def draw(self, image: Bytes, frame: int) -> Bytes:
        """Return one frame, uint8 [H,W,3], under words and curves with a cursor at the frame."""
        return np.asarray(stacked(self.words.at(frame), marked(image, frame, self.case, self.outputs, self.size)))


def marked(
    image: Bytes, frame: int, case: ScoredCase, outputs: Sequence[OutputSpec], size: tuple[int, int]
) -> Image.Image:
    """Return a frame [H,W,3] at another size (height, width), with its class and its points drawn on it."""
    scale = size[0] / image.shape[0]
    width = round(scale * image.shape[1])  # marks have one scale, so oblong pixels are stretched after them
    picture = Image.fromarray(resize_frame(image, size if abs(width - size[1]) <= 2 else (size[0], max(1, width))))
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


def still(
    images: Sequence[Bytes],
    numbers: Sequence[int],
    case: ScoredCase,
    outputs: Sequence[OutputSpec],
    aspect: float = 1.0,
) -> Image.Image:
    """Return frames [H,W,3] side by side, and below them all predictions; see `fitted_size` for ``aspect``."""
    height, width = images[0].shape[:2]
    size = fitted_size(height, width, _STILL_SIDE, _STILL_LONGEST, aspect)
    shown = [np.asarray(marked(*pair, case, outputs, size)) for pair in zip(images, numbers, strict=True)]
    row = frame_row(shown, [f"frame {number}" for number in numbers])
    return with_words(row, lines(case, outputs), _list_curves(case, outputs))


def write_captioned(
    path: Path,
    case: Case,
    scored: ScoredCase,
    outputs: Sequence[OutputSpec],
    shown: Sequence[int],
    longest: int | None = None,
    more: Sequence[str] = (),
) -> tuple[Bytes, float]:
    """Write a video of a case with its predictions above; return some frames as a still, and the frame rate.

    ``more`` are further lines of words in the video. Unless the frames ``shown`` are a range, it is a time-lapse.

    Raises:
        DataError: a frame cannot be read.
    """
    picks = {shown[round(i)] for i in np.linspace(0, len(shown) - 1, min(_STILLS, len(shown)))}
    stills: dict[int, Bytes] = {}
    panel: Panel | None = None
    aspect = case.shown_aspect
    if isinstance(shown, range):
        writer = VideoWriter(path, case.fps, times_s=case.times_s[shown.start : shown.stop : shown.step])
    else:
        writer = VideoWriter(path, TIME_LAPSE_FPS)
    with writer:
        for numbers in read_together(shown, case.streams["video"]):
            for number, image in zip(numbers, read_shown(case, numbers), strict=True):
                if panel is None:
                    size = fitted_size(image.shape[0], image.shape[1], 256, longest, aspect)
                    panel = Panel(scored, outputs, size, more)
                writer.append(panel.draw(image, number))
                if number in picks:
                    stills[number] = image
    return np.asarray(still(list(stills.values()), list(stills), scored, outputs, aspect)), writer.fps
