"""Hide burned-in text in the pictures that medvid writes, whatever the format of the video. No OCR is used.

A word is a low, wide group of thin and sharp strokes, some of them upright, with little else above and below it. Echoes
are blurred and wider than deep, and reflections on mucosa do not stand in lines. Networks do not read through this
module, so it changes no answer.
"""

import functools
import statistics
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import cv2
import numpy as np
from PIL import Image

from medvid.media.files import FileVersion
from medvid.media.held import read_in_order
from medvid_core.arrays import Array, Bools
from medvid_core.box import Box
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import each_image, read_images
from medvid_core.data.readers.info import stacked
from medvid_core.errors import DataError

_SAMPLES = 5
"""Frames of a video that are searched together; every other one is also searched by itself."""

_STROKE = 7
_LOWEST = 5
_HIGHEST = 24
"""In pixels: strokes and the gaps between letters are narrower than the first; words are between the others in height.
Larger letters are found in the halved picture."""

_SMALLEST = 96
"""Pixels of the shorter side below which a picture is not halved: whole objects would pass for letters."""

_CONTRAST = 50
_SHARP = 25
"""In grey values: least contrast of a letter; least mean step along the rows of a word, unless its ground is plain."""

_PLAIN = 0.03
_CLUTTERED = 0.2
"""Contrast above and below a word, as a share of its own: of a plain ground, and the most that is accepted."""

_ALIKE = 0.4
"""A frame shows a passing text if it holds this share of its pattern, as a clock does whose digits change."""


@dataclass(frozen=True, eq=False)
class _Line:
    """A line of text in a video.

    Attributes:
        box: where it is.
        look: its pixels [h,w,3] less their mean, by which frames that show it are told; None if it stays throughout.
    """

    box: Box
    look: Array | None = None

    def is_in(self, image: Array) -> bool:
        """Whether a frame [H,W,3] shows it."""
        patch = self.box.cut_image(image)
        if self.look is None or self.look.shape != patch.shape:
            return True
        return bool(np.vdot(self.look, patch) >= _ALIKE * np.vdot(self.look, self.look))


@dataclass(frozen=True)
class Text:
    """The lines of text in a video."""

    lines: tuple[_Line, ...] = ()

    @staticmethod
    def find(images: Sequence[Array]) -> Text:
        """Find the text in some frames [H,W,3]: what all show, however busy its ground, and what one shows."""
        alike = [image for image in images if image.shape == images[0].shape]
        lasting = _find_lines(functools.reduce(np.minimum, alike), functools.reduce(np.maximum, alike), _CLUTTERED)
        lines = [_Line(line.box) if all(map(line.is_in, alike)) else line for line in lasting]
        for image in images[::2] if len(images) > 1 else ():
            rest = Text(tuple(lines)).black_out(image)
            lines += _find_lines(rest, rest, _CLUTTERED / 2)  # each search may err, so these are stricter
        return Text(tuple(lines))

    def black_out(self, image: Array) -> Array:
        """Return a copy of a frame [H,W,3] without the lines that it shows."""
        shown = image.copy()
        for line in self.lines:
            if line.is_in(image):
                line.box.cut_image(shown)[:] = 0
        return shown


class _Hidden(NamedTuple):
    original: Source
    text: Text


def iterate_shown(case: Case, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames [H,W,3] of a case's video for a picture, with its text blacked out. DataError: one is unreadable."""
    return map(_find_text(case).black_out, read_in_order(case.streams["video"], frames))


def read_shown(case: Case, frame: int) -> Array:
    """Return one frame [H,W,3] as `iterate_shown` does."""
    (image,) = iterate_shown(case, [frame])
    return image


def hide_text(case: Case) -> Case:
    """Return a case whose video is read with its text blacked out; the same case if it shows none."""
    source = case.streams["video"]
    text = _find_text(case)
    if not text.lines:
        return case
    hidden = replace(source, reader=f"{__name__}:read_hidden", options=_Hidden(source, text))
    return replace(case, streams={**case.streams, "video": hidden})


def read_hidden(source: Source, frames: Sequence[int]) -> Array:
    """Read the frames of a video that `hide_text` has returned."""
    original, text = source.options
    return stacked(((places, text.black_out(image)) for places, image in each_image(original, frames)), len(frames))


def _find_text(case: Case) -> Text:
    source = case.streams["video"]
    frames = tuple(sorted({round(place) for place in np.linspace(0, case.frames - 1, _SAMPLES)}))
    return _find_in_video(source, frames, FileVersion.of_frames(source.paths, case.frames, frames))


@functools.lru_cache(maxsize=256)
def _find_in_video(source: Source, frames: tuple[int, ...], files: tuple[FileVersion, ...]) -> Text:
    samples = []
    for frame in frames:
        with suppress(DataError):  # a damaged frame need not be among those that are shown
            samples.append(read_images(source, [frame])[0])
    return Text.find(samples or list(read_images(source, [0])))


def _find_lines(darkest: Array, brightest: Array, most_clutter: float) -> Iterator[_Line]:
    """Yield the lines of coloured, white and dark letters, given the extremes of each pixel over time [H,W,3]."""
    coloured = functools.reduce(cv2.max, cv2.split(darkest))
    white = functools.reduce(cv2.min, cv2.split(darkest))
    dark = cv2.bitwise_not(functools.reduce(cv2.min, cv2.split(brightest)))
    for picture in (coloured, dark) if np.array_equal(coloured, white) else (coloured, white, dark):
        for halvings in range(max(1, (min(picture.shape) // _SMALLEST).bit_length())):
            reduced = np.asarray(Image.fromarray(picture).reduce(2**halvings))
            for small in _find_bright_lines(reduced, most_clutter):
                box = Box(*(side * 2**halvings for side in small))
                patch = box.cut_image(brightest if picture is dark else darkest).astype(np.float32)
                yield _Line(box, patch - patch.mean((0, 1)))


def _find_bright_lines(picture: Array, most_clutter: float) -> Iterator[Box]:
    """Yield a box around each word of a grey picture, with the strokes that go on in its line, such as initials."""
    ink = cv2.morphologyEx(picture, cv2.MORPH_TOPHAT, np.ones((_STROKE, _STROKE), np.uint8))
    peak = cv2.dilate(ink, np.ones((2 * _STROKE + 1, 2 * _STROKE + 1), np.uint8))
    strokes = (ink > peak // 2) & (peak > _CONTRAST)
    for start, first_row, width, height in _list_boxes(_join(strokes, _STROKE)):
        if not _LOWEST <= height <= _HIGHEST or width < 1.5 * height:
            continue
        rows = slice(first_row, first_row + height)
        columns = slice(start, start + width)
        if _is_word(picture, ink, strokes, rows, columns, most_clutter):
            contrast = np.median(ink[rows, columns][strokes[rows, columns]])
            is_inked = (ink[rows] > contrast / 2).sum(0, keepdims=True) >= height / 3
            is_inked[:, columns] = True
            runs = cv2.connectedComponents(_join(is_inked, 2 * height + 1).view(np.uint8))[1][0]
            line = np.flatnonzero(runs == runs[columns.start])
            margin = height // 3 + 1
            top = max(0, rows.start - margin)
            left = max(0, int(line[0]) - 2 * margin)
            yield Box(top, left, rows.stop + margin - top, int(line[-1]) + 1 + 2 * margin - left)


def _list_boxes(found: Bools) -> list[Sequence[int]]:
    """Return left, top, width and height of each connected piece, also of one that lies within another."""
    contours, links = cv2.findContours(found.view(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE)
    outer = np.flatnonzero(links[0, :, 3] < 0).tolist() if contours else []  # the others surround holes
    return [cv2.boundingRect(contours[place]) for place in outer]


def _join(found: Bools, gap: int) -> Bools:
    """Close the gaps in each row that are narrower than an odd number of pixels."""
    return cv2.morphologyEx(found.view(np.uint8), cv2.MORPH_CLOSE, np.ones((1, gap), np.uint8)).view(bool)


def _is_word(picture: Array, ink: Array, strokes: Bools, rows: slice, columns: slice, most_clutter: float) -> bool:
    """Whether a group of strokes looks like letters. ``ink`` is how far each pixel stands out from its ground."""
    own = strokes[rows, columns]
    if np.count_nonzero(2 * own.sum(0) >= len(own)) / own.shape[1] < 0.05:  # few strokes are upright, as in an ECG
        return False
    crossings = statistics.median(((own[:, 1:] > own[:, :-1]).sum(1) + own[:, 0]).tolist())
    if crossings < max(3, 0.7 * own.shape[1] / own.shape[0]):
        return False
    above = ink[max(0, rows.start - 3) : rows.start, columns]
    below = ink[rows.stop : rows.stop + 3, columns]
    beside = np.concatenate([above, below])
    clutter = beside.sum() / max(1, beside.size) / np.percentile(ink[rows, columns][own], 75)
    if clutter < _PLAIN:
        return True
    is_sharp = np.abs(np.diff(picture[rows, columns].astype(int))).mean() > _SHARP
    return bool(is_sharp and crossings >= 4 and clutter < most_clutter and above.size and below.size)
