"""Cautions about what a model cannot use of a video: black frames, colour flow, and misread values or axes."""

from collections.abc import Iterator

import numpy as np

from medvid.audience import for_commands
from medvid.measuring.vocabulary import names_sides
from medvid.media.recorded import find_pose, is_volume
from medvid.prediction.adapting.appearance import spread_frames
from medvid.prediction.adapting.form import read_form
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import AS_DISPLAYED, can_turn, find_turn, get_reading, propose_turn
from medvid.prediction.adapting.timeline import FLOW_CAUTION, find_timeline, shows_flow
from medvid_core.data.cases import Case
from medvid_core.data.readers import each_image, image_size, read_images
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import Reading
from medvid_core.tasks import without_masks

_CHECKED, _BLACK = 12, 4
"""The number of frames that are looked at, and the largest grey value in a black one."""

_OTHER_LEVEL = 25
"""Two ways to scale a frame disagree if a hundredth of its pixels differ by this many grey values."""


def list_cautions(info: ModelInfo, video: Case, adapts: bool) -> Iterator[str]:
    """Say what a model cannot use of a video, which it ``adapts`` or not. DataError: the video cannot be read."""
    reading = get_reading(info)
    adapts = adapts and not info.preprocess
    is_judged = info.form and not without_masks(info.outputs)  # the estimate of quality then covers single frames
    if not is_judged or find_timeline(info, video).is_empty.all():
        yield from _check_frames(scale_video(video, reading.stretches), bool(info.form) and read_form(info).is_grey)
    yield from _check_axes(info, video)
    if not adapts and is_volume(video):
        yield from _check_scaling(video, scale_video(video, reading.stretches))
    yield from _check_orientation(info, video, reading, turns=adapts and can_turn(info))


def _check_frames(video: Case, is_grey: bool) -> Iterator[str]:
    frames = each_image(video.streams["video"], spread_frames(video, _CHECKED))
    black, flow = zip(*((image.max() <= _BLACK, is_grey and shows_flow(image)) for _, image in frames), strict=True)
    if any(flow):
        yield FLOW_CAUTION
    if all(black):
        cause = for_commands(" They may have been divided by 255 twice.")
        yield f"The frames are black, so the answer means nothing.{cause}"
    elif any(black):
        share = "Most" if 2 * sum(black) > len(black) else "Some"
        yield f"{share} frames are black, and the model answers for them as for any other: cut them out."


def _check_axes(info: ModelInfo, video: Case) -> Iterator[str]:
    """Arrays and volumes do not say which axis is time. Their shape may betray a wrong one."""
    source = video.streams["video"]
    if not is_volume(video) and (source.paths or source.url):
        return
    (height, width), aspects = image_size(source), read_form(info).spans.get("aspect")
    if aspects and (aspects.holds(width * video.shown_aspect / height, 1.2) or aspects.holds(height / width, 1.05)):
        return
    fits_otherwise = aspects and any(aspects.holds((height / video.frames) ** power, 1.02) for power in (1, -1))
    if fits_otherwise or video.frames == height != width or 2 * width < min(height, video.frames):
        order = "(x, y, time)" if source.paths else "[T,H,W]"
        yield (
            f"The video was read as {video.frames} frames of {width} x {height} pixels. Its axes may be in another "
            f"order than {order}, and then the answer means nothing."
        )


def _check_scaling(video: Case, scaled: Case) -> Iterator[str]:
    if scaled is video:
        return
    if not scaled.streams["video"].options.measure().white:  # of deep values, only outliers matter
        scaled = scale_video(video, stretches=True)
    plain, robust = (read_images(each.streams["video"], [video.frames // 2]).astype(int) for each in (video, scaled))
    if np.quantile(np.abs(plain - robust), 0.99) > _OTHER_LEVEL:
        advice = for_commands(" In predict and evaluate, clip.adapt=true scales it robustly.")
        yield (
            "The file is scaled from its minimum to its maximum, so an extreme value or its number type changes the "
            f"brightness: the answer may be wrong.{advice}"
        )


def _check_orientation(info: ModelInfo, video: Case, reading: Reading, turns: bool) -> Iterator[str]:
    if (pose := find_pose(video)) is None:
        return
    if find_turn(reading, pose) is not None:
        if not turns:
            yield "The file is read in another orientation than the training videos: left and right may be exchanged."
        return
    if reading.planes:
        is_in_doubt = propose_turn(reading, pose) is not None
    elif is_in_doubt := is_volume(video) and not pose.is_placeholder:
        is_unusual = propose_turn(Reading(planes=AS_DISPLAYED), pose) is not None
        is_in_doubt = is_unusual or (not info.form and names_sides(info.outputs))
    if is_in_doubt and read_form(info).sector_deg is None:  # a sector shows its own orientation
        yield (
            f"The {'header' if pose.is_placeholder else 'model'} records no position in the patient, so the file is "
            "read as it is stored: if the training videos had another orientation, left and right may be exchanged."
        )
