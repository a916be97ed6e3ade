"""Warnings about input that a model cannot use: black frames, colour flow, and misread values, axes or orientation.

`list_input_warnings` runs all checks for one video of a prediction. They only warn, and change nothing. The checks of
scaling and orientation cover what test-time normalisation would correct (see ``reading``), if it is off or cannot tell.
"""

from collections.abc import Iterator

import numpy as np

from medvid.audience import for_commands
from medvid.measuring.vocabulary import has_laterality
from medvid.media.recorded import ImageOrientation, find_pose, is_volume
from medvid.prediction.adapting.appearance import choose_spread_frames
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.levels import Scaling, scale_video
from medvid.prediction.adapting.planes import STANDARD_PLANES, find_turn, propose_turn
from medvid.prediction.adapting.reading import can_turn, get_storage_statistics
from medvid.prediction.adapting.timeline import FLOW_WARNING, find_timeline, shows_flow
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, iterate_images, read_images
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import StorageStatistics, ValueRange
from medvid_core.tasks import list_non_mask_outputs

_NUM_CHECKED_FRAMES = 12

_MAX_BLACK_LEVEL = 4
"""The largest grey value in a black frame."""

_MAX_SCALING_DIFFERENCE = 25
"""Two ways to scale a frame disagree if 1 % of its pixels differ by more than this many grey levels."""


def list_input_warnings(info: ModelInfo, video: Case, is_normalised: bool) -> Iterator[str]:
    """Yield the warnings for a video, given whether it is normalised. Raises `DataError` if it cannot be read."""
    storage = get_storage_statistics(info)
    is_harmonised = is_normalised and not info.preprocess  # a preprocessor gets the video unscaled and unturned
    has_training_statistics = bool(info.form)
    # For a model that predicts only masks, the estimate of their quality reports black and coloured frames already. The
    # frames are then checked here only if all are empty.
    has_quality_estimate = has_training_statistics and not list_non_mask_outputs(info.outputs)
    if not has_quality_estimate or find_timeline(info, video).is_empty.all():
        is_trained_on_grey = has_training_statistics and get_appearance_statistics(info).is_grey
        yield from _check_frames(scale_video(video, storage.stretches), is_trained_on_grey)
    yield from _check_axes(info, video)
    if not is_harmonised and is_volume(video):
        yield from _check_scaling(video, scale_video(video, storage.stretches))
    yield from _check_orientation(info, video, storage, is_turned=is_harmonised and can_turn(info))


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
    is_array = not (source.paths or source.url)
    if not (is_volume(video) or is_array):
        return
    height, width = image_size(source)
    if _are_axes_doubtful(video, height, width, training_aspects=get_appearance_statistics(info).spans.get("aspect")):
        order = "(x, y, time)" if source.paths else "[T,H,W]"
        yield (
            f"The video was read as {video.frames} frames of {width} x {height} pixels. Its axes may be in another "
            f"order than {order}, and then the prediction means nothing."
        )


def _are_axes_doubtful(video: Case, height: int, width: int, training_aspects: ValueRange | None) -> bool:
    """Return whether another axis than the first seems to be time. ``training_aspects`` are ratios width / height."""
    if training_aspects:
        fits_as_read = training_aspects.holds(width * video.shown_aspect / height, factor=1.2)
        if fits_as_read or training_aspects.holds(height / width, factor=1.05):  # the latter: only transposed
            return False
        # The time axis and the height would make a frame with the aspect ratio of training, in either order.
        ratio = height / video.frames
        if training_aspects.holds(ratio, factor=1.02) or training_aspects.holds(ratio**-1, factor=1.02):
            return True
    # The shape looks like [H,W,T], such as 112 x 112 x 60 or 200 x 300 x 40.
    are_only_first_two_equal = video.frames == height != width
    is_last_far_shorter = 2 * width < min(height, video.frames)
    return are_only_first_two_equal or is_last_far_shorter


def _check_scaling(video: Case, scaled: Case) -> Iterator[str]:
    """Warn if plain min-max scaling gives a clearly different image than robust scaling, which is turned off."""
    if scaled is video:
        return
    scaling: Scaling = scaled.streams["video"].options
    if not scaling.measure().are_bytes:
        # Stretched deep values span their whole range too, so that only outliers make the two images differ.
        scaled = scale_video(video, stretch_contrast=True)
    middle_frame = [video.frames // 2]
    plain = read_images(video.streams["video"], middle_frame).astype(int)
    robust = read_images(scaled.streams["video"], middle_frame).astype(int)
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
    # Otherwise, one of them may be unknown or a placeholder. Sectors need no warning, since their shape shows their
    # orientation.
    if _may_be_flipped(info, video, storage, pose) and get_appearance_statistics(info).sector_deg is None:
        yield (
            f"The {'header' if pose.is_placeholder else 'model'} records no position in the patient, so the file is "
            "read as it is stored: if the training videos had another orientation, left and right may be exchanged."
        )


def _may_be_flipped(info: ModelInfo, video: Case, storage: StorageStatistics, pose: ImageOrientation) -> bool:
    """Return whether what is known of the orientations of the file (``pose``) and of training suggests a flip."""
    model_has_orientations = bool(storage.planes)
    if model_has_orientations:
        return propose_turn(storage, pose) is not None
    if not is_volume(video) or pose.is_placeholder:
        return False
    differs_from_standard = propose_turn(StorageStatistics(planes=STANDARD_PLANES), pose) is not None
    has_training_statistics = bool(info.form)
    return differs_from_standard or (not has_training_statistics and has_laterality(info.outputs))
