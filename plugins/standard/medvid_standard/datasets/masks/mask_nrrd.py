"""Align an NRRD segmentation with a clip: by their affines or, if one of them has none, voxel to pixel.

3D Slicer may crop a segmentation to its extent, and reverses the slices of a left-handed volume when it loads one.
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
from medvid_standard.formats.nrrd_storage import Header, header
from medvid_standard.formats.planes import SAME_SLICE_MM, find_alignment

_TIME_FIRST = ((2, 1, 0), (1, 2, 0))
"""The axes of x, y and time in arrays that programs write without transposing them."""


class _Grid(NamedTuple):
    """The position of a segmentation within its reference volume, the one on which it was annotated.

    Attributes:
        steps: the affine [3,4] from the file's voxel indices to those of the reference volume.
        lengths: the shape of the reference volume; None if unknown.
        is_placed: whether it has a real position, and not the default origin that a converter writes.
    """

    steps: Array
    lengths: tuple[int, ...] | None
    is_placed: bool


def place_nrrd(mask_header: Header, video: Source, num_frames: int, size: tuple[int, int]) -> Placement:
    """Locate the frames of a clip in a segmentation or a label map. ``size`` is their height and width.

    Raises:
        DataError: it has another size or length, or lies elsewhere.
    """
    path = mask_header.file[0]
    grid = find_reference_grid(mask_header)
    target = _read_clip_affine(video, num_frames)
    items = _list_item_frames(mask_header, video, num_frames)
    if target is not None and mask_header.affine is not None:
        affine = target[0]
        is_depth_time = target[1] and time_axis(mask_header) is None
        steps = (np.linalg.inv(affine) @ mask_header.affine)[:3]
        if (
            not is_depth_time
            and time_axis(mask_header) is None
            and (grid.lengths or (0, 0, num_frames))[2] == num_frames > 1
        ):
            start = np.linalg.solve(grid.steps[:, :3], -grid.steps[:, 3])  # a cine that was loaded as a volume
            steps[2] = grid.steps[2] if abs(steps[2] @ (*start, 1)) <= SAME_SLICE_MM else np.nan
            is_depth_time = True
        sizes_agree = grid.lengths is None or not is_depth_time or sorted(grid.lengths) == sorted((*size, num_frames))
        if sizes_agree and (placement := _fit_placement(mask_header, steps, num_frames, size, is_depth_time, items)):
            return placement
        if grid.is_placed and not _is_default(affine):
            raise DataError(
                f"{path} does not lie on the {num_frames} frames of {size[1]} x {size[0]} pixels of its clip, by the "
                "positions in both headers. Draw it with the clip as the source volume, and time as the third axis."
            )
    # Without usable positions, match by shape.
    is_volume = time_axis(mask_header) is None
    expected_lengths = (size[1], size[0], num_frames if is_volume else 1)
    lengths = grid.lengths or expected_lengths
    for order in ((0, 1, 2), *(_TIME_FIRST if is_volume else ())):
        fits = tuple(lengths[axis] for axis in order) == expected_lengths
        if fits and (
            placement := _fit_placement(mask_header, grid.steps[list(order)], num_frames, size, is_volume, items)
        ):
            return placement
    mask_lengths = grid.lengths or tuple(mask_header.sizes[axis] for axis in mask_header.spatial)
    time = time_axis(mask_header)
    count = mask_lengths[2] if time is None else mask_header.sizes[time]
    raise DataError(
        f"{path} has {count} frames of {mask_lengths[0]} x {mask_lengths[1]} pixels, which do not lie on the "
        f"{num_frames} frames of {size[1]} x {size[0]} pixels of its clip. Pair it with the clip that it was drawn on, "
        "or save it again with the geometry of that clip."
    )


def find_reference_grid(mask_header: Header) -> _Grid:
    """Return the position of a segmentation in its reference volume. Raises `DataError` if its header is damaged."""
    if len(mask_header.spatial) != 3:
        raise make_damage_error(mask_header, f"it has {len(mask_header.spatial)} axes in space, not 3")
    reference_volume = read_reference_geometry(mask_header)
    affine = mask_header.affine
    if reference_volume and affine is not None:
        matrix, lengths = reference_volume
        flip = np.eye(4)
        flip[2] = 0, 0, -1, lengths[2] - 1
        if lengths[2] > 1 and not (matrix @ flip)[:3, 3].round(3).any():  # reversed on loading
            matrix = matrix @ flip
        return _Grid((np.linalg.inv(matrix) @ affine)[:3], lengths, not _is_default(matrix))
    try:
        offset = np.array([int(value) for value in mask_header.fields.get(OFFSET, "0 0 0").split()]).reshape(3)
    except ValueError:
        raise make_damage_error(mask_header, "its offset is not three integers") from None
    is_placed = affine is not None and bool((affine[:3, 3] - affine[:3, :3] @ offset).round(3).any())
    sizes = None if OFFSET in mask_header.fields else tuple(mask_header.sizes[axis] for axis in mask_header.spatial)
    return _Grid(np.column_stack([np.eye(3), offset]), sizes, is_placed)


def _is_default(affine: Array) -> bool:
    return not affine[:3, 3].round(3).any()


def _read_clip_affine(video: Source, num_frames: int) -> tuple[Array, bool] | None:
    """Return the affine from (column, row, depth) to LPS patient coordinates; None if the clip has no position.

    The flag is true if depth is the frame index, and false if it is the distance from the image plane in mm.
    """
    if video.reader == "nrrd":
        clip_header = header(video.paths[0])
        x, y, time = nrrd.identify_axes(clip_header)
        if clip_header.affine is None:
            return None
        order = [clip_header.spatial.index(x), clip_header.spatial.index(y)]
        return clip_header.affine[:, [*order, 3 - sum(order), 3]], time in clip_header.spatial
    if video.reader == "nifti" and (layout := nifti.layout(video.paths[0])).affines and layout.shape[3] == 1:
        return layout.affines[0], True
    plane = read_frame_geometry(video, num_frames)[0].plane
    return None if plane is None else (np.linalg.inv(plane.to_pixels()), False)


def _list_item_frames(mask_header: Header, video: Source, num_frames: int) -> Sequence[int]:
    """Return the frame of each item of a sequence. One with fewer items than frames is placed by its index values."""
    times = read_times(mask_header)
    if times is None or len(times) >= num_frames or video.reader != "nrrd":
        return range(num_frames)
    if (clip_times := read_times(header(video.paths[0]))) is None:
        return range(num_frames)
    gaps = np.abs(times[:, None] - clip_times)
    nearest = tuple(gaps.argmin(1).tolist())
    are_on_frames = gaps.min(1).max() <= np.abs(np.diff(clip_times)).min() / 4 and len(set(nearest)) == len(nearest)
    return nearest if are_on_frames else range(num_frames)


def _fit_placement(
    mask_header: Header, steps: Array, num_frames: int, size: tuple[int, int], is_depth_time: bool, items: Sequence[int]
) -> Placement | None:
    """Return the placement that an affine implies; None if the segmentation then does not fit the clip.

    Args:
        mask_header: the header of the segmentation.
        steps: the affine [3,4] from its voxel indices to (column, row, depth) in the clip.
        num_frames: the number of frames of the clip.
        size: their height and width.
        is_depth_time: whether depth is the frame index, and not the distance from the image plane.
        items: the frame of each item, if the segmentation is a sequence.
    """
    if not np.isfinite(steps).all():
        return None
    depth_axis = int(np.argmax(np.abs(steps[2, :3])))
    x, y = (axis for axis in range(3) if axis != depth_axis)
    axes: Sequence[int] = mask_header.spatial
    lengths = [mask_header.sizes[axis] for axis in axes]
    turn = find_alignment(steps[:2, [x, y, 3]], (lengths[y], lengths[x]), size, exact=True)
    step = steps[2, depth_axis]
    start = steps[2, 3]
    tilt = abs(steps[2, x]) * lengths[x] + abs(steps[2, y]) * lengths[y]
    if turn is None or turn.size((lengths[y], lengths[x])) != size or tilt > SAME_SLICE_MM or not step:
        return None
    time = time_axis(mask_header)
    if is_depth_time:
        first = round(start)
        direction = 1 if step > 0 else -1
        frame_range = range(first, first + direction * lengths[depth_axis], direction)
        is_on_frames = abs(start - first) + abs(step - direction) * (lengths[depth_axis] - 1) < 0.25
        is_inside = min(frame_range[0], frame_range[-1]) >= 0 and max(frame_range[0], frame_range[-1]) < num_frames
        return (
            Placement(axes[x], axes[y], axes[depth_axis], frame_range, None, turn)
            if is_on_frames and is_inside
            else None
        )
    slice_index = min(max(round(-start / step), 0), lengths[depth_axis] - 1)
    if abs(start + slice_index * step) > SAME_SLICE_MM or (1 if time is None else mask_header.sizes[time]) != len(
        items
    ):
        return None
    if time is None:
        return Placement(
            axes[x], axes[y], axes[depth_axis], range(-slice_index, lengths[depth_axis] - slice_index), None, turn
        )
    return Placement(axes[x], axes[y], time, items, (axes[depth_axis], slice_index), turn)
