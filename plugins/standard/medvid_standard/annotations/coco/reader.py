"""Reader of COCO (cocodataset.org/#format-data): images, or videos as COCO-VID, TAO and YouTube-VIS list them.

Three lists refer to each other by id::

    {"images": [{"id": 1, "file_name": "scan_0012.png", "height": 100, "width": 200}],
     "categories": [{"id": 7, "name": "cyst"}],
     "annotations": [{"image_id": 1, "category_id": 7, "segmentation": [[10, 10, 30, 10, 20, 25]]}]}

This gives a `VideoAnnotation` of ``scan_0012.png`` with a triangle "cyst". COCO-VID and TAO add a list of ``videos``,
and give each image a ``video_id`` and a frame number; such images are combined into one video annotation for each
video. YouTube-VIS is converted to plain COCO first.

An *entry* is an item of the list ``annotations``: one object on one image. An *annotation* is a `VideoAnnotation`,
which holds the shapes of a whole video, or those of one image as its frame 0.

Tools list every image, so one without annotations is unlabelled, unless it is marked as `MODEL_LABELLED`.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from medvid_core.remarks import Remark
from medvid_standard.annotations.coco.shapes import MODEL_LABELLED, JsonObject, get_attributes, read_shapes
from medvid_standard.annotations.coco.videos import VideoImage, is_video_frame, make_video_annotation, make_video_image
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    UploadNames,
    has_keys,
    load_json,
    read_size,
)
from medvid_standard.annotations.shapes import Size
from medvid_standard.annotations.skeletons import split_coco_skeletons
from medvid_standard.annotations.video_annotation import VideoAnnotation

_AFTER_LAST_KEYFRAME = Remark(
    "note", "A track stands still after its last keyframe, where nobody drew it: those frames are unlabelled."
)


class _Contents(NamedTuple):
    """The lists of a COCO file, by id. ``labels`` are the names of the categories."""

    images: dict[Any, JsonObject]
    entries_by_image: dict[Any, list[JsonObject]]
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
        is_youtube_vis = "images" not in data
        if is_youtube_vis:
            data = _convert_youtube_vis(data)
        if landmarks:
            data = split_coco_skeletons(data)
        contents = _index_contents(data)
        images_after_last_keyframe = _find_images_after_last_keyframe(contents.entries_by_image)
        restore_name = _choose_name_restorer(file, data)
    classes = tuple(dict.fromkeys(contents.labels.values()))
    base = VideoAnnotation(file=str(file), task=_parse_subset(file.name), classes=classes)  # shared by all annotations

    images_by_video: dict[Any, list[VideoImage]] = {}
    for image_id, image in contents.images.items():
        with report_damage_in(file, f"the frame {image.get('file_name', image_id)}"):
            annotation = _read_image(file, base, image, contents.entries_by_image[image_id], contents.labels)
            if image_id in images_after_last_keyframe:
                annotation = replace(annotation, frames={}, notes=(_AFTER_LAST_KEYFRAME,))
            if is_video_frame(image, contents.videos):
                video_image = make_video_image(image, annotation)
                images_by_video.setdefault(image["video_id"], []).append(video_image)
            elif annotation.frames or "file_name" in image:
                # Unannotated images are yielded too: their names reveal whether frame numbers start at 0 or 1.
                yield replace(annotation, image=restore_name(image["file_name"].replace("\\", "/")))

    for video_id, video_images in images_by_video.items():
        yield make_video_annotation(file, base, contents.videos[video_id], video_images)


def _parse_subset(file_name: str) -> str:
    """Return the subset in a file's name, if any: ``instances_train.json`` has its images in ``images/train``."""
    match = re.fullmatch(r"(?:instances|person_keypoints)_(.+)\.json", file_name)
    return match[1] if match else ""


def _convert_youtube_vis(data: JsonObject) -> JsonObject:
    """Convert YouTube-VIS to COCO, with one entry per object and image. An image's id is ``(video id, frame)``.

    YouTube-VIS has one entry per object, with a mask or a box for each frame, and null where the object is absent::

        {"videos": [{"id": 1, "file_names": ["scan/0.png", "scan/1.png"]}],
         "annotations": [{"id": 5, "video_id": 1, "category_id": 7, "bboxes": [null, [10, 10, 20, 15]]}]}
    """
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


def _index_contents(data: JsonObject) -> _Contents:
    images = {image["id"]: image for image in data["images"]}
    if len(images) < len(data["images"]):
        raise ValueError("two images have the same id")
    return _Contents(
        images=images,
        entries_by_image=_group_entries(data, images),
        labels=_read_category_names(data),
        videos={video["id"]: video for video in data.get("videos") or ()},
    )


def _group_entries(data: JsonObject, images: Mapping[Any, JsonObject]) -> dict[Any, list[JsonObject]]:
    """Return the entries of each image, by its id."""
    entries_by_image: dict[Any, list[JsonObject]] = {image_id: [] for image_id in images}
    for entry in data.get("annotations") or ():
        if entry["image_id"] not in images:
            raise ValueError(f"an annotation is of the image {entry['image_id']!r}, which is not listed")
        entries_by_image[entry["image_id"]].append(entry)
    return entries_by_image


def _read_category_names(data: JsonObject) -> dict[Any, str]:
    """Return the name of each category by id, without the unused supercategory that Roboflow lists as a category."""
    categories = data.get("categories") or ()
    used_ids = {entry.get("category_id") for entry in data.get("annotations") or ()}
    supercategories = {
        category.get("supercategory") for category in categories if category.get("supercategory") != category["name"]
    }
    return {
        category["id"]: str(category["name"])
        for category in categories
        if category["id"] in used_ids or category["name"] not in supercategories
    }


def _find_images_after_last_keyframe(entries_by_image: Mapping[Any, Sequence[JsonObject]]) -> set[Any]:
    """Return the ids of images without a keyframe, on which CVAT has only repeated the last outline of a track.

    With keyframes on images 1 and 3, and the outline of image 3 unchanged on images 4 and 5, these are 4 and 5.
    """
    repeats_by_track: dict[Any, list[Any]] = {}  # the ids of the images since the track's latest keyframe
    last_outline_by_track: dict[Any, Any] = {}
    keyframe_images = set()
    for image_id, entries in entries_by_image.items():
        for entry in entries:
            attributes = get_attributes(entry)
            track = (entry.get("category_id"), attributes.get("track_id"))
            outline = entry.get("segmentation")
            is_keyframe = attributes.get("keyframe") is not False  # also if the attribute is missing
            if is_keyframe:
                keyframe_images.add(image_id)
                last_outline_by_track[track] = outline
                repeats_by_track[track] = []
            elif outline and outline == last_outline_by_track.get(track):
                repeats_by_track[track].append(image_id)
    return {image_id for image_ids in repeats_by_track.values() for image_id in image_ids} - keyframe_images


def _choose_name_restorer(file: AnnotationFile, data: JsonObject) -> Callable[[str], str]:
    """Return the function that undoes the renaming of uploaded images, by Label Studio or else by Roboflow."""
    uploads = UploadNames(file)
    is_label_studio = isinstance(data.get("info"), dict) and data["info"].get("contributor") == "Label Studio"
    return uploads.restore_label_studio_name if is_label_studio else uploads.restore_roboflow_name


def _read_image(
    file: AnnotationFile,
    base: VideoAnnotation,
    image: JsonObject,
    entries: Sequence[JsonObject],
    labels: Mapping[Any, str],
) -> VideoAnnotation:
    """Return ``base`` with the size and the shapes of one image; ``labels`` are the category names by id."""
    size = read_size(file, image, "height", "width") or _find_size_of_masks(file, entries)
    shapes = tuple(shape for entry in entries for shape in read_shapes(entry, labels, size))
    is_predicted_empty = bool(image.get(MODEL_LABELLED)) and not shapes
    return replace(
        base,
        size=size,
        frames={0: shapes} if shapes or is_predicted_empty else {},
        empty_by_model=frozenset([0] if is_predicted_empty else []),
    )


def _find_size_of_masks(file: AnnotationFile, entries: Sequence[JsonObject]) -> Size | None:
    """Return the size of the first run-length encoded mask, for an image that states no size of its own."""
    for entry in entries:
        segmentation = entry.get("segmentation")  # such as {"size": [100, 200], "counts": ...}
        if isinstance(segmentation, dict):
            named_size = dict(zip(("height", "width"), segmentation["size"], strict=False))
            return read_size(file, named_size, "height", "width")
    return None
