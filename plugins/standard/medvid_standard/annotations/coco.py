"""Reader of COCO (cocodataset.org/#format-data): images, or videos as COCO-VID, TAO and YouTube-VIS list them.

Three lists refer to each other by id::

    {"images": [{"id": 1, "file_name": "scan_0012.png", "height": 100, "width": 200}],
     "categories": [{"id": 7, "name": "cyst"}],
     "annotations": [{"image_id": 1, "category_id": 7, "segmentation": [[10, 10, 30, 10, 20, 25]]}]}

This gives a `VideoAnnotation` of ``scan_0012.png`` with a triangle "cyst". COCO-VID and TAO add a list of ``videos``,
and give each image a ``video_id`` and a frame number; such images are combined into one video annotation for each
video. YouTube-VIS is converted to plain COCO first.

Tools list every image, so one without annotations is unlabelled, unless it is marked as `MODEL_LABELLED`.
"""

import functools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    UploadNames,
    has_keys,
    load_json,
    make_polygon,
    parse_number,
    read_size,
)
from medvid_standard.annotations.shapes import Clicks, Geometry, Origin, RotatedBox, RunLengthMask, Shape, Size
from medvid_standard.annotations.skeletons import split_coco_skeletons
from medvid_standard.annotations.video_annotation import IGNORE, VideoAnnotation

JsonObject = Mapping[str, Any]

# In a compressed RLE, each character minus `_RLE_ZERO` is a group of six bits.
_RLE_ZERO = ord("0")
_RLE_VALUE_MASK = 0b011111
_RLE_SIGN_BIT = 0b010000
_RLE_CONTINUATION_BIT = 0b100000

MODEL_LABELLED = "model_labelled"
"""A key of images and of the ``attributes`` of annotations: true if a model made them."""

_COUNTED_FROM_0_NOTE = "The COCO file lists no frame 0: its frame numbers are taken to count from 0 nevertheless."
_AFTER_LAST_KEYFRAME = Remark(
    "note", "A track stands still after its last keyframe, where nobody drew it: those frames are unlabelled."
)


class _VideoImage(NamedTuple):
    """An image that the file assigns to a video, with its frame number as written there."""

    number: int
    video_annotation: VideoAnnotation


class _Contents(NamedTuple):
    """The lists of a COCO file, by id. ``labels`` are the names of the categories."""

    images: dict[Any, JsonObject]
    annotations_by_image: dict[Any, list[JsonObject]]
    labels: dict[Any, str]
    videos: dict[Any, JsonObject]


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether the start of a JSON file, ``head``, has the keys of COCO, and is not a file of image captions."""
    key_sets = (("images", "file_name", "id"), ("videos", "file_names"), ("annotations", "image_id", "category_id"))
    return any(has_keys(head, *keys) for keys in key_sets) and not has_keys(head, "caption")


def read(file: AnnotationFile, *, landmarks: bool = False) -> Iterator[VideoAnnotation]:
    """Yield a `VideoAnnotation` for each image that belongs to no video, and then one for each video."""
    data = load_json(file)
    with report_damage_in(file):
        if "images" not in data:
            data = _convert_youtube_vis(data)
        if landmarks:
            data = split_coco_skeletons(data)
        contents = _index_contents(data)
        images_after_last_keyframe = _find_images_after_last_keyframe(contents.annotations_by_image)
        restore_name = _choose_name_restorer(file, data)
    subset = re.fullmatch(r"(?:instances|person_keypoints)_(.+)\.json", file.name)  # its images are in images/SUBSET
    classes = tuple(dict.fromkeys(contents.labels.values()))
    base = VideoAnnotation(file=str(file), task=subset[1] if subset else "", classes=classes)

    images_by_video: dict[Any, list[_VideoImage]] = {}
    for image_id, image in contents.images.items():
        with report_damage_in(file, f"the frame {image.get('file_name', image_id)}"):
            video_annotation = _read_image(file, base, image, contents.annotations_by_image[image_id], contents.labels)
            if image_id in images_after_last_keyframe:
                video_annotation = replace(video_annotation, frames={}, notes=(_AFTER_LAST_KEYFRAME,))
            number = image.get("frame_index", image.get("frame_id"))
            is_video_frame = number is not None and _get_video_name(contents.videos.get(image.get("video_id"), {}))
            if is_video_frame:
                video_annotation = replace(video_annotation, image=image.get("file_name", "").replace("\\", "/"))
                video_image = _VideoImage(round(parse_number(number)), video_annotation)
                images_by_video.setdefault(image["video_id"], []).append(video_image)
            elif (
                video_annotation.frames or "file_name" in image
            ):  # unannotated images reveal whether numbers start at 0 or 1
                yield replace(video_annotation, image=restore_name(image["file_name"].replace("\\", "/")))

    for video_id, video_images in images_by_video.items():
        yield _make_video_annotation(file, base, contents.videos[video_id], video_images)


def _index_contents(data: JsonObject) -> _Contents:
    images = {image["id"]: image for image in data["images"]}
    if len(images) < len(data["images"]):
        raise ValueError("two images have the same id")
    return _Contents(
        images=images,
        annotations_by_image=_group_annotations(data, images),
        labels=_read_category_names(data),
        videos={video["id"]: video for video in data.get("videos") or ()},
    )


def _choose_name_restorer(file: AnnotationFile, data: JsonObject) -> Callable[[str], str]:
    """Return the function that undoes the renaming of uploaded images, by Label Studio or else by Roboflow."""
    uploads = UploadNames(file)
    is_label_studio = isinstance(data.get("info"), dict) and data["info"].get("contributor") == "Label Studio"
    return uploads.restore_label_studio_name if is_label_studio else uploads.restore_roboflow_name


def _make_video_annotation(
    file: AnnotationFile, base: VideoAnnotation, video: JsonObject, images: Sequence[_VideoImage]
) -> VideoAnnotation:
    """Return the annotation of a video. Its images become frames later, once the video on disk is known."""
    video_name = _get_video_name(video)
    with report_damage_in(file, f"the video {video_name}"):
        length = video.get("length")
        num_frames = None if length is None else round(parse_number(length))
    video_annotation = replace(base, task="", video=video_name, num_frames=num_frames)
    return replace(video_annotation, fit_to_video=functools.partial(_fit_to_video, video_annotation, images))


def _group_annotations(data: JsonObject, images: Mapping[Any, JsonObject]) -> dict[Any, list[JsonObject]]:
    """Return the annotations of each image, by its id."""
    annotations_by_image: dict[Any, list[JsonObject]] = {image_id: [] for image_id in images}
    for entry in data.get("annotations") or ():
        if entry["image_id"] not in images:
            raise ValueError(f"an annotation is of the image {entry['image_id']!r}, which is not listed")
        annotations_by_image[entry["image_id"]].append(entry)
    return annotations_by_image


def _read_image(
    file: AnnotationFile,
    base: VideoAnnotation,
    image: JsonObject,
    annotations: Sequence[JsonObject],
    labels: Mapping[Any, str],
) -> VideoAnnotation:
    """Return ``base`` with the size and the shapes of one image; ``labels`` are the category names by id."""
    size = read_size(file, image, "height", "width") or _find_size_of_masks(file, annotations)
    shapes = tuple(shape for entry in annotations for shape in _read_shapes(entry, labels, size))
    is_predicted_empty = bool(image.get(MODEL_LABELLED)) and not shapes
    return replace(
        base,
        size=size,
        frames={0: shapes} if shapes or is_predicted_empty else {},
        empty_by_model=frozenset([0] if is_predicted_empty else []),
    )


def _get_attributes(annotation: JsonObject) -> JsonObject:
    """Return the ``attributes`` that CVAT and others add to an annotation; empty if it has none."""
    attributes = annotation.get("attributes")
    return attributes if isinstance(attributes, dict) else {}


def _find_size_of_masks(file: AnnotationFile, entries: Sequence[JsonObject]) -> Size | None:
    """Return the size of the first run-length encoded mask, for an image that states no size of its own."""
    sizes = (entry["segmentation"]["size"] for entry in entries if isinstance(entry.get("segmentation"), dict))
    size = dict(zip(("height", "width"), next(sizes, ()), strict=False))
    return read_size(file, size, "height", "width")


def _find_images_after_last_keyframe(entries: Mapping[Any, Sequence[JsonObject]]) -> set[Any]:
    """Return the ids of images without a keyframe, on which CVAT has only repeated the last outline of a track.

    With keyframes on images 1 and 3, and the outline of image 3 unchanged on images 4 and 5, these are 4 and 5.
    """
    repeats_by_track: dict[Any, list[Any]] = {}
    last_outline_by_track: dict[Any, Any] = {}
    keyframe_images = set()
    for image_id, image_entries in entries.items():
        for entry in image_entries:
            attributes = _get_attributes(entry)
            track = (entry.get("category_id"), attributes.get("track_id"))
            outline = entry.get("segmentation")
            if attributes.get("keyframe") is not False:
                keyframe_images.add(image_id)
                last_outline_by_track[track] = outline
                repeats_by_track[track] = []
            elif outline and outline == last_outline_by_track.get(track):
                repeats_by_track[track].append(image_id)
    return {image_id for image_ids in repeats_by_track.values() for image_id in image_ids} - keyframe_images


def _get_video_name(video: JsonObject) -> str:
    return str(video.get("file_name") or video.get("name") or "").replace("\\", "/")


def _read_category_names(data: JsonObject) -> dict[Any, str]:
    """Return the name of each category by id, without the unused supercategory that Roboflow lists as a category."""
    categories = data.get("categories") or ()
    used_ids = {entry.get("category_id") for entry in data.get("annotations") or ()}
    parents = {
        category.get("supercategory") for category in categories if category.get("supercategory") != category["name"]
    }
    return {
        category["id"]: str(category["name"])
        for category in categories
        if category["id"] in used_ids or category["name"] not in parents
    }


def _convert_youtube_vis(data: JsonObject) -> JsonObject:
    """Convert YouTube-VIS, where an annotation lists a mask for each frame, to COCO with one annotation per image."""
    images = [
        {"id": (video["id"], frame), "file_name": name, "height": video.get("height"), "width": video.get("width")}
        for video in data["videos"]
        for frame, name in enumerate(video["file_names"])
    ]
    annotations = []
    for entry in data.get("annotations") or ():
        key, list_key = ("segmentation", "segmentations") if entry.get("segmentations") else ("bbox", "bboxes")
        for frame, geometry in enumerate(entry[list_key]):
            if geometry:
                image_id = (entry["video_id"], frame)
                annotations.append({**entry, "image_id": image_id, "track_id": entry.get("id"), key: geometry})
    return {"images": images, "annotations": annotations, "categories": data["categories"]}


def _fit_to_video(video: VideoAnnotation, images: Sequence[_VideoImage], case: Case) -> VideoAnnotation:
    """Return the annotation of a video with the shapes of its images, each on its frame."""
    numbers, numbering_notes = _find_frame_indices(images, case)
    image_notes = dict.fromkeys(note for image in images for note in image.video_annotation.notes)
    notes = (*image_notes, *numbering_notes)
    size = images[0].video_annotation.size
    frames: dict[int, tuple[Shape, ...]] = {}
    empty_by_model = set()
    for frame, (_, image) in zip(numbers, images, strict=True):
        is_duplicate = image.frames and frame in frames
        has_other_size = image.size and size and image.size != size
        if is_duplicate or has_other_size:
            fault = "two entries" if is_duplicate else "another size than the others"
            raise DataError(f"In {video.file}, frame {frame} of {video.video} has {fault}. Export it again.")
        if image.frames:
            frames[frame] = image.frames[0]
        if image.empty_by_model:
            empty_by_model.add(frame)
    return replace(video, size=size, frames=frames, empty_by_model=frozenset(empty_by_model), notes=notes)


def _find_frame_indices(images: Sequence[_VideoImage], case: Case) -> tuple[list[int], tuple[str, ...]]:
    """Return the frame of each image, and notes: by file name in a folder of frames, else by its frame number."""
    source = case.streams["video"]
    frame_by_name = {}
    if source.reader == "frames":
        frame_by_name = {Path(path).stem: frame for frame, path in enumerate(source.paths)}
    names = [PurePosixPath(image.video_annotation.image).stem for image in images]
    if all(name in frame_by_name for name in names):
        return [frame_by_name[name] for name in names], ()

    numbers = [image.number for image in images]
    if min(numbers) <= 0:
        return numbers, ()
    if max(numbers) == case.frames:  # they can only count from 1
        return [number - 1 for number in numbers], ()
    return numbers, (_COUNTED_FROM_0_NOTE,)


def _read_shapes(entry: JsonObject, labels: Mapping[Any, str], size: Size | None) -> Iterator[Shape]:
    """Yield the shapes of one annotation; it has several if its outline consists of several polygons."""
    if "caption" in entry:
        return
    if entry["category_id"] not in labels:
        raise ValueError(f"an annotation is of the category {entry['category_id']!r}, which is not listed")
    fields = {**entry, **_get_attributes(entry)}
    track = fields.get("track_id", fields.get("instance_id"))
    origin: Origin = "interpolated" if fields.get("keyframe") is False else "drawn"
    if fields.get(MODEL_LABELLED) in (True, "true"):
        origin = "model"
    order = round(parse_number(fields.get("z_order") or 0))
    label = IGNORE if entry.get("ignore") in (1, "1") else labels[entry["category_id"]]
    for geometry in _read_geometries(entry, size):
        yield Shape(label, geometry, track="" if track is None else str(track), origin=origin, order=order)


def _read_geometries(entry: JsonObject, size: Size | None) -> Iterator[Geometry]:
    """Yield the outlines of an object; without any, its keypoints, or else its box."""
    segmentation = entry.get("segmentation") or []
    keypoints = entry.get("keypoints") or []  # x, y, visibility, x, y, visibility, ...
    if isinstance(segmentation, dict):
        yield _decode_rle(segmentation, size)
    elif any(segmentation):
        polygons = segmentation if isinstance(segmentation[0], list) else [segmentation]
        polygons = [coordinates for coordinates in polygons if coordinates]
        if any(len(coordinates) % 2 for coordinates in polygons):
            raise ValueError("a polygon has an odd number of coordinates")
        # Converters of masks leave specks of one or two points beside the outline.
        proper_polygons = [coordinates for coordinates in polygons if len(coordinates) >= 6]
        for coordinates in proper_polygons or polygons:
            yield make_polygon(
                [(parse_number(x), parse_number(y)) for x, y in zip(coordinates[::2], coordinates[1::2], strict=True)]
            )
    elif any(keypoints[2::3]):
        points = zip(keypoints[::3], keypoints[1::3], keypoints[2::3], strict=True)
        yield Clicks(tuple((parse_number(x), parse_number(y)) for x, y, visible in points if visible))
    else:
        left, top, width, height = map(parse_number, entry["bbox"])
        rotation = _get_attributes(entry).get("rotation")
        yield RotatedBox(left, top, left + width, top + height, parse_number(rotation or 0))


def _decode_rle(rle: JsonObject, size: Size | None) -> RunLengthMask:
    """Decode a mask in COCO's run-length encoding (RLE), which is in column-major order."""
    height, width = rle["size"]
    if size is None:
        raise KeyError("height")
    if (height, width) != size:
        raise ValueError(f"a mask has {width} x {height} pixels, its image {size[1]} x {size[0]}")
    counts = unpack_runs(rle["counts"]) if isinstance(rle["counts"], str) else rle["counts"]
    if sum(counts) != size[0] * size[1] or min(counts) < 0:
        raise ValueError(f"the runs of a mask do not add up to its {width} x {height} pixels")
    is_foreground_run = np.arange(len(counts)) % 2 == 1
    return RunLengthMask.from_pixels(np.repeat(is_foreground_run, counts).reshape(size[::-1]).T)


def unpack_runs(text: str) -> list[int]:
    """Decode the counts of a compressed RLE.

    A character holds five bits, the lowest first, and a continuation bit. From the fourth run on, the number is the
    difference to the run before the last. pycocotools is not used, since it returns uninitialised memory if the runs
    are too short.
    """
    counts: list[int] = []
    value = 0
    shift = 0
    for code in text.encode("ascii"):
        bits = code - _RLE_ZERO
        if not 0 <= bits < 64 or shift > 60:
            raise ValueError("the runs of a mask are not in COCO's encoding")
        value |= (bits & _RLE_VALUE_MASK) << shift
        shift += 5
        if not bits & _RLE_CONTINUATION_BIT:
            if bits & _RLE_SIGN_BIT:
                value -= 1 << shift
            counts.append(value + (counts[-2] if len(counts) > 2 else 0))
            value = 0
            shift = 0
    if shift:
        raise ValueError("the runs of a mask are cut short")
    return counts
