"""Stills: a few preview frames of a video with their masks, for notebooks and plots."""

import io
from collections.abc import Mapping

import numpy as np
from PIL import Image

from medvid.media.text import read_redacted_frame
from medvid.prediction.drawing import overlay_prediction
from medvid_core.data.cases import Array, Case

_NUM_STILLS = 4
"""The number of preview frames (stills) that a notebook shows."""

_STILL_SIDE_PIXELS = 192
"""The longer side of a still."""


def read_stills(case: Case) -> dict[int, Array]:
    """Return a few evenly spaced frames as thumbnails, with their burnt-in text blacked out."""
    stills = {}
    for frame in np.unique(np.linspace(0, case.frames - 1, _NUM_STILLS).round().astype(int)).tolist():
        image = Image.fromarray(read_redacted_frame(case, frame))
        height = image.height
        width = image.width * case.shown_aspect
        longer_side = max(height, width)
        size = (
            max(1, round(_STILL_SIDE_PIXELS * width / longer_side)),
            max(1, round(_STILL_SIDE_PIXELS * height / longer_side)),
        )
        stills[frame] = np.array(image.resize(size))
    return stills


def draw_stills(images: Mapping[int, Array], masks: Array, num_classes: int) -> dict[int, bytes]:
    """Overlay the frames of `read_stills` with their masks, taken from all masks [T,H,W], and encode them as JPEG."""
    stills = {}
    for frame, image in images.items():
        buffer = io.BytesIO()
        Image.fromarray(overlay_prediction(image, masks[frame], num_classes)).save(buffer, "JPEG", quality=85)
        stills[frame] = buffer.getvalue()
    return stills
