"""Reader of NRRD cines, grey or in colour. `medvid_standard.formats.nrrd_storage` parses the header and the values.

The header fields ``sizes`` and ``kinds`` describe the axes. These are all videos of 30 frames of 640 × 480 pixels:

| sizes | kinds | layout |
| --- | --- | --- |
| 640 480 30 | domain domain domain | a volume whose third axis is time |
| 3 640 480 30 | RGB-color domain domain domain | the same in colour |
| 640 480 1 30 | domain domain domain list | a 3D Slicer sequence of single slices |

As with NIfTI, x becomes the columns, whatever the orientation in the header. uint8 values are used unchanged; other
types are min-max scaled to 0..255 over the whole file.

A function that takes a path raises a `DataError` if the file is missing, damaged, or no video of one plane.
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
from medvid_core.caller import spell_option
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats.damage import find_extremes, require_integers, scale_to_bytes
from medvid_standard.formats.nrrd_storage import NrrdHeader, header, iter_slices
from medvid_standard.formats.nrrd_storage import release as release
from medvid_standard.formats.nrrd_times import read_timing
from medvid_standard.formats.planes import describe_volume

by_frame = True
"""Each frame is decoded independently of the others; see `medvid.system.background.readers.reads_by_frame`."""

_COLOUR_KINDS = ("rgb-color", "rgba-color", "3-color", "4-color", "vector", "3-vector", "4-vector")
_MASK_FILE_NAME = re.compile(r"[-_.](?:label(?:map)?s?|masks?|gt|seg(?:mentation)?)(?:\.seq)?\.nrrd$", re.IGNORECASE)


class Axes(NamedTuple):
    """Which axes of a file count columns, rows and frames; ``time`` is None for a single image."""

    x: int
    y: int
    time: int | None


def identify_axes(file_header: NrrdHeader) -> Axes:
    """Identify the x, y and time axes. DataError: the file is no video of one plane, or exceeds the limits."""
    sizes = file_header.sizes
    path = file_header.file.path
    has_colour_axis = file_header.kinds[0] in _COLOUR_KINDS and sizes[0] in (3, 4)
    first_axis = 1 if has_colour_axis else 0
    spatial_axes = file_header.spatial_axes
    non_spatial_axes = [axis for axis in range(first_axis, len(sizes)) if axis not in spatial_axes and sizes[axis] > 1]
    # A video has at most three axes besides colour. Drop spatial axes of length 1, such as z in a sequence of slices.
    singleton_axes = [axis for axis in spatial_axes if sizes[axis] == 1]
    while len(spatial_axes) + len(non_spatial_axes) > 3 and singleton_axes:
        spatial_axes.remove(singleton_axes.pop())
    video_axes = [*spatial_axes, *non_spatial_axes]
    if len(spatial_axes) < 2 or len(video_axes) > 3:
        raise DataError(
            f"The {name_file('NRRD file', path)} has the axes {sizes}: it is not a video of one plane. Save each slice "
            "as a file of the axes (x, y, time)."
        )
    axes = Axes(x=video_axes[0], y=video_axes[1], time=video_axes[2] if len(video_axes) == 3 else None)
    check_limits(f"The {name_file('NRRD file', path)}", sizes[axes.y], sizes[axes.x], _count_frames(file_header, axes))
    return axes


def _count_frames(file_header: NrrdHeader, axes: Axes) -> int:
    return 1 if axes.time is None else file_header.sizes[axes.time]


def is_segmentation(path: str) -> bool:
    """Whether an NRRD file is named or marked as a segmentation or a label map."""
    if _MASK_FILE_NAME.search(path):
        return True
    with suppress(DataError):
        fields = header(path).fields
        return "Segment0_ID" in fields or fields.get("DataNodeClassName") == "vtkMRMLLabelMapVolumeNode"
    return False


def probe(path: str) -> CineInfo:
    """Return the frame count, timing and pixel spacing from the header; no frame is decoded."""
    file_header = header(path)
    axes = identify_axes(file_header)
    spacing = _read_spacing_mm(file_header, axes)
    fps, times_s, notes = read_timing(file_header, axes.time)
    num_frames = _count_frames(file_header, axes)
    # Frames along a spatial axis, without a frame rate, may really be the slices of a 3D volume.
    may_be_volume = axes.time in file_header.spatial_axes and num_frames > 1 and not fps
    affine = file_header.affine
    volume_notes = describe_volume(affine) if may_be_volume and affine is not None else []
    return CineInfo(num_frames, fps, spacing, times_s, notes=(*notes, *volume_notes))


def _read_spacing_mm(file_header: NrrdHeader, axes: Axes) -> tuple[float, float] | None:
    """Return the pixel spacing (between rows, between columns); None if it is unknown."""
    affine = file_header.affine
    if affine is None:
        return None
    voxel_size_mm = np.linalg.norm(affine[:3, :3], axis=0)  # one value for each spatial axis
    row_mm = float(voxel_size_mm[file_header.spatial_axes.index(axes.y)])
    column_mm = float(voxel_size_mm[file_header.spatial_axes.index(axes.x)])
    origin = affine[:3, 3]
    # Pixels of exactly 1 mm with the origin at 0 are the default of programs that know no pixel size.
    is_default = (row_mm, column_mm) == (1, 1) and not origin.any()
    return None if is_default else (row_mm, column_mm)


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
    """Return a hash of the stored values, which identifies the recording whatever the file's name and header."""
    with open(path, "rb") as file:
        file.seek(header(path).data_offset)
        return hash_sampled_blocks(file)


def _iter_frames(file_header: NrrdHeader, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames with their original values, [H,W,1] or [H,W,3]."""
    axes = identify_axes(file_header)
    check_range(file_header.file.path, sorted(frames), _count_frames(file_header, axes))
    height = file_header.sizes[axes.y]
    width = file_header.sizes[axes.x]
    # A single image has no time axis: an axis beyond the last makes `iter_slices` yield the whole array.
    frame_axis = len(file_header.sizes) if axes.time is None else axes.time
    for values in iter_slices(file_header, frame_axis, frames):
        image = np.moveaxis(values, (axes.y, axes.x), (0, 1)).reshape(height, width, -1)
        yield image[..., :3]  # without the alpha channel


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]. A segmentation is refused."""
    file_header = header(path)
    if is_segmentation(path):
        advice = for_commands(f"Give {spell_option('data')} its folder, with the clip.", "Give the clip itself.")
        raise DataError(f"{for_commands(path, 'The file')} holds the masks of 3D Slicer, and is no clip. {advice}")
    images = np.empty((len(frames), *size(path), 3), np.uint8)
    for image, values in zip(images, _iter_frames(file_header, frames), strict=True):
        image[:] = values if file_header.dtype == np.uint8 else scale_to_bytes(values, *_value_range(file_header))
    return images


def has_high_bit_depth(path: str) -> bool:
    """Whether a file is a cine whose values are not uint8."""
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
def _value_range(file_header: NrrdHeader) -> tuple[float, float]:
    """Return the minimum and maximum value of a file. DataError: all values are equal."""
    path = file_header.file.path
    all_frames = _iter_frames(file_header, range(probe(path).frames))
    return find_extremes(all_frames, f"The {name_file('NRRD file', path)}")
