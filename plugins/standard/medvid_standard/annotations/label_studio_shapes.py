"""Convert the regions that `label_studio` has found to shapes, in pixels and on the frames of the video.

Coordinates are in per cent of the image. The keys of a region's ``value`` show what it is:

| key | region | becomes |
| --- | --- | --- |
| ``rle``, ``imageDataURL`` | painted with the brush | `RunLengthMask` |
| ``points`` | a polygon | `Polygon` |
| ``radiusX`` | an ellipse | `Ellipse` |
| ``x`` with ``height`` | a box | `RotatedBox` |
| ``x`` without ``height`` | a keypoint | `Clicks` |
| ``sequence`` | a *track*: boxes on keyframes of a video | a `RotatedBox` on each frame that it covers |

Label Studio's video *player* numbers frames from 1, at a configured rate that need not be the video's. If the rates
differ, keyframes are placed by their time.

label-studio-sdk is not used: it is a server client with dozens of dependencies, and only `_decode_brush` would need it.
"""

import bisect
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import decode_png, make_polygon, parse_number, read_size
from medvid_standard.annotations.shapes import (
    BinaryMask,
    Clicks,
    Ellipse,
    Geometry,
    Origin,
    RotatedBox,
    RunLengthMask,
    Shape,
    Size,
)
from medvid_standard.annotations.video_annotation import VideoAnnotation

JsonObject = Mapping[str, Any]

_BOX_KEYS = ("x", "y", "width", "height")
_VECTOR_REGIONS_NOTE = "Vector regions of Label Studio are ignored: draw polygons or use the brush."
_SEEK_OFFSET_S = 0.002
"""The player seeks to just after the start of a frame."""

# The duration in the export may differ from the video's by the largest of these three tolerances.
_DURATION_TOLERANCE_FRACTION = 0.05
_DURATION_TOLERANCE_FRAMES = 2
_DURATION_TOLERANCE_S = 0.2


class Region(NamedTuple):
    """A region: the results that share an id, merged, since a shape and its labels may be stored separately.

    Attributes:
        result: the first of these results; it names the image and gives its size.
        value: the ``value`` objects of all of them, merged.
        label: the name of its class.
        origin: whether a person or a model made it.
    """

    result: JsonObject
    value: JsonObject
    label: str
    origin: Origin

    @property
    def is_interval(self) -> bool:
        """Whether it has a start and an end in a sound track, a text or a time series, and is no shape."""
        return "start" in self.value

    @property
    def is_in_sound_track(self) -> bool:
        """Whether it has one of the keys that only the intervals of sound tracks have."""
        return "original_length" in self.result or "channel" in self.value


def read_image_regions(
    file: AnnotationFile, base: VideoAnnotation, regions: Sequence[Region], case: Case | None = None
) -> VideoAnnotation:
    """Return the shapes of an image. Regions that do not store the image's size get that of its video, ``case``."""
    shapes = []
    size = None
    notes = base.notes
    for result, value, label, origin in regions:
        if "vertices" in value:
            notes = (*base.notes, _VECTOR_REGIONS_NOTE)
            continue
        with report_damage_in(file, f"the frame {base.image}"):
            size = read_size(file, result, "original_height", "original_width")
            if size is None and case:
                size = image_size(case.streams["video"])
            if size is None:
                raise KeyError("original_height")
            shapes.append(Shape(label, _read_geometry(file, value, size), origin=origin))
    return replace(base, size=size, frames={0: tuple(shapes)} if shapes else {}, notes=notes)


def _read_geometry(file: AnnotationFile, value: JsonObject, size: Size) -> Geometry:
    """Convert a region's value, whose coordinates are in per cent of the image, to a geometry in pixels."""
    height, width = size
    y_scale = height / 100
    x_scale = width / 100
    if "rle" in value:  # painted with the brush
        return RunLengthMask.from_pixels(_decode_brush(value["rle"], size))
    if "imageDataURL" in value:  # a PNG image, which is opaque inside the mask
        image = decode_png(file, value["imageDataURL"].partition(",")[2])
        if image.size != (width, height):
            raise ValueError(f"a mask has {image.width} x {image.height} pixels, its image {width} x {height}")
        alpha = np.asarray(image.convert("RGBA").getchannel("A"))
        return RunLengthMask.from_pixels(alpha > 127)
    if "points" in value:
        return make_polygon([(parse_number(x) * x_scale, parse_number(y) * y_scale) for x, y in value["points"]])
    x = parse_number(value["x"]) * x_scale
    y = parse_number(value["y"]) * y_scale
    degrees = parse_number(value.get("rotation") or 0)
    if "radiusX" in value:  # x and y are the centre, contrary to the documentation
        radius_x = parse_number(value["radiusX"]) * x_scale
        radius_y = parse_number(value["radiusY"]) * y_scale
        return Ellipse(x, y, radius_x, radius_y, degrees)
    if "height" not in value:  # a keypoint
        return Clicks(inside=((x, y),))
    box_width = parse_number(value["width"]) * x_scale
    box_height = parse_number(value["height"]) * y_scale
    return _make_box(x, y, box_width, box_height, degrees)


def _make_box(x: float, y: float, width: float, height: float, degrees: float) -> RotatedBox:
    """Convert a box that is rotated about its first corner (x, y), as in Label Studio, to one about its centre."""
    half_width = width / 2
    half_height = height / 2
    cos = math.cos(math.radians(degrees))
    sin = math.sin(math.radians(degrees))
    centre_x = x + half_width * cos - half_height * sin
    centre_y = y + half_width * sin + half_height * cos
    half_width = abs(half_width)
    half_height = abs(half_height)
    return RotatedBox(
        centre_x - half_width, centre_y - half_height, centre_x + half_width, centre_y + half_height, degrees
    )


class _BitReader:
    """Reads unsigned integers from the bytes of a brush mask, most significant bit first."""

    def __init__(self, data: bytes) -> None:
        self._bits = f"{int.from_bytes(data):0{8 * len(data)}b}"
        self._position = 0

    def read(self, num_bits: int) -> int:
        """Return the next ``num_bits`` bits as a number."""
        start = self._position
        self._position += num_bits
        if self._position > len(self._bits):
            raise ValueError("a brush mask ends too early")
        return int(self._bits[start : self._position], 2)


def _decode_brush(rle: Sequence[int], size: Size) -> BinaryMask:
    """Decode a brush mask: RGBA bytes, run-length encoded by ``@thi.ng/rle-pack``. Alpha is thresholded at half.

    The bit stream starts with the number of values (32 bits), the width of a value (5 bits) and four possible widths of
    a run length (4 bits each). Each run then has a flag for repetition (1 bit), the choice among those widths (2 bits),
    its length, and either one repeated value or all its values. Widths and lengths are stored minus one.
    """
    read_bits = _BitReader(bytes(list(rle))).read
    num_values = read_bits(32)
    value_bits = read_bits(5) + 1
    run_length_bits = [read_bits(4) + 1 for _ in range(4)]
    height, width = size
    if num_values != 4 * height * width or value_bits > 8:
        raise ValueError(f"a brush mask has {num_values // 4} pixels, its image {width} x {height}")
    values = np.zeros(num_values, np.uint8)
    start = 0
    while start < num_values:
        is_repeat = read_bits(1)
        count = read_bits(run_length_bits[read_bits(2)]) + 1
        if is_repeat:
            values[start : start + count] = read_bits(value_bits)
        else:
            values[start : start + count] = [read_bits(value_bits) for _ in range(count)]
        start += count
    alpha = values[3::4].reshape(size)
    inside: BinaryMask = alpha > alpha.max() / 2
    return inside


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
            rate = _find_mismatched_rate(file, track.value, case)
            keyframes = sorted(track.value["sequence"], key=lambda keyframe: parse_number(keyframe["frame"]))
        if rate:
            notes.append(
                f"Label Studio counted {rate:.4g} frames a second, unlike the video: boxes are placed by time."
            )
        if any("vertices" in keyframe for keyframe in keyframes):
            notes.append(_VECTOR_REGIONS_NOTE)
        keyframe_by_frame = _read_keyframes(file, base, keyframes, rate, case)
        for frame, box in _iter_track_boxes(keyframe_by_frame, case.frames):
            is_interpolated = frame not in keyframe_by_frame and track.origin == "drawn"
            origin: Origin = "interpolated" if is_interpolated else track.origin
            shape = Shape(track.label, _read_geometry(file, box, size), track=track_id, origin=origin)
            frames.setdefault(frame, []).append(shape)
    sorted_frames = {frame: tuple(frames[frame]) for frame in sorted(frames)}
    return replace(base, frames=sorted_frames, notes=tuple(dict.fromkeys(notes)))


def _read_keyframes(
    file: AnnotationFile, base: VideoAnnotation, keyframes: Sequence[JsonObject], rate: float | None, case: Case
) -> dict[int, _Keyframe]:
    """Return the keyframes of a track by their frame of the video, without those of vector regions."""
    keyframe_by_frame = {}
    for keyframe in keyframes:
        if "vertices" in keyframe:
            continue
        with report_damage_in(file, f"frame {keyframe['frame']} of {base.video}"):
            box = {name: parse_number(keyframe[name]) for name in _BOX_KEYS}
            box["rotation"] = parse_number(keyframe.get("rotation") or 0)
            frame = _to_video_frame(file, round(parse_number(keyframe["frame"])), rate, case)
            keyframe_by_frame[frame] = _Keyframe(box, is_enabled=keyframe.get("enabled", True))
    return keyframe_by_frame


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


def _find_mismatched_rate(file: AnnotationFile, value: JsonObject, case: Case) -> float | None:
    """Return the rate at which Label Studio counted a track's frames; None if its frames are those of the video.

    Label Studio never reads the rate of a video, but takes that of the labelling configuration, 24 by default.

    Raises:
        DataError: if the track was drawn on a video of another duration.
    """
    player_frame_count = parse_number(value.get("framesCount") or 0)
    duration_s = parse_number(value.get("duration") or 0)
    if not case.fps:
        return None
    _check_duration(file, duration_s, case, case.fps)
    keyframe_rates = [
        parse_number(keyframe["frame"]) / parse_number(keyframe["time"])
        for keyframe in value["sequence"]
        if keyframe.get("time")
    ]
    has_variable_rate = bool(case.times_s)  # only such videos list the time of each frame
    has_same_frame_count = player_frame_count and abs(player_frame_count - case.frames) <= 1
    if has_same_frame_count and not has_variable_rate:
        return None
    rate = keyframe_rates[-1] if keyframe_rates else player_frame_count * case.fps / case.frames
    drift_frames = abs(rate / case.fps - 1) * case.frames  # by the end of the video
    needs_conversion = has_variable_rate or drift_frames >= 0.5
    return rate if rate > 0 and needs_conversion else None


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


def _to_video_frame(file: AnnotationFile, frame_number: int, rate: float | None, case: Case) -> int:
    """Convert Label Studio's frame number, from 1, to the index of the video frame that it displayed.

    ``rate`` is the result of `_find_mismatched_rate`. At a rate of 24, frame 11 of a video with 48 fps has index 20.
    """
    frame = frame_number - 1
    if rate and case.fps and frame >= 0:
        time = frame / rate + _SEEK_OFFSET_S
        frame = math.floor(time * case.fps)
        if case.times_s and frame <= case.frames:
            frame = bisect.bisect(case.times_s, case.times_s[0] + time) - 1
    if not 0 <= frame <= case.frames:
        raise DataError(
            f"{file} has a box on frame {frame_number}, counted from 1, which is not among the {case.frames} frames of "
            f"{case.case_id}. Use the video that was uploaded."
        )
    return min(frame, case.frames - 1)  # the player rounds the duration up, and repeats the last frame
