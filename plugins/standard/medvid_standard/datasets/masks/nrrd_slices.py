"""Decide which slices of an NRRD segmentation show which frames of a clip, given the affine between them.

That affine, ``to_clip`` [3,4], maps the file's voxel indices to the clip's (column, row, *depth*). Depth is either the
frame index (`place_slices_as_frames`) or the distance from the clip's image plane in mm (`place_in_plane`).

Both return a `Placement`: which axes of the file are x, y and time, and which frame each index along time shows. They
return None if the file does not fit. A *sequence* is a file with a fourth axis for time, along which its *items* lie.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_standard.formats.nrrd_segments import (
    Placement,
    time_axis,
)
from medvid_standard.formats.nrrd_storage import NrrdHeader
from medvid_standard.formats.planes import SAME_SLICE_MM, InPlaneTransform, find_alignment

MAX_FRAME_OFFSET = 0.25  # how far a slice may lie from its frame, in frames
_ORIGIN_COLUMN = 3  # of an affine


class ClipFrames(NamedTuple):
    """The frames that a segmentation must fit.

    Attributes:
        num_frames: their number.
        size: their height and width.
        item_frames: the frame of each item, if the segmentation is a sequence.
    """

    num_frames: int
    size: tuple[int, int]
    item_frames: Sequence[int]


class _Slices(NamedTuple):
    """The slices of a segmentation that are parallel to the frames of a clip.

    Attributes:
        x_axis: the file's first axis within a slice.
        y_axis: its second axis within a slice.
        depth_axis: its axis that counts the slices.
        num_slices: their number.
        first_depth: the depth of the first slice in the clip.
        depth_step: the change in depth from one slice to the next.
        transform: the flip, rotation and shift that put a slice on a frame.
    """

    x_axis: int
    y_axis: int
    depth_axis: int
    num_slices: int
    first_depth: float
    depth_step: float
    transform: InPlaneTransform


def place_slices_as_frames(mask_header: NrrdHeader, to_clip: Array, clip: ClipFrames) -> Placement | None:
    """Place a volume whose depth is the frame index. Each slice must be one frame, in forward or reverse order."""
    slices = _find_slices(mask_header, to_clip, clip.size)
    if slices is None:
        return None
    first_frame = round(slices.first_depth)
    direction = 1 if slices.depth_step > 0 else -1
    frames = range(first_frame, first_frame + direction * slices.num_slices, direction)
    drift = abs(slices.depth_step - direction) * (slices.num_slices - 1)  # added up, if a step is not quite one frame
    largest_offset = abs(slices.first_depth - first_frame) + drift
    is_inside_clip = min(frames[0], frames[-1]) >= 0 and max(frames[0], frames[-1]) < clip.num_frames
    if largest_offset >= MAX_FRAME_OFFSET or not is_inside_clip:
        return None
    return Placement(x=slices.x_axis, y=slices.y_axis, time=slices.depth_axis, frames=frames, turn=slices.transform)


def place_in_plane(mask_header: NrrdHeader, to_clip: Array, clip: ClipFrames) -> Placement | None:
    """Place a segmentation whose depth is a distance in mm. Only its slice in the plane of the clip is used."""
    slices = _find_slices(mask_header, to_clip, clip.size)
    if slices is None:
        return None
    slice_index = min(max(round(-slices.first_depth / slices.depth_step), 0), slices.num_slices - 1)
    distance_mm = abs(slices.first_depth + slice_index * slices.depth_step)
    time = time_axis(mask_header)
    num_items = 1 if time is None else mask_header.sizes[time]
    if distance_mm > SAME_SLICE_MM or num_items != len(clip.item_frames):
        return None
    if time is None:  # the clip has one frame, so number the slices such that this one is frame 0
        frames = range(-slice_index, slices.num_slices - slice_index)
        return Placement(x=slices.x_axis, y=slices.y_axis, time=slices.depth_axis, frames=frames, turn=slices.transform)
    plane = (slices.depth_axis, slice_index)
    return Placement(
        x=slices.x_axis, y=slices.y_axis, time=time, frames=clip.item_frames, plane=plane, turn=slices.transform
    )


def _find_slices(mask_header: NrrdHeader, to_clip: Array, size: tuple[int, int]) -> _Slices | None:
    """Return the slices that ``to_clip`` [3,4] puts on frames of this height and width; None if they do not fit."""
    if not np.isfinite(to_clip).all():
        return None
    to_depth = to_clip[2]
    # `x`, `y` and `depth` index the three spatial axes, and so the first three columns of `to_clip`.
    depth = int(np.argmax(np.abs(to_depth[:3])))
    x, y = (axis for axis in range(3) if axis != depth)
    axes: Sequence[int] = mask_header.spatial_axes
    lengths = [mask_header.sizes[axis] for axis in axes]
    slice_size = (lengths[y], lengths[x])
    slice_to_frame = to_clip[:2, [x, y, _ORIGIN_COLUMN]]
    transform = find_alignment(slice_to_frame, slice_size, size, trust_header=True)
    if transform is None or transform.size(slice_size) != size:
        return None
    depth_step = to_depth[depth]
    tilt = abs(to_depth[x]) * lengths[x] + abs(to_depth[y]) * lengths[y]  # how much depth varies within a slice
    if tilt > SAME_SLICE_MM or not depth_step:
        return None
    return _Slices(
        x_axis=axes[x],
        y_axis=axes[y],
        depth_axis=axes[depth],
        num_slices=lengths[depth],
        first_depth=to_depth[_ORIGIN_COLUMN],
        depth_step=depth_step,
        transform=transform,
    )
