"""How a model reads files, so that a recording gives the same pictures in any format, orientation and number type.

Unlike the rest of a model's form, this is settled before training, and the training videos are read in this way too.

Deep values are those of NIfTI, NRRD and MR DICOM that are not bytes. Bytes that were saved as another type (from 0 to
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
from typing import Any

import numpy as np

from medvid.media.recorded import Pose, find_pose, has_deep_values
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.levels import Scaling, scale_video
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import Reading, VideoForm

_TURNS = np.array([np.diag([x, y])[::order] for order in (1, -1) for y in (1.0, -1.0) for x in (1.0, -1.0)])
"""The eight orientations of a frame, as maps of (x, y). The first changes nothing."""

_MOST_HEADERS, _MOST_MEASURED = 256, 9
"""The number of videos whose headers are read before training, and of those whose values are."""

_SAME_PLANE, _NEAR_PLANE = 0.7, 0.5
"""The cosines between the normals of planes that share one orientation, and of those that can still be compared."""

AS_DISPLAYED = (((1, 0, 0), (0, 1, 0)), ((1, 0, 0), (0, 0, -1)), ((0, 1, 0), (0, 0, -1)))
"""How scanners store transverse, coronal and sagittal slices in DICOM. It holds for planes that training lacked."""

_TURNED = "turned into the orientation of the training videos"


def get_reading(info: ModelInfo) -> Reading:
    """Return how a model reads files."""
    return info.form.reading or Reading()


def propose_turn(reading: Reading, pose: Pose) -> Floats | None:
    """Return the map [2,2] that gives a pose the usual directions; None if it has them, or they are unknown."""
    for planes in map(np.array, (reading.planes, AS_DISPLAYED) if reading.planes else ()):
        if (cosines := _compare_planes(planes, pose.directions)).max() > _NEAR_PLANE:
            number = (_TURNS @ pose.directions * planes[cosines.argmax()]).sum((1, 2)).argmax()
            return _TURNS[number] if number else None
    return None


def find_turn(reading: Reading, pose: Pose | None) -> Floats | None:
    """Return the proposed turn, unless a placeholder on either side leaves it in doubt."""
    if pose is None or pose.is_placeholder or (reading.is_made_up and not pose.is_made_up):
        return None
    return propose_turn(reading, pose)


def survey_files(info: ModelInfo, videos: Sequence[Case]) -> VideoForm:
    """Return the form that says how files are to be read; an empty one for plain videos, or with a preprocessor."""
    some, deep, poses = () if info.preprocess else videos[:: 1 + len(videos) // _MOST_HEADERS], [], []
    for video in some:
        with suppress(DataError):  # training will report it
            deep += [video] if has_deep_values(video) else []
            poses += [pose] if (pose := find_pose(video)) else []
    votes = []
    for video in deep[:: 1 + len(deep) // _MOST_MEASURED]:
        with suppress(DataError):
            votes.append(not Scaling(video.streams["video"], video.frames, is_deep=True).measure().white)
    stretches = bool(votes) and 2 * len(deep) * sum(votes) >= len(some) * len(votes)
    is_made_up = any(pose.is_placeholder for pose in poses) and all(pose.is_made_up for pose in poses)
    directions = []
    for pose in poses:
        if pose.is_placeholder == is_made_up:  # placeholders count only if there is nothing better
            turn = find_turn(get_reading(info), pose) if can_turn(info) else None  # fine-tuning keeps its orientation
            directions.append(pose.directions if turn is None else turn @ pose.directions)
    reading = Reading(stretches, _find_planes(np.array(directions)), is_made_up)
    return VideoForm(reading if deep or poses else None)


def _find_planes(directions: Floats) -> tuple[Any, ...]:
    """Group directions [N,2,3] by their plane, and return the commonest orientation of each group."""
    planes = []
    while len(directions):
        are_alike = np.einsum("aij,bij->ab", directions, directions) > 1 + _SAME_PLANE
        central = are_alike.sum(1).argmax()
        mean = directions[are_alike[central]].mean(0)
        planes.append(to_rows((mean / np.linalg.norm(mean, axis=1, keepdims=True)).round(1)))  # it is published
        directions = directions[_compare_planes(directions, directions[central]) < _SAME_PLANE]
    return tuple(planes)


def _compare_planes(planes: Floats, other: Floats) -> Floats:
    """Return the cosine of the angle between each of some planes [N,2,3] and another."""
    normals = np.cross(*np.concatenate([planes, other[None]]).swapaxes(0, 1))
    normals /= np.linalg.norm(normals, axis=1, keepdims=True)
    return np.asarray(np.abs(normals[:-1] @ normals[-1]))


def can_turn(info: ModelInfo) -> bool:
    """Whether a model's videos may be turned. A fan mask beside a video would not turn with it."""
    return info.fan_crop == "none"


def harmonise_video(info: ModelInfo, video: Case) -> tuple[Case, Warp | None]:
    """Return a video as the model reads it, with its labels, and how it was turned. DataError: it cannot be read."""
    if info.preprocess:
        return video, None
    reading = get_reading(info)
    scaled = scale_video(video, reading.stretches)
    if not can_turn(info) or (turn := find_turn(reading, find_pose(video))) is None:
        return scaled, None
    size, order = image_size(video.streams["video"]), 1 if turn[0, 0] else -1
    shift = np.maximum(0, -turn @ np.subtract(size[::-1], 1))
    height, width = size[::order]
    rows = to_rows(np.column_stack([turn, shift]))
    warp = Warp(source_size=size, rows=rows, canvas=(height, width), size=(height, width))
    spacing = video.spacing and (video.spacing if order == 1 else (video.spacing[1], video.spacing[0]))
    notes = (*video.notes, f"the header states another orientation, so the video is {_TURNED}")
    return replace(warp.move_case(scaled), spacing=spacing, pixel_aspect=video.pixel_aspect**order, notes=notes), warp


def harmonise_all(info: ModelInfo, videos: Sequence[Case]) -> Sequence[Case]:
    """Return the videos that a model learns from, with their labels, as they are to be read according to its form."""

    def harmonise(video: Case) -> Case:
        if video.clips:
            return replace(video, clips=tuple(map(harmonise, video.clips)))
        with suppress(DataError):  # it is reported when it is read
            return harmonise_video(info, video)[0]
        return video

    return list(map(harmonise, videos)) if info.form.reading else videos


def refer_to_original(adaptation: Adaptation, original: Case, harmonised: Case, turn: Warp | None) -> Adaptation:
    """Turn the adaptation of a harmonised video into that of the video as it is stored."""
    streams = {name: each for name, each in harmonised.streams.items() if each is not original.streams[name]}
    streams.pop("mask", None)
    adaptation = replace(adaptation, streams={**streams, **adaptation.streams})
    if turn is None:
        return adaptation
    first = np.vstack([turn.matrix, (0, 0, 1)])
    outline = np.reshape([(x, y, 1) for x, y in adaptation.outline], (-1, 3)) @ np.linalg.inv(first)[:2].T
    return replace(
        adaptation,
        steps=(_TURNED, *adaptation.steps),
        matrix=to_rows(np.array(adaptation.matrix) @ first if adaptation.matrix else turn.matrix),
        source_size=turn.source_size,
        outline=to_rows(outline),
    )
