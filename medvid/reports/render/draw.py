"""Drawing of masks over images, and strips of still frames."""

import base64
import functools
import io
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import distribution

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from medvid.prediction.drawing import Bytes

_GAP = 4  # pixels between the panels of a strip
_LABEL = 24  # pixels above the panels of a strip
_BLACK, _WHITE = (0, 0, 0), (255, 255, 255)

LARGEST = 2048
"""Longer side of a whole video that is written, in pixels: the encoder takes about 120 bytes for each pixel."""

SHORTEST = 256
"""Smaller frames are enlarged until their shorter side has so many pixels."""

STILLS = 5  # frames in a strip
STILL_SIDE = 200  # pixels that their shorter side has at least
STILL_LONGEST = 320  # pixels that their longer side has at most


def fitted_size(
    height: int, width: int, shortest: int, longest: int | None = None, aspect: float = 1.0
) -> tuple[int, int]:
    """Return height and width to show an image at.

    Small ones are enlarged by an integer factor until the shorter side has ``shortest`` pixels, so that mask pixels
    stay square; with ``longest``, large ones shrink until the longer side has at most that. Pixels
    that are ``aspect`` times as wide as high are first stretched to squares.
    """
    high, wide = round(height * max(1, 1 / aspect)), round(width * max(1, aspect))
    factor = float(max(1, -(-shortest // min(high, wide))))
    if longest is not None or aspect != 1:
        factor = min(factor, (longest or max(LARGEST, height, width)) / max(high, wide))
    return max(1, round(high * factor)), max(1, round(wide * factor))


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
    # Matplotlib is slow to import, so it is not asked for its folder.
    file = distribution("matplotlib").locate_file("matplotlib/mpl-data/fonts/ttf/DejaVuSans.ttf")
    return ImageFont.truetype(str(file), size)


def frame_row(images: Sequence[Bytes], labels: Sequence[str]) -> Image.Image:
    """Return images uint8 [H,W,3] of one size side by side, each below its label, on black."""
    height, width = images[0].shape[:2]
    sheet = Image.new("RGB", (len(images) * (width + _GAP) - _GAP, _LABEL + height), _BLACK)
    pen = ImageDraw.Draw(sheet)
    for column, (image, label) in enumerate(zip(images, labels, strict=True)):
        left = column * (width + _GAP)
        pen.text((left + 4, 3), label, fill=_WHITE, font=font(15))
        sheet.paste(Image.fromarray(image), (left, _LABEL))
    return sheet


def strip(stills: Sequence[Still]) -> Image.Image:
    """Return the stills side by side, label over image over overlay, on black."""
    gap = np.zeros((_GAP, *stills[0].image.shape[1:]), np.uint8)
    columns = [np.concatenate([still.image, gap, still.overlay]) for still in stills]
    return frame_row(columns, [still.label for still in stills])


_STILL_QUALITY = 80


def data_uri(content: bytes, kind: str) -> str:
    """Return a file's content as a ``data:`` URL; ``kind`` is its media type, such as ``image/webp``."""
    return f"data:{kind};base64,{base64.b64encode(content).decode('ascii')}"


def as_webp(image: Image.Image) -> bytes:
    """Return an image as a WebP file: a fifth of a PNG's size."""
    buffer = io.BytesIO()
    image.convert("RGB").save(buffer, "WEBP", quality=_STILL_QUALITY, method=2)  # twice as fast as the default
    return buffer.getvalue()
