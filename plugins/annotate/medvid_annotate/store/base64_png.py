"""Masks as text, for JSON: the base64 of a greyscale PNG file. None stands for no mask in both directions."""

import base64
import io

import numpy as np
from PIL import Image

from medvid_core.arrays import Array

DAMAGED_FILE_ERRORS = (OSError, ValueError, KeyError, TypeError, IndexError, Image.DecompressionBombError)
"""What parsing damaged JSON with such masks may raise."""


def encode_mask(mask: Array | None) -> str | None:
    """Encode a label map or a boolean mask [H,W]."""
    if mask is None:
        return None
    file = io.BytesIO()
    Image.fromarray(mask.astype(np.uint8)).save(file, "PNG")
    return base64.b64encode(file.getvalue()).decode()


def decode_mask(text: str | None) -> Array | None:
    """Decode a label map [H,W]."""
    if text is None:
        return None
    return np.asarray(Image.open(io.BytesIO(base64.b64decode(text)), formats=["PNG"]))


def decode_boolean_mask(text: str | None) -> Array | None:
    """Decode a mask, bool [H,W]."""
    mask = decode_mask(text)
    return None if mask is None else mask > 0
