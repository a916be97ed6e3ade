"""Concatenate several recordings, such as a patient's visits, into one video."""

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
class JoinedRecording:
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
    recordings = tuple(
        JoinedRecording(source.reader, len(source.paths), count, source.options) for source, count in pairs
    )
    return Source(
        reader=f"{__name__}:read_joined",
        paths=tuple(path for source in sources for path in source.paths),
        options=recordings,
    )


def read_joined(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, uint8 [T,H,W,3]; recordings of another size than the first are resized to it.

    Raises:
        DataError: a frame does not exist, or a file cannot be read; the text names it.
    """
    indices = np.asarray(frames, np.int64)
    recordings: tuple[JoinedRecording, ...] = source.options
    check_range(
        f"the history that starts with {source.paths[0]}",
        sorted(frames),
        sum(recording.frames for recording in recordings),
    )
    height, width = image_size(_recording_source(source, 0))
    video = np.empty((len(indices), height, width, 3), np.uint8)
    first_frame = 0
    for recording_index, recording in enumerate(recordings):
        positions = np.flatnonzero((indices >= first_frame) & (indices < first_frame + recording.frames))
        if len(positions):
            images = read_images(
                _recording_source(source, recording_index), (indices[positions] - first_frame).tolist()
            )
            video[positions] = [_resize(image, height, width) for image in images]
        first_frame += recording.frames
    return video


def _resize(image: Array, height: int, width: int) -> Array:
    """Resize a frame bilinearly. Pillow shrinks it, since OpenCV would skip pixels."""
    if image.shape[0] <= height and image.shape[1] <= width:
        return cv2.resize(image, (width, height))
    return np.asarray(Image.fromarray(image).resize((width, height), Image.Resampling.BILINEAR))


def _recording_source(source: Source, index: int) -> Source:
    """Return one of the recordings."""
    recordings: tuple[JoinedRecording, ...] = source.options
    start = sum(recording.files for recording in recordings[:index])
    paths = source.paths[start : start + recordings[index].files]
    return replace(source, reader=recordings[index].reader, paths=paths, options=recordings[index].options)
