"""Harmonise the intensity range and orientation of files, so that format, orientation and dtype do not matter.

The rules are stored in a model as its `StorageStatistics`. Unlike its other appearance statistics, they are determined
before training, and also apply to the training videos. A *turn* is one of the eight flips and quarter rotations of a
frame.

`fit_storage_statistics` derives the rules from the training files, and `harmonise_video` applies them to a video. A
`ImageOrientation` is the orientation that a header states. Some programs write a *placeholder* there, since they know
none; a pose is *made up* if it is a placeholder, or was derived from one.

*Deep* values are those of NIfTI, NRRD and MR DICOM that are not bytes. Bytes that were saved as another type (from 0 to
1, 255 or 65,535) still count as bytes. Scaling clips values that lie beyond the central 99 % by more than a quarter of
its range.

- If most training videos hold bytes, a video of bytes is used as it is. Deep values are scaled from 0 to their maximum,
  or from their minimum if that is negative or 0 is far away.
- If most hold deep values, every video is scaled from its minimum to its maximum, whatever window its DICOM header
  names. This includes other grey DICOM, except ultrasound.

Fine-tuning keeps the orientation of its initial weights. A video whose sector contradicts its header is not turned.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.media.recorded import find_pose, has_deep_values
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.levels import Scaling, scale_video
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.models.training_videos import StorageStatistics, TrainingStatistics

if TYPE_CHECKING:
    from medvid.media.recorded import ImageOrientation
    from medvid_core.models.info import ModelInfo

_TURNS = np.array([np.diag([x, y])[::order] for order in (1, -1) for y in (1.0, -1.0) for x in (1.0, -1.0)])
"""The eight orientations of a frame, as maps of (x, y). The first changes nothing."""

_MAX_HEADERS = 256
"""The largest number of videos whose headers are read before training."""

_MAX_MEASURED_VIDEOS = 9
"""The largest number of videos whose pixel values are read before training."""

_SAME_PLANE_COSINE = 0.7
"""Two imaging planes share one orientation if the cosine between their normals is at least this."""

_NEAR_PLANE_COSINE = 0.5
"""The orientations of two planes can be compared if that cosine is above this."""

STANDARD_PLANES = (((1, 0, 0), (0, 1, 0)), ((1, 0, 0), (0, 0, -1)), ((0, 1, 0), (0, 0, -1)))
"""The standard DICOM directions of transverse, coronal and sagittal slices. Used for planes that training lacked."""

_TURNED_STEP = "reoriented to match the training videos"


def get_storage_statistics(info: ModelInfo) -> StorageStatistics:
    """Return a model's rules for reading files."""
    return info.form.reading or StorageStatistics()


def propose_turn(storage: StorageStatistics, pose: ImageOrientation) -> Floats | None:
    """Return the turn [2,2] that best aligns a pose with the training orientation; None if aligned or unknown."""
    if not storage.planes:
        return None
    # Compare with the planes of training first, and with the standard planes if none of those is near.
    for planes in map(np.array, (storage.planes, STANDARD_PLANES)):
        cosines = _compare_planes(planes, pose.directions)
        if cosines.max() > _NEAR_PLANE_COSINE:
            # For each turn, the sum of the dot products of the two turned directions with those of the nearest plane.
            alignments = (_TURNS @ pose.directions * planes[cosines.argmax()]).sum((1, 2))
            best_index = alignments.argmax()
            return _TURNS[best_index] if best_index else None
    return None


def find_turn(storage: StorageStatistics, pose: ImageOrientation | None) -> Floats | None:
    """Return the proposed turn, unless the video's or the model's orientation is only a placeholder."""
    if pose is None or pose.is_placeholder or (storage.is_made_up and not pose.is_made_up):
        return None
    return propose_turn(storage, pose)


def fit_storage_statistics(info: ModelInfo, videos: Sequence[Case]) -> TrainingStatistics:
    """Derive the `StorageStatistics` from the training files.

    The result is empty for 8-bit videos without an orientation, and for a model with a preprocessor.
    """
    sampled = () if info.preprocess else videos[:: 1 + len(videos) // _MAX_HEADERS]
    deep_videos = []
    poses = []
    for video in sampled:
        with suppress(DataError):  # training will report it
            if has_deep_values(video):
                deep_videos.append(video)
            if pose := find_pose(video):
                poses.append(pose)

    stretch_contrast = _are_mostly_deep(deep_videos, num_videos=len(sampled))
    is_made_up = any(pose.is_placeholder for pose in poses) and all(pose.is_made_up for pose in poses)
    # Placeholders count only if there is nothing better.
    directions = [_find_directions(info, pose) for pose in poses if pose.is_placeholder == is_made_up]
    storage = StorageStatistics(stretch_contrast, _find_planes(np.array(directions)), is_made_up)
    return TrainingStatistics(storage if deep_videos or poses else None)


def _are_mostly_deep(deep_videos: Sequence[Case], num_videos: int) -> bool:
    """Return whether at least half of all videos are deep, and not merely bytes in another type. A few are measured."""
    is_truly_deep = []
    for video in deep_videos[:: 1 + len(deep_videos) // _MAX_MEASURED_VIDEOS]:
        with suppress(DataError):
            is_truly_deep.append(not Scaling(video.streams["video"], video.frames, is_deep=True).measure().white)
    # This is (deep / all) * (truly deep / measured) >= 1/2, without divisions.
    return bool(is_truly_deep) and 2 * len(deep_videos) * sum(is_truly_deep) >= num_videos * len(is_truly_deep)


def _find_directions(info: ModelInfo, pose: ImageOrientation) -> Floats:
    """Return the directions [2,3] of a training video's axes. Fine-tuning turns them as its initial weights need."""
    turn = find_turn(get_storage_statistics(info), pose) if can_turn(info) else None
    return pose.directions if turn is None else turn @ pose.directions


def _find_planes(directions: Floats) -> tuple[Any, ...]:
    """Group directions [N,2,3] by their plane, and return the commonest orientation of each group."""
    planes = []
    while len(directions):
        # Two orientations are alike if the cosines of their right and of their down directions sum to nearly 2. Take
        # the largest such cluster, and then remove all videos of its plane, whichever their orientation.
        are_alike = np.einsum("aij,bij->ab", directions, directions) > 1 + _SAME_PLANE_COSINE
        central = are_alike.sum(1).argmax()
        mean = directions[are_alike[central]].mean(0)
        unit_directions = mean / np.linalg.norm(mean, axis=1, keepdims=True)
        planes.append(to_rows(unit_directions.round(1)))  # rounded, since it is published with the model
        directions = directions[_compare_planes(directions, directions[central]) < _SAME_PLANE_COSINE]
    return tuple(planes)


def _compare_planes(planes: Floats, other: Floats) -> Floats:
    """Return the cosine of the angle between each of some planes [N,2,3] and another."""
    normals = np.cross(*np.concatenate([planes, other[None]]).swapaxes(0, 1))
    normals /= np.linalg.norm(normals, axis=1, keepdims=True)
    return np.asarray(np.abs(normals[:-1] @ normals[-1]))


def can_turn(info: ModelInfo) -> bool:
    """Return whether a model's videos may be turned. A fan mask in a separate file would not turn with its video."""
    return info.fan_crop == "none"


def harmonise_video(info: ModelInfo, video: Case) -> tuple[Case, Warp | None]:
    """Return a video and its labels scaled and turned for a model, and the turn. Raises `DataError` if unreadable."""
    if info.preprocess:
        return video, None
    storage = get_storage_statistics(info)
    scaled = scale_video(video, storage.stretches)
    turn = find_turn(storage, find_pose(video)) if can_turn(info) else None
    if turn is None:
        return scaled, None
    size = image_size(video.streams["video"])
    order = 1 if turn[0, 0] else -1  # -1 if the turn swaps x and y
    # A flipped axis would give negative coordinates, so the frame is shifted back to start at 0.
    shift = np.maximum(0, -turn @ np.subtract(size[::-1], 1))
    height, width = size[::order]
    rows = to_rows(np.column_stack([turn, shift]))
    warp = Warp(source_size=size, rows=rows, canvas=(height, width), size=(height, width))
    spacing = video.spacing and (video.spacing if order == 1 else (video.spacing[1], video.spacing[0]))
    notes = (*video.notes, f"The header states another orientation, so the video is {_TURNED_STEP}.")
    return replace(warp.move_case(scaled), spacing=spacing, pixel_aspect=video.pixel_aspect**order, notes=notes), warp


def harmonise_all(info: ModelInfo, videos: Sequence[Case]) -> Sequence[Case]:
    """Apply `harmonise_video` to the training videos and their labels."""

    def harmonise(video: Case) -> Case:
        if video.clips:
            return replace(video, clips=tuple(map(harmonise, video.clips)))
        with suppress(DataError):  # it is reported when it is read
            return harmonise_video(info, video)[0]
        return video

    return list(map(harmonise, videos)) if info.form.reading else videos


def compose_with_harmonisation(
    adaptation: Adaptation, original: Case, harmonised: Case, turn: Warp | None
) -> Adaptation:
    """Return the adaptation of a harmonised video, composed with the harmonisation, so that it fits the original."""
    streams = {name: source for name, source in harmonised.streams.items() if source is not original.streams[name]}
    streams.pop("mask", None)
    adaptation = replace(adaptation, streams={**streams, **adaptation.streams})
    if turn is None:
        return adaptation
    turn_matrix = np.vstack([turn.matrix, (0, 0, 1)])
    outline = np.reshape([(x, y, 1) for x, y in adaptation.outline], (-1, 3)) @ np.linalg.inv(turn_matrix)[:2].T
    return replace(
        adaptation,
        steps=(_TURNED_STEP, *adaptation.steps),
        matrix=to_rows(np.array(adaptation.matrix) @ turn_matrix if adaptation.matrix else turn.matrix),
        source_size=turn.source_size,
        outline=to_rows(outline),
    )
