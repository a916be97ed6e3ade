"""Label Studio's JSON export: tasks that are images, lists of images, or videos. Coordinates are in per cent.

label-studio-sdk is not used: it would bring the client of a server, with dozens of dependencies, for `_brush` alone.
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
from medvid_standard.annotations.files import AnnotationFile, checked
from medvid_standard.annotations.json_files import Uploads, has_keys, load, number, picture, polygon, size_in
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
    """The results that share an id: a shape and its labels may be stored apart."""

    result: Entry
    value: Entry
    label: str
    origin: Origin


_PLACED = frozenset(("x", "points", "rle", "imageDataURL", "vertices", "sequence", "start"))
"""Keys of the results that have a place in the picture, or in a sound track, a text or a time series."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    keys = (("annotations", "completed_by"), ("annotations", "inner_id"), ("result", "from_name", "to_name"))
    brush = ("result", "original_width", "rle")  # may fill the head by itself
    return any(has_keys(head, *each) for each in (*keys, brush, ("annotation_id", "annotator", "original_width")))


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
    data, uploads = load(file), Uploads(file)
    for place, task in enumerate(data if isinstance(data, list) else [data], 1):
        with checked(file, f"task {place}"):
            if "annotation_id" in task and "data" not in task:
                raise DataError(f"{file} is in Label Studio's format JSON-MIN, which is not read. Export it as JSON.")
            if isinstance(task.get("task"), dict):  # a cloud storage has a file for each annotation
                task = {**task["task"], "annotations": [task]}
            yield from _task(file, task, uploads)


def _task(file: AnnotationFile, task: Entry, uploads: Uploads) -> Iterator[Drawing]:
    given = task.get("annotations") or task.get("completions") or ()
    done = [each for each in given if not each.get("was_cancelled") and not each.get("skipped")]
    predicted = [each for each in task.get("predictions") or () if isinstance(each, dict)]  # or else only their ids
    if not done and (given or not predicted):  # the numbers of all images show from where they count
        names = _media(task.get("data") or {}, "", uploads)
        yield from (Drawing(file=str(file), image=name) for name in names if reader_by_name(name) == "frames")
        return
    chosen = max(reversed(done or predicted), key=lambda e: (bool(e.get("ground_truth")), e.get("updated_at") or ""))
    notes: list[Note] = [_SEVERAL] if len(done) > 1 else []
    by_name: dict[str, list[_Region]] = {}
    results = chosen.get("result") or ()
    regions = list(_regions(results, not done, notes))
    base = Drawing(file=str(file), notes=tuple(dict.fromkeys(notes)))
    yield from _list_tags(base, task["data"], results if done else (), uploads)
    for region in regions:
        if "start" in region.value and "original_length" not in region.result and "channel" not in region.value:
            yield replace(base, notes=(_UNTIMED,))
            continue
        name = _media(task["data"], region.result.get("to_name", ""), uploads)[region.result.get("item_index") or 0]
        if "start" not in region.value:
            by_name.setdefault(name, []).append(region)
        elif done:
            seconds = number(region.value["start"]), number(region.value["end"])
            yield replace(base, video=name, tags=(Tag(region.label, seconds=seconds),))
    if not results:
        empty = replace(base, frames={0: ()}, empty_by_model=frozenset(() if done else (0,)))
        names = _media(task["data"], "", uploads)
        yield from (replace(empty, image=name) for name in names if reader_by_name(name) == "frames")
        yield from (replace(base, video=name) for name in names if done and reader_by_name(name) == "video")
    for name, regions in by_name.items():
        if tracks := [region for region in regions if "sequence" in region.value]:
            video = replace(base, video=name, classes=tuple(dict.fromkeys(track.label for track in tracks)))
            yield replace(video, fit=functools.partial(_on_video, file, video, tracks))
        elif all(region.result.get("original_width") for region in regions):
            yield _on_image(file, replace(base, image=name), regions)
        else:  # the API and some backends store no size
            yield replace(base, image=name, fit=functools.partial(_on_image, file, replace(base, image=name), regions))


def _regions(results: Sequence[Entry], by_model: bool, notes: list[Note]) -> Iterator[_Region]:
    """Yield what has a place. Its class is its label, or else the choice that was made for it."""
    joined: dict[Any, list[Entry]] = {}
    for place, result in enumerate(results):
        joined.setdefault(result.get("id") or place, []).append(result)
    for parts in joined.values():
        value = {key: each for part in parts for key, each in (part.get("value") or {}).items()}
        if value.keys() & _PLACED:
            names = [name for part in parts for name in _list_names(part.get("value") or {}, "labels")]
            names += [name for part in parts for name in _list_names(part.get("value") or {}, "choices", "taxonomy")]
            label, *others = dict.fromkeys(names or ["object"])
            if others:
                left_out = f"the choice or label {others[0]!r} of {label!r} is left out"
                notes.append(Remark("note", f"a region has one class: {left_out}"))
            untouched = by_model or all(part.get("origin") == "prediction" for part in parts)
            yield _Region(parts[0], value, label, "model" if untouched else "drawn")


def _list_names(value: Entry, *endings: str) -> list[str]:
    """Return the names under the keys with these endings; of a path in a taxonomy, the last."""
    names = (name for key, each in value.items() if key.endswith(endings) for name in each or ())
    return [str(name[-1] if isinstance(name, list) else name) for name in names]


def _list_tags(base: Drawing, data: Entry, results: Sequence[Entry], uploads: Uploads) -> Iterator[Drawing]:
    """Yield the labels of the timeline, and the choices that were made for a whole video or image."""
    of_regions = {result.get("id") for result in results if (result.get("value") or {}).keys() & _PLACED} - {None}
    for result in results:
        value = result.get("value") or {}
        labels = _list_names(value, "timelinelabels", "choices", "taxonomy")
        if value.keys() & _PLACED or result.get("id") in of_regions:
            continue
        if not labels:
            yield replace(
                base, notes=(Remark("note", f"Label Studio's results of type {result.get('type')} are not read"),)
            )
            continue
        names = _media(data, result.get("to_name", ""), uploads)
        spans = [range(round(number(r["start"])) - 1, round(number(r["end"]))) for r in value.get("ranges") or ()]
        for name in names if result.get("item_index") is None else [names[result["item_index"]]]:
            if reader_by_name(name) == "frames":
                yield replace(base, image=name, tags=tuple(Tag(label, range(1)) for label in labels))
            elif spans:
                rate = _find_player_rate(data, results)
                tags = (Tag(label, span, by_player=True, player_fps=rate) for label in labels for span in spans)
                yield replace(base, video=name, tags=tuple(tags))
            else:
                yield replace(base, video=name, tags=tuple(map(Tag, labels)))


def _find_player_rate(data: Entry, results: Sequence[Entry]) -> float:
    """Return the rate that a task states by the times of its keyframes, or as data for ``frameRate="$fps"``; or 0."""
    keys = (key for result in results for key in (result.get("value") or {}).get("sequence") or ())
    timed = (number(key["frame"]) / number(key["time"]) for key in keys if key.get("time"))
    given = (value for name, value in data.items() if name.lower() in ("fps", "framerate", "frame_rate"))
    return next(timed, 0.0) or next((value for value in given if isinstance(value, int | float) and value > 0), 0.0)


def _media(data: Entry, key: str, uploads: Uploads) -> list[str]:
    """Return the names of the images or the video of a task; ``key`` is that of the tag that shows them."""
    found = {}
    for name, value in data.items():
        urls = value if isinstance(value, list) else [value]
        paths = [_path(url, uploads) for url in urls if isinstance(url, str)]
        if paths and all(map(reader_by_name, paths)):
            found[name] = paths
    if key in found or len(found) == 1:
        return found.get(key) or next(iter(found.values()))
    if key:
        raise ValueError(f"its data name {len(found)} images or videos, and none is called {key!r}")
    return []


def _path(url: str, uploads: Uploads) -> str:
    """Return the path in a URL, without the signature of a cloud storage or the prefix of an upload."""
    parts = urlsplit(url.replace("\\", "/"))
    query = parse_qs(parts.query.replace("+", "%2B"))
    path = (query.get("d") or query.get("filepath") or [unquote(parts.path)])[0].replace("\\", "/")
    return uploads.of_label_studio(path) if "upload/" in path else path


def _on_image(file: AnnotationFile, base: Drawing, regions: Sequence[_Region], case: Case | None = None) -> Drawing:
    """Return the shapes of an image. Regions that do not state its size get that of its video, ``case``."""
    shapes, size, notes = [], None, base.notes
    for result, value, label, origin in regions:
        if "vertices" in value:
            notes = (*base.notes, _UNREAD)
            continue
        with checked(file, f"the frame {base.image}"):
            size = size_in(file, result, "original_height", "original_width")
            if (size := size or (image_size(case.streams["video"]) if case else None)) is None:
                raise KeyError("original_height")
            shapes.append(Shape(label, _geometry(file, value, size), origin=origin))
    return replace(base, size=size, frames={0: tuple(shapes)} if shapes else {}, notes=notes)


def _geometry(file: AnnotationFile, value: Entry, size: Size) -> Geometry:
    down, across = size[0] / 100, size[1] / 100
    if "rle" in value:
        return Mask.of(_brush(value["rle"], size))
    if "imageDataURL" in value:
        image = picture(file, value["imageDataURL"].partition(",")[2])
        if image.size != size[::-1]:
            raise ValueError(f"a mask has {image.width} x {image.height} pixels, its image {size[1]} x {size[0]}")
        return Mask.of(np.asarray(image.convert("RGBA").getchannel("A")) > 127)
    if "points" in value:
        return polygon([(number(x) * across, number(y) * down) for x, y in value["points"]])
    x, y, degrees = number(value["x"]) * across, number(value["y"]) * down, number(value.get("rotation") or 0)
    if "radiusX" in value:  # x and y are the centre, whatever the documentation says
        return Ellipse(x, y, number(value["radiusX"]) * across, number(value["radiusY"]) * down, degrees)
    if "height" not in value:
        return Clicks(((x, y),))
    right, lower = number(value["width"]) * across / 2, number(value["height"]) * down / 2
    cos, sin = math.cos(math.radians(degrees)), math.sin(math.radians(degrees))
    x, y = x + right * cos - lower * sin, y + right * sin + lower * cos  # it is turned about its first corner
    return Box(x - abs(right), y - abs(lower), x + abs(right), y + abs(lower), degrees)


def _brush(rle: Sequence[int], size: Size) -> Pixels:
    """Unpack a brush: RGBA bytes in the bit stream of the package ``@thi.ng/rle-pack``. Soft edges count from half."""
    bits, at = f"{int.from_bytes(bytes(list(rle))):0{8 * len(rle)}b}", 0

    def take(count: int) -> int:
        nonlocal at
        if (at := at + count) > len(bits):
            raise ValueError("a brush mask ends too early")
        return int(bits[at - count : at], 2)

    total, word = take(32), take(5) + 1
    widths = [take(4) + 1 for _ in range(4)]
    if total != 4 * size[0] * size[1] or word > 8:
        raise ValueError(f"a brush mask has {total // 4} pixels, its image {size[1]} x {size[0]}")
    values, done = np.zeros(total, np.uint8), 0
    while done < total:
        repeated, count = take(1), take(widths[take(2)]) + 1
        values[done : done + count] = take(word) if repeated else [take(word) for _ in range(count)]
        done += count
    alpha = values[3::4].reshape(size)
    inside: Pixels = alpha > alpha.max() / 2
    return inside


def _on_video(file: AnnotationFile, base: Drawing, tracks: Sequence[_Region], case: Case) -> Drawing:
    """Return the boxes of all frames. After a keyframe that is ``enabled``, a box moves to the next one, or stays."""
    size, frames, notes = image_size(case.streams["video"]), dict[int, list[Shape]](), list(base.notes)
    for place, (result, value, label, origin) in enumerate(tracks):
        track = str(result.get("id") or place)
        keys: dict[int, Entry] = {}
        with checked(file, f"the track {track} of {base.video}"):
            rate = _other_rate(file, value, case)
            sequence = sorted(value["sequence"], key=lambda key: number(key["frame"]))
        if rate:
            notes.append(f"Label Studio counted {rate:.4g} frames a second, unlike the video: boxes are placed by time")
        for key in sequence:
            with checked(file, f"frame {key['frame']} of {base.video}"):
                if "vertices" in key:
                    notes.append(_UNREAD)
                    continue
                box = {name: number(key[name]) for name in _BOX} | {"rotation": number(key.get("rotation") or 0)}
                keys[_frame(file, round(number(key["frame"])), rate, case)] = box | {"on": key.get("enabled", True)}
        for first, end in itertools.pairwise([*keys, case.frames]):
            for frame in range(first, end if keys[first]["on"] else first + 1):
                between = _between(keys[first], keys.get(end, keys[first]), (frame - first) / (end - first))
                made: Origin = "interpolated" if frame > first and origin == "drawn" else origin
                shape = Shape(label, _geometry(file, between, size), track=track, origin=made)
                frames.setdefault(frame, []).append(shape)
    found = {frame: tuple(frames[frame]) for frame in sorted(frames)}
    return replace(base, frames=found, notes=tuple(dict.fromkeys(notes)))


def _between(one: Entry, other: Entry, share: float) -> Entry:
    turn = (other["rotation"] - one["rotation"] + 180) % 360 - 180
    box = {name: one[name] + share * (other[name] - one[name]) for name in _BOX}
    return box | {"rotation": one["rotation"] + share * turn}


def _other_rate(file: AnnotationFile, value: Entry, case: Case) -> float | None:
    """Return the rate at which Label Studio counted frames, unless it counted those of the video.

    It never reads the rate of a video, but takes that of the labelling configuration, 24 by default.
    """
    count, duration = number(value.get("framesCount") or 0), number(value.get("duration") or 0)
    if not case.fps:
        return None
    if duration and abs(duration - case.frames / case.fps) > max(0.05 * duration, 2 / case.fps, 0.2):
        raise DataError(
            f"{file} was drawn on a video of {duration:.1f} s, and {case.case_id} lasts {case.frames / case.fps:.1f} "
            "s. Use the video that was uploaded."
        )
    timed = [number(key["frame"]) / number(key["time"]) for key in value["sequence"] if key.get("time")]
    if count and abs(count - case.frames) <= 1 and not case.times_s:
        return None
    rate = timed[-1] if timed else count * case.fps / case.frames
    return rate if rate > 0 and (case.times_s or abs(rate / case.fps - 1) * case.frames >= 0.5) else None


def _frame(file: AnnotationFile, counted: int, rate: float | None, case: Case) -> int:
    """Return the frame of the video, from 0, that Label Studio shows under a number, from 1."""
    frame = counted - 1
    if rate and case.fps and frame >= 0:
        time = frame / rate + _SEEK_S
        frame = math.floor(time * case.fps)
        if case.times_s and frame <= case.frames:
            frame = bisect.bisect(case.times_s, case.times_s[0] + time) - 1
    if not 0 <= frame <= case.frames:
        raise DataError(
            f"{file} has a box on frame {counted}, counted from 1, which is not among the {case.frames} frames of "
            f"{case.case_id}. Use the video that was uploaded."
        )
    return min(frame, case.frames - 1)  # the player rounds the duration up, and repeats the last frame
