"""Convert the *tracks* of Label Studio, boxes on the keyframes of a video, to a box on each frame that they cover.

The ``value`` of a track has its keyframes under ``sequence``, with coordinates in per cent of the image::

    {"framesCount": 48, "duration": 2.0, "sequence": [
        {"frame": 12, "time": 0.5, "enabled": true, "x": 10, "y": 20, "width": 50, "height": 30},
        {"frame": 24, "time": 1.0, "enabled": false, "x": 15, "y": 20, "width": 50, "height": 30}]}

``frame`` counts the frames of Label Studio's video *player*, from 1. The player never reads the rate of a video, but
takes that of the labelling configuration, 24 by default. If the two rates differ, the player's is a *mismatched rate*,
and keyframes are placed by their time.
"""

import bisect
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import parse_number
from medvid_standard.annotations.label_studio.regions import JsonObject, Region
from medvid_standard.annotations.label_studio.shapes import VECTOR_REGIONS_NOTE, read_geometry
from medvid_standard.annotations.shapes import (
    Origin,
    Shape,
)
from medvid_standard.annotations.video_annotation import VideoAnnotation

_BOX_KEYS = ("x", "y", "width", "height")
_SEEK_OFFSET_S = 0.002
"""The player seeks to just after the start of a frame."""

# The duration in the export may differ from the video's by the largest of these three tolerances.
_DURATION_TOLERANCE_FRACTION = 0.05
_DURATION_TOLERANCE_FRAMES = 2
_DURATION_TOLERANCE_S = 0.2


class _Keyframe(NamedTuple):
    """The box of a track on a keyframe, with the keys `_BOX_KEYS` and "rotation"; and whether the track goes on."""

    box: JsonObject
    is_enabled: bool


def read_video_tracks(
    file: AnnotationFile, base: VideoAnnotation, tracks: Sequence[Region], case: Case
) -> VideoAnnotation:
    """Return the annotation of a video with a box on every frame that one of its tracks covers."""
    size = image_size(case.streams["video"])
    frames: dict[int, list[Shape]] = {}
    notes = list(base.notes)
    for index, track in enumerate(tracks):
        track_id = str(track.result.get("id") or index)
        with report_damage_in(file, f"the track {track_id} of {base.video}"):
            mismatched_rate = _find_mismatched_rate(file, track.value, case)
            keyframes = sorted(track.value["sequence"], key=lambda keyframe: parse_number(keyframe["frame"]))
        if mismatched_rate:
            notes.append(
                f"Label Studio counted {mismatched_rate:.4g} frames a second, unlike the video: "
                "boxes are placed by time."
            )
        if any("vertices" in keyframe for keyframe in keyframes):
            notes.append(VECTOR_REGIONS_NOTE)
        keyframe_by_frame = _read_keyframes(file, base, keyframes, mismatched_rate, case)
        for frame, box in _iter_track_boxes(keyframe_by_frame, case.frames):
            is_interpolated = frame not in keyframe_by_frame and track.origin == "drawn"
            origin: Origin = "interpolated" if is_interpolated else track.origin
            shape = Shape(track.label, read_geometry(file, box, size), track=track_id, origin=origin)
            frames.setdefault(frame, []).append(shape)
    sorted_frames = {frame: tuple(frames[frame]) for frame in sorted(frames)}
    return replace(base, frames=sorted_frames, notes=tuple(dict.fromkeys(notes)))


def _find_mismatched_rate(file: AnnotationFile, value: JsonObject, case: Case) -> float | None:
    """Return the player's rate if keyframes must be placed by time; None if the player's frames are the video's.

    Raises:
        DataError: if the track was drawn on a video of another duration.
    """
    num_player_frames = parse_number(value.get("framesCount") or 0)
    duration_s = parse_number(value.get("duration") or 0)
    if not case.fps:
        return None
    _check_duration(file, duration_s, case, case.fps)
    keyframe_rates = [
        parse_number(keyframe["frame"]) / parse_number(keyframe["time"])
        for keyframe in value["sequence"]
        if keyframe.get("time")
    ]
    player_fps = keyframe_rates[-1] if keyframe_rates else num_player_frames * case.fps / case.frames
    if player_fps <= 0:  # the export does not reveal it
        return None
    has_variable_rate = bool(case.times_s)  # only such videos list the time of each frame
    if has_variable_rate:
        return player_fps
    has_same_length = num_player_frames != 0 and abs(num_player_frames - case.frames) <= 1
    if has_same_length:
        return None
    drift_frames = abs(player_fps / case.fps - 1) * case.frames  # by the end of the video
    return player_fps if drift_frames >= 0.5 else None


def _check_duration(file: AnnotationFile, duration_s: float, case: Case, fps: float) -> None:
    """Raise a `DataError` if the duration in the export, 0 if unknown, is not that of the video."""
    video_duration_s = case.frames / fps
    tolerance_s = max(
        _DURATION_TOLERANCE_FRACTION * duration_s, _DURATION_TOLERANCE_FRAMES / fps, _DURATION_TOLERANCE_S
    )
    if duration_s and abs(duration_s - video_duration_s) > tolerance_s:
        raise DataError(
            f"{file} annotates a video of {duration_s:.1f} s, but {case.case_id} lasts {video_duration_s:.1f} "
            "s. Use the video that was uploaded."
        )


def _read_keyframes(
    file: AnnotationFile,
    base: VideoAnnotation,
    keyframes: Sequence[JsonObject],
    mismatched_rate: float | None,
    case: Case,
) -> dict[int, _Keyframe]:
    """Return the keyframes of a track by their frame of the video, without those of vector regions."""
    keyframe_by_frame = {}
    for keyframe in keyframes:
        if "vertices" in keyframe:
            continue
        with report_damage_in(file, f"frame {keyframe['frame']} of {base.video}"):
            box = {name: parse_number(keyframe[name]) for name in _BOX_KEYS}
            box["rotation"] = parse_number(keyframe.get("rotation") or 0)
            frame = _to_video_frame(file, round(parse_number(keyframe["frame"])), mismatched_rate, case)
            keyframe_by_frame[frame] = _Keyframe(box, is_enabled=keyframe.get("enabled", True))
    return keyframe_by_frame


def _to_video_frame(file: AnnotationFile, frame_number: int, mismatched_rate: float | None, case: Case) -> int:
    """Convert the player's frame number, from 1, to the index of the video frame that it displayed.

    At a ``mismatched_rate`` of 24, frame 11 of a video with 48 fps has index 20. Without one, it has index 10.
    """
    frame = frame_number - 1
    if mismatched_rate and case.fps and frame >= 0:
        time_s = frame / mismatched_rate + _SEEK_OFFSET_S
        frame = math.floor(time_s * case.fps)
        if case.times_s and frame <= case.frames:  # the rate varies: take the last frame that starts by this time
            frame = bisect.bisect(case.times_s, case.times_s[0] + time_s) - 1
    if not 0 <= frame <= case.frames:
        raise DataError(
            f"{file} has a box on frame {frame_number}, counted from 1, which is not among the {case.frames} frames of "
            f"{case.case_id}. Use the video that was uploaded."
        )
    return min(frame, case.frames - 1)  # the player rounds the duration up, and repeats the last frame


def _iter_track_boxes(keyframes: Mapping[int, _Keyframe], num_frames: int) -> Iterator[tuple[int, JsonObject]]:
    """Yield each frame that a track covers, with its box.

    After a keyframe that is ``enabled``, the box moves linearly to the next keyframe; if there is none, it stays until
    the video ends. After any other keyframe, the object is absent until the next one.
    """
    for start, end in itertools.pairwise([*keyframes, num_frames]):
        start_box = keyframes[start].box
        end_box = keyframes[end].box if end in keyframes else start_box
        stop = end if keyframes[start].is_enabled else start + 1
        for frame in range(start, stop):
            yield frame, _interpolate_box(start_box, end_box, (frame - start) / (end - start))


def _interpolate_box(start: JsonObject, end: JsonObject, fraction: float) -> JsonObject:
    rotation_change = (end["rotation"] - start["rotation"] + 180) % 360 - 180  # the shorter way round
    box = {name: start[name] + fraction * (end[name] - start[name]) for name in _BOX_KEYS}
    return box | {"rotation": start["rotation"] + fraction * rotation_change}
