"""Reader of Label Studio's JSON export: tasks are images, lists of images, or videos. Coordinates are in per cent.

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
from medvid_standard.annotations.shapes import Box, Clicks, Ellipse, Geometry, Mask, Origin, Pixels, Shape, Size
from medvid_standard.formats.detect import reader_by_name

Entry = Mapping[str, Any]

_BOX = ("x", "y", "width", "height")
_SEVERAL = "a task of Label Studio has several annotations: the ground truth is used, or else the latest"
_UNREAD = "vector regions of Label Studio are left out: draw polygons or use the brush"
_UNTIMED = "Label Studio's regions in texts and time series are not read: mark the timeline or the sound track"
_SEEK_S = 0.002
"""The player seeks to just after the start of a frame."""


class _Region(NamedTuple):
    """A region: the results that share an id, merged, since a shape and its labels may be stored separately."""

    result: Entry
    value: Entry
    label: str
    origin: Origin


_REGION_KEYS = frozenset(("x", "points", "rle", "imageDataURL", "vertices", "sequence", "start"))
"""Keys of results that are regions: located in an image, a sound track, a text or a time series."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    key_sets = (
        ("annotations", "completed_by"),
        ("annotations", "inner_id"),
        ("result", "from_name", "to_name"),
        ("result", "original_width", "rle"),  # a brush mask may fill the head by itself
        ("annotation_id", "annotator", "original_width"),
    )
    return any(has_keys(head, *keys) for keys in key_sets)


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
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


def _read_task(file: AnnotationFile, task: Entry, uploads: UploadNames) -> Iterator[Drawing]:
    """Yield the drawings of a task, from its best annotation, or from its best prediction if it has no annotation."""
    annotations = task.get("annotations") or task.get("completions") or ()
    submitted = [entry for entry in annotations if not entry.get("was_cancelled") and not entry.get("skipped")]
    predictions = [entry for entry in task.get("predictions") or () if isinstance(entry, dict)]  # others are only ids
    if not submitted and (annotations or not predictions):
        # Unannotated images are listed too: they reveal whether frame numbers start at 0 or 1.
        names = _list_media(task.get("data") or {}, "", uploads)
        yield from (Drawing(file=str(file), image=name) for name in names if reader_by_name(name) == "frames")
        return
    chosen = max(
        reversed(submitted or predictions),
        key=lambda entry: (bool(entry.get("ground_truth")), entry.get("updated_at") or ""),
    )
    notes: list[Note] = [_SEVERAL] if len(submitted) > 1 else []
    by_name: dict[str, list[_Region]] = {}
    results = chosen.get("result") or ()
    regions = list(_iter_regions(results, not submitted, notes))
    base = Drawing(file=str(file), notes=tuple(dict.fromkeys(notes)))
    yield from _list_tags(base, task["data"], results if submitted else (), uploads)
    for region in regions:
        if "start" in region.value and "original_length" not in region.result and "channel" not in region.value:
            yield replace(base, notes=(_UNTIMED,))
            continue
        name = _list_media(task["data"], region.result.get("to_name", ""), uploads)[
            region.result.get("item_index") or 0
        ]
        if "start" not in region.value:
            by_name.setdefault(name, []).append(region)
        elif submitted:
            seconds = parse_number(region.value["start"]), parse_number(region.value["end"])
            yield replace(base, video=name, tags=(Tag(region.label, seconds=seconds),))
    if not results:
        empty = replace(base, frames={0: ()}, empty_by_model=frozenset(() if submitted else (0,)))
        names = _list_media(task["data"], "", uploads)
        yield from (replace(empty, image=name) for name in names if reader_by_name(name) == "frames")
        yield from (replace(base, video=name) for name in names if submitted and reader_by_name(name) == "video")
    for name, regions in by_name.items():
        if tracks := [region for region in regions if "sequence" in region.value]:
            video = replace(base, video=name, classes=tuple(dict.fromkeys(track.label for track in tracks)))
            yield replace(video, fit=functools.partial(_read_video_tracks, file, video, tracks))
        elif all(region.result.get("original_width") for region in regions):
            yield _read_image_regions(file, replace(base, image=name), regions)
        else:  # the API and some backends store no size
            yield replace(
                base, image=name, fit=functools.partial(_read_image_regions, file, replace(base, image=name), regions)
            )


def _iter_regions(results: Sequence[Entry], by_model: bool, notes: list[Note]) -> Iterator[_Region]:
    """Yield the regions among the results. A region's class is its label, or else its per-region choice."""
    results_by_id: dict[Any, list[Entry]] = {}
    for index, result in enumerate(results):
        results_by_id.setdefault(result.get("id") or index, []).append(result)
    for region_results in results_by_id.values():
        values = [result.get("value") or {} for result in region_results]
        merged_value = {key: item for value in values for key, item in value.items()}
        if merged_value.keys() & _REGION_KEYS:
            names = [name for value in values for name in _list_names(value, "labels")]
            names += [name for value in values for name in _list_names(value, "choices", "taxonomy")]
            label, *other_labels = dict.fromkeys(names or ["object"])
            if other_labels:
                skipped = f"the choice or label {other_labels[0]!r} of {label!r} is left out"
                notes.append(Remark("note", f"a region has one class: {skipped}"))
            is_predicted = by_model or all(result.get("origin") == "prediction" for result in region_results)
            yield _Region(region_results[0], merged_value, label, "model" if is_predicted else "drawn")


def _list_names(value: Entry, *key_suffixes: str) -> list[str]:
    """Return the names under the keys with these suffixes; of a path in a taxonomy, its last name."""
    names = (name for key, items in value.items() if key.endswith(key_suffixes) for name in items or ())
    return [str(name[-1] if isinstance(name, list) else name) for name in names]


def _list_tags(base: Drawing, data: Entry, results: Sequence[Entry], uploads: UploadNames) -> Iterator[Drawing]:
    """Yield the labels of the timeline, and the choices that were made for a whole video or image."""
    region_ids = {result.get("id") for result in results if (result.get("value") or {}).keys() & _REGION_KEYS} - {None}
    for result in results:
        value = result.get("value") or {}
        labels = _list_names(value, "timelinelabels", "choices", "taxonomy")
        if value.keys() & _REGION_KEYS or result.get("id") in region_ids:
            continue
        if not labels:
            yield replace(
                base, notes=(Remark("note", f"Label Studio's results of type {result.get('type')} are not read"),)
            )
            continue
        names = _list_media(data, result.get("to_name", ""), uploads)
        ranges = value.get("ranges") or ()  # inclusive, and counted from 1
        spans = [range(round(parse_number(span["start"])) - 1, round(parse_number(span["end"]))) for span in ranges]
        if result.get("item_index") is not None:
            names = [names[result["item_index"]]]
        for name in names:
            if reader_by_name(name) == "frames":
                yield replace(base, image=name, tags=tuple(Tag(label, range(1)) for label in labels))
            elif spans:
                rate = _find_player_rate(data, results)
                tags = (Tag(label, span, by_player=True, player_fps=rate) for label in labels for span in spans)
                yield replace(base, video=name, tags=tuple(tags))
            else:
                yield replace(base, video=name, tags=tuple(map(Tag, labels)))


def _find_player_rate(data: Entry, results: Sequence[Entry]) -> float:
    """Return the player's frame rate, from the times of keyframes or the data for ``frameRate="$fps"``; else 0."""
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


def _list_media(data: Entry, key: str, uploads: UploadNames) -> list[str]:
    """Return the names of the images or the video of a task; ``key`` is that of the tag that shows them."""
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
    path = (query.get("d") or query.get("filepath") or [unquote(parts.path)])[0].replace("\\", "/")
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
            notes = (*base.notes, _UNREAD)
            continue
        with report_damage_in(file, f"the frame {base.image}"):
            size = read_size(file, result, "original_height", "original_width")
            if size is None and case:
                size = image_size(case.streams["video"])
            if size is None:
                raise KeyError("original_height")
            shapes.append(Shape(label, _read_geometry(file, value, size), origin=origin))
    return replace(base, size=size, frames={0: tuple(shapes)} if shapes else {}, notes=notes)


def _read_geometry(file: AnnotationFile, value: Entry, size: Size) -> Geometry:
    """Convert a region's value, whose coordinates are in per cent of the image, to a geometry in pixels."""
    y_scale = size[0] / 100
    x_scale = size[1] / 100
    if "rle" in value:
        return Mask.from_pixels(_decode_brush(value["rle"], size))
    if "imageDataURL" in value:
        image = decode_png(file, value["imageDataURL"].partition(",")[2])
        if image.size != size[::-1]:
            raise ValueError(f"a mask has {image.width} x {image.height} pixels, its image {size[1]} x {size[0]}")
        return Mask.from_pixels(np.asarray(image.convert("RGBA").getchannel("A")) > 127)
    if "points" in value:
        return make_polygon([(parse_number(x) * x_scale, parse_number(y) * y_scale) for x, y in value["points"]])
    x = parse_number(value["x"]) * x_scale
    y = parse_number(value["y"]) * y_scale
    degrees = parse_number(value.get("rotation") or 0)
    if "radiusX" in value:  # x and y are the centre, contrary to the documentation
        return Ellipse(
            x, y, parse_number(value["radiusX"]) * x_scale, parse_number(value["radiusY"]) * y_scale, degrees
        )
    if "height" not in value:
        return Clicks(((x, y),))
    half_width = parse_number(value["width"]) * x_scale / 2
    half_height = parse_number(value["height"]) * y_scale / 2
    cos = math.cos(math.radians(degrees))
    sin = math.sin(math.radians(degrees))
    # Label Studio rotates a box about its first corner, and `Box` about its centre.
    centre_x = x + half_width * cos - half_height * sin
    centre_y = y + half_width * sin + half_height * cos
    half_width = abs(half_width)
    half_height = abs(half_height)
    return Box(centre_x - half_width, centre_y - half_height, centre_x + half_width, centre_y + half_height, degrees)


def _decode_brush(rle: Sequence[int], size: Size) -> Pixels:
    """Decode a brush mask: RGBA bytes, run-length encoded by ``@thi.ng/rle-pack``. Alpha is thresholded at half."""
    bits = f"{int.from_bytes(bytes(list(rle))):0{8 * len(rle)}b}"
    position = 0

    def read_bits(count: int) -> int:
        nonlocal position
        position += count
        if position > len(bits):
            raise ValueError("a brush mask ends too early")
        return int(bits[position - count : position], 2)

    num_values = read_bits(32)
    value_bits = read_bits(5) + 1
    run_length_bits = [read_bits(4) + 1 for _ in range(4)]
    if num_values != 4 * size[0] * size[1] or value_bits > 8:
        raise ValueError(f"a brush mask has {num_values // 4} pixels, its image {size[1]} x {size[0]}")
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
    inside: Pixels = alpha > alpha.max() / 2
    return inside


def _read_video_tracks(file: AnnotationFile, base: Drawing, tracks: Sequence[_Region], case: Case) -> Drawing:
    """Return the boxes of all frames. After a keyframe that is ``enabled``, a box moves to the next one, or stays."""
    size = image_size(case.streams["video"])
    frames: dict[int, list[Shape]] = {}
    notes = list(base.notes)
    for index, (result, value, label, track_origin) in enumerate(tracks):
        track = str(result.get("id") or index)
        keyframes: dict[int, Entry] = {}
        with report_damage_in(file, f"the track {track} of {base.video}"):
            rate = _find_mismatched_rate(file, value, case)
            sequence = sorted(value["sequence"], key=lambda keyframe: parse_number(keyframe["frame"]))
        if rate:
            notes.append(f"Label Studio counted {rate:.4g} frames a second, unlike the video: boxes are placed by time")
        for keyframe in sequence:
            with report_damage_in(file, f"frame {keyframe['frame']} of {base.video}"):
                if "vertices" in keyframe:
                    notes.append(_UNREAD)
                    continue
                box = {name: parse_number(keyframe[name]) for name in _BOX}
                box["rotation"] = parse_number(keyframe.get("rotation") or 0)
                frame = _to_video_frame(file, round(parse_number(keyframe["frame"])), rate, case)
                keyframes[frame] = box | {"enabled": keyframe.get("enabled", True)}
        for start, end in itertools.pairwise([*keyframes, case.frames]):
            start_box = keyframes[start]
            end_box = keyframes.get(end, start_box)
            stop = end if start_box["enabled"] else start + 1
            for frame in range(start, stop):
                frame_box = _interpolate_box(start_box, end_box, (frame - start) / (end - start))
                origin: Origin = "interpolated" if frame > start and track_origin == "drawn" else track_origin
                shape = Shape(label, _read_geometry(file, frame_box, size), track=track, origin=origin)
                frames.setdefault(frame, []).append(shape)
    sorted_frames = {frame: tuple(frames[frame]) for frame in sorted(frames)}
    return replace(base, frames=sorted_frames, notes=tuple(dict.fromkeys(notes)))


def _interpolate_box(start: Entry, end: Entry, fraction: float) -> Entry:
    rotation_change = (end["rotation"] - start["rotation"] + 180) % 360 - 180
    box = {name: start[name] + fraction * (end[name] - start[name]) for name in _BOX}
    return box | {"rotation": start["rotation"] + fraction * rotation_change}


def _find_mismatched_rate(file: AnnotationFile, value: Entry, case: Case) -> float | None:
    """Return the rate at which Label Studio counted frames, unless it counted those of the video.

    It never reads the rate of a video, but takes that of the labelling configuration, 24 by default.
    """
    count = parse_number(value.get("framesCount") or 0)
    duration = parse_number(value.get("duration") or 0)
    if not case.fps:
        return None
    if duration and abs(duration - case.frames / case.fps) > max(0.05 * duration, 2 / case.fps, 0.2):
        raise DataError(
            f"{file} was drawn on a video of {duration:.1f} s, and {case.case_id} lasts {case.frames / case.fps:.1f} "
            "s. Use the video that was uploaded."
        )
    keyframe_rates = [
        parse_number(key["frame"]) / parse_number(key["time"]) for key in value["sequence"] if key.get("time")
    ]
    if count and abs(count - case.frames) <= 1 and not case.times_s:
        return None
    rate = keyframe_rates[-1] if keyframe_rates else count * case.fps / case.frames
    return rate if rate > 0 and (case.times_s or abs(rate / case.fps - 1) * case.frames >= 0.5) else None


def _to_video_frame(file: AnnotationFile, frame_number: int, rate: float | None, case: Case) -> int:
    """Convert Label Studio's frame number, from 1, to the index of the video frame that it displayed."""
    frame = frame_number - 1
    if rate and case.fps and frame >= 0:
        time = frame / rate + _SEEK_S
        frame = math.floor(time * case.fps)
        if case.times_s and frame <= case.frames:
            frame = bisect.bisect(case.times_s, case.times_s[0] + time) - 1
    if not 0 <= frame <= case.frames:
        raise DataError(
            f"{file} has a box on frame {frame_number}, counted from 1, which is not among the {case.frames} frames of "
            f"{case.case_id}. Use the video that was uploaded."
        )
    return min(frame, case.frames - 1)  # the player rounds the duration up, and repeats the last frame
