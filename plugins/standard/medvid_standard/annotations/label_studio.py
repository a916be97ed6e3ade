"""Reader of Label Studio's JSON export.

The export is a list of *tasks*. A task shows one image, a list of images or one video, and holds the *annotations* of
people and the *predictions* of models. Each of these is a list of *results*::

    [{"data": {"image": "/data/upload/1/0a1b2c3d-scan_0012.png"},
      "annotations": [{"result": [
          {"id": "r1", "to_name": "image", "original_width": 200, "original_height": 100,
           "value": {"x": 10, "y": 20, "width": 50, "height": 30, "rectanglelabels": ["cyst"]}}]}]}]

Coordinates are in per cent of the image, so this gives a `Drawing` of ``scan_0012.png`` with a box "cyst" from pixel
(20, 20) to (120, 50). ``to_name`` selects the entry of ``data`` that was annotated. The keys of ``value`` show what
kind of result it is:

- A *region* has a location: a shape in an image (``x``, ``points``, ``rle``, ``imageDataURL``), a track of boxes in a
  video (``sequence``), or an interval of the sound track (``start``, ``end``), which becomes a `Tag`.
- Other results label a whole image or video (``choices``, ``taxonomy``) or ranges of its frames (``timelinelabels``).
  They become tags too.

Label Studio's video player numbers frames from 1, at a configured rate that need not be the video's. Tracks are
therefore converted only once their video is known; see `Drawing.fit_to_video`.

label-studio-sdk is not used: it is a server client with dozens of dependencies, and only `_decode_brush` would need it.
"""

import bisect
import functools
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.drawings import Drawing, Tag
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    UploadNames,
    decode_png,
    has_keys,
    load_json,
    make_polygon,
    parse_number,
    read_size,
)
from medvid_standard.annotations.shapes import (
    BinaryMask,
    Clicks,
    Ellipse,
    Geometry,
    Mask,
    Origin,
    RotatedBox,
    Shape,
    Size,
)
from medvid_standard.formats.detect import reader_by_name

JsonObject = Mapping[str, Any]

_BOX_KEYS = ("x", "y", "width", "height")
_SEVERAL_ANNOTATIONS_NOTE = (
    "a task of Label Studio has several annotations: the ground truth is used, or else the latest"
)
_VECTOR_REGIONS_NOTE = "vector regions of Label Studio are ignored: draw polygons or use the brush"
_TEXT_REGIONS_NOTE = (
    "Label Studio's regions in texts and time series are not read: mark the timeline or the sound track"
)
_SEEK_OFFSET_S = 0.002
"""The player seeks to just after the start of a frame."""

# The duration in the export may differ from the video's by the largest of these three tolerances.
_DURATION_TOLERANCE_FRACTION = 0.05
_DURATION_TOLERANCE_FRAMES = 2
_DURATION_TOLERANCE_S = 0.2


class _Region(NamedTuple):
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


_REGION_KEYS = frozenset(("x", "points", "rle", "imageDataURL", "vertices", "sequence", "start"))
"""Keys of results that are regions: located in an image, a sound track, a text or a time series."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether the start of a JSON file, ``head``, has the keys of an export of Label Studio."""
    key_sets = (
        ("annotations", "completed_by"),
        ("annotations", "inner_id"),
        ("result", "from_name", "to_name"),
        ("result", "original_width", "rle"),  # a brush mask may fill the head by itself
        ("annotation_id", "annotator", "original_width"),
    )
    return any(has_keys(head, *keys) for keys in key_sets)


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """Yield the drawings of all tasks. One image or video may get several, which are merged later."""
    data = load_json(file)
    uploads = UploadNames(file)
    tasks = data if isinstance(data, list) else [data]
    for task_number, task in enumerate(tasks, 1):
        with report_damage_in(file, f"task {task_number}"):
            if "annotation_id" in task and "data" not in task:
                raise DataError(f"{file} is in Label Studio's format JSON-MIN, which is not read. Export it as JSON.")
            if isinstance(task.get("task"), dict):  # a cloud storage has a file for each annotation
                task = {**task["task"], "annotations": [task]}
            yield from _read_task(file, task, uploads)


def _read_task(file: AnnotationFile, task: JsonObject, uploads: UploadNames) -> Iterator[Drawing]:
    """Yield the drawings of a task, from its best annotation, or from its best prediction if it has no annotation."""
    annotations = task.get("annotations") or task.get("completions") or ()
    submitted = [entry for entry in annotations if not entry.get("was_cancelled") and not entry.get("skipped")]
    predictions = [entry for entry in task.get("predictions") or () if isinstance(entry, dict)]  # others are only ids
    is_prediction = bool(predictions) and not annotations  # even a cancelled annotation overrules the predictions
    if not submitted and not is_prediction:
        # Unannotated images are listed too: they reveal whether frame numbers start at 0 or 1.
        names = _list_media(task.get("data") or {}, "", uploads)
        yield from (Drawing(file=str(file), image=name) for name in names if _is_image(name))
        return

    results = _choose_annotation(submitted or predictions).get("result") or ()
    regions, notes = _read_regions(results, is_prediction)
    if len(submitted) > 1:
        notes = [_SEVERAL_ANNOTATIONS_NOTE, *notes]
    base = Drawing(file=str(file), notes=tuple(dict.fromkeys(notes)))
    data = task["data"]
    if not results:
        yield from _iter_empty_drawings(base, _list_media(data, "", uploads), is_prediction)
        return
    if not is_prediction:  # tags are taken from people only
        yield from _iter_tag_drawings(base, data, results, uploads)
    yield from _iter_region_drawings(file, base, data, regions, uploads, is_prediction=is_prediction)


def _iter_region_drawings(
    file: AnnotationFile,
    base: Drawing,
    data: JsonObject,
    regions: Sequence[_Region],
    uploads: UploadNames,
    *,
    is_prediction: bool,
) -> Iterator[Drawing]:
    """Yield a drawing for each interval of a sound track, and then one with the shapes of each image or video."""
    shape_regions_by_name: dict[str, list[_Region]] = {}
    for region in regions:
        if region.is_interval and not region.is_in_sound_track:
            yield replace(base, notes=(_TEXT_REGIONS_NOTE,))
            continue
        names = _list_media(data, region.result.get("to_name", ""), uploads)
        name = names[region.result.get("item_index") or 0]
        if not region.is_interval:
            shape_regions_by_name.setdefault(name, []).append(region)
        elif not is_prediction:
            seconds = parse_number(region.value["start"]), parse_number(region.value["end"])
            yield replace(base, video=name, tags=(Tag(region.label, seconds=seconds),))
    for name, shape_regions in shape_regions_by_name.items():
        yield _make_shape_drawing(file, base, name, shape_regions)


def _choose_annotation(annotations: Sequence[JsonObject]) -> JsonObject:
    """Return the annotation that is marked as ground truth, or else the latest; in a tie, the last in the file."""
    return max(
        reversed(annotations), key=lambda entry: (bool(entry.get("ground_truth")), entry.get("updated_at") or "")
    )


def _is_image(name: str) -> bool:
    return reader_by_name(name) == "frames"


def _iter_empty_drawings(base: Drawing, names: Sequence[str], is_prediction: bool) -> Iterator[Drawing]:
    """Yield the drawings of a task without results: its images show no object, and its video is merely listed."""
    empty = replace(base, frames={0: ()}, empty_by_model=frozenset([0] if is_prediction else []))
    yield from (replace(empty, image=name) for name in names if _is_image(name))
    if not is_prediction:
        yield from (replace(base, video=name) for name in names if reader_by_name(name) == "video")


def _make_shape_drawing(file: AnnotationFile, base: Drawing, name: str, regions: Sequence[_Region]) -> Drawing:
    """Return the drawing of the image or video ``name``. What needs the video waits for `Drawing.fit_to_video`."""
    if tracks := [region for region in regions if "sequence" in region.value]:
        video_drawing = replace(base, video=name, classes=tuple(dict.fromkeys(track.label for track in tracks)))
        return replace(video_drawing, fit_to_video=functools.partial(_read_video_tracks, file, video_drawing, tracks))
    image_drawing = replace(base, image=name)
    has_size = all(region.result.get("original_width") for region in regions)  # the API and some backends store none
    if has_size:
        return _read_image_regions(file, image_drawing, regions)
    return replace(image_drawing, fit_to_video=functools.partial(_read_image_regions, file, image_drawing, regions))


def _read_regions(results: Sequence[JsonObject], is_prediction: bool) -> tuple[list[_Region], list[Note]]:
    """Return the regions among the results, and notes on the labels that were dropped.

    A region has one class: its first label, or else its first per-region choice, or else "object".
    """
    results_by_id: dict[Any, list[JsonObject]] = {}
    for index, result in enumerate(results):
        results_by_id.setdefault(result.get("id") or index, []).append(result)
    regions = []
    notes: list[Note] = []
    for region_results in results_by_id.values():
        values = [result.get("value") or {} for result in region_results]
        merged_value = {key: item for value in values for key, item in value.items()}
        if not _is_region(merged_value):
            continue
        names = [name for value in values for name in _list_names(value, "labels")]
        names += [name for value in values for name in _list_names(value, "choices", "taxonomy")]
        label, *other_labels = dict.fromkeys(names or ["object"])
        if other_labels:
            skipped = f"the choice or label {other_labels[0]!r} of {label!r} is ignored"
            notes.append(Remark("note", f"a region has one class: {skipped}"))
        is_by_model = is_prediction or all(result.get("origin") == "prediction" for result in region_results)
        regions.append(_Region(region_results[0], merged_value, label, "model" if is_by_model else "drawn"))
    return regions, notes


def _is_region(value: JsonObject) -> bool:
    return bool(value.keys() & _REGION_KEYS)


def _list_names(value: JsonObject, *key_suffixes: str) -> list[str]:
    """Return the names under the keys with these suffixes; of a path in a taxonomy, its last name."""
    names = (name for key, items in value.items() if key.endswith(key_suffixes) for name in items or ())
    return [str(name[-1] if isinstance(name, list) else name) for name in names]


def _iter_tag_drawings(
    base: Drawing, data: JsonObject, results: Sequence[JsonObject], uploads: UploadNames
) -> Iterator[Drawing]:
    """Yield the labels of the timeline, and the choices that were made for a whole video or image."""
    region_ids = {result.get("id") for result in results if _is_region(result.get("value") or {})} - {None}
    for result in results:
        value = result.get("value") or {}
        labels = _list_names(value, "timelinelabels", "choices", "taxonomy")
        belongs_to_region = _is_region(value) or result.get("id") in region_ids
        if belongs_to_region:
            continue
        if not labels:
            note = Remark("note", f"Label Studio's results of type {result.get('type')} are not read")
            yield replace(base, notes=(note,))
            continue
        names = _list_media(data, result.get("to_name", ""), uploads)
        ranges = value.get("ranges") or ()  # inclusive, and counted from 1
        spans = [range(round(parse_number(span["start"])) - 1, round(parse_number(span["end"]))) for span in ranges]
        if result.get("item_index") is not None:
            names = [names[result["item_index"]]]
        for name in names:
            if _is_image(name):
                yield replace(base, image=name, tags=tuple(Tag(label, range(1)) for label in labels))
            elif spans:
                rate = _find_player_rate(data, results)
                tags = (
                    Tag(label, span, counts_player_frames=True, player_fps=rate) for label in labels for span in spans
                )
                yield replace(base, video=name, tags=tuple(tags))
            else:
                yield replace(base, video=name, tags=tuple(map(Tag, labels)))


def _find_player_rate(data: JsonObject, results: Sequence[JsonObject]) -> float:
    """Return the frame rate of Label Studio's video player; 0 if the task does not reveal it.

    A keyframe reveals it, since it has both a frame number and a time. Otherwise it may be in the task's ``data``, from
    where a labelling configuration with ``frameRate="$fps"`` takes it.
    """
    keyframes = (keyframe for result in results for keyframe in (result.get("value") or {}).get("sequence") or ())
    rates = (
        parse_number(keyframe["frame"]) / parse_number(keyframe["time"])
        for keyframe in keyframes
        if keyframe.get("time")
    )
    if rate := next(rates, 0.0):
        return rate
    data_rates = (value for name, value in data.items() if name.lower() in ("fps", "framerate", "frame_rate"))
    return next((value for value in data_rates if isinstance(value, int | float) and value > 0), 0.0)


def _list_media(data: JsonObject, key: str, uploads: UploadNames) -> list[str]:
    """Return the paths of the images or the video in a task's ``data``.

    If several entries of ``data`` hold media, ``key`` selects one: it is the ``to_name`` of a result. With an empty
    ``key``, nothing is returned in that case.
    """
    paths_by_key = {}
    for name, value in data.items():
        urls = value if isinstance(value, list) else [value]
        paths = [_path_from_url(url, uploads) for url in urls if isinstance(url, str)]
        if paths and all(map(reader_by_name, paths)):
            paths_by_key[name] = paths
    if key in paths_by_key or len(paths_by_key) == 1:
        return paths_by_key.get(key) or next(iter(paths_by_key.values()))
    if key:
        raise ValueError(f"its data name {len(paths_by_key)} images or videos, and none is called {key!r}")
    return []


def _path_from_url(url: str, uploads: UploadNames) -> str:
    """Return the path in a URL, without the signature of a cloud storage or the prefix of an upload."""
    parts = urlsplit(url.replace("\\", "/"))
    query = parse_qs(parts.query.replace("+", "%2B"))
    paths_in_query = query.get("d") or query.get("filepath")  # files that Label Studio serves are named there
    path = paths_in_query[0] if paths_in_query else unquote(parts.path)
    path = path.replace("\\", "/")
    return uploads.restore_label_studio_name(path) if "upload/" in path else path


def _read_image_regions(
    file: AnnotationFile, base: Drawing, regions: Sequence[_Region], case: Case | None = None
) -> Drawing:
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
        return Mask.from_pixels(_decode_brush(value["rle"], size))
    if "imageDataURL" in value:  # a PNG image, which is opaque inside the mask
        image = decode_png(file, value["imageDataURL"].partition(",")[2])
        if image.size != (width, height):
            raise ValueError(f"a mask has {image.width} x {image.height} pixels, its image {width} x {height}")
        alpha = np.asarray(image.convert("RGBA").getchannel("A"))
        return Mask.from_pixels(alpha > 127)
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


def _read_video_tracks(file: AnnotationFile, base: Drawing, tracks: Sequence[_Region], case: Case) -> Drawing:
    """Return the drawing of a video with a box on every frame that one of its tracks covers."""
    size = image_size(case.streams["video"])
    frames: dict[int, list[Shape]] = {}
    notes = list(base.notes)
    for index, track in enumerate(tracks):
        track_id = str(track.result.get("id") or index)
        with report_damage_in(file, f"the track {track_id} of {base.video}"):
            rate = _find_mismatched_rate(file, track.value, case)
            keyframes = sorted(track.value["sequence"], key=lambda keyframe: parse_number(keyframe["frame"]))
        if rate:
            notes.append(f"Label Studio counted {rate:.4g} frames a second, unlike the video: boxes are placed by time")
        box_by_keyframe: dict[int, JsonObject] = {}
        for keyframe in keyframes:
            with report_damage_in(file, f"frame {keyframe['frame']} of {base.video}"):
                if "vertices" in keyframe:
                    notes.append(_VECTOR_REGIONS_NOTE)
                    continue
                box = {name: parse_number(keyframe[name]) for name in _BOX_KEYS}
                box["rotation"] = parse_number(keyframe.get("rotation") or 0)
                frame = _to_video_frame(file, round(parse_number(keyframe["frame"])), rate, case)
                box_by_keyframe[frame] = box | {"enabled": keyframe.get("enabled", True)}
        for frame, frame_box in _iter_track_boxes(box_by_keyframe, case.frames):
            is_interpolated = frame not in box_by_keyframe and track.origin == "drawn"
            origin: Origin = "interpolated" if is_interpolated else track.origin
            shape = Shape(track.label, _read_geometry(file, frame_box, size), track=track_id, origin=origin)
            frames.setdefault(frame, []).append(shape)
    sorted_frames = {frame: tuple(frames[frame]) for frame in sorted(frames)}
    return replace(base, frames=sorted_frames, notes=tuple(dict.fromkeys(notes)))


def _iter_track_boxes(box_by_keyframe: Mapping[int, JsonObject], num_frames: int) -> Iterator[tuple[int, JsonObject]]:
    """Yield each frame that a track covers, with its box.

    After a keyframe that is ``enabled``, the box moves linearly to the next keyframe; if there is none, it stays until
    the video ends. After any other keyframe, the object is absent until the next one.
    """
    for start, end in itertools.pairwise([*box_by_keyframe, num_frames]):
        start_box = box_by_keyframe[start]
        end_box = box_by_keyframe.get(end, start_box)
        stop = end if start_box["enabled"] else start + 1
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
    video_duration_s = case.frames / case.fps
    tolerance_s = max(
        _DURATION_TOLERANCE_FRACTION * duration_s, _DURATION_TOLERANCE_FRAMES / case.fps, _DURATION_TOLERANCE_S
    )
    if duration_s and abs(duration_s - video_duration_s) > tolerance_s:
        raise DataError(
            f"{file} annotates a video of {duration_s:.1f} s, but {case.case_id} lasts {video_duration_s:.1f} "
            "s. Use the video that was uploaded."
        )
    keyframe_rates = [
        parse_number(keyframe["frame"]) / parse_number(keyframe["time"])
        for keyframe in value["sequence"]
        if keyframe.get("time")
    ]
    has_variable_rate = bool(case.times_s)
    has_same_frame_count = player_frame_count and abs(player_frame_count - case.frames) <= 1
    if has_same_frame_count and not has_variable_rate:
        return None
    rate = keyframe_rates[-1] if keyframe_rates else player_frame_count * case.fps / case.frames
    drift_frames = abs(rate / case.fps - 1) * case.frames  # by the end of the video
    needs_conversion = has_variable_rate or drift_frames >= 0.5
    return rate if rate > 0 and needs_conversion else None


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
