"""Compare and group the image planes of DICOM frames, allowing for rounding in their headers.

A *plane* is here a list of the frames that have one position and orientation. A *stack* is a list of parallel planes.
"""

import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Sequence

from medvid_standard.formats.dicom_frames import Frame

_JITTER_MM = 0.5  # tolerances for rounding in positions and direction cosines
_JITTER_COSINE = 0.01
_NUM_STACKS_SEARCHED = 8  # a plane is compared only with this many of the latest stacks of parallel planes


def group_by_position(frames: Sequence[Frame]) -> list[list[Frame]]:
    """Group frames whose position and orientation are equal up to rounding."""
    planes: list[list[Frame]] = []
    planes_by_cell: dict[tuple[int, ...], list[list[Frame]]] = {}  # cubes of 1 mm: only neighbours are compared
    for same_pose in group_by(frames, lambda frame: (frame.position, frame.orientation)):
        cell = tuple(map(math.floor, same_pose[0].position))
        nearby_cells = itertools.product(*((coordinate - 1, coordinate, coordinate + 1) for coordinate in cell))
        nearby_planes = (plane for nearby_cell in nearby_cells for plane in planes_by_cell.get(nearby_cell, ()))
        matching_plane = next((plane for plane in nearby_planes if _coincide(plane[0], same_pose[0])), None)
        if matching_plane is None:
            planes.append(same_pose)
            planes_by_cell.setdefault(cell, []).append(same_pose)
        else:
            matching_plane.extend(same_pose)
    return planes


def group_parallel_planes(planes: list[list[Frame]]) -> list[list[list[Frame]]]:
    """Collect parallel planes into stacks, in order of instance number."""
    stacks: list[list[list[Frame]]] = []
    for plane in sorted(planes, key=lambda plane: min(frame.number or 0 for frame in plane)):
        for stack in stacks[-_NUM_STACKS_SEARCHED:]:
            first_plane = stack[0]
            if _are_parallel(first_plane[0], plane[0]):
                stack.append(plane)
                break
        else:
            stacks.append([plane])
    return stacks


def group_adjacent_planes(planes: list[list[Frame]], max_distance_mm: float) -> list[list[list[Frame]]]:
    """Divide ordered planes into runs of parallel ones, each closer than ``max_distance_mm`` to the previous one."""
    runs = [[planes[0]]]
    for previous, plane in itertools.pairwise(planes):
        distance_mm = abs(position_along_normal(plane[0]) - position_along_normal(previous[0]))
        if not _are_parallel(previous[0], plane[0]) or distance_mm >= max_distance_mm:
            runs.append([])
        runs[-1].append(plane)
    return runs


def _coincide(frame: Frame, other: Frame) -> bool:
    tolerance_mm = min(_JITTER_MM, frame.thickness / 4) if frame.thickness else _JITTER_MM
    return math.dist(frame.position, other.position) <= tolerance_mm and _are_parallel(frame, other)


def _are_parallel(frame: Frame, other: Frame) -> bool:
    """Whether two frames have the same direction cosines, up to rounding."""
    return all(abs(a - b) <= _JITTER_COSINE for a, b in zip(frame.orientation, other.orientation, strict=False))


def position_along_normal(frame: Frame) -> float:
    """Return the position of a plane along its normal (the cross product of its direction cosines), in mm."""
    row_x, row_y, row_z, column_x, column_y, column_z = frame.orientation or (1, 0, 0, 0, 1, 0)
    x, y, z = frame.position
    normal_x = row_y * column_z - row_z * column_y
    normal_y = row_z * column_x - row_x * column_z
    normal_z = row_x * column_y - row_y * column_x
    return x * normal_x + y * normal_y + z * normal_z


def group_by[T](items: Iterable[T], key: Callable[[T], Hashable]) -> list[list[T]]:
    """Return the lists of items that have the same key, in the order of their first items."""
    groups: dict[Hashable, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return list(groups.values())
