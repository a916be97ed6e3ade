"""Align an NRRD segmentation with a clip: by their affines or, if one of them has none, voxel to pixel.

The result is a `Placement`: which axes of the file are x, y and time, and which frame each index along time shows.

Such files usually come from 3D Slicer, in one of two forms. In a *volume*, one of the three spatial axes counts the
frames. A *sequence* has a fourth axis for time, and each of its *items* is the segmentation of one frame.

Three coordinate systems are involved:

- the *voxels* of the file, which Slicer may crop to the extent of the segments;
- the *reference volume*, which is the uncropped image as Slicer loaded it;
- the clip's (column, row, *depth*). Depth is the frame index, or else the distance from the image plane in mm.

`place_nrrd` finds the affine ``to_clip`` from the first to the last, and accepts it if the voxels then fit the frames.
A `ReferenceGrid` holds the affine ``to_reference`` from the first to the second, and the ``reference_shape`` if known.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_standard.datasets.masks.mask_alignment import read_frame_geometry
from medvid_standard.datasets.masks.nrrd_reference import ReferenceGrid, find_reference_grid, has_default_origin
from medvid_standard.datasets.masks.nrrd_slices import (
    MAX_FRAME_OFFSET,
    ClipFrames,
    place_in_plane,
    place_slices_as_frames,
)
from medvid_standard.formats import nifti, nrrd
from medvid_standard.formats.nrrd_segments import (
    Placement,
    read_times,
    time_axis,
)
from medvid_standard.formats.nrrd_storage import NrrdHeader, header
from medvid_standard.formats.planes import SAME_SLICE_MM

_TIME_FIRST = ((2, 1, 0), (1, 2, 0))
"""The axes of x, y and time in arrays that programs write without transposing them."""

_ORIGIN_COLUMN = 3  # of an affine


class _ClipGeometry(NamedTuple):
    """The position of a clip in the patient.

    Attributes:
        affine: from (column, row, depth) to LPS patient coordinates.
        is_depth_time: whether depth is the frame index, and not the distance from the image plane in mm.
    """

    affine: Array
    is_depth_time: bool


def place_nrrd(mask_header: NrrdHeader, video: Source, num_frames: int, size: tuple[int, int]) -> Placement:
    """Locate the frames of a clip in a segmentation or a label map. ``size`` is their height and width.

    Raises:
        DataError: it has another size or length, or lies elsewhere.
    """
    path = mask_header.file.path
    height, width = size
    grid = find_reference_grid(mask_header)
    clip_geometry = _read_clip_geometry(video, num_frames)
    clip = ClipFrames(num_frames, size, _list_item_frames(mask_header, video, num_frames))
    if clip_geometry is not None and mask_header.affine is not None:
        to_clip = (np.linalg.inv(clip_geometry.affine) @ mask_header.affine)[:3]
        if placement := _place_by_position(mask_header, grid, to_clip, clip, clip_geometry.is_depth_time):
            return placement
        if grid.has_position and not has_default_origin(clip_geometry.affine):
            raise DataError(
                f"{path} does not lie on the {num_frames} frames of {width} x {height} pixels of its clip, by the "
                "positions in both headers. Segment it with the clip as the source volume, and time as the third axis."
            )
    if placement := _place_by_shape(mask_header, grid, clip):
        return placement
    raise _make_shape_error(mask_header, grid, clip)


def _make_shape_error(mask_header: NrrdHeader, grid: ReferenceGrid, clip: ClipFrames) -> DataError:
    height, width = clip.size
    mask_lengths = grid.reference_shape or tuple(mask_header.sizes[axis] for axis in mask_header.spatial_axes)
    time = time_axis(mask_header)
    num_masks = mask_lengths[2] if time is None else mask_header.sizes[time]
    return DataError(
        f"{mask_header.file.path} has {num_masks} frames of {mask_lengths[0]} x {mask_lengths[1]} pixels, which do not "
        f"lie on the {clip.num_frames} frames of {width} x {height} pixels of its clip. Pair it with the clip that it "
        "was annotated on, or save it again with the geometry of that clip."
    )


def _place_by_position(
    mask_header: NrrdHeader, grid: ReferenceGrid, to_clip: Array, clip: ClipFrames, is_depth_time: bool
) -> Placement | None:
    """Place a segmentation by ``to_clip``, the affine [3,4] from its voxels to the clip's (column, row, depth)."""
    is_sequence = time_axis(mask_header) is not None
    if is_sequence:
        return place_in_plane(mask_header, to_clip, clip)
    if is_depth_time:
        return _place_volume(mask_header, grid, to_clip, clip)

    # The clip lies in one plane. Either the volume's slices are real slices, or Slicer loaded the frames as slices.
    may_have_slice_per_frame = not grid.reference_shape or grid.reference_shape[2] == clip.num_frames
    if clip.num_frames <= 1 or not may_have_slice_per_frame:
        return place_in_plane(mask_header, to_clip, clip)
    if not _does_reference_start_in_plane(grid, to_clip):
        return None
    to_column_and_row = to_clip[:2]
    to_reference_slice = grid.to_reference[2]  # the slice index is the frame, and takes the place of depth in mm
    return _place_volume(mask_header, grid, np.vstack([to_column_and_row, to_reference_slice]), clip)


def _does_reference_start_in_plane(grid: ReferenceGrid, to_clip: Array) -> bool:
    """Return whether voxel (0, 0, 0) of the reference volume lies in the image plane of the clip."""
    linear_part = grid.to_reference[:, :3]
    translation = grid.to_reference[:, 3]
    voxel_in_file = np.linalg.solve(linear_part, -translation)
    depth_mm = to_clip[2] @ (*voxel_in_file, 1)
    return bool(abs(depth_mm) <= SAME_SLICE_MM)


def _place_volume(mask_header: NrrdHeader, grid: ReferenceGrid, to_clip: Array, clip: ClipFrames) -> Placement | None:
    """Place slices as frames, provided that the reference volume has the clip's shape, in any order of axes."""
    clip_lengths = sorted((*clip.size, clip.num_frames))
    if grid.reference_shape is not None and sorted(grid.reference_shape) != clip_lengths:
        return None
    return place_slices_as_frames(mask_header, to_clip, clip)


def _place_by_shape(mask_header: NrrdHeader, grid: ReferenceGrid, clip: ClipFrames) -> Placement | None:
    """Place a segmentation voxel to pixel, in the first order of its axes that gives the shape of the clip."""
    is_volume = time_axis(mask_header) is None
    height, width = clip.size
    clip_shape = (width, height, clip.num_frames if is_volume else 1)
    reference_shape = grid.reference_shape or clip_shape
    axis_orders = [(0, 1, 2), *_TIME_FIRST] if is_volume else [(0, 1, 2)]
    place = place_slices_as_frames if is_volume else place_in_plane
    for order in axis_orders:
        if tuple(reference_shape[axis] for axis in order) != clip_shape:
            continue
        to_clip = grid.to_reference[list(order)]  # its rows, reordered to (column, row, depth)
        if placement := place(mask_header, to_clip, clip):
            return placement
    return None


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
        affine = clip_header.affine[:, [x_column, y_column, depth_column, _ORIGIN_COLUMN]]
        return _ClipGeometry(affine, is_depth_time=time in clip_header.spatial_axes)
    if video.reader == "nifti":
        geometry = nifti.read_geometry(video.paths[0])
        if geometry.affines and geometry.shape[3] == 1:
            return _ClipGeometry(geometry.affines[0], is_depth_time=True)
    plane = read_frame_geometry(video, num_frames)[0].plane
    return None if plane is None else _ClipGeometry(np.linalg.inv(plane.to_pixels()), is_depth_time=False)


def _list_item_frames(mask_header: NrrdHeader, video: Source, num_frames: int) -> Sequence[int]:
    """Return the frame of each item of a sequence.

    Item n is frame n, unless there are fewer items than frames and the time of each item is that of another frame.
    """
    all_frames = range(num_frames)
    item_times = read_times(mask_header)
    if item_times is None or len(item_times) >= num_frames or video.reader != "nrrd":
        return all_frames
    frame_times = read_times(header(video.paths[0]))
    if frame_times is None:
        return all_frames
    distances = np.abs(item_times[:, None] - frame_times)  # [items, frames]
    nearest_frames = tuple(distances.argmin(axis=1).tolist())
    frame_interval = np.abs(np.diff(frame_times)).min()
    are_on_frames = distances.min(axis=1).max() <= MAX_FRAME_OFFSET * frame_interval
    are_distinct = len(set(nearest_frames)) == len(nearest_frames)
    return nearest_frames if are_on_frames and are_distinct else all_frames
