"""NRRD cines, grey or in colour: volumes of the axes (x, y, time), and 3D Slicer's sequences of single slices.

As with NIfTI, x runs along the rows whatever the orientation in the header. Bytes are used unchanged; other types are
scaled by one linear map per file, its smallest value to 0 and its largest to 255.

A function that takes a path raises a `DataError` if the file is missing, damaged, or no video of one plane. Masks must
hold integers, and are refused as a clip.
"""

import functools
import math
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from medvid.audience import for_commands, name_file
from medvid.media.files import check_limits, check_range, hash_sampled_blocks
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats.damage import find_extremes, require_integers, scale_to_bytes
from medvid_standard.formats.nrrd_storage import Header, header, iter_slices
from medvid_standard.formats.nrrd_storage import release as release
from medvid_standard.formats.nrrd_times import read_timing
from medvid_standard.formats.planes import describe_volume

by_frame = True  # each frame is decoded independently of the others; see `medvid.system.background.reads_by_frame`

_COLOURS = ("rgb-color", "rgba-color", "3-color", "4-color", "vector", "3-vector", "4-vector")
_NAMED_AS_MASK = re.compile(r"[-_.](?:label(?:map)?s?|masks?|gt|seg(?:mentation)?)(?:\.seq)?\.nrrd$", re.IGNORECASE)


class Axes(NamedTuple):
    """Which axes of a file count columns, rows and frames; ``time`` is None for a single image."""

    x: int
    y: int
    time: int | None


def identify_axes(file_header: Header) -> Axes:
    """Identify the x, y and time axes. DataError: the file is no video of one plane, or exceeds the limits."""
    sizes = file_header.sizes
    path = file_header.file.path
    has_colour_axis = file_header.kinds[0] in _COLOURS and sizes[0] in (3, 4)
    first_axis = 1 if has_colour_axis else 0
    spatial_axes = file_header.spatial
    list_axes = [axis for axis in range(first_axis, len(sizes)) if axis not in spatial_axes and sizes[axis] > 1]
    # A video has at most three axes besides colour. Drop spatial axes of length 1, such as z in a sequence of slices.
    singleton_axes = [axis for axis in spatial_axes if sizes[axis] == 1]
    while len(spatial_axes) + len(list_axes) > 3 and singleton_axes:
        spatial_axes.remove(singleton_axes.pop())
    if len(spatial_axes) < 2 or len(spatial_axes) + len(list_axes) > 3:
        raise DataError(
            f"The {name_file('NRRD file', path)} has the axes {sizes}: it is not a video of one plane. Save each slice "
            "as a file of the axes (x, y, time)."
        )
    x, y, *time = (*spatial_axes, *list_axes)
    check_limits(f"The {name_file('NRRD file', path)}", sizes[y], sizes[x], sizes[time[0]] if time else 1)
    return Axes(x, y, time[0] if time else None)


def is_segmentation(path: str) -> bool:
    """Whether an NRRD file is named or marked as a segmentation or a label map."""
    if _NAMED_AS_MASK.search(path):
        return True
    with suppress(DataError):
        fields = header(path).fields
        return "Segment0_ID" in fields or fields.get("DataNodeClassName") == "vtkMRMLLabelMapVolumeNode"
    return False


def probe(path: str) -> CineInfo:
    """Read the header."""
    file_header = header(path)
    axes = identify_axes(file_header)
    affine = file_header.affine
    spacing = None
    if affine is not None:
        steps = np.linalg.norm(affine[:3, :3], axis=0)
        row, column = (float(steps[file_header.spatial.index(axis)]) for axis in (axes.y, axes.x))
        # Steps of exactly 1 from an origin at 0 are the default of programs that know no pixel size.
        spacing = None if (row, column) == (1, 1) and not affine[:3, 3].any() else (row, column)
    fps, times_s, notes = read_timing(file_header, axes.time)
    frames = 1 if axes.time is None else file_header.sizes[axes.time]
    has_slices = axes.time in file_header.spatial and frames > 1 and not fps
    volume_notes = describe_volume(affine) if affine is not None and has_slices else []
    return CineInfo(frames, fps, spacing, times_s, notes=(*notes, *volume_notes))


def size(path: str) -> tuple[int, int]:
    """Return height and width."""
    file_header = header(path)
    axes = identify_axes(file_header)
    return file_header.sizes[axes.y], file_header.sizes[axes.x]


def unpacked_bytes(path: str) -> int:
    """Return the size of the uncompressed values according to the header."""
    file_header = header(path)
    return math.prod(file_header.sizes) * file_header.dtype.itemsize


def recording(path: str) -> bytes:
    """Return a hash of the values as they are stored."""
    with open(path, "rb") as file:
        file.seek(header(path).start)
        return hash_sampled_blocks(file)


def _iter_frames(file_header: Header, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames with their original values, [H,W,1] or [H,W,3]."""
    x, y, time = identify_axes(file_header)
    check_range(file_header.file.path, sorted(frames), 1 if time is None else file_header.sizes[time])
    # A single image has no time axis: an axis beyond the last makes `iter_slices` yield the whole array.
    for section in iter_slices(file_header, len(file_header.sizes) if time is None else time, frames):
        yield np.moveaxis(section, (y, x), (0, 1)).reshape(file_header.sizes[y], file_header.sizes[x], -1)[..., :3]


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]."""
    file_header = header(path)
    if is_segmentation(path):
        advice = for_commands("Give --data its folder, with the clip.", "Give the clip itself.")
        raise DataError(f"{for_commands(path, 'The file')} holds the masks of 3D Slicer, and is no clip. {advice}")
    images = np.empty((len(frames), *size(path), 3), np.uint8)
    for image, values in zip(images, _iter_frames(file_header, frames), strict=True):
        image[:] = values if file_header.dtype == np.uint8 else scale_to_bytes(values, *_value_range(file_header))
    return images


def is_deep(path: str) -> bool:
    """Whether a cine holds other numbers than bytes."""
    return bool(header(path).dtype != np.uint8) and not is_segmentation(path)


def read_values(path: str, frames: Sequence[int]) -> Array:
    """Read frames with their original values, float [T,H,W,1] or [T,H,W,3]."""
    return np.stack(list(_iter_frames(header(path), frames))).astype(float)


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames of a label map as integers, [T,H,W] or [T,H,W,3]."""
    values = require_integers(np.stack(list(_iter_frames(header(path), frames))), path)
    values = values if values.dtype == np.uint8 else values.astype(np.int64)
    return values[..., 0] if values.shape[-1] == 1 else values


@functools.lru_cache(maxsize=1024)
def _value_range(file_header: Header) -> tuple[float, float]:
    """The smallest and the largest number in a file. DataError: it shows nothing."""
    path = file_header.file.path
    return find_extremes(_iter_frames(file_header, range(probe(path).frames)), f"The {name_file('NRRD file', path)}")
