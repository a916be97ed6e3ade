"""Choose the number of frames in a clip and the stride between them, from the data and the candidate network.

Each function also returns the reason that the plan prints. ``data.length`` is the median number of frames of a video.
``data.level`` is what a label belongs to: a ``pixel`` (masks and landmarks), a ``frame``, or a ``clip`` (the whole
video). A candidate gives its most ``frames``, and in ``span_s`` the seconds that a clip should last: 0 if it has no
preference, and infinity for the whole video.
"""

import math
from typing import NamedTuple

from medvid.formatting import counted
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.rules import MIN_STILL_DICE, SPARSE_LABEL_FRACTION, has_dense_masks
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.specs import Candidate
from medvid_core.tasks import task_of

SPAN_S = 2.0
"""The default duration of a clip for a video-level prediction: about two heartbeats or two strides."""

WHOLE_VIDEO_FRAMES = 256
"""The target number of frames for a long recording with one label."""

MAX_FRAME_GAP_S = 1.0
"""A network that reads whole videos gets a frame at least this often, so that a finding of two seconds is in two."""

FRAMES_PER_S = 15
"""The target rate for per-frame labels. Frames that are closer together are nearly identical."""


class ClipShape(NamedTuple):
    """The number of frames in a clip, the stride between them, and the reason that the plan gives for both."""

    frames: int
    stride: int
    reason: str


def choose_clip_shape(data: DatasetStatistics, candidate: Candidate) -> ClipShape:
    """Return the length and stride of the clips, and the reason for them. The first rule that applies decides."""
    has_video_labels = data.level == "clip"

    # These clips must cover long videos, and may be longer than the median video.
    is_forecast = bool(data.visit_length)
    if is_forecast:
        return _fit_visits(data, candidate.frames)
    reads_whole_videos = math.isinf(candidate.span_s)
    if has_video_labels and reads_whole_videos:
        return _fit_whole_videos(data, candidate.frames)
    if data.anomaly_labels == "videos":  # the label does not say where in the video the anomaly is
        return _fit_whole_videos(data, WHOLE_VIDEO_FRAMES)

    # All others fit into the median video.
    frames = min(candidate.frames, data.length)
    prefers_duration = bool(candidate.span_s)
    if has_video_labels or (prefers_duration and has_dense_masks(data)):
        return _fit_duration(data, frames, candidate.span_s or SPAN_S)
    exploits_static_masks = bool(candidate.if_still) and _has_static_masks(data)
    can_span_video = data.is_evenly_spaced and 1 < frames < data.length
    if exploits_static_masks and can_span_video:
        return _fit_static_masks(data, frames)
    return _fit_motion(data, frames)


def _fit_whole_videos(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip that spans 90 % of the videos, if ``max_frames`` are enough."""
    length = max(data.length, data.length_p90)
    fps = data.fps or DEFAULT_FPS
    # Skip frames down to about 15 a second. Skip more if the clip must span the video, up to `MAX_FRAME_GAP_S`.
    spanning_stride = min(math.ceil(length / max_frames), int(MAX_FRAME_GAP_S * fps))
    stride = max(1, round(fps / FRAMES_PER_S), spanning_stride)
    frames = min(max_frames, math.ceil(length / stride))
    span = "a whole video" if frames * stride >= length else f"{frames * stride / fps:.0f} s"
    reason = (
        f"nine in ten videos have up to {length:,} frames, and a clip spans {span}. An event shorter than "
        f"{stride / fps:.2g} s may fall between its frames and is then never seen"
    )
    return ClipShape(frames, stride, reason)


def _fit_visits(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip for a forecast from a patient's visits, which are joined into a video.

    The clip spans the longest history and one more visit, since the model will later be given that one too.
    """
    length = data.longest + data.visit_length
    motion_stride = round((data.fps or 0) / FRAMES_PER_S)
    spanning_stride = math.ceil(length / max_frames)
    # The stride is at most one visit, so that no visit is skipped.
    stride = min(data.visit_length, max(motion_stride, spanning_stride))
    frames = min(max_frames, math.ceil(length / stride))
    reason = f"a clip holds {counted(frames * stride // data.visit_length, 'visit')} of the usual length, in order"
    return ClipShape(frames, stride, reason)


def _fit_duration(data: DatasetStatistics, frames: int, span_s: float) -> ClipShape:
    """Return the shape of a clip that lasts ``span_s``: 16 frames for 2 s at 32 fps → a stride of 4."""
    stride = round(span_s * (data.fps or DEFAULT_FPS) / frames)
    return _limit_stride(data, ClipShape(frames, stride, f"a clip should span {span_s:g} s"))


def _fit_static_masks(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip that is spread over the median video: 8 of 80 frames → a stride of 10."""
    stride = math.ceil(data.length / max_frames)
    reason = f"{_describe_videos(data)}, and a clip spans them, since the masks do not move"
    return ClipShape(math.ceil(data.length / stride), stride, reason)


def _fit_motion(data: DatasetStatistics, frames: int) -> ClipShape:
    """Return the shape of a clip with about `FRAMES_PER_S` frames a second: 60 fps → a stride of 4."""
    stride = round((data.fps or DEFAULT_FPS) / FRAMES_PER_S)
    has_sparse_labels = data.manually_labelled_frames < SPARSE_LABEL_FRACTION * data.mean_length
    if has_sparse_labels:
        frames = min(frames, 3)
        reason = f"only {data.manually_labelled_frames:.3g} of them are labelled"
    else:
        reason = f"about {FRAMES_PER_S} frames a second are enough to show motion"
    return _limit_stride(data, ClipShape(frames, stride, reason))


def _limit_stride(data: DatasetStatistics, ideal: ClipShape) -> ClipShape:
    """Use the ideal stride only if frames can be skipped, and only as far as a clip fits into the median video."""
    frames = ideal.frames
    stride = 1
    if frames == data.length:
        reason = "so one clip holds a whole video"
    elif frames == 1:
        reason = "and this network sees one at a time"
    elif data.rate and (data.fps or DEFAULT_FPS) < FRAMES_PER_S:
        reason = "and they are already subsampled to the analysis rate"
    elif _needs_every_frame(data):
        reason = "and no frame can be skipped"
    else:
        stride = max(1, min(ideal.stride, data.length // frames))
        reason = f"and {ideal.reason}"
    return ClipShape(frames, stride, f"{_describe_videos(data)}, {reason}")


def _needs_every_frame(data: DatasetStatistics) -> bool:
    """Whether a preprocessor has chosen the frames, they are unevenly spaced, or a label marks a single instant."""
    return (
        data.is_preprocessed or not data.is_evenly_spaced or any(task_of(output).is_instant for output in data.outputs)
    )


def _describe_videos(data: DatasetStatistics) -> str:
    if data.is_preprocessed:  # the plan may yet change the preprocessor's rate
        return "the preprocessor chooses the frames"
    rate_phrase = f" at {data.fps:.3g} fps" if data.fps else ""
    return f"videos have {counted(data.length, 'frame')}{rate_phrase}"


def _has_static_masks(data: DatasetStatistics) -> bool:
    return data.detail is not None and (data.detail.stillness or 0.0) >= MIN_STILL_DICE
