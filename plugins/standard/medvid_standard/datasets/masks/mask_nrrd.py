"""Align an NRRD segmentation with a clip: by their affines or, if one of them has none, voxel to pixel.

The result is a `Placement`: which axes of the file are x, y and time, and which frame each index along time shows.

Such files usually come from 3D Slicer, in one of two forms. In a *volume*, one of the three spatial axes counts the
frames. A *sequence* has a fourth axis for time, and each of its *items* is the segmentation of one frame.

Three coordinate systems are involved:

- the *voxels* of the file, which Slicer may crop to the extent of the segments;
- the *reference volume*, which is the uncropped image as Slicer loaded it;
- the clip's (column, row, *depth*). Depth is the frame index, or else the distance from the image plane in mm.

`place_nrrd` finds the affine ``to_clip`` from the first to the last, and accepts it if the voxels then fit the frames.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_standard.datasets.masks.mask_alignment import read_frame_geometry
from medvid_standard.formats import nifti, nrrd
from medvid_standard.formats.nrrd_segments import (
    OFFSET,
    Placement,
    make_damage_error,
    read_reference_geometry,
    read_times,
    time_axis,
)
from medvid_standard.formats.nrrd_storage import NrrdHeader, header
from medvid_standard.formats.planes import SAME_SLICE_MM, InPlaneTransform, find_alignment

_TIME_FIRST = ((2, 1, 0), (1, 2, 0))
"""The axes of x, y and time in arrays that programs write without transposing them."""

_MAX_FRAME_OFFSET = 0.25  # how far a slice may lie from its frame, in frames


class _Grid(NamedTuple):
    """The position of a segmentation within its reference volume, the one on which it was annotated.

    Attributes:
        to_reference: the affine [3,4] from the file's voxel indices to those of the reference volume.
        reference_shape: the shape of the reference volume; None if unknown.
        has_position: whether it has a real position, and not the default origin that a converter writes.
    """

    to_reference: Array
    reference_shape: tuple[int, ...] | None
    has_position: bool


class _ClipGeometry(NamedTuple):
    """The position of a clip in the patient.

    Attributes:
        affine: from (column, row, depth) to LPS patient coordinates.
        is_depth_time: whether depth is the frame index, and not the distance from the image plane in mm.
    """

    affine: Array
    is_depth_time: bool


class _Clip(NamedTuple):
    """The frames that a segmentation must fit.

    Attributes:
        num_frames: their number.
        size: their height and width.
        item_frames: the frame of each item, if the segmentation is a sequence.
    """

    num_frames: int
    size: tuple[int, int]
    item_frames: Sequence[int]


def place_nrrd(mask_header: NrrdHeader, video: Source, num_frames: int, size: tuple[int, int]) -> Placement:
    """Locate the frames of a clip in a segmentation or a label map. ``size`` is their height and width.

    Raises:
        DataError: it has another size or length, or lies elsewhere.
    """
    path = mask_header.file[0]
    grid = find_reference_grid(mask_header)
    clip_geometry = _read_clip_geometry(video, num_frames)
    clip = _Clip(num_frames, size, _list_item_frames(mask_header, video, num_frames))
    if clip_geometry is not None and mask_header.affine is not None:
        to_clip = (np.linalg.inv(clip_geometry.affine) @ mask_header.affine)[:3]
        if placement := _place_by_position(mask_header, grid, to_clip, clip, clip_geometry.is_depth_time):
            return placement
        if grid.has_position and not _is_default(clip_geometry.affine):
            raise DataError(
                f"{path} does not lie on the {num_frames} frames of {size[1]} x {size[0]} pixels of its clip, by the "
                "positions in both headers. Segment it with the clip as the source volume, and time as the third axis."
            )
    if placement := _place_by_shape(mask_header, grid, clip):
        return placement
    mask_lengths = grid.reference_shape or tuple(mask_header.sizes[axis] for axis in mask_header.spatial_axes)
    time = time_axis(mask_header)
    num_masks = mask_lengths[2] if time is None else mask_header.sizes[time]
    raise DataError(
        f"{path} has {num_masks} frames of {mask_lengths[0]} x {mask_lengths[1]} pixels, which do not lie on the "
        f"{num_frames} frames of {size[1]} x {size[0]} pixels of its clip. Pair it with the clip that it was annotated "
        "on, or save it again with the geometry of that clip."
    )


def _place_by_position(
    mask_header: NrrdHeader, grid: _Grid, to_clip: Array, clip: _Clip, is_depth_time: bool
) -> Placement | None:
    """Place a segmentation by ``to_clip``, the affine [3,4] from its voxels to the clip's (column, row, depth)."""
    is_sequence = time_axis(mask_header) is not None
    if is_sequence:
        return _place_in_plane(mask_header, to_clip, clip)
    if not is_depth_time:
        has_slice_per_frame = not grid.reference_shape or grid.reference_shape[2] == clip.num_frames
        if clip.num_frames <= 1 or not has_slice_per_frame:
            return _place_in_plane(mask_header, to_clip, clip)
        # The cine was loaded as a volume. If its first slice lies in the clip's plane, the slice index is the frame.
        first_voxel = np.linalg.solve(grid.to_reference[:, :3], -grid.to_reference[:, 3])
        is_in_plane = abs(to_clip[2] @ (*first_voxel, 1)) <= SAME_SLICE_MM
        if not is_in_plane:
            return None
        to_clip = np.vstack([to_clip[:2], grid.to_reference[2]])
    clip_lengths = sorted((*clip.size, clip.num_frames))
    has_other_shape = grid.reference_shape is not None and sorted(grid.reference_shape) != clip_lengths
    return None if has_other_shape else _place_slices_as_frames(mask_header, to_clip, clip)


def _place_by_shape(mask_header: NrrdHeader, grid: _Grid, clip: _Clip) -> Placement | None:
    """Place a segmentation voxel to pixel, in the first order of its axes that gives the shape of the clip."""
    is_volume = time_axis(mask_header) is None
    height, width = clip.size
    clip_shape = (width, height, clip.num_frames if is_volume else 1)
    reference_shape = grid.reference_shape or clip_shape
    axis_orders = [(0, 1, 2), *_TIME_FIRST] if is_volume else [(0, 1, 2)]
    place = _place_slices_as_frames if is_volume else _place_in_plane
    for order in axis_orders:
        if tuple(reference_shape[axis] for axis in order) != clip_shape:
            continue
        if placement := place(mask_header, grid.to_reference[list(order)], clip):
            return placement
    return None


def find_reference_grid(mask_header: NrrdHeader) -> _Grid:
    """Return the position of a segmentation in its reference volume. Raises `DataError` if its header is damaged."""
    if len(mask_header.spatial_axes) != 3:
        raise make_damage_error(mask_header, f"it has {len(mask_header.spatial_axes)} axes in space, not 3")
    reference_volume = read_reference_geometry(mask_header)
    affine = mask_header.affine
    if reference_volume and affine is not None:
        reference_affine, lengths = reference_volume
        reference_affine = _undo_slice_reversal(reference_affine, num_slices=lengths[2])
        to_reference = (np.linalg.inv(reference_affine) @ affine)[:3]
        return _Grid(to_reference, lengths, has_position=not _is_default(reference_affine))
    # Without a reference volume, the header may still give the offset of the cropped region, in voxels.
    try:
        offset = np.array([int(value) for value in mask_header.fields.get(OFFSET, "0 0 0").split()]).reshape(3)
    except ValueError:
        raise make_damage_error(mask_header, "its offset is not three integers") from None
    has_position = affine is not None and bool((affine[:3, 3] - affine[:3, :3] @ offset).round(3).any())
    is_cropped = OFFSET in mask_header.fields
    reference_shape = None if is_cropped else tuple(mask_header.sizes[axis] for axis in mask_header.spatial_axes)
    return _Grid(np.column_stack([np.eye(3), offset]), reference_shape, has_position)


def _undo_slice_reversal(affine: Array, num_slices: int) -> Array:
    """Slicer reverses the slices of a left-handed volume on loading. Undo that if it brings the origin back to zero."""
    flip = np.eye(4)
    flip[2] = 0, 0, -1, num_slices - 1
    flipped: Array = affine @ flip
    return flipped if num_slices > 1 and _is_default(flipped) else affine


def _is_default(affine: Array) -> bool:
    """Return whether an affine has its origin at zero, as converters write when the position is unknown."""
    return not affine[:3, 3].round(3).any()


def _read_clip_geometry(video: Source, num_frames: int) -> _ClipGeometry | None:
    """Return the position of a clip in the patient; None if it has none."""
    if video.reader == "nrrd":
        clip_header = header(video.paths[0])
        x, y, time = nrrd.identify_axes(clip_header)
        if clip_header.affine is None:
            return None
        x_column = clip_header.spatial_axes.index(x)
        y_column = clip_header.spatial_axes.index(y)
        depth_column = 3 - x_column - y_column  # the remaining one of 0, 1 and 2
        affine = clip_header.affine[:, [x_column, y_column, depth_column, 3]]
        return _ClipGeometry(affine, is_depth_time=time in clip_header.spatial_axes)
    if video.reader == "nifti":
        geometry = nifti.read_geometry(video.paths[0])
        if geometry.affines and geometry.shape[3] == 1:
            return _ClipGeometry(geometry.affines[0], is_depth_time=True)
    plane = read_frame_geometry(video, num_frames)[0].plane
    return None if plane is None else _ClipGeometry(np.linalg.inv(plane.to_pixels()), is_depth_time=False)


def _list_item_frames(mask_header: NrrdHeader, video: Source, num_frames: int) -> Sequence[int]:
    """Return the frame of each item of a sequence. One with fewer items than frames is placed by its index values."""
    times = read_times(mask_header)
    if times is None or len(times) >= num_frames or video.reader != "nrrd":
        return range(num_frames)
    if (clip_times := read_times(header(video.paths[0]))) is None:
        return range(num_frames)
    gaps = np.abs(times[:, None] - clip_times)
    nearest = tuple(gaps.argmin(1).tolist())
    frame_interval = np.abs(np.diff(clip_times)).min()
    are_on_frames = gaps.min(1).max() <= _MAX_FRAME_OFFSET * frame_interval and len(set(nearest)) == len(nearest)
    return nearest if are_on_frames else range(num_frames)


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


def _find_slices(mask_header: NrrdHeader, to_clip: Array, size: tuple[int, int]) -> _Slices | None:
    """Return the slices that ``to_clip`` [3,4] puts on frames of this height and width; None if they do not fit."""
    if not np.isfinite(to_clip).all():
        return None
    depth = int(np.argmax(np.abs(to_clip[2, :3])))
    x, y = (axis for axis in range(3) if axis != depth)
    axes: Sequence[int] = mask_header.spatial_axes
    lengths = [mask_header.sizes[axis] for axis in axes]
    slice_size = (lengths[y], lengths[x])
    transform = find_alignment(to_clip[:2, [x, y, 3]], slice_size, size, trust_header=True)
    if transform is None or transform.size(slice_size) != size:
        return None
    depth_step = to_clip[2, depth]
    tilt = abs(to_clip[2, x]) * lengths[x] + abs(to_clip[2, y]) * lengths[y]  # how much depth varies within a slice
    if tilt > SAME_SLICE_MM or not depth_step:
        return None
    return _Slices(
        x_axis=axes[x],
        y_axis=axes[y],
        depth_axis=axes[depth],
        num_slices=lengths[depth],
        first_depth=to_clip[2, 3],
        depth_step=depth_step,
        transform=transform,
    )


def _place_slices_as_frames(mask_header: NrrdHeader, to_clip: Array, clip: _Clip) -> Placement | None:
    """Place a volume whose depth is the frame index. Each slice must be one frame, in forward or reverse order."""
    slices = _find_slices(mask_header, to_clip, clip.size)
    if slices is None:
        return None
    first_frame = round(slices.first_depth)
    direction = 1 if slices.depth_step > 0 else -1
    frames = range(first_frame, first_frame + direction * slices.num_slices, direction)
    drift = abs(slices.depth_step - direction) * (slices.num_slices - 1)
    largest_offset = abs(slices.first_depth - first_frame) + drift
    is_inside_clip = min(frames[0], frames[-1]) >= 0 and max(frames[0], frames[-1]) < clip.num_frames
    if largest_offset >= _MAX_FRAME_OFFSET or not is_inside_clip:
        return None
    return Placement(slices.x_axis, slices.y_axis, slices.depth_axis, frames, None, slices.transform)


def _place_in_plane(mask_header: NrrdHeader, to_clip: Array, clip: _Clip) -> Placement | None:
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
        return Placement(slices.x_axis, slices.y_axis, slices.depth_axis, frames, None, slices.transform)
    fixed_slice = (slices.depth_axis, slice_index)
    return Placement(slices.x_axis, slices.y_axis, time, clip.item_frames, fixed_slice, slices.transform)
