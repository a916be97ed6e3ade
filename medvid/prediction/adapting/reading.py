"""Harmonise the intensity range and orientation of files, so that format, orientation and dtype do not matter.

Before training, `fit_storage_statistics` records how the training files store their videos. `harmonise_video` then
makes any video agree with these `StorageStatistics`, in training and at inference, in two steps.

**Scaling** to uint8 (``levels``). *Deep* values are those of NIfTI, NRRD and MR DICOM that are not bytes. Bytes that
were saved as another type (from 0 to 1, 255 or 65,535) still count as bytes. Scaling clips values that lie beyond the
central 99 % by more than a quarter of its range.

- If most training videos hold bytes, a video of bytes is used as it is. Deep values are scaled from 0 to their maximum,
  or from their minimum if that is negative or 0 is far away.
- If most hold deep values, every video is scaled from its minimum to its maximum, whatever window its DICOM header
  names. This includes other grey DICOM, except ultrasound.

**Turning** (``planes``). If the orientation in a file's header, its *pose*, differs from that of the training videos,
the frames get a *turn*: one of their eight flips and quarter rotations. Fine-tuning keeps the orientation of its
initial weights. If a video's sector contradicts its header, ``choosing`` drops the turn.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from medvid.media.recorded import find_pose, has_deep_values
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.levels import Scaling, scale_video
from medvid.prediction.adapting.orientation import swaps_axes
from medvid.prediction.adapting.planes import find_common_orientations, find_turn
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.models.training_videos import StorageStatistics, TrainingStatistics

if TYPE_CHECKING:
    from medvid.media.recorded import ImageOrientation
    from medvid_core.models.info import ModelInfo

_MAX_HEADERS = 256
"""The largest number of videos whose headers are read before training."""

_MAX_MEASURED_VIDEOS = 9
"""The largest number of videos whose pixel values are read before training."""

_TURNED_STEP = "reoriented to match the training videos"


def get_storage_statistics(info: ModelInfo) -> StorageStatistics:
    """Return a model's rules for reading files."""
    return info.form.reading or StorageStatistics()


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
    # A placeholder is the pose that programs write if they know none; a made-up pose is a placeholder or derives from
    # one. Placeholders are used only if no file has a genuine pose.
    uses_placeholders = any(pose.is_placeholder for pose in poses) and all(pose.is_made_up for pose in poses)
    directions = [_find_directions(info, pose) for pose in poses if pose.is_placeholder == uses_placeholders]
    storage = StorageStatistics(
        stretches=stretch_contrast, planes=find_common_orientations(np.array(directions)), is_made_up=uses_placeholders
    )
    return TrainingStatistics(reading=storage if deep_videos or poses else None)


def _are_mostly_deep(deep_videos: Sequence[Case], num_videos: int) -> bool:
    """Return whether at least half of all videos are deep, and not merely bytes in another type. A few are measured."""
    is_truly_deep = []
    for video in deep_videos[:: 1 + len(deep_videos) // _MAX_MEASURED_VIDEOS]:
        with suppress(DataError):
            intensities = Scaling(video.streams["video"], video.frames, is_deep=True).measure()
            is_truly_deep.append(not intensities.are_bytes)
    if not is_truly_deep:
        return False
    # This is (deep / all) * (truly deep / measured) >= 1/2, without divisions.
    return 2 * len(deep_videos) * sum(is_truly_deep) >= num_videos * len(is_truly_deep)


def _find_directions(info: ModelInfo, pose: ImageOrientation) -> Floats:
    """Return the directions [2,3] of a training video's axes. Fine-tuning turns them as its initial weights need."""
    turn = find_turn(get_storage_statistics(info), pose) if can_turn(info) else None
    return pose.directions if turn is None else turn @ pose.directions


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
    warp = _build_turn_warp(turn, image_size(video.streams["video"]))
    spacing = video.spacing
    pixel_aspect = video.pixel_aspect
    if swaps_axes(turn):
        spacing = spacing and (spacing[1], spacing[0])
        pixel_aspect = pixel_aspect**-1
    notes = (*video.notes, f"The header states another orientation, so the video is {_TURNED_STEP}.")
    return replace(warp.move_case(scaled), spacing=spacing, pixel_aspect=pixel_aspect, notes=notes), warp


def _build_turn_warp(turn: Floats, size: tuple[int, int]) -> Warp:
    """Return the warp that applies a turn [2,2] of (x, y) to frames of this height and width."""
    height, width = size
    # A flipped axis would give negative coordinates, so the frame is shifted back to start at 0.
    last_pixel = np.array([width - 1, height - 1])
    shift = np.maximum(0, -turn @ last_pixel)
    turned_size = (width, height) if swaps_axes(turn) else (height, width)
    return Warp(source_size=size, rows=to_rows(np.column_stack([turn, shift])), canvas=turned_size, size=turned_size)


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
    changed_streams = {
        name: source for name, source in harmonised.streams.items() if source is not original.streams[name]
    }
    changed_streams.pop("mask", None)
    adaptation = replace(adaptation, streams={**changed_streams, **adaptation.streams})
    if turn is None:
        return adaptation
    # The adaptation's matrix and outline refer to the turned frame, and must refer to the original one.
    original_to_turned = np.vstack([turn.matrix, (0, 0, 1)])  # [3,3], on (x, y, 1)
    turned_to_original = np.linalg.inv(original_to_turned)[:2]
    turned_outline = np.reshape([(x, y, 1) for x, y in adaptation.outline], (-1, 3))
    matrix = np.array(adaptation.matrix) @ original_to_turned if adaptation.matrix else turn.matrix
    return replace(
        adaptation,
        steps=(_TURNED_STEP, *adaptation.steps),
        matrix=to_rows(matrix),
        source_size=turn.source_size,
        outline=to_rows(turned_outline @ turned_to_original.T),
    )
