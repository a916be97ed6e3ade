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

Terms:
    contrast: the top-hat transform of a grey image: by how much each pixel is brighter than its close surroundings.
    strokes: the mask of the pixels with a high contrast, which may be parts of letters.
    clutter: the mean contrast just above and below a word, relative to the word's own. It is 0 on a plain background.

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
"""Clutter below which a background is plain."""

_MAX_CLUTTER = 0.2
"""Clutter from which strokes are not taken for a word."""

_MIN_TEMPLATE_MATCH = 0.4
"""Normalised correlation with its template from which a frame shows a transient text. It lets clock digits change."""

_MIN_WORD_ASPECT = 1.5
"""Minimum width of a word, relative to its height."""

_MIN_VERTICAL_FRACTION = 0.05
"""Minimum fraction of a word's columns that hold a vertical stroke. An ECG trace has fewer."""

_MIN_CROSSINGS = 3
"""The fewest strokes that a typical row through a word crosses."""

_MIN_CROSSINGS_PER_ASPECT = 0.7
"""A wide word must have more crossings: this many for each multiple of its height in its width."""

_MIN_CROSSINGS_IN_CLUTTER = 4
"""The fewest crossings on a background that is not plain."""

_SURROUNDING_ROWS = 3
"""Rows above and below a word in which its clutter is measured."""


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
        # The template has zero mean, so its product with the patch ignores the brightness of the background.
        return bool(np.vdot(self.template, patch) >= _MIN_TEMPLATE_MATCH * np.vdot(self.template, self.template))


@dataclass(frozen=True)
class BurnedInText:
    """The lines of text in a video."""

    lines: tuple[_TextLine, ...] = ()

    @staticmethod
    def find(images: Sequence[Array]) -> BurnedInText:
        """Find the text in sample frames [H,W,3]: static text, even on a busy background, and transient text."""
        same_size = [image for image in images if image.shape == images[0].shape]
        lines = _find_static_lines(same_size)
        if len(images) > 1:
            for image in images[::2]:  # search single frames for transient text
                remainder = BurnedInText(tuple(lines)).black_out(image)
                # Each further search may add false positives, so these use a stricter limit.
                lines += _find_lines(darkest=remainder, brightest=remainder, max_clutter=_MAX_CLUTTER / 2)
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


def _find_static_lines(images: Sequence[Array]) -> list[_TextLine]:
    """Return the lines that survive in each pixel's minimum or maximum over frames [H,W,3] of one size."""
    darkest = functools.reduce(np.minimum, images)
    brightest = functools.reduce(np.maximum, images)
    lines = []
    for line in _find_lines(darkest, brightest, _MAX_CLUTTER):
        is_always_visible = all(map(line.is_visible_in, images))
        # Without its template, a line is blacked out in every frame.
        lines.append(replace(line, template=None) if is_always_visible else line)
    return lines


def _find_lines(darkest: Array, brightest: Array, max_clutter: float) -> Iterator[_TextLine]:
    """Yield the lines of coloured, white and dark letters, given the extremes of each pixel over time [H,W,3]."""
    # Make three grey images, in each of which one kind of letter is bright.
    coloured = functools.reduce(cv2.max, cv2.split(darkest))  # always bright in some channel
    white = functools.reduce(cv2.min, cv2.split(darkest))  # always bright in all channels
    dark = cv2.bitwise_not(functools.reduce(cv2.min, cv2.split(brightest)))  # always dark in some channel
    yield from _search_pyramid(coloured, darkest, max_clutter)
    if not np.array_equal(coloured, white):  # they are equal in a grey video
        yield from _search_pyramid(white, darkest, max_clutter)
    yield from _search_pyramid(dark, brightest, max_clutter)


def _search_pyramid(grey: Array, template_image: Array, max_clutter: float) -> Iterator[_TextLine]:
    """Yield the bright lines of a grey image at every scale, with their templates cut from ``template_image``."""
    # Each level halves the image: a shorter side of 480 pixels gives three levels, with 480, 240 and 120.
    num_levels = max(1, (min(grey.shape) // _MIN_PYRAMID_SIDE).bit_length())
    for level in range(num_levels):
        factor = 2**level
        reduced = np.asarray(Image.fromarray(grey).reduce(factor))
        for reduced_box in _find_bright_lines(reduced, max_clutter):
            box = Box(*(side * factor for side in reduced_box))
            patch = box.cut_image(template_image).astype(np.float32)
            yield _TextLine(box, patch - patch.mean((0, 1)))


def _find_bright_lines(image: Array, max_clutter: float) -> Iterator[Box]:
    """Yield a box around each bright word of a grey image, extended over nearby strokes in its row, like initials."""
    contrast = cv2.morphologyEx(image, cv2.MORPH_TOPHAT, np.ones((_MAX_STROKE_WIDTH, _MAX_STROKE_WIDTH), np.uint8))
    peak_contrast = cv2.dilate(contrast, np.ones((2 * _MAX_STROKE_WIDTH + 1, 2 * _MAX_STROKE_WIDTH + 1), np.uint8))
    # A stroke has over half the contrast of the strongest pixel nearby, which must be strong enough for a letter.
    strokes = (contrast > peak_contrast // 2) & (peak_contrast > _MIN_CONTRAST)
    for left, top, width, height in _list_boxes(_close_row_gaps(strokes, _MAX_STROKE_WIDTH)):
        has_word_shape = _MIN_WORD_HEIGHT <= height <= _MAX_WORD_HEIGHT and width >= _MIN_WORD_ASPECT * height
        if not has_word_shape:
            continue
        rows = slice(top, top + height)
        columns = slice(left, left + width)
        if _is_word(image, contrast, strokes, rows, columns, max_clutter):
            yield _extend_to_line(contrast, strokes, rows, columns)


def _extend_to_line(contrast: Array, strokes: Bools, rows: slice, columns: slice) -> Box:
    """Return the box, with a margin, of the line of text that contains the word at ``rows`` and ``columns``."""
    height = rows.stop - rows.start
    # Mark the columns in which a third of the rows have over half of the word's contrast.
    word_contrast = np.median(contrast[rows, columns][strokes[rows, columns]])
    has_stroke = (contrast[rows] > word_contrast / 2).sum(0, keepdims=True) >= height / 3
    has_stroke[:, columns] = True
    # Bridge gaps of up to twice the height, and take the run of columns that contains the word.
    _, run_labels = cv2.connectedComponents(_close_row_gaps(has_stroke, 2 * height + 1).view(np.uint8))
    line_columns = np.flatnonzero(run_labels[0] == run_labels[0, columns.start])
    margin = height // 3 + 1
    top = max(0, rows.start - margin)
    bottom = rows.stop + margin
    left = max(0, int(line_columns[0]) - 2 * margin)
    right = int(line_columns[-1]) + 1 + 2 * margin
    return Box(top, left, bottom - top, right - left)


def _list_boxes(mask: Bools) -> list[Sequence[int]]:
    """Return left, top, width and height of each connected component, including those nested in another."""
    contours, hierarchy = cv2.findContours(mask.view(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE)
    if not contours:
        return []
    parent_indices = hierarchy[0, :, 3]  # a contour that has a parent surrounds a hole
    return [cv2.boundingRect(contours[index]) for index in np.flatnonzero(parent_indices < 0).tolist()]


def _close_row_gaps(mask: Bools, gap: int) -> Bools:
    """Close the gaps in each row that are narrower than an odd number of pixels."""
    return cv2.morphologyEx(mask.view(np.uint8), cv2.MORPH_CLOSE, np.ones((1, gap), np.uint8)).view(bool)


def _is_word(image: Array, contrast: Array, strokes: Bools, rows: slice, columns: slice, max_clutter: float) -> bool:
    """Return whether the strokes at ``rows`` and ``columns`` of a grey image look like letters."""
    word_strokes = strokes[rows, columns]
    height, width = word_strokes.shape
    is_vertical_stroke = 2 * word_strokes.sum(0) >= height  # it fills at least half of its column
    if np.count_nonzero(is_vertical_stroke) / width < _MIN_VERTICAL_FRACTION:
        return False
    num_crossings = _count_crossings(word_strokes)
    if num_crossings < max(_MIN_CROSSINGS, _MIN_CROSSINGS_PER_ASPECT * width / height):
        return False
    clutter = _measure_clutter(contrast, word_strokes, rows, columns)
    if clutter < _PLAIN_CLUTTER:
        return True
    # On a busy background, the tests are stricter.
    is_sharp = np.abs(np.diff(image[rows, columns].astype(int))).mean() > _MIN_SHARPNESS
    touches_border = rows.start == 0 or rows.stop >= len(image)
    has_many_crossings = num_crossings >= _MIN_CROSSINGS_IN_CLUTTER
    return bool(is_sharp and has_many_crossings and clutter < max_clutter and not touches_border)


def _count_crossings(word_strokes: Bools) -> float:
    """Return the median number of strokes that a row crosses. A row such as 1 1 0 0 1 0 1 crosses three."""
    begins_stroke = word_strokes[:, 1:] > word_strokes[:, :-1]
    strokes_per_row = begins_stroke.sum(1) + word_strokes[:, 0]
    return float(statistics.median(strokes_per_row.tolist()))


def _measure_clutter(contrast: Array, word_strokes: Bools, rows: slice, columns: slice) -> float:
    """Return the mean contrast of the rows above and below a word, over the upper quartile of its strokes' contrast."""
    above = contrast[max(0, rows.start - _SURROUNDING_ROWS) : rows.start, columns]
    below = contrast[rows.stop : rows.stop + _SURROUNDING_ROWS, columns]
    surroundings = np.concatenate([above, below])
    word_contrast = np.percentile(contrast[rows, columns][word_strokes], 75)
    return float(surroundings.sum() / max(1, surroundings.size) / word_contrast)
