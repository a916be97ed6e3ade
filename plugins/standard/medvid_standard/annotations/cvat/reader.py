"""Reader of "CVAT for video 1.1" and "CVAT for images 1.1", as exported from a job, a task or a project.

In CVAT, a *task* is one video or set of images, a *job* is a range of its frames, and a *project* is a set of tasks,
grouped into *subsets* such as Train. A *track* follows one object: a person draws its *keyframes*, CVAT interpolates
between them, and an ``outside`` keyframe ends it. After a ``<meta>`` element that describes the tasks, the format for
video lists tracks::

    <track id="0" label="cyst">
      <polygon frame="4" keyframe="1" outside="0" points="10,10;30,10;20,25"/>
      <polygon frame="5" keyframe="0" outside="0" points="11,10;31,10;21,25"/>
      <polygon frame="6" keyframe="1" outside="1" points="12,10;32,10;22,25"/>
    </track>

Here frame 4 gets a manual outline and frame 5 an interpolated one. Frame 6 shows no cyst, and all others are
unlabelled. The format for images has an ``<image>`` element for each image or frame instead, with its shapes and tags.

`read` adds the tracks and tags, as it meets them, to the `CvatTask` of their task. `fit_task_to_video` converts them to
frames once the video is known.

CVAT reads and writes this format in its server, not in a library. The rules follow ``cvat/apps/dataset_manager`` there:

- The format for video has tracks only. A single shape becomes a track of one keyframe, mostly followed by an
  ``outside`` keyframe that CVAT added itself.
- CVAT writes every frame but the deleted ones. Other programs may write keyframes alone.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple
from xml.etree.ElementTree import Element

from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.annotations.cvat.frames import FRAME_IMAGE_NAME, fit_task_to_video, list_shapes
from medvid_standard.annotations.cvat.tasks import (
    TYPES_WITHOUT_AREA,
    CvatTask,
    FrameShape,
    means_empty,
    read_classes,
    read_tasks,
    remove_offset,
)
from medvid_standard.annotations.cvat_xml import iter_top_elements, read_geometry, read_origin
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.shapes import Origin, Shape
from medvid_standard.annotations.skeletons import split_cvat_skeletons
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation

_FILE_START = re.compile(rb"<annotations(\s[^>]*)?>\s*(<!--.*?-->\s*)*<(version|meta|track|image)\b", re.DOTALL)
"""Such as ``<annotations><version>``, perhaps with attributes and comments."""
_MODEL_TAGS_SKIPPED = Remark("note", "Tags that a model has set are ignored.")


class _ImageContent(NamedTuple):
    """What an ``<image>`` holds. ``empty_tag`` says who tagged it as "no-object", and is None if nobody did."""

    frame_shapes: list[FrameShape]
    tags: list[str]
    empty_tag: Origin | None


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file begins as those of CVAT do."""
    return bool(_FILE_START.search(head.replace(b"\0", b"")))  # editors on Windows may have saved it as UTF-16


def read(file: AnnotationFile, *, landmarks: bool = False) -> list[VideoAnnotation]:
    """Return an annotation for each image of a task of images, and one for each video.

    With ``landmarks``, skeletons are split into single points.

    Raises:
        DataError: if the file is damaged.
    """
    tasks: dict[str, CvatTask] = {"": CvatTask()}  # for a file without <meta>
    declared_classes: tuple[str, ...] = ()
    image_annotations: list[VideoAnnotation] = []
    used_labels = _UsedLabels()
    elements = iter_top_elements(file)
    if landmarks:
        elements = split_cvat_skeletons(elements)
    for element in elements:
        if element.tag == "meta":
            with report_damage_in(file, "the description of its task"):
                tasks = read_tasks(element)
                declared_classes = read_classes(element)
        elif element.tag == "track":
            task = _find_task(file, element, tasks)
            task.tracks.append(_read_track(file, element, task))
            used_labels.add_from(element)
        elif element.tag == "image":
            task = _find_task(file, element, tasks)
            if annotation := _read_image(file, element, task):
                image_annotations.append(annotation)
            used_labels.add_from(element)

    classes = used_labels.list_all() if landmarks else used_labels.select_mask_classes(declared_classes)
    annotations = [replace(annotation, classes=classes) for annotation in image_annotations]
    for task in tasks.values():
        if task_annotation := _make_task_annotation(file, task, classes):
            annotations.append(task_annotation)
    return annotations


class _UsedLabels:
    """The labels that occur in a file, and whether any of their shapes has an area, as a mask needs."""

    def __init__(self) -> None:
        self._has_area: dict[str | None, bool] = {}

    def add_from(self, element: Element) -> None:
        """Add the labels of the shapes in a ``<track>`` or ``<image>``."""
        for shape in element:
            label = shape.get("label", element.get("label"))
            has_area = shape.tag not in TYPES_WITHOUT_AREA
            self._has_area[label] = has_area or self._has_area.get(label, False)

    def list_all(self) -> tuple[str, ...]:
        """Return the labels in the order of their first use."""
        return tuple(label for label in self._has_area if label)

    def select_mask_classes(self, declared_labels: tuple[str, ...]) -> tuple[str, ...]:
        """Return the declared labels, except those that are used only for shapes without an area."""
        return tuple(label for label in declared_labels if self._has_area.get(label, True))


def _find_task(file: AnnotationFile, element: Element, tasks: Mapping[str, CvatTask]) -> CvatTask:
    """Return the task to which a ``<track>`` or ``<image>`` belongs; ``tasks`` are by id."""
    task = next(iter(tasks.values())) if len(tasks) == 1 else tasks.get(element.get("task_id", ""))
    if task is None:
        raise DataError(f"{file}: {element.tag} {element.get('id')} belongs to no task in the file. Export it again.")
    return task


def _make_task_annotation(file: AnnotationFile, task: CvatTask, classes: tuple[str, ...]) -> VideoAnnotation | None:
    """Return the annotation of a task's video; None if the task has neither annotations nor notes."""
    base = VideoAnnotation(file=str(file), video=task.source, task=task.name, size=task.size, classes=classes)
    has_annotations = any(task.tracks) or task.empty_tags or task.tags
    if has_annotations:
        return replace(base, fit_to_video=functools.partial(fit_task_to_video, remove_offset(file, task), base))
    return replace(base, notes=tuple(task.notes)) if task.notes else None


def _read_track(file: AnnotationFile, track: Element, task: CvatTask) -> list[FrameShape]:
    """Return the shapes of a ``<track>`` in frame order. Skipped shapes add a note to ``task``."""
    frame_shapes = []
    track_origin = read_origin(track)
    for element in track:
        if element.tag == "attribute":
            continue
        with report_damage_in(file, f"frame {element.get('frame')}, the {element.tag} of track {track.get('id')}"):
            geometry = read_geometry(element)
            if geometry is None:
                task.add_note(_describe_skipped_shape(element, track.get("label")))
                continue
            is_keyframe = element.get("keyframe", "1") == "1"
            is_outside = element.get("outside") == "1"
            is_interpolated = track_origin == "drawn" and not is_keyframe
            origin: Origin = "interpolated" if is_interpolated else track_origin
            order = int(element.get("z_order", 0))
            shape = Shape(track.attrib["label"], geometry, track=track.get("id", ""), origin=origin, order=order)
            frame = int(element.attrib["frame"])
            frame_shapes.append(FrameShape(frame, shape, keyframe=is_keyframe, outside=is_outside))
    return sorted(frame_shapes, key=lambda frame_shape: frame_shape.frame)


def _describe_skipped_shape(element: Element, label: str | None) -> Remark:
    return Remark("note", f"The {element.tag}s of {label!r} enclose no pixels, and are ignored.")


def _read_image(file: AnnotationFile, image: Element, task: CvatTask) -> VideoAnnotation | None:
    """Read an ``<image>``, which is either an image file or one frame of a task's video.

    An image file gets an annotation of its own. For a frame, the annotations are added to ``task`` and None is
    returned.
    """
    name = image.get("name", "")
    with report_damage_in(file, f"frame {image.get('id')}"):
        size = (int(image.attrib["height"]), int(image.attrib["width"])) if "height" in image.attrib else None
        is_video_frame = _is_video_frame(name, task)
        frame = int(image.attrib["id"]) if is_video_frame else 0
    content = _read_image_content(file, image, frame, task)
    if is_video_frame:
        task.size = task.size or size
        _add_frame(task, frame, content)
        return None

    shapes = list_shapes(content.frame_shapes, is_manually_empty=content.empty_tag == "drawn")
    return VideoAnnotation(
        file=str(file),
        image=name,
        task=task.name,
        size=size,
        frames={0: shapes} if shapes or content.empty_tag else {},
        tags=tuple(Tag(label, range(1)) for label in content.tags),
        empty_by_model=frozenset([0] if content.empty_tag == "model" and not shapes else []),
        notes=tuple(task.notes),
    )


def _is_video_frame(image_name: str, task: CvatTask) -> bool:
    """Whether an ``<image>`` is a frame of the task's video: it has no name, or one such as ``frame_000012``."""
    if not image_name:
        return True
    is_video_task = bool(task.source) if task.is_video is None else task.is_video
    return is_video_task and bool(FRAME_IMAGE_NAME.fullmatch(image_name))


def _read_image_content(file: AnnotationFile, image: Element, frame: int, task: CvatTask) -> _ImageContent:
    """Return the shapes and tags of an ``<image>``. What is skipped adds a note to ``task``."""
    frame_shapes = []
    tags = []
    empty_tag: Origin | None = None
    for element in image:
        with report_damage_in(file, f"frame {image.get('id')}, a {element.tag} on {image.get('name', '')}"):
            origin = read_origin(element)
            if element.tag != "tag":
                if shape := _read_image_shape(element, origin, task):
                    frame_shapes.append(FrameShape(frame, shape))
            elif means_empty(element.attrib["label"]):
                if empty_tag != "drawn":  # a person's tag outranks a model's
                    empty_tag = origin
            elif origin == "model":
                task.add_note(_MODEL_TAGS_SKIPPED)
            else:
                tags.append(element.attrib["label"])
    return _ImageContent(frame_shapes, tags, empty_tag)


def _read_image_shape(element: Element, origin: Origin, task: CvatTask) -> Shape | None:
    """Return a shape of an ``<image>``; None, with a note in ``task``, if it encloses no pixels."""
    geometry = read_geometry(element)
    if geometry is None:
        task.add_note(_describe_skipped_shape(element, element.get("label")))
        return None
    order = int(element.get("z_order", 0))
    return Shape(element.attrib["label"], geometry, origin=origin, order=order)


def _add_frame(task: CvatTask, frame: int, content: _ImageContent) -> None:
    """Add the annotations of one frame to a task, each shape as a track of its own."""
    task.listed_frames.add(frame)
    task.tracks += [[frame_shape] for frame_shape in content.frame_shapes]
    task.tags += [(frame, label) for label in content.tags]
    if content.empty_tag:
        task.empty_tags[frame] = content.empty_tag
