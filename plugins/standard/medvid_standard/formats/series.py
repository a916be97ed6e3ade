"""A cine stored as one DICOM file per frame, as cardiac MR is: files of one series, in the order of their numbers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from medvid_core.data.cases import Array, Source
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats import dicom
from medvid_standard.formats.dicom_header import steps_timing

READER = f"{__name__}:read_series"
DICOM_READERS = ("dicom", READER)

_ALIKE = {
    "series": "belong to different series. Put each series",
    "position": "show different slices. Put each slice",
    "kind": "are different kinds of image, such as magnitude and phase. Put each kind",
    "size": "differ in size. Put each size",
}
"""What the files of a cine have in common, see `medvid_standard.formats.dicom_header.Place`, and what to do if not."""


def is_dicom(source: Source) -> bool:
    """Whether the frames of a source come from DICOM files, directly or by way of shards."""
    return source.reader in DICOM_READERS or getattr(source.options, "dicom", False)


def in_order(paths: Sequence[Path]) -> tuple[Path, ...]:
    """Return the files of a cine by their number in the series (InstanceNumber).

    Raises:
        DataError: one cannot be read, or they are not the frames of one cine.
    """
    places = {path: dicom.place(str(path)) for path in paths}
    first = places[paths[0]]
    for path, place in places.items():
        if place.frames > 1:
            raise DataError(f"{path} holds {place.frames} frames and is a clip of its own: name each such file itself")
        for name, difference in _ALIKE.items():
            if getattr(place, name) != getattr(first, name):
                raise DataError(
                    f"{path} and {paths[0]} are not frames of one cine: they {difference} into a folder of its own"
                )
    numbers = {place.number for place in places.values()}
    if None in numbers or len(numbers) < len(places):
        raise DataError(f"{paths[0].parent}: the files do not say in which order they belong (InstanceNumber)")
    return tuple(sorted(paths, key=lambda path: places[path].number or 0))


def is_cine(paths: Sequence[Path]) -> bool:
    """Whether files are the frames of one cine beyond doubt: the heart's trigger time rises from each to the next.

    Without it, they may as well be single pictures of one examination.
    """
    try:
        if len(paths) < 2 or dicom.place(str(paths[0])).trigger_ms is None:
            return False
        return bool(_rising(in_order(paths)))
    except DataError:
        return False


def _rising(paths: Sequence[Path]) -> list[float]:
    """The ms from each frame to the next; empty if unknown, or if they do not all take time."""
    times = [dicom.place(str(path)).trigger_ms for path in paths]
    known = [time for time in times if time is not None]
    steps = np.diff(known).tolist()
    return steps if len(known) == len(times) and min(steps, default=0) > 0 else []


def probe(paths: Sequence[Path]) -> CineInfo:
    """Return what the headers say about a cine, given its files in order.

    Raises:
        DataError: a file cannot be read.
    """
    infos = [dicom.probe(str(path)) for path in paths]
    steps = _rising(paths)
    fps, times_s = steps_timing(steps) if steps else (infos[0].fps, ())
    return replace(infos[0], frames=len(infos), fps=fps, times_s=times_s)


def read_series(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, uint8 [T,H,W,3]; the grey window of the first file applies to all.

    Raises:
        DataError: a file cannot be read, or differs in size from the others.
    """
    if not len(frames):
        return np.empty((0, 0, 0, 3), np.uint8)
    images = {
        frame: dicom.read_as_recorded(source.paths[frame], [0], source.paths[0])[0] for frame in sorted(set(frames))
    }
    if len({image.shape for image in images.values()}) > 1:
        raise DataError("The DICOM files of the cine differ in size. Remove those that do not belong.")
    video = np.stack([images[frame] for frame in frames])
    marks = None if source.as_recorded else dicom.marks(source.paths)
    return marks.black_out(video) if marks else video
