"""Several recordings shown one after another as one video: a patient's visits."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import cv2
import numpy as np
from PIL import Image

from medvid.media.files import check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers import image_size, read_images


@dataclass(frozen=True)
class Part:
    """One of several recordings.

    Attributes:
        reader: see `Source`.
        files: number of the joined source's paths that belong to it.
        frames: number of frames.
        options: see `Source`.
    """

    reader: str
    files: int
    frames: int
    options: Any = None


def join(sources: Sequence[Source], frames: Sequence[int]) -> Source:
    """Return the source that shows recordings, with ``frames`` frames each, one after another."""
    pairs = zip(sources, frames, strict=True)
    parts = tuple(Part(each.reader, len(each.paths), count, each.options) for each, count in pairs)
    return Source(
        reader=f"{__name__}:read_joined",
        paths=tuple(path for each in sources for path in each.paths),
        options=parts,
    )


def read_joined(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, uint8 [T,H,W,3]; recordings of another size than the first are resized to it.

    Raises:
        DataError: a frame does not exist, or a file cannot be read; the text names it.
    """
    wanted = np.asarray(frames, np.int64)
    parts: tuple[Part, ...] = source.options
    check_range(f"the history that starts with {source.paths[0]}", sorted(frames), sum(part.frames for part in parts))
    height, width = image_size(_source(source, 0))
    found = np.empty((len(wanted), height, width, 3), np.uint8)
    first = 0
    for number, part in enumerate(parts):
        places = np.flatnonzero((wanted >= first) & (wanted < first + part.frames))
        if len(places):
            images = read_images(_source(source, number), (wanted[places] - first).tolist())
            found[places] = [_fit(image, height, width) for image in images]
        first += part.frames
    return found


def _fit(image: Array, height: int, width: int) -> Array:
    """Resize a frame bilinearly. Pillow shrinks it, since OpenCV would skip pixels."""
    if image.shape[0] <= height and image.shape[1] <= width:
        return cv2.resize(image, (width, height))
    return np.asarray(Image.fromarray(image).resize((width, height), Image.Resampling.BILINEAR))


def _source(source: Source, number: int) -> Source:
    """Return one of the recordings."""
    parts: tuple[Part, ...] = source.options
    start = sum(part.files for part in parts[:number])
    paths = source.paths[start : start + parts[number].files]
    return replace(source, reader=parts[number].reader, paths=paths, options=parts[number].options)
