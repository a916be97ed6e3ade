"""Detect burned-in annotations ("marks") outside the sector of ultrasound images. No OCR is used.

Scanners print the patient's name, logos and scales into the image, around the *sector* (the fan that shows tissue).
`medvid_standard.formats.dicom` calls `BurnedInMarks.find` once for a clip, and `BurnedInMarks.black_out` on the frames
that it reads.

Letters, logos and scales are sharp and static; tissue is neither. A pixel is hidden only if it lies near such a
mark *and* outside a generous estimate of the sector, so an error in one of the two tests hides no anatomy.

1. Candidates for marks are pixels that are static, bright and of high contrast, near a vertical stroke (`letters`).
2. The sector is the convex hull of each large region that moves, or that has the texture of echoes (`sector`).
3. Candidates outside the sector are covered with blocks (`_cover_marks`).
"""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from medvid_core.arrays import Array, Bools
from medvid_core.box import Box
from medvid_core.errors import DataError
from medvid_standard.formats.marks.filters import MIN_LETTER_BRIGHTNESS, dilate
from medvid_standard.formats.marks.letters import find_candidates, find_text_lines
from medvid_standard.formats.marks.sector import find_sector

_MARGIN_FRACTION = 0.015
"""The margin that is hidden around a mark, as a fraction of the longer side."""


@dataclass(frozen=True)
class BurnedInMarks:
    """The burned-in annotations of a clip.

    Attributes:
        packed: the mask [H,W] of the pixels to black out, as bits compressed by zlib.
        fraction: the fraction of the image that they cover, from 0 to 1.
        text_outside: whether any hidden region looks like a line of text.
    """

    UNSAFE: ClassVar[str] = (
        "names in it cannot be blacked out. To use it, check it yourself and save it as PNG, or a cine as a video."
    )
    """The end of the error message for an image in which marks cannot be told from tissue."""

    packed: bytes
    fraction: float
    text_outside: bool

    @staticmethod
    def find(images: Array, regions: Sequence[Box] = (), strips: Sequence[Box] = ()) -> BurnedInMarks:
        """Find the marks in some frames of one clip.

        Args:
            images: uint8 [T,H,W,3], spread over the clip.
            regions: the sector's boxes according to the header. Empty if unknown.
            strips: the boxes of M-mode or Doppler spectra; these are never hidden.

        Raises:
            DataError: there are marks, but neither movement nor regions to tell them from tissue.
        """
        grey = np.stack([_brightest_channel(image) for image in images])  # blue letters are as bright as white
        size = grey.shape[1:]
        darkest = grey.min(0)
        candidates, is_static = find_candidates(darkest, brightest=grey.max(0))
        bright_text = find_text_lines(is_static & (darkest > 2 * MIN_LETTER_BRIGHTNESS))

        declared_sector = _boxes_to_mask(regions, size) if regions else np.ones(size, bool)
        estimated_sector, has_motion = find_sector(grey, declared_sector)
        protected = estimated_sector | _boxes_to_mask(strips, size)

        if has_motion:
            hidden = _cover_marks(candidates, protected)
        else:
            # Tissue is static too, so within the declared regions only what looks like text is hidden.
            hidden = _cover_marks(candidates, protected | _boxes_to_mask(regions, size))
            has_header_boxes = bool(regions or strips)
            if not has_header_boxes and (hidden.any() or bright_text.any()):
                cause = "Nothing moves in the image, and its header does not say where the sector is"
                raise DataError(f"{cause}: {BurnedInMarks.UNSAFE}")
            hidden |= _cover_marks(bright_text, protected)

        text = bright_text | find_text_lines(hidden & (darkest > MIN_LETTER_BRIGHTNESS))
        return BurnedInMarks(
            packed=zlib.compress(np.packbits(hidden).tobytes()),
            fraction=float(hidden.mean()),
            text_outside=bool((text & hidden).any()),
        )

    def black_out(self, images: Array) -> Array:
        """Black out the marks in frames of the clip, uint8 [T,H,W,3], in place; return the frames."""
        height, width = images.shape[1:3]
        hidden = np.unpackbits(np.frombuffer(zlib.decompress(self.packed), np.uint8), count=height * width)
        is_kept = 1 - hidden.reshape(height, width)
        images *= np.stack([is_kept] * 3, axis=-1)
        return images


def _brightest_channel(image: Array) -> Array:
    """Return ``image.max(-1)`` of an image [H,W,3]. NumPy compares whole rows much faster than every third byte."""
    values = image.reshape(-1)  # R, G, B, R, G, B, …
    max_of_next_three = np.maximum(np.maximum(values[:-2], values[1:-1]), values[2:])
    maximum: Array = max_of_next_three[::3].reshape(image.shape[:2])  # the triples that begin at an R
    return maximum


def _cover_marks(marks: Bools, protected: Bools) -> Bools:
    """Cover marks with blocks, except in protected pixels. Blackened letters alone would be legible on grey."""
    margin = max(4, round(_MARGIN_FRACTION * max(marks.shape)))
    block_side = 2 * margin + 1
    return dilate(marks & ~protected, (block_side, block_side)) & ~protected


def _boxes_to_mask(boxes: Sequence[Box], size: tuple[int, ...]) -> Bools:
    mask = np.zeros(size, bool)
    for box in boxes:
        box.cut(mask)[:] = True
    return mask
