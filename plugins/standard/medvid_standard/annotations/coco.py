"""COCO (cocodataset.org/#format-data): images, or videos as COCO-VID, TAO and YouTube-VIS list them.

Tools list every image, so one without annotations is unlabelled, unless it is marked as `MODEL_LABELLED`.
"""

import functools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.annotations.drawings import IGNORE, Drawing
from medvid_standard.annotations.files import AnnotationFile, checked
from medvid_standard.annotations.json_files import Uploads, has_keys, load, number, polygon, size_in
from medvid_standard.annotations.shapes import Box, Clicks, Geometry, Mask, Origin, Shape, Size
from medvid_standard.annotations.skeletons import split_coco_skeletons

Entry = Mapping[str, Any]

MODEL_LABELLED = "model_labelled"
"""A key of images and of the ``attributes`` of annotations: true if a model made them."""

_FROM_0 = "the COCO file lists no frame 0: its frame numbers are taken to count from 0 nevertheless"
_LEFT_OPEN = Remark(
    "note", "a track stands still after its last keyframe, where nobody drew it: those frames are unlabelled"
)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    keys = (("images", "file_name", "id"), ("videos", "file_names"), ("annotations", "image_id", "category_id"))
    return any(has_keys(head, *each) for each in keys) and not has_keys(head, "caption")


def read(file: AnnotationFile, *, landmarks: bool = False) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
    data = load(file)
    with checked(file):
        data = data if "images" in data else _as_images(data)
        data = split_coco_skeletons(data) if landmarks else data
        images = {image["id"]: image for image in data["images"]}
        if len(images) < len(data["images"]):
            raise ValueError("two images have the same id")
        entries: dict[Any, list[Entry]] = {key: [] for key in images}
        for entry in data.get("annotations") or ():
            if entry["image_id"] not in images:
                raise ValueError(f"an annotation is of the image {entry['image_id']!r}, which is not listed")
            entries[entry["image_id"]].append(entry)
        labels, left_open = _labels(data), _list_left_open(entries)
        videos = {video["id"]: video for video in data.get("videos") or ()}
        uploads = Uploads(file)
        by_label_studio = isinstance(data.get("info"), dict) and data["info"].get("contributor") == "Label Studio"
        original = uploads.of_label_studio if by_label_studio else uploads.of_roboflow
    subset = re.fullmatch(r"(?:instances|person_keypoints)_(.+)\.json", file.name)  # its pictures are in images/SUBSET
    base = Drawing(file=str(file), task=subset[1] if subset else "", classes=tuple(dict.fromkeys(labels.values())))
    of_videos: dict[Any, list[tuple[int, Drawing]]] = {}
    for key, image in images.items():
        with checked(file, f"the frame {image.get('file_name', key)}"):
            size = size_in(file, image, "height", "width") or _find_size_of_masks(file, entries[key])
            shapes = tuple(shape for entry in entries[key] for shape in _shapes(entry, labels, size))
            by_model = bool(image.get(MODEL_LABELLED)) and not shapes
            one = replace(base, size=size, frames={0: shapes} if shapes or by_model else {})
            one = replace(one, empty_by_model=frozenset([0] if by_model else []))
            if key in left_open:
                one = replace(one, frames={}, notes=(_LEFT_OPEN,))
            frame = image.get("frame_index", image.get("frame_id"))
            if frame is not None and _name(videos.get(image.get("video_id"), {})):
                one = replace(one, image=image.get("file_name", "").replace("\\", "/"))
                of_videos.setdefault(image["video_id"], []).append((round(number(frame)), one))
            elif one.frames or "file_name" in image:  # the numbers of all images show from where they count
                yield replace(one, image=original(image["file_name"].replace("\\", "/")))
    for key, frames in of_videos.items():
        with checked(file, f"the video {_name(videos[key])}"):
            length = videos[key].get("length")
            video = replace(
                base, task="", video=_name(videos[key]), length=None if length is None else round(number(length))
            )
        yield replace(video, fit=functools.partial(_on_video, video, frames))


def _find_size_of_masks(file: AnnotationFile, entries: Sequence[Entry]) -> Size | None:
    sizes = (each["segmentation"]["size"] for each in entries if isinstance(each.get("segmentation"), dict))
    return size_in(file, dict(zip("hw", next(sizes, ()), strict=False)), "h", "w")


def _list_left_open(entries: Mapping[Any, Sequence[Entry]]) -> set[Any]:
    """Return the images that have no keyframe, and on which CVAT has repeated the last outline of a track."""
    frozen: dict[Any, list[Any]] = {}
    last: dict[Any, Any] = {}
    drawn_on = set()
    for key, own in entries.items():
        for entry in own:
            about = entry["attributes"] if isinstance(entry.get("attributes"), dict) else {}
            track, outline = (entry.get("category_id"), about.get("track_id")), entry.get("segmentation")
            if about.get("keyframe") is not False:
                drawn_on.add(key)
                last[track], frozen[track] = outline, []
            elif outline and outline == last.get(track):
                frozen[track].append(key)
    return {key for keys in frozen.values() for key in keys} - drawn_on


def _name(video: Entry) -> str:
    return str(video.get("file_name") or video.get("name") or "").replace("\\", "/")


def _labels(data: Entry) -> dict[Any, str]:
    """Return the name of each category, without the unused parent of all that Roboflow lists."""
    categories = data.get("categories") or ()
    used = {entry.get("category_id") for entry in data.get("annotations") or ()}
    parents = {each.get("supercategory") for each in categories if each.get("supercategory") != each["name"]}
    return {each["id"]: str(each["name"]) for each in categories if each["id"] in used or each["name"] not in parents}


def _as_images(data: Entry) -> Entry:
    """Return YouTube-VIS, whose annotations have a mask for each frame of a video, with one for each image."""
    images = [
        {"id": (video["id"], frame), "file_name": name, "height": video.get("height"), "width": video.get("width")}
        for video in data["videos"]
        for frame, name in enumerate(video["file_names"])
    ]
    annotations = [
        {**entry, "image_id": (entry["video_id"], frame), "track_id": entry.get("id"), key: each}
        for entry in data.get("annotations") or ()
        for key, many in [("segmentation", "segmentations") if entry.get("segmentations") else ("bbox", "bboxes")]
        for frame, each in enumerate(entry[many])
        if each
    ]
    return {"images": images, "annotations": annotations, "categories": data["categories"]}


def _on_video(video: Drawing, images: Sequence[tuple[int, Drawing]], case: Case) -> Drawing:
    """Number the images of a video: by their names if they are its files, else by the numbers that they are given."""
    source = case.streams["video"]
    numbers = [frame for frame, _ in images]
    notes = tuple(dict.fromkeys(note for _, image in images for note in image.notes))
    files = {Path(path).stem: frame for frame, path in enumerate(source.paths)} if source.reader == "frames" else {}
    names = [PurePosixPath(image.image).stem for _, image in images]
    if all(name in files for name in names):
        numbers = [files[name] for name in names]
    elif min(numbers) > 0 and max(numbers) == case.frames:
        numbers = [frame - 1 for frame in numbers]
    elif min(numbers) > 0:
        notes += (_FROM_0,)
    size, frames, empty = images[0][1].size, dict[int, tuple[Shape, ...]](), set()
    for frame, (_, image) in zip(numbers, images, strict=True):
        if (image.size and size and image.size != size) or (image.frames and frame in frames):
            fault = "two entries" if image.frames and frame in frames else "another size than the others"
            raise DataError(f"In {video.file}, frame {frame} of {video.video} has {fault}. Export it again.")
        if image.frames:
            frames[frame] = image.frames[0]
        if image.empty_by_model:
            empty.add(frame)
    return replace(video, size=size, frames=frames, empty_by_model=frozenset(empty), notes=notes)


def _shapes(entry: Entry, labels: Mapping[Any, str], size: Size | None) -> Iterator[Shape]:
    if "caption" in entry:
        return
    if entry["category_id"] not in labels:
        raise ValueError(f"an annotation is of the category {entry['category_id']!r}, which is not listed")
    more = {**entry, **(entry["attributes"] if isinstance(entry.get("attributes"), dict) else {})}
    track = more.get("track_id", more.get("instance_id"))
    origin: Origin = "interpolated" if more.get("keyframe") is False else "drawn"
    if more.get(MODEL_LABELLED) in (True, "true"):
        origin = "model"
    order = round(number(more.get("z_order") or 0))
    label = IGNORE if entry.get("ignore") in (1, "1") else labels[entry["category_id"]]
    for geometry in _geometries(entry, size):
        yield Shape(label, geometry, track="" if track is None else str(track), origin=origin, order=order)


def _geometries(entry: Entry, size: Size | None) -> Iterator[Geometry]:
    """Yield the outlines of an object; without any, its keypoints, or else its box."""
    drawn, marks = entry.get("segmentation") or [], entry.get("keypoints") or []
    if isinstance(drawn, dict):
        yield _mask(drawn, size)
    elif any(drawn):
        parts = [part for part in (drawn if isinstance(drawn[0], list) else [drawn]) if part]
        if any(len(part) % 2 for part in parts):
            raise ValueError("a polygon has an odd number of coordinates")
        # converters of masks leave specks of one or two points beside the outline
        for part in [part for part in parts if len(part) >= 6] or parts:
            yield polygon([(number(x), number(y)) for x, y in zip(part[::2], part[1::2], strict=True)])
    elif any(marks[2::3]):
        points = zip(marks[::3], marks[1::3], marks[2::3], strict=True)
        yield Clicks(tuple((number(x), number(y)) for x, y, visible in points if visible))
    else:
        left, top, width, height = map(number, entry["bbox"])
        turned = entry["attributes"].get("rotation") if isinstance(entry.get("attributes"), dict) else 0
        yield Box(left, top, left + width, top + height, number(turned or 0))


def _mask(rle: Entry, size: Size | None) -> Mask:
    """Return the runs of a mask, which go down the columns."""
    height, width = rle["size"]
    if size is None:
        raise KeyError("height")
    if (height, width) != size:
        raise ValueError(f"a mask has {width} x {height} pixels, its image {size[1]} x {size[0]}")
    counts = unpack_runs(rle["counts"]) if isinstance(rle["counts"], str) else rle["counts"]
    if sum(counts) != size[0] * size[1] or min(counts) < 0:
        raise ValueError(f"the runs of a mask do not add up to its {width} x {height} pixels")
    return Mask.of(np.repeat(np.arange(len(counts)) % 2 == 1, counts).reshape(size[::-1]).T)


def unpack_runs(text: str) -> list[int]:
    """Unpack compressed runs. pycocotools does not check them: where they are too short, it returns stale memory.

    A character holds five bits, the lowest first, and one that says whether more follow. From the fourth run on, the
    number is the difference to the run before the last.
    """
    counts: list[int] = []
    value = shift = 0
    for code in text.encode("ascii"):
        bits = code - 48
        if not 0 <= bits < 64 or shift > 60:
            raise ValueError("the runs of a mask are not in COCO's encoding")
        value, shift = value | (bits & 31) << shift, shift + 5
        if not bits & 32:
            value -= (1 << shift) if bits & 16 else 0
            counts.append(value + (counts[-2] if len(counts) > 2 else 0))
            value = shift = 0
    if shift:
        raise ValueError("the runs of a mask are cut short")
    return counts
