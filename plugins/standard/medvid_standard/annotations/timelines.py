"""Convert the tags that Label Studio gives in seconds, or in the frames of its video player, to video frames.

A label of the sound track counts seconds. A *timeline* label counts the frames of the *player*, whose rate is set in
the labelling configuration and need not be the video's. The export does not state that rate, so it may be inferred.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import median_low
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.video_annotation import Tag
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.manifest_parts.events.marks import EventTrack
from medvid_standard.datasets.manifest_parts.events.span_conversion import convert_track_to_marks
from medvid_standard.datasets.manifest_parts.events.spans import Span

VIDEO_RATE = 0.0  # as a player rate: the player counted at each video's own rate
_DEFAULT_FPS = 24.0  # Label Studio's frameRate if the labelling configuration sets none
_TEMPLATE_FPS = 25.0  # that of its templates
_ROUNDING_TOLERANCE = 1e-6  # keeps floating-point error from rounding a whole frame number up to the next
_UNKNOWN_PLAYER_RATE = Remark(
    "guess",
    "Label Studio counts the frames of a timeline at the frameRate of the labelling configuration, 24 by default, and "
    "does not export it. Give it with dataset.timeline_fps; the guess, 0, is each video's own rate.",
)


class _Timeline(NamedTuple):
    """Where the last timeline label of a video ends, in the player's frames, and the video's length and rate."""

    end: int
    num_frames: int
    fps: float

    def measure_overrun(self, rate: float) -> float:
        """Return by how many player frames the timeline ends after its video, if the player counted at this rate."""
        player_fps = self.fps if rate == VIDEO_RATE else rate
        return self.end - self.num_frames * player_fps / self.fps


def detect_player_rate(videos: Sequence[AnnotatedVideo], notes: list[Note]) -> float:
    """Infer the player's rate for the timelines that do not reveal it. The first of these that exists is taken.

    1. The usual rate that fits the ends of the timelines best.
    2. The setting of the training run, when a trained model is tested.
    3. `VIDEO_RATE`, with a warning in ``notes`` if Label Studio's default rate would give other frames.
    """
    timelines = _list_timelines_without_rate(videos)
    fitting_rate = _find_fitting_rate(timelines)
    if fitting_rate is not None:
        return fitting_rate
    new_data = NewData.get_current()
    if new_data and new_data.run_settings.get("timeline_fps"):
        return float(new_data.inherit("timeline_fps")["timeline_fps"])
    would_default_move_a_label = any(timeline.end * abs(timeline.fps / _DEFAULT_FPS - 1) >= 1 for timeline in timelines)
    if would_default_move_a_label:
        notes.append(_UNKNOWN_PLAYER_RATE)
    return VIDEO_RATE


def _list_timelines_without_rate(videos: Sequence[AnnotatedVideo]) -> list[_Timeline]:
    timelines = []
    for video in videos:
        ends = [
            tag.frames.stop
            for tag in video.annotation.tags
            if tag.frames and tag.counts_player_frames and not tag.player_fps
        ]
        if ends and video.case.fps:
            timelines.append(_Timeline(max(ends), video.case.frames, video.case.fps))
    return timelines


def _find_fitting_rate(timelines: Sequence[_Timeline]) -> float | None:
    """Return the rate at which, within one frame, most timelines end with their video and none ends after it.

    For example, labels that end at frame 240 of a video of 10 s at 30 fps were counted at 24 fps.
    """
    if not timelines:
        return None
    error_by_rate = {}
    for rate in (VIDEO_RATE, _DEFAULT_FPS, _TEMPLATE_FPS):
        overruns = [timeline.measure_overrun(rate) for timeline in timelines]
        if max(overruns) <= 1 and median_low(overruns) > -1:
            error_by_rate[rate] = sum(abs(overrun) for overrun in overruns)
    return min(error_by_rate, key=lambda rate: error_by_rate[rate], default=None)


def to_video_frames(tag: Tag, case: Case, config: AnnotationsConfig, default_fps: float) -> Tag:
    """Return a tag whose ``frames`` are those of the video ``case``.

    The player's rate is ``dataset.timeline_fps`` if that is set, or else the tag's own, or else ``default_fps``.
    """
    if tag.seconds:
        return replace(tag, frames=_convert_seconds(tag.seconds, tag.label, case))
    if tag.frames is None or not tag.counts_player_frames:
        return tag
    is_rate_set = config.timeline_fps >= 0
    player_fps = config.timeline_fps if is_rate_set else (tag.player_fps or default_fps)
    return replace(tag, frames=_convert_player_frames(tag.frames, tag.label, player_fps, case))


def _convert_seconds(seconds: tuple[float, float], label: str, case: Case) -> range:
    """Return the video frames between two times, by the rules for tables of events."""
    start_s, end_s = seconds
    span = Span(start_s, end_s, name=label, description=f"the label {label!r} of the sound track")
    track = EventTrack([span], kind="bout")  # a bout keeps a frame even if it is shorter than one
    clip = CineInfo(case.frames, case.fps, times_s=case.times_s)
    (mark,) = convert_track_to_marks(track, clip, location=case.case_id, notes=[])
    return range(mark.first, mark.last + 1)


def _convert_player_frames(player_frames: range, label: str, player_fps: float, case: Case) -> range:
    """Return the video frames of a timeline label: at least one, and all within the video."""
    frames_per_player_frame = case.fps / player_fps if case.fps and player_fps != VIDEO_RATE else 1.0
    start = math.ceil(player_frames.start * frames_per_player_frame - _ROUNDING_TOLERANCE)
    stop = math.ceil(player_frames.stop * frames_per_player_frame - _ROUNDING_TOLERANCE)
    max_stop = case.frames + math.ceil(frames_per_player_frame)  # the player may show one frame too many
    if stop > max_stop:
        raise DataError(
            f"The timeline label {label!r} ends with frame {player_frames.stop}, but the video {case.case_id} has "
            f"{case.frames} frames. Give the frameRate of the labelling configuration with dataset.timeline_fps."
        )
    stop = max(stop, start + 1)
    return range(min(start, case.frames - 1), min(stop, case.frames))
