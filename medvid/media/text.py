"""Detect burned-in text, which may name the patient, and black it out in the images that medvid writes. Uses no OCR.

A word is detected as a low, wide group of thin and sharp strokes, some of them vertical, with little else above and
below it. Ultrasound echoes are blurred and wider than deep, and reflections on mucosa do not form lines, so neither
matches. Network inputs are not read through this module, so it changes no prediction.

The steps for one video:

1. Sample a few frames, and take each pixel's minimum and maximum over them. Static bright text survives in the minimum
   and static dark text in the maximum, while the moving image fades (`BurnedInText.find`).
2. Extract thin strokes with a top-hat filter, join them into words, and test each word (`_find_bright_lines`). This is
   repeated on an image pyramid, for larger letters.
3. Search single frames in the same way for transient text, which only some frames show.
4. Black out each line's box: static text in all frames, and transient text in the frames that match its template.

Callers use `iterate_redacted_frames`, `read_redacted_frame` or `hide_text`.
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
from medvid_core.data.readers import iterate_images, read_images
from medvid_core.data.readers.info import stack_images
from medvid_core.errors import DataError

_NUM_SAMPLED_FRAMES = 5
"""Frames of a video that are searched together for static text. Every other one is also searched by itself."""

_MAX_STROKE_WIDTH = 7
"""Strokes, and the gaps between letters, are narrower than this many pixels."""

_MIN_WORD_HEIGHT = 5
_MAX_WORD_HEIGHT = 24
"""Range of word heights in pixels. Larger text is found at the coarser levels of an image pyramid."""

_MIN_PYRAMID_SIDE = 96
"""The pyramid ends at this shorter side, in pixels. Below it, whole objects would look like letters."""

_MIN_CONTRAST = 50
"""Minimum contrast of a letter, in grey values."""

_MIN_SHARPNESS = 25
"""Minimum mean horizontal gradient within a word, in grey values. It is not required on a plain background."""

_PLAIN_CLUTTER = 0.03
"""Clutter below which a background is plain. Clutter is the contrast above and below a word, relative to its own."""

_MAX_CLUTTER = 0.2
"""Clutter from which strokes are not taken for a word."""

_MIN_TEMPLATE_MATCH = 0.4
"""Normalised correlation with its template from which a frame shows a transient text. It lets clock digits change."""


@dataclass(frozen=True, eq=False)
class _TextLine:
    """A line of text in a video.

    Attributes:
        box: its bounding box.
        template: its zero-mean pixels [h,w,3], which identify the frames that show it; None if all frames do.
    """

    box: Box
    template: Array | None = None

    def is_visible_in(self, image: Array) -> bool:
        """Whether a frame [H,W,3] shows it."""
        patch = self.box.cut_image(image)
        if self.template is None or self.template.shape != patch.shape:
            return True
        return bool(np.vdot(self.template, patch) >= _MIN_TEMPLATE_MATCH * np.vdot(self.template, self.template))


@dataclass(frozen=True)
class BurnedInText:
    """The lines of text in a video."""

    lines: tuple[_TextLine, ...] = ()

    @staticmethod
    def find(images: Sequence[Array]) -> BurnedInText:
        """Find the text in sample frames [H,W,3]: static text, even on a busy background, and transient text."""
        same_size = [image for image in images if image.shape == images[0].shape]
        darkest = functools.reduce(np.minimum, same_size)
        brightest = functools.reduce(np.maximum, same_size)
        static_lines = _find_lines(darkest, brightest, _MAX_CLUTTER)
        # A line that all samples show loses its template, so that it is blacked out in every frame.
        lines = [_TextLine(line.box) if all(map(line.is_visible_in, same_size)) else line for line in static_lines]
        if len(images) > 1:
            for image in images[::2]:
                remainder = BurnedInText(tuple(lines)).black_out(image)
                # Each further search may add false positives, so these use a stricter limit.
                lines += _find_lines(remainder, remainder, _MAX_CLUTTER / 2)
        return BurnedInText(tuple(lines))

    def black_out(self, image: Array) -> Array:
        """Return a copy of a frame [H,W,3] without the lines that it shows."""
        redacted = image.copy()
        for line in self.lines:
            if line.is_visible_in(image):
                line.box.cut_image(redacted)[:] = 0
        return redacted


class _RedactionOptions(NamedTuple):
    """The `Source.options` that `hide_text` passes to `read_hidden`: the unredacted video, and its text."""

    original: Source
    text: BurnedInText


def iterate_redacted_frames(case: Case, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames [H,W,3] of a case's video for display, with text blacked out. An unreadable one is a DataError."""
    return map(_find_text(case).black_out, read_in_order(case.streams["video"], frames))


def read_redacted_frame(case: Case, frame: int) -> Array:
    """Return one frame [H,W,3] as `iterate_redacted_frames` does."""
    (image,) = iterate_redacted_frames(case, [frame])
    return image


def hide_text(case: Case) -> Case:
    """Return a case whose video is read with its text blacked out; the same case if it shows none."""
    source = case.streams["video"]
    text = _find_text(case)
    if not text.lines:
        return case
    redacted_source = replace(source, reader=f"{__name__}:read_hidden", options=_RedactionOptions(source, text))
    return replace(case, streams={**case.streams, "video": redacted_source})


def read_hidden(source: Source, frames: Sequence[int]) -> Array:
    """Read the frames of a video that `hide_text` has returned."""
    original, text = source.options
    return stack_images(
        ((positions, text.black_out(image)) for positions, image in iterate_images(original, frames)), len(frames)
    )


def _find_text(case: Case) -> BurnedInText:
    source = case.streams["video"]
    frames = tuple(sorted({round(position) for position in np.linspace(0, case.frames - 1, _NUM_SAMPLED_FRAMES)}))
    return _find_in_video(source, frames, FileVersion.of_frames(source.paths, case.frames, frames))


@functools.lru_cache(maxsize=256)
def _find_in_video(source: Source, frames: tuple[int, ...], files: tuple[FileVersion, ...]) -> BurnedInText:
    """Find the text in the sampled frames of a video. ``files`` only invalidates the cache when they change."""
    samples = []
    for frame in frames:
        with suppress(DataError):  # a damaged frame need not be among those that are shown
            samples.append(read_images(source, [frame])[0])
    return BurnedInText.find(samples or list(read_images(source, [0])))


def _find_lines(darkest: Array, brightest: Array, max_clutter: float) -> Iterator[_TextLine]:
    """Yield the lines of coloured, white and dark letters, given the extremes of each pixel over time [H,W,3]."""
    coloured = functools.reduce(cv2.max, cv2.split(darkest))
    white = functools.reduce(cv2.min, cv2.split(darkest))
    dark = cv2.bitwise_not(functools.reduce(cv2.min, cv2.split(brightest)))
    is_grey = np.array_equal(coloured, white)
    channels = (coloured, dark) if is_grey else (coloured, white, dark)  # in each, the letters of its kind are bright
    for channel in channels:
        num_levels = max(1, (min(channel.shape) // _MIN_PYRAMID_SIDE).bit_length())
        for halvings in range(num_levels):
            reduced = np.asarray(Image.fromarray(channel).reduce(2**halvings))
            for reduced_box in _find_bright_lines(reduced, max_clutter):
                box = Box(*(side * 2**halvings for side in reduced_box))
                patch = box.cut_image(brightest if channel is dark else darkest).astype(np.float32)
                yield _TextLine(box, patch - patch.mean((0, 1)))


def _find_bright_lines(image: Array, max_clutter: float) -> Iterator[Box]:
    """Yield a box around each bright word of a grey image, extended over nearby strokes in its row, like initials."""
    # ``ink`` is each pixel's contrast with its surroundings. A stroke has over half of the highest contrast nearby.
    ink = cv2.morphologyEx(image, cv2.MORPH_TOPHAT, np.ones((_MAX_STROKE_WIDTH, _MAX_STROKE_WIDTH), np.uint8))
    peak = cv2.dilate(ink, np.ones((2 * _MAX_STROKE_WIDTH + 1, 2 * _MAX_STROKE_WIDTH + 1), np.uint8))
    strokes = (ink > peak // 2) & (peak > _MIN_CONTRAST)
    for start, first_row, width, height in _list_boxes(_close_row_gaps(strokes, _MAX_STROKE_WIDTH)):
        if not _MIN_WORD_HEIGHT <= height <= _MAX_WORD_HEIGHT or width < 1.5 * height:
            continue
        rows = slice(first_row, first_row + height)
        columns = slice(start, start + width)
        if _is_word(image, ink, strokes, rows, columns, max_clutter):
            # Extend the word to a line: mark the columns with ink in a third of its rows, bridge gaps of up to twice
            # its height, and take the run of columns that contains the word.
            contrast = np.median(ink[rows, columns][strokes[rows, columns]])
            is_inked = (ink[rows] > contrast / 2).sum(0, keepdims=True) >= height / 3
            is_inked[:, columns] = True
            runs = cv2.connectedComponents(_close_row_gaps(is_inked, 2 * height + 1).view(np.uint8))[1][0]
            line = np.flatnonzero(runs == runs[columns.start])
            margin = height // 3 + 1
            top = max(0, rows.start - margin)
            left = max(0, int(line[0]) - 2 * margin)
            yield Box(top, left, rows.stop + margin - top, int(line[-1]) + 1 + 2 * margin - left)


def _list_boxes(mask: Bools) -> list[Sequence[int]]:
    """Return left, top, width and height of each connected component, including those nested in another."""
    contours, hierarchy = cv2.findContours(mask.view(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE)
    outer = np.flatnonzero(hierarchy[0, :, 3] < 0).tolist() if contours else []  # the others surround holes
    return [cv2.boundingRect(contours[index]) for index in outer]


def _close_row_gaps(mask: Bools, gap: int) -> Bools:
    """Close the gaps in each row that are narrower than an odd number of pixels."""
    return cv2.morphologyEx(mask.view(np.uint8), cv2.MORPH_CLOSE, np.ones((1, gap), np.uint8)).view(bool)


def _is_word(image: Array, ink: Array, strokes: Bools, rows: slice, columns: slice, max_clutter: float) -> bool:
    """Return whether a group of strokes looks like letters. ``ink`` is the top-hat image: each pixel's contrast."""
    word_strokes = strokes[rows, columns]
    vertical_fraction = np.count_nonzero(2 * word_strokes.sum(0) >= len(word_strokes)) / word_strokes.shape[1]
    if vertical_fraction < 0.05:  # as in an ECG trace
        return False
    # A row through a word crosses several strokes, and the more the wider the word is.
    strokes_per_row = (word_strokes[:, 1:] > word_strokes[:, :-1]).sum(1) + word_strokes[:, 0]
    crossings = statistics.median(strokes_per_row.tolist())
    if crossings < max(3, 0.7 * word_strokes.shape[1] / word_strokes.shape[0]):
        return False
    above = ink[max(0, rows.start - 3) : rows.start, columns]
    below = ink[rows.stop : rows.stop + 3, columns]
    surroundings = np.concatenate([above, below])
    clutter = surroundings.sum() / max(1, surroundings.size) / np.percentile(ink[rows, columns][word_strokes], 75)
    if clutter < _PLAIN_CLUTTER:
        return True
    is_sharp = np.abs(np.diff(image[rows, columns].astype(int))).mean() > _MIN_SHARPNESS
    return bool(is_sharp and crossings >= 4 and clutter < max_clutter and above.size and below.size)
