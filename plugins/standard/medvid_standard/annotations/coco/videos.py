"""Combine the images that a COCO-VID or TAO file assigns to a video into one `VideoAnnotation`.

Such a file has a list of ``videos``, and gives each image a ``video_id`` and a ``frame_id`` or ``frame_index``::

    {"videos": [{"id": 3, "name": "scan.mp4", "length": 120}],
     "images": [{"id": 1, "file_name": "frame_000012.png", "video_id": 3, "frame_id": 12}]}

The frame numbers may count from 0 or from 1. That is decided once the video on disk, a `Case`, is known.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.annotations.coco.shapes import JsonObject
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    parse_number,
)
from medvid_standard.annotations.shapes import Shape
from medvid_standard.annotations.video_annotation import VideoAnnotation

_COUNTED_FROM_0_NOTE = "The COCO file lists no frame 0: its frame numbers are taken to count from 0 nevertheless."


class VideoImage(NamedTuple):
    """An image that the file assigns to a video: its frame number as written there, and its shapes, on frame 0."""

    number: int
    annotation: VideoAnnotation


def is_video_frame(image: JsonObject, videos: Mapping[Any, JsonObject]) -> bool:
    """Whether an image has a frame number, and belongs to one of the ``videos`` (by id) that has a name."""
    if _get_frame_number(image) is None:
        return False
    return bool(_get_video_name(videos.get(image.get("video_id"), {})))


def make_video_image(image: JsonObject, annotation: VideoAnnotation) -> VideoImage:
    """Add the name and the frame number of an image to the annotation that holds its shapes."""
    name = image.get("file_name", "").replace("\\", "/")
    return VideoImage(number=round(parse_number(_get_frame_number(image))), annotation=replace(annotation, image=name))


def _get_frame_number(image: JsonObject) -> Any:
    return image.get("frame_index", image.get("frame_id"))


def _get_video_name(video: JsonObject) -> str:
    return str(video.get("file_name") or video.get("name") or "").replace("\\", "/")


def make_video_annotation(
    file: AnnotationFile, base: VideoAnnotation, video: JsonObject, images: Sequence[VideoImage]
) -> VideoAnnotation:
    """Return the annotation of a video. Its images become frames later, once the video on disk is known."""
    video_name = _get_video_name(video)
    with report_damage_in(file, f"the video {video_name}"):
        length = video.get("length")
        num_frames = None if length is None else round(parse_number(length))
    video_annotation = replace(base, task="", video=video_name, num_frames=num_frames)
    return replace(video_annotation, fit_to_video=functools.partial(_fit_to_video, video_annotation, images))


def _fit_to_video(video: VideoAnnotation, images: Sequence[VideoImage], case: Case) -> VideoAnnotation:
    """Return the annotation of a video with the shapes of its images, each on its frame."""
    frame_indices, numbering_notes = _find_frame_indices(images, case)
    annotations = [image.annotation for image in images]
    size = annotations[0].size
    frames: dict[int, tuple[Shape, ...]] = {}
    empty_by_model = set()
    for frame, annotation in zip(frame_indices, annotations, strict=True):
        if annotation.frames and frame in frames:
            raise _make_frame_error(video, frame, "two entries")
        if annotation.size and size and annotation.size != size:
            raise _make_frame_error(video, frame, "another size than the others")
        if annotation.frames:
            frames[frame] = annotation.frames[0]
        if annotation.empty_by_model:
            empty_by_model.add(frame)
    image_notes = dict.fromkeys(note for annotation in annotations for note in annotation.notes)
    notes = (*image_notes, *numbering_notes)
    return replace(video, size=size, frames=frames, empty_by_model=frozenset(empty_by_model), notes=notes)


def _make_frame_error(video: VideoAnnotation, frame: int, fault: str) -> DataError:
    return DataError(f"In {video.file}, frame {frame} of {video.video} has {fault}. Export it again.")


def _find_frame_indices(images: Sequence[VideoImage], case: Case) -> tuple[list[int], tuple[str, ...]]:
    """Return the frame of each image, and notes: by file name in a folder of frames, else by its frame number."""
    source = case.streams["video"]
    frame_by_name = {}
    if source.reader == "frames":
        frame_by_name = {Path(path).stem: frame for frame, path in enumerate(source.paths)}
    names = [PurePosixPath(image.annotation.image).stem for image in images]
    if all(name in frame_by_name for name in names):
        return [frame_by_name[name] for name in names], ()

    numbers = [image.number for image in images]
    if min(numbers) <= 0:
        return numbers, ()
    if max(numbers) == case.frames:  # counted from 0, this frame would lie after the last
        return [number - 1 for number in numbers], ()
    return numbers, (_COUNTED_FROM_0_NOTE,)
