"""Warnings about input that a model cannot use: black frames, colour flow, and misread values, axes or orientation.

`list_input_warnings` runs all checks for one video of a prediction. They only warn, and change nothing. The checks of
scaling and orientation cover what test-time normalisation would correct (see ``reading``), if it is off or cannot tell.
"""

from collections.abc import Iterator

import numpy as np

from medvid.audience import for_commands
from medvid.measuring.vocabulary import has_laterality
from medvid.media.recorded import find_pose, is_volume
from medvid.prediction.adapting.appearance import choose_spread_frames
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import (
    STANDARD_PLANES,
    can_turn,
    find_turn,
    get_storage_statistics,
    propose_turn,
)
from medvid.prediction.adapting.timeline import FLOW_WARNING, find_timeline, shows_flow
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, iterate_images, read_images
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import StorageStatistics
from medvid_core.tasks import list_non_mask_outputs

_NUM_CHECKED_FRAMES = 12

_MAX_BLACK_LEVEL = 4
"""The largest grey value in a black frame."""

_MAX_SCALING_DIFFERENCE = 25
"""Two ways to scale a frame disagree if 1 % of its pixels differ by more than this many grey levels."""


def list_input_warnings(info: ModelInfo, video: Case, is_normalised: bool) -> Iterator[str]:
    """Yield the warnings for a video, given whether it is normalised. Raises `DataError` if it cannot be read."""
    storage = get_storage_statistics(info)
    is_normalised = is_normalised and not info.preprocess
    # For a model that predicts only masks, the estimate of their quality reports black and coloured frames already. The
    # frames are then checked here only if all are empty.
    has_quality_estimate = info.form and not list_non_mask_outputs(info.outputs)
    if not has_quality_estimate or find_timeline(info, video).is_empty.all():
        is_trained_on_grey = bool(info.form) and get_appearance_statistics(info).is_grey
        yield from _check_frames(scale_video(video, storage.stretches), is_trained_on_grey)
    yield from _check_axes(info, video)
    if not is_normalised and is_volume(video):
        yield from _check_scaling(video, scale_video(video, storage.stretches))
    yield from _check_orientation(info, video, storage, is_turned=is_normalised and can_turn(info))


def _check_frames(video: Case, is_grey: bool) -> Iterator[str]:
    """Warn of black frames, and of colour flow if the model was trained on grey videos."""
    is_black = []
    has_flow = []
    for _, image in iterate_images(video.streams["video"], choose_spread_frames(video, _NUM_CHECKED_FRAMES)):
        is_black.append(image.max() <= _MAX_BLACK_LEVEL)
        has_flow.append(is_grey and shows_flow(image))
    if any(has_flow):
        yield FLOW_WARNING
    if all(is_black):
        cause = for_commands(" They may have been divided by 255 twice.")
        yield f"The frames are black, so the prediction means nothing.{cause}"
    elif any(is_black):
        quantifier = "Most" if 2 * sum(is_black) > len(is_black) else "Some"
        yield f"{quantifier} frames are black, and the model predicts for them as for any other: cut them out."


def _check_axes(info: ModelInfo, video: Case) -> Iterator[str]:
    """Warn if the shape of an array or volume, which does not record its time axis, suggests another axis order."""
    source = video.streams["video"]
    if not is_volume(video) and (source.paths or source.url):
        return
    height, width = image_size(source)
    # There is no reason to doubt the axes if the frame has the aspect ratio of training, as it is or transposed.
    aspects = get_appearance_statistics(info).spans.get("aspect")
    if aspects and (aspects.holds(width * video.shown_aspect / height, 1.2) or aspects.holds(height / width, 1.05)):
        return
    # The time axis and the height would make a frame with that aspect ratio.
    fits_otherwise = aspects and any(aspects.holds((height / video.frames) ** power, 1.02) for power in (1, -1))
    # The shape looks like [H,W,T]: the first two axes are equal, or the last is far shorter than both.
    seems_time_last = video.frames == height != width or 2 * width < min(height, video.frames)
    if fits_otherwise or seems_time_last:
        order = "(x, y, time)" if source.paths else "[T,H,W]"
        yield (
            f"The video was read as {video.frames} frames of {width} x {height} pixels. Its axes may be in another "
            f"order than {order}, and then the prediction means nothing."
        )


def _check_scaling(video: Case, scaled: Case) -> Iterator[str]:
    """Warn if plain min-max scaling gives a clearly different image than robust scaling, which is turned off."""
    if scaled is video:
        return
    if not scaled.streams["video"].options.measure().white:  # of deep values, only outliers matter
        scaled = scale_video(video, stretch_contrast=True)
    plain, robust = (
        read_images(version.streams["video"], [video.frames // 2]).astype(int) for version in (video, scaled)
    )
    if np.quantile(np.abs(plain - robust), 0.99) > _MAX_SCALING_DIFFERENCE:
        advice = for_commands(" In predict and evaluate, clip.adapt=true scales it robustly.")
        yield (
            "The file is scaled from its minimum to its maximum, so an extreme value or its number type changes the "
            f"brightness: the prediction may be wrong.{advice}"
        )


def _check_orientation(info: ModelInfo, video: Case, storage: StorageStatistics, is_turned: bool) -> Iterator[str]:
    """Warn if left and right may be exchanged, because the file's orientation differs from training or is unknown."""
    pose = find_pose(video)
    if pose is None:
        return
    # If both orientations are known and differ, a warning is needed only if the video is not turned.
    if find_turn(storage, pose) is not None:
        if not is_turned:
            yield "The file is read in another orientation than the training videos: left and right may be exchanged."
        return
    # Otherwise, one of them may be unknown or a placeholder. Warn if what is known suggests a flip anyway. A model
    # without orientations is compared with the standard ones.
    if storage.planes:
        may_be_flipped = propose_turn(storage, pose) is not None
    elif is_volume(video) and not pose.is_placeholder:
        is_unusual = propose_turn(StorageStatistics(planes=STANDARD_PLANES), pose) is not None
        may_be_flipped = is_unusual or (not info.form and has_laterality(info.outputs))
    else:
        may_be_flipped = False
    if (
        may_be_flipped and get_appearance_statistics(info).sector_deg is None
    ):  # the shape of a sector shows its orientation
        yield (
            f"The {'header' if pose.is_placeholder else 'model'} records no position in the patient, so the file is "
            "read as it is stored: if the training videos had another orientation, left and right may be exchanged."
        )
