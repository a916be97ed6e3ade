"""Image helpers for reports: display sizes, the font, strips of still frames, and ``data:`` URLs."""

import base64
import functools
import io
import math
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import distribution

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from medvid.prediction.drawing import Bytes

_GAP = 4  # pixels between the panels of a strip
_LABEL_HEIGHT = 24  # pixels above the panels of a strip
_BLACK = (0, 0, 0)
_WHITE = (255, 255, 255)
_STILL_QUALITY = 80  # of WebP

MAX_VIDEO_SIDE = 2048
"""Longer side of a whole video that is written, in pixels: the encoder takes about 120 bytes for each pixel."""

MIN_VIDEO_SIDE = 256
"""Smaller frames are enlarged until their shorter side has so many pixels."""

NUM_STILLS = 5  # frames in a strip
MIN_STILL_SIDE = 200  # pixels that their shorter side has at least
MAX_STILL_SIDE = 320  # pixels that their longer side has at most


def compute_display_size(
    height: int, width: int, min_side: int, max_side: int | None = None, aspect: float = 1.0
) -> tuple[int, int]:
    """Return height and width to show an image at.

    Small images are enlarged by an integer factor until the shorter side has ``min_side`` pixels, so that mask pixels
    stay square. With ``max_side``, large ones shrink until the longer side has at most that. Pixels that are
    ``aspect`` times as wide as high are first stretched to squares.
    """
    stretched_height = round(height * max(1, 1 / aspect))
    stretched_width = round(width * max(1, aspect))
    factor = float(max(1, math.ceil(min_side / min(stretched_height, stretched_width))))
    if max_side is not None or aspect != 1:
        limit = max_side or max(MAX_VIDEO_SIDE, height, width)
        factor = min(factor, limit / max(stretched_height, stretched_width))
    return max(1, round(stretched_height * factor)), max(1, round(stretched_width * factor))


@dataclass(frozen=True)
class Still:
    """One column of a strip.

    Attributes:
        label: the text above it.
        image: the frame, uint8 [H,W,3].
        overlay: the same frame with masks drawn on, uint8 [H,W,3].
    """

    label: str
    image: Bytes
    overlay: Bytes


@functools.cache
def font(size: int) -> ImageFont.FreeTypeFont:
    """Return a font with the letters of most European languages, which Pillow's own lacks: matplotlib's DejaVu Sans.

    Args:
        size: pixels.
    """
    # Matplotlib is slow to import, so the font is located through its package metadata.
    file = distribution("matplotlib").locate_file("matplotlib/mpl-data/fonts/ttf/DejaVuSans.ttf")
    return ImageFont.truetype(str(file), size)


def draw_frame_row(images: Sequence[Bytes], labels: Sequence[str]) -> Image.Image:
    """Return images uint8 [H,W,3] of one size side by side, each below its label, on black."""
    height, width = images[0].shape[:2]
    sheet = Image.new("RGB", (len(images) * (width + _GAP) - _GAP, _LABEL_HEIGHT + height), _BLACK)
    pen = ImageDraw.Draw(sheet)
    for column, (image, label) in enumerate(zip(images, labels, strict=True)):
        left = column * (width + _GAP)
        pen.text((left + 4, 3), label, fill=_WHITE, font=font(15))
        sheet.paste(Image.fromarray(image), (left, _LABEL_HEIGHT))
    return sheet


def draw_strip(stills: Sequence[Still]) -> Image.Image:
    """Return the stills side by side, label over image over overlay, on black."""
    gap = np.zeros((_GAP, *stills[0].image.shape[1:]), np.uint8)
    columns = [np.concatenate([still.image, gap, still.overlay]) for still in stills]
    return draw_frame_row(columns, [still.label for still in stills])


def data_uri(content: bytes, media_type: str) -> str:
    """Return a file's content as a ``data:`` URL; ``media_type`` is its media type, such as ``image/webp``."""
    return f"data:{media_type};base64,{base64.b64encode(content).decode('ascii')}"


def as_webp(image: Image.Image) -> bytes:
    """Return an image as a WebP file: a fifth of a PNG's size."""
    buffer = io.BytesIO()
    image.convert("RGB").save(buffer, "WEBP", quality=_STILL_QUALITY, method=2)  # twice as fast as the default
    return buffer.getvalue()
