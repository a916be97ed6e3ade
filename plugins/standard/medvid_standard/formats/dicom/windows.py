"""Find the one grey window (VOI LUT) through which all frames of a cine are shown.

A cine is either all frames of one file, or a list of frames from several files. The window comes from the header of its
first frame (`cine_window`). MR has no absolute scale, so MR without a window gets one that spans its pixel values.
"""

import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from medvid.media.files import FileVersion
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.dicom.opening import (
    count_frames,
    describe_file,
    guard_reading,
    load_dataset,
    stat_dicom,
)
from medvid_standard.formats.dicom_frames import count_per_frame_groups
from medvid_standard.formats.dicom_pixels import (
    Window,
    cine_window,
    needs_window,
    rescale_frame,
)
from medvid_standard.formats.dicom_storage import decode


class _StoredFrame(NamedTuple):
    """A frame's file, and its index among the frames in that file."""

    path: str
    stored_index: int


def find_window(paths: Sequence[str], stored_indices: Sequence[int] = ()) -> Window | None:
    """Return the grey window (VOI LUT) of a cine, given each frame's file and index in it, or its only file.

    For MR without a window in the header, the window is computed from the pixel values.
    """
    return _cached_window(stat_dicom(paths[0]), tuple(paths), tuple(stored_indices))


@functools.lru_cache(maxsize=256)
def _cached_window(first_file: FileVersion, paths: tuple[str, ...], stored_indices: tuple[int, ...]) -> Window | None:
    """Compute the result of `find_window`. ``stored_indices`` is empty if the cine is all frames of one file."""
    with guard_reading(paths[0]):
        dataset, _ = load_dataset(first_file)
        # Within one file, only frames with functional groups of their own can differ in their rescale.
        frames_with_rescale = _iter_frames(paths, stored_indices, count_per_frame_groups(dataset))
        rescales = map(_read_rescale, frames_with_rescale)  # lazy, since `cine_window` needs them only for 8 bits
        first_index = stored_indices[0] if stored_indices else 0
        header_window = cine_window(dataset, first_index, rescales)
        if header_window is None and needs_window(dataset):
            return _measure_window(_iter_frames(paths, stored_indices, count_frames(dataset)))
        return header_window


def _iter_frames(paths: Sequence[str], stored_indices: Sequence[int], num_frames: int) -> Iterator[_StoredFrame]:
    """Yield the frames of a cine. Without ``stored_indices``, these are the first ``num_frames`` of the only file."""
    if stored_indices:
        return (_StoredFrame(path, index) for path, index in zip(paths, stored_indices, strict=True))
    return (_StoredFrame(paths[0], index) for index in range(num_frames))


def _read_rescale(frame: _StoredFrame) -> tuple[float, float]:
    """Return the rescale slope and intercept of a frame."""
    dataset, _ = load_dataset(stat_dicom(frame.path))
    return header.read_rescale(header.frame_lookup(dataset, frame.stored_index))


def _measure_window(frames: Iterable[_StoredFrame]) -> Window:
    """Return a window from the minimum to the maximum of these frames."""
    low = np.inf
    high = -np.inf
    for path, file_frames in itertools.groupby(frames, key=lambda frame: frame.path):
        dataset, pixel_offset = load_dataset(stat_dicom(path))
        indices = sorted({frame.stored_index for frame in file_frames})
        raw_frames = decode(path, pixel_offset, dataset, indices, describe_file(path))
        for index, pixels in zip(indices, raw_frames, strict=True):
            values = rescale_frame(pixels, dataset, index)
            low = min(low, values.min())
            high = max(high, values.max())
    center = (float(low) + float(high)) / 2
    width = float(high) - float(low)
    return Window(center, width or 1.0, function="LINEAR_EXACT")


def clear_cache() -> None:
    """Forget the windows that were found."""
    _cached_window.cache_clear()
