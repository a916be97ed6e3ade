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

`read` collects the tracks and tags of each task. `cvat_tracks` converts them to frames once the video is known.

CVAT reads and writes this format in its server, not in a library. The rules follow ``cvat/apps/dataset_manager`` there:

- Frames are numbered as in the video, whatever ``start_frame`` and ``frame_filter`` say; but a project counts on from
  one task to the next within a subset.
- The format for video has tracks only. A single shape becomes a track of one keyframe, mostly followed by an
  ``outside`` keyframe that CVAT added itself.
- CVAT writes every frame but the deleted ones. Other programs may write keyframes alone.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import Element

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.annotations.cvat_tracks import (
    FRAME_IMAGE_NAME,
    CvatTask,
    FrameShape,
    fit_task_to_video,
    list_shapes,
)
from medvid_standard.annotations.cvat_xml import NO_OBJECT, iter_top_elements, read_geometry, read_origin
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.shapes import Origin, Shape, Size
from medvid_standard.annotations.skeletons import split_cvat_skeletons
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation

_FILE_START = re.compile(rb"<annotations(\s[^>]*)?>\s*(<!--.*?-->\s*)*<(version|meta|track|image)\b", re.DOTALL)
_TYPES_WITHOUT_AREA = ("tag", "polyline", "cuboid", "skeleton", "rectangle", "points")
"""Label types and elements that define no mask class."""
_MODEL_TAGS_SKIPPED = Remark("note", "Tags that a model has set are ignored.")
_IS_VIDEO_BY_MODE = {"interpolation": True, "annotation": False}
"""CVAT's ``mode`` of a task → whether it was made of a video file, and not of images."""


class _ImageContent(NamedTuple):
    """What an ``<image>`` holds. ``empty_tag`` says who tagged it as "no-object", and is None if nobody did."""

    frame_shapes: list[FrameShape]
    tags: list[str]
    empty_tag: Origin | None


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file begins as those of CVAT do."""
    return bool(_FILE_START.search(head.replace(b"\0", b"")))  # editors on Windows may have saved it as UTF-16


def read(file: AnnotationFile, *, landmarks: bool = False) -> list[VideoAnnotation]:
    """Return an annotation for each image of a task of images, and one for each video; see `read_annotation_file`.

    Raises:
        DataError: if the file is damaged.
    """
    tasks: dict[str, CvatTask] = {"": CvatTask()}  # for a file without <meta>
    declared_classes: tuple[str, ...] = ()
    annotations: list[VideoAnnotation] = []
    has_area_by_label: dict[str | None, bool] = {}  # for each label in use, whether any of its shapes can make a mask
    elements = iter_top_elements(file)
    if landmarks:
        elements = split_cvat_skeletons(elements)
    for element in elements:
        if element.tag == "meta":
            with report_damage_in(file, "the description of its task"):
                tasks = _read_tasks(element)
                declared_classes = _read_classes(element)
        elif element.tag == "track":
            task = _find_task(file, element, tasks)
            task.tracks.append(_read_track(file, element, task))
            _record_labels(element, has_area_by_label)
        elif element.tag == "image":
            if annotation := _read_image(file, element, _find_task(file, element, tasks)):
                annotations.append(annotation)
            _record_labels(element, has_area_by_label)

    if landmarks:  # every label in use
        classes = tuple(filter(None, has_area_by_label))
    else:  # the declared labels, except those that are used only for shapes without an area
        classes = tuple(label for label in declared_classes if has_area_by_label.get(label, True))
    annotations = [replace(annotation, classes=classes) for annotation in annotations]
    for task in tasks.values():
        if task_annotation := _make_task_annotation(file, task, classes):
            annotations.append(task_annotation)
    return annotations


def _record_labels(element: Element, has_area_by_label: dict[str | None, bool]) -> None:
    """Add the labels of the shapes in a ``<track>`` or ``<image>`` to ``has_area_by_label``."""
    for shape in element:
        label = shape.get("label", element.get("label"))
        has_area = shape.tag not in _TYPES_WITHOUT_AREA
        has_area_by_label[label] = has_area or has_area_by_label.get(label, False)


def _make_task_annotation(file: AnnotationFile, task: CvatTask, classes: tuple[str, ...]) -> VideoAnnotation | None:
    """Return the annotation of a task's video; None if the task has neither annotations nor notes."""
    base = VideoAnnotation(file=str(file), video=task.source, task=task.name, size=task.size, classes=classes)
    has_annotations = any(task.tracks) or task.empty_tags or task.tags
    if has_annotations:
        return replace(base, fit_to_video=functools.partial(fit_task_to_video, _remove_offset(file, task), base))
    return replace(base, notes=tuple(task.notes)) if task.notes else None


def _find_task(file: AnnotationFile, element: Element, tasks: Mapping[str, CvatTask]) -> CvatTask:
    """Return the task to which a ``<track>`` or ``<image>`` belongs; ``tasks`` are by id."""
    task = next(iter(tasks.values())) if len(tasks) == 1 else tasks.get(element.get("task_id", ""))
    if task is None:
        raise DataError(f"{file}: {element.tag} {element.get('id')} belongs to no task in the file. Export it again.")
    return task


def list_saved_frames(file: AnnotationFile, subset: str) -> dict[str, range]:
    """Return the frame numbers of each video in a project's subset, by video name; empty for a single task.

    Raises:
        DataError: if the file is damaged.
    """
    meta = next((element for element in iter_top_elements(file) if element.tag != "version"), None)
    if meta is None or meta.find("project") is None:
        return {}
    with report_damage_in(file, "the description of its tasks"):
        tasks = [task for task in _read_tasks(meta).values() if task.is_video and (task.subset or "default") == subset]
    video_names = [strip_media_suffix(Path(task.source)) for task in tasks]
    frames_by_name = {}
    for video_name, task in zip(video_names, tasks, strict=True):
        if task.shown_frames:
            is_unique = bool(video_name) and video_names.count(video_name) == 1
            name = video_name if is_unique else task.name
            frames_by_name[name] = range(task.frame_offset, task.frame_offset + task.shown_frames.stop)
    return frames_by_name


def _remove_offset(file: AnnotationFile, task: CvatTask) -> CvatTask:
    """Convert a task's project-wide frame numbers to those of its video.

    After a first task of 100 frames, frame 104 of the file is frame 4 of the second task. Some other programs write 4
    there; such numbers are kept.
    """
    frames = [*task.empty_tags, *task.list_frames_with_shapes(), *(frame for frame, _ in task.tags)]
    first_frame = min(frames, default=task.frame_offset)
    has_video_numbering = first_frame < task.frame_offset and all(
        frame in (task.shown_frames or ()) for frame in frames
    )
    offset = 0 if has_video_numbering else task.frame_offset
    if first_frame < offset:
        raise DataError(f"{file}: frame {first_frame} lies before the first frame of its task. Export it again.")
    return replace(
        task,
        frame_offset=offset,
        listed_frames={frame - offset for frame in task.listed_frames},
        tags=[(frame - offset, label) for frame, label in task.tags],
        tracks=[
            [frame_shape._replace(frame=frame_shape.frame - offset) for frame_shape in track] for track in task.tracks
        ],
        empty_tags={frame - offset: origin for frame, origin in task.empty_tags.items()},
    )


def _read_classes(meta: Element) -> tuple[str, ...]:
    """Return the labels that ``<meta>`` declares and that can be classes of a mask."""
    labels = meta.findall("*/labels/label")
    names = [label.findtext("name", "") for label in labels if label.findtext("type") not in _TYPES_WITHOUT_AREA]
    skeleton_points = {label.findtext("name") for label in labels if label.findtext("parent")}
    return tuple(name for name in names if name and name not in skeleton_points and not _means_empty(name))


def _means_empty(label: str) -> bool:
    """Whether this is the tag "no-object", in any spelling, which marks a frame as showing nothing."""
    return re.sub(r"[ _]", "-", label.lower()) == NO_OBJECT


def _read_tasks(meta: Element) -> dict[str, CvatTask]:
    """Return the tasks by their id."""
    tasks = {}
    offset = 0
    previous_subset = None
    task_elements = meta.findall("project/tasks/task") or meta.findall("task") or meta.findall("job") or [meta]
    for element in task_elements:
        frame_filter = re.search(r"step\s*=\s*([1-9][0-9]*)", element.findtext("frame_filter", ""))
        stride = int(frame_filter[1]) if frame_filter else 1
        start = int(element.findtext("start_frame") or 0)
        num_frames = int(element.findtext("size") or 0)
        last_frame = int(element.findtext("stop_frame") or 0)
        shown_frames = None
        if num_frames:
            shown_frames = range(start, start + num_frames * stride, stride)
        elif last_frame:
            shown_frames = range(start, last_frame + 1, stride)
        subset = element.findtext("subset")
        if subset != previous_subset:  # a project numbers the frames of each subset from 0
            offset = 0
        previous_subset = subset
        job_ends = [int(job_stop.text or 0) for job_stop in element.findall("segments/segment/stop")]
        tasks[element.findtext("id", "")] = CvatTask(
            name=element.findtext("name", ""),
            source=element.findtext("source") or meta.findtext("source") or "",
            is_video=_IS_VIDEO_BY_MODE.get(element.findtext("mode", "")),
            size=_read_video_size(element, meta),
            shown_frames=shown_frames,
            frame_offset=offset,
            job_stops=frozenset(start + (end + 1) * stride for end in job_ends),
            subset=subset or "",
            is_written_by_cvat=meta.find("dumped") is not None,
        )
        offset += start + stride * num_frames
    return tasks


def _read_video_size(task: Element, meta: Element) -> Size | None:
    """Return the height and width that a task states, or else ``<meta>`` itself; None if neither does."""
    for parent in (task, meta):
        size = parent.find("original_size")
        if size is not None:
            return int(size.findtext("height", "")), int(size.findtext("width", ""))
    return None


def _read_track(file: AnnotationFile, track: Element, task: CvatTask) -> list[FrameShape]:
    """Return the shapes of a ``<track>`` in frame order. Skipped shapes add a note to ``task``."""
    frame_shapes = []
    track_origin = read_origin(track)
    for element in track:
        if element.tag == "attribute":
            continue
        with report_damage_in(file, f"frame {element.get('frame')}, the {element.tag} of track {track.get('id')}"):
            if (geometry := read_geometry(element)) is None:
                task.notes[_describe_skipped_shape(element, track.get("label"))] = None
                continue
            is_keyframe = element.get("keyframe", "1") == "1"
            is_outside = element.get("outside") == "1"
            origin = track_origin if is_keyframe or track_origin == "model" else "interpolated"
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
        is_video_task = bool(task.source) if task.is_video is None else task.is_video
        is_video_frame = not name or (is_video_task and FRAME_IMAGE_NAME.fullmatch(name))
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


def _read_image_content(file: AnnotationFile, image: Element, frame: int, task: CvatTask) -> _ImageContent:
    """Return the shapes and tags of an ``<image>``. What is skipped adds a note to ``task``."""
    frame_shapes = []
    tags = []
    empty_tag: Origin | None = None
    for element in image:
        with report_damage_in(file, f"frame {image.get('id')}, a {element.tag} on {image.get('name', '')}"):
            if element.tag != "tag":
                if (geometry := read_geometry(element)) is None:
                    task.notes[_describe_skipped_shape(element, element.get("label"))] = None
                    continue
                order = int(element.get("z_order", 0))
                shape = Shape(element.attrib["label"], geometry, origin=read_origin(element), order=order)
                frame_shapes.append(FrameShape(frame, shape))
            elif _means_empty(element.attrib["label"]):
                is_manual = read_origin(element) != "model" or empty_tag == "drawn"  # one manual tag is enough
                empty_tag = "drawn" if is_manual else "model"
            elif read_origin(element) == "model":
                task.notes[_MODEL_TAGS_SKIPPED] = None
            else:
                tags.append(element.attrib["label"])
    return _ImageContent(frame_shapes, tags, empty_tag)


def _add_frame(task: CvatTask, frame: int, content: _ImageContent) -> None:
    """Add the annotations of one frame to a task, each shape as a track of its own."""
    task.listed_frames.add(frame)
    task.tracks += [[frame_shape] for frame_shape in content.frame_shapes]
    task.tags += [(frame, label) for label in content.tags]
    if content.empty_tag:
        task.empty_tags[frame] = content.empty_tag
