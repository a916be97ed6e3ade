"""Compare the orientations that file headers state, and find the turn of a frame that makes two of them agree.

A *pose* is a header's `ImageOrientation`. Its *directions* [2,3] are the unit vectors, in LPS patient coordinates, of a
step to the right and a step down in the image: ``((1, 0, 0), (0, 1, 0))`` for a standard transverse slice. They span
its imaging *plane*. A *turn* is one of the eight flips and quarter rotations of a frame, as a matrix [2,2] on (x, y).

Some programs write a *placeholder* pose, since they know none. A pose is *made up* if it is a placeholder, or was
derived from one.
"""

from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.prediction.adapting.warp import to_rows
from medvid_core.arrays import Floats
from medvid_core.models.training_videos import StorageStatistics

if TYPE_CHECKING:
    from medvid.media.recorded import ImageOrientation

_FLIPS = np.array([np.diag([x, y]) for y in (1.0, -1.0) for x in (1.0, -1.0)])
_TURNS = np.concatenate([_FLIPS, _FLIPS[:, ::-1]])
"""The eight turns [8,2,2]: four flips, and the same with x and y exchanged. The first changes nothing."""

_SAME_PLANE_COSINE = 0.7
"""Two imaging planes share one orientation if the cosine between their normals is at least this."""

_NEAR_PLANE_COSINE = 0.5
"""The orientations of two planes can be compared if that cosine is above this."""

STANDARD_PLANES = (((1, 0, 0), (0, 1, 0)), ((1, 0, 0), (0, 0, -1)), ((0, 1, 0), (0, 0, -1)))
"""The standard DICOM directions of transverse, coronal and sagittal slices. Used for planes that training lacked."""


def find_turn(storage: StorageStatistics, pose: ImageOrientation | None) -> Floats | None:
    """Return the turn of `propose_turn`, or None if the two orientations cannot be compared."""
    if pose is None or pose.is_placeholder:
        return None
    if storage.is_made_up and not pose.is_made_up:  # the model's placeholders say nothing about a genuine pose
        return None
    return propose_turn(storage, pose)


def propose_turn(storage: StorageStatistics, pose: ImageOrientation) -> Floats | None:
    """Return the turn that best aligns a pose with the training orientation; None if it is aligned, or unknown."""
    target_directions = _find_target_directions(storage, pose)
    if target_directions is None:
        return None
    turned_directions = _TURNS @ pose.directions  # [8,2,3]
    alignments = (turned_directions * target_directions).sum((1, 2))  # the sum of the two directions' cosines
    best_index = alignments.argmax()
    is_aligned_already = best_index == 0
    return None if is_aligned_already else _TURNS[best_index]


def _find_target_directions(storage: StorageStatistics, pose: ImageOrientation) -> Floats | None:
    """Return the directions of the nearest training plane, else of the nearest standard one; None if none is near."""
    if not storage.planes:
        return None
    for planes in map(np.array, (storage.planes, STANDARD_PLANES)):
        cosines = _compare_planes(planes, pose.directions)
        if cosines.max() > _NEAR_PLANE_COSINE:
            nearest: Floats = planes[cosines.argmax()]
            return nearest
    return None


def find_common_orientations(directions: Floats) -> tuple[Any, ...]:
    """Group the directions [N,2,3] of N videos by their plane, and return the commonest directions of each group."""
    orientations = []
    while len(directions):
        # Two videos are alike if the cosines of their right and of their down directions sum to nearly 2.
        cosine_sums = np.einsum("aij,bij->ab", directions, directions)
        are_alike = cosine_sums > 1 + _SAME_PLANE_COSINE
        most_typical = are_alike.sum(1).argmax()
        mean = directions[are_alike[most_typical]].mean(0)
        unit_directions = mean / np.linalg.norm(mean, axis=1, keepdims=True)
        orientations.append(to_rows(unit_directions.round(1)))  # rounded, since it is published with the model
        # All videos of this plane are done with, whichever way they are turned within it.
        is_in_other_plane = _compare_planes(directions, directions[most_typical]) < _SAME_PLANE_COSINE
        directions = directions[is_in_other_plane]
    return tuple(orientations)


def _compare_planes(planes: Floats, other: Floats) -> Floats:
    """Return the cosine of the angle between each of some planes [N,2,3] and another [2,3]."""
    all_planes = np.concatenate([planes, other[None]])
    normals = np.cross(all_planes[:, 0], all_planes[:, 1])
    normals /= np.linalg.norm(normals, axis=1, keepdims=True)
    other_normal = normals[-1]
    return np.asarray(np.abs(normals[:-1] @ other_normal))
