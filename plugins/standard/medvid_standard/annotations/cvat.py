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

`read` collects the tracks and tags of each task. `_fit_to_video` converts them to frames once the video is known.

CVAT reads and writes this format in its server, not in a library. The rules follow ``cvat/apps/dataset_manager`` there:

- Frames are numbered as in the video, whatever ``start_frame`` and ``frame_filter`` say; but a project counts on from
  one task to the next within a subset.
- The format for video has tracks only. A single shape becomes a track of one keyframe, mostly followed by an
  ``outside`` keyframe that CVAT added itself.
- A track that does not end ``outside`` is repeated unchanged up to the last frame of its job.
- CVAT writes every frame but the deleted ones. Other programs may write keyframes alone.
"""

import functools
import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import Element

from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.cvat_xml import NO_OBJECT, iter_top_elements, read_geometry, read_origin
from medvid_standard.annotations.drawings import Drawing, Tag
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.shapes import Mask, Shape, Size, interpolate_geometry
from medvid_standard.annotations.skeletons import split_cvat_skeletons

_FILE_START = re.compile(rb"<annotations(\s[^>]*)?>\s*(<!--.*?-->\s*)*<(version|meta|track|image)\b", re.DOTALL)
_FRAME_IMAGE_NAME = re.compile(r"frame_([0-9]{6,9})(\.png)?", re.IGNORECASE)
_TYPES_WITHOUT_AREA = ("tag", "polyline", "cuboid", "skeleton", "rectangle", "points")
"""Label types and elements that define no mask class."""
_MODEL_TAGS_SKIPPED = Remark("note", "tags that a model has set are ignored")
_AFTER_LAST_KEYFRAME = Remark(
    "note",
    "a track runs on after its last keyframe, where nobody drew it: those frames are unlabelled, unless something else "
    "was annotated on them. Set a keyframe on the last frame on which the shape is right",
)
_PARTIAL_COVERAGE = Remark("note", "the CVAT task or job covers a part of the video only")
_IS_VIDEO_BY_MODE = {"interpolation": True, "annotation": False}
"""CVAT's ``mode`` of a task → whether it was made of a video file, and not of images."""


class _FrameShape(NamedTuple):
    """A shape on one frame of a task, with CVAT's ``keyframe`` and ``outside`` (object not visible) flags."""

    frame: int
    shape: Shape
    keyframe: bool = True
    outside: bool = False


class _TrackShape(NamedTuple):
    """A shape with the position of its track in the file, which orders the shapes of a frame."""

    track_index: int
    frame_shape: _FrameShape


class _TrackFrames(NamedTuple):
    """The shapes of a track, by what they prove.

    Attributes:
        visible: keyframes and the shapes interpolated between them; they label their frames.
        exits: the ``outside`` keyframes that the annotator set; they show that the object is gone.
        trailing: copies of the last keyframe on later frames, which nobody may have looked at.
    """

    visible: list[_FrameShape]
    exits: list[_FrameShape]
    trailing: list[_FrameShape]


@dataclass
class _Task:
    """A CVAT task or job: its metadata, and the annotations read so far.

    Attributes:
        name: the name given by the user.
        source: the name of its video file.
        is_video: whether it was made of a video file, and not of images; None if unknown.
        size: height and width of the video.
        shown: the frames that CVAT displayed; None if unknown.
        frame_offset: what a project export adds to the numbers of these frames.
        job_stops: the first frame after each job, where CVAT itself ends tracks.
        subset: the subset of its project, such as Train.
        is_written_by_cvat: whether CVAT itself wrote the file, so that a missing frame was deleted.
        listed_frames: the frames that the format for images lists.
        tracks: the shapes of each track, in frame order.
        tags: frame number, as in the file, and label of each tag.
        is_predicted_by_empty_frame: frame that is tagged as empty → whether a model tagged it.
        notes: what was skipped, as an ordered set.
    """

    name: str = ""
    source: str = ""
    is_video: bool | None = None
    size: Size | None = None
    shown: range | None = None
    frame_offset: int = 0
    job_stops: frozenset[int] = frozenset()
    subset: str = ""
    is_written_by_cvat: bool = False
    listed_frames: set[int] = field(default_factory=set)
    tracks: list[list[_FrameShape]] = field(default_factory=list)
    tags: list[tuple[int, str]] = field(default_factory=list)
    is_predicted_by_empty_frame: dict[int, bool] = field(default_factory=dict)
    notes: dict[Note, None] = field(default_factory=dict)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file begins as those of CVAT do."""
    return bool(_FILE_START.search(head.replace(b"\0", b"")))  # editors on Windows may have saved it as UTF-16


def read(file: AnnotationFile, *, landmarks: bool = False) -> list[Drawing]:
    """Return a drawing for each image of a task of images, and one for each video; see `read_drawings`.

    Raises:
        DataError: if the file is damaged.
    """
    tasks: dict[str, _Task] = {"": _Task()}  # for a file without <meta>
    declared_classes: tuple[str, ...] = ()
    drawings: list[Drawing] = []
    has_area_by_label: dict[str | None, bool] = {}  # for each label in use, whether any of its shapes can make a mask
    elements = iter_top_elements(file)
    if landmarks:
        elements = split_cvat_skeletons(elements)
    for element in elements:
        if element.tag == "meta":
            with report_damage_in(file, "the description of its task"):
                tasks = _read_tasks(element)
                declared_classes = _read_classes(element)
        elif element.tag in ("track", "image"):
            task = _find_task(file, element, tasks)
            if element.tag == "track":
                task.tracks.append(_read_track(file, element, task))
            elif drawing := _read_image(file, element, task):
                drawings.append(drawing)
            for shape in element:
                label = shape.get("label", element.get("label"))
                has_area = shape.tag not in _TYPES_WITHOUT_AREA
                has_area_by_label[label] = has_area or has_area_by_label.get(label, False)
    if landmarks:
        classes = tuple(filter(None, has_area_by_label))
    else:
        classes = tuple(label for label in declared_classes if has_area_by_label.get(label, True))
    drawings = [replace(drawing, classes=classes) for drawing in drawings]
    for task in tasks.values():
        if task_drawing := _make_task_drawing(file, task, classes):
            drawings.append(task_drawing)
    return drawings


def _make_task_drawing(file: AnnotationFile, task: _Task, classes: tuple[str, ...]) -> Drawing | None:
    """Return the drawing of a task's video; None if the task has neither annotations nor notes."""
    base = Drawing(file=str(file), video=task.source, task=task.name, size=task.size, classes=classes)
    has_annotations = any(task.tracks) or task.is_predicted_by_empty_frame or task.tags
    if has_annotations:
        return replace(base, fit_to_video=functools.partial(_fit_to_video, _remove_offset(file, task), base))
    return replace(base, notes=tuple(task.notes)) if task.notes else None


def _find_task(file: AnnotationFile, element: Element, tasks: Mapping[str, _Task]) -> _Task:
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
        if task.shown:
            is_unique = bool(video_name) and video_names.count(video_name) == 1
            name = video_name if is_unique else task.name
            frames_by_name[name] = range(task.frame_offset, task.frame_offset + task.shown.stop)
    return frames_by_name


def _remove_offset(file: AnnotationFile, task: _Task) -> _Task:
    """Convert a task's project-wide frame numbers to those of its video. Some other programs write the latter."""
    frames = [
        *task.is_predicted_by_empty_frame,
        *(frame_shape.frame for track in task.tracks for frame_shape in track if not frame_shape.outside),
    ]
    frames += [frame for frame, _ in task.tags]
    first_frame = min(frames, default=task.frame_offset)
    has_video_numbering = first_frame < task.frame_offset and all(frame in (task.shown or ()) for frame in frames)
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
        is_predicted_by_empty_frame={
            frame - offset: by_model for frame, by_model in task.is_predicted_by_empty_frame.items()
        },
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


def _read_tasks(meta: Element) -> dict[str, _Task]:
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
        tasks[element.findtext("id", "")] = _Task(
            name=element.findtext("name", ""),
            source=element.findtext("source") or meta.findtext("source") or "",
            is_video=_IS_VIDEO_BY_MODE.get(element.findtext("mode", "")),
            size=_read_video_size(element, meta),
            shown=shown_frames,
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


def _read_track(file: AnnotationFile, track: Element, task: _Task) -> list[_FrameShape]:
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
            frame_shapes.append(_FrameShape(frame, shape, keyframe=is_keyframe, outside=is_outside))
    return sorted(frame_shapes, key=lambda frame_shape: frame_shape.frame)


def _describe_skipped_shape(element: Element, label: str | None) -> Remark:
    return Remark("note", f"the {element.tag}s of {label!r} enclose no pixels, and are ignored")


def _read_image(file: AnnotationFile, image: Element, task: _Task) -> Drawing | None:
    """Read an ``<image>``, which is either an image file or one frame of a task's video.

    An image file gets a drawing of its own. For a frame, the shapes and tags are added to ``task``, each shape as a
    track of one frame, and None is returned.
    """
    name = image.get("name", "")
    location = f"frame {image.get('id')}"
    with report_damage_in(file, location):
        size = (int(image.attrib["height"]), int(image.attrib["width"])) if "height" in image.attrib else None
        is_video_task = task.is_video is not False and bool(task.source or task.is_video)
        is_video_frame = not name or (is_video_task and _FRAME_IMAGE_NAME.fullmatch(name))
        frame = int(image.attrib["id"]) if is_video_frame else 0
    frame_shapes = []
    empty_tags_by_model = []  # for each "no-object" tag, whether a model set it
    tags = []
    for element in image:
        with report_damage_in(file, f"{location}, a {element.tag} on {name}"):
            if element.tag != "tag":
                if (geometry := read_geometry(element)) is None:
                    task.notes[_describe_skipped_shape(element, element.get("label"))] = None
                    continue
                order = int(element.get("z_order", 0))
                shape = Shape(element.attrib["label"], geometry, origin=read_origin(element), order=order)
                frame_shapes.append(_FrameShape(frame, shape))
            elif _means_empty(element.attrib["label"]):
                empty_tags_by_model.append(read_origin(element) == "model")
            elif read_origin(element) == "model":
                task.notes[_MODEL_TAGS_SKIPPED] = None
            else:
                tags.append(element.attrib["label"])
    is_tagged_empty = bool(empty_tags_by_model)
    is_predicted_empty = is_tagged_empty and all(empty_tags_by_model)
    if is_video_frame:
        task.size = task.size or size
        task.listed_frames.add(frame)
        task.tracks += [[frame_shape] for frame_shape in frame_shapes]
        task.tags += [(frame, label) for label in tags]
        if is_tagged_empty:
            task.is_predicted_by_empty_frame[frame] = is_predicted_empty
        return None
    shapes = _list_shapes(frame_shapes, is_manually_empty=is_tagged_empty and not is_predicted_empty)
    return Drawing(
        file=str(file),
        image=name,
        task=task.name,
        size=size,
        frames={0: shapes} if shapes or is_tagged_empty else {},
        tags=tuple(Tag(label, range(1)) for label in tags),
        empty_by_model=frozenset([0] if is_predicted_empty and not shapes else []),
        notes=tuple(task.notes),
    )


def _list_shapes(frame_shapes: Sequence[_FrameShape], is_manually_empty: bool) -> tuple[Shape, ...]:
    """Return the shapes of a frame. If a person has tagged it as empty, a model's shapes are dropped as wrong."""
    shapes = (frame_shape.shape for frame_shape in frame_shapes)
    return tuple(shape for shape in shapes if not (is_manually_empty and shape.origin == "model"))


def _fit_to_video(task: _Task, base: Drawing, case: Case) -> Drawing:
    """Convert the tracks and tags of a task to annotations for each frame of its video."""
    index_by_frame = _index_exported_frames(task, base, case)  # empty unless the video is a folder of exported frames
    last_frame = max(index_by_frame) if index_by_frame else case.frames - 1
    visible_frames = [frame_shape.frame for track in task.tracks for frame_shape in track if not frame_shape.outside]
    if beyond_end := [frame for frame in visible_frames if frame > last_frame]:
        raise DataError(
            f"{base.file}: frame {min(beyond_end)} is annotated, but the video {case.case_id} ends with frame "
            f"{last_frame}. Give the very video that was annotated."
        )
    shown = task.shown or range(last_frame + 1)
    shown_in_video = range(shown.start, min(shown.stop, last_frame + 1), shown.step)
    tracks = [_expand_track(track, task, shown_in_video) for track in task.tracks]

    notes = list(task.notes)
    if any(track.trailing for track in tracks):
        notes.append(_AFTER_LAST_KEYFRAME)
    is_partly_shown = shown.start > 0 or shown[-1] + shown.step < case.frames
    if is_partly_shown and not index_by_frame:
        notes.append(_PARTIAL_COVERAGE)
    drawing = replace(
        _combine_tracks(tracks, task, base),
        shown_frames=task.shown,
        hidden_frames=frozenset(_find_deleted_frames(task, shown)),
        tags=tuple(Tag(label, range(frame, frame + 1)) for frame, label in task.tags),
        notes=tuple(notes),
    )
    return _renumber_frames(drawing, task, index_by_frame, case) if index_by_frame else drawing


def _combine_tracks(tracks: Sequence[_TrackFrames], task: _Task, base: Drawing) -> Drawing:
    """Return ``base`` with its labelled frames: those with a shape, with the end of a track, or tagged as empty."""
    shapes_by_frame: dict[int, list[_TrackShape]] = {frame: [] for frame in task.is_predicted_by_empty_frame}
    empty_by_model = {frame for frame, is_predicted in task.is_predicted_by_empty_frame.items() if is_predicted}
    ended_labels: dict[int, frozenset[str]] = {}  # frame → the labels of the tracks that end on it
    for track_index, track in enumerate(tracks):
        for frame_shape in track.visible:
            shapes_by_frame.setdefault(frame_shape.frame, []).append(_TrackShape(track_index, frame_shape))
        for frame_shape in track.exits:
            frame = frame_shape.frame
            if frame_shape.shape.origin != "model":
                empty_by_model.discard(frame)
            elif frame not in shapes_by_frame:
                empty_by_model.add(frame)
            shapes_by_frame.setdefault(frame, [])
            ended_labels[frame] = ended_labels.get(frame, frozenset()) | {frame_shape.shape.label}

    _add_trailing_shapes(shapes_by_frame, tracks, task, exit_frames=set(ended_labels))

    frames = {}
    for frame, track_shapes in sorted(shapes_by_frame.items()):
        track_shapes.sort(key=lambda track_shape: track_shape.track_index)
        frame_shapes = [track_shape.frame_shape for track_shape in track_shapes]
        is_manually_empty = frame in task.is_predicted_by_empty_frame and not task.is_predicted_by_empty_frame[frame]
        frames[frame] = _list_shapes(frame_shapes, is_manually_empty)
    empty_frames = {frame for frame, shapes in frames.items() if not shapes}
    empty_only_by_exit = empty_frames - task.is_predicted_by_empty_frame.keys()
    return replace(
        base,
        frames=frames,
        empty_by_model=frozenset(empty_by_model & empty_frames),
        ended_track_labels={frame: labels for frame, labels in ended_labels.items() if frame in empty_only_by_exit},
    )


def _add_trailing_shapes(
    shapes_by_frame: dict[int, list[_TrackShape]], tracks: Sequence[_TrackFrames], task: _Task, exit_frames: set[int]
) -> None:
    """Add the shapes after each track's last keyframe to those frames of ``shapes_by_frame`` that are annotated anyway.

    The annotator saw the shapes there, and left them. For an outline, a frame with only interpolated boxes is not
    enough, since nobody may have looked at it. ``exit_frames`` are the frames on which the annotator ended a track.
    """
    reviewed_frames = exit_frames | {
        frame
        for frame, track_shapes in shapes_by_frame.items()
        if any(frame_shape.keyframe or frame_shape.shape.is_outline for _, frame_shape in track_shapes)
    }
    for track_index, track in enumerate(tracks):
        for frame_shape in track.trailing:
            frame = frame_shape.frame
            is_annotated = frame in shapes_by_frame and frame not in task.is_predicted_by_empty_frame
            is_unreviewed_outline = frame_shape.shape.is_outline and frame not in reviewed_frames
            if is_annotated and not is_unreviewed_outline:
                shapes_by_frame[frame].append(_TrackShape(track_index, frame_shape))


def _renumber_frames(drawing: Drawing, task: _Task, index_by_frame: Mapping[int, int], case: Case) -> Drawing:
    """Replace CVAT's frame numbers by indices in a folder of exported frames, which may lack some of them."""
    tagged_frames = [frame for frame, _ in task.tags]
    if missing := [frame for frame in (*drawing.frames, *tagged_frames) if frame not in index_by_frame]:
        raise DataError(f"{drawing.file}: frame {missing[0]} is annotated, but {case.case_id} has no image of it.")
    return replace(
        drawing,
        shown_frames=None,
        hidden_frames=frozenset(index_by_frame[frame] for frame in drawing.hidden_frames if frame in index_by_frame),
        frames={index_by_frame[frame]: shapes for frame, shapes in drawing.frames.items()},
        tags=tuple(Tag(label, range(index_by_frame[frame], index_by_frame[frame] + 1)) for frame, label in task.tags),
        empty_by_model=frozenset(index_by_frame[frame] for frame in drawing.empty_by_model),
        ended_track_labels={index_by_frame[frame]: labels for frame, labels in drawing.ended_track_labels.items()},
    )


def _find_deleted_frames(task: _Task, shown: range) -> set[int]:
    """Return the frames that were deleted in CVAT: those missing from its list of images, or from within a track."""
    if not task.is_written_by_cvat:
        return set()
    if task.listed_frames:
        return set(shown) - task.listed_frames
    deleted_frames: set[int] = set()
    for track in task.tracks:
        for earlier, later in itertools.pairwise(track):
            if not earlier.outside:
                deleted_frames.update(range(earlier.frame + shown.step, later.frame, shown.step))
    return deleted_frames


def _index_exported_frames(task: _Task, base: Drawing, case: Case) -> Mapping[int, int]:
    """Map CVAT's frame numbers to indices in a folder of frames that it exported; empty for other videos.

    Raises:
        DataError: if the file refers to images by number, and their order is ambiguous.
    """
    source = case.streams["video"]
    if source.reader != "frames":
        return {}
    names = [Path(path).name for path in source.paths]
    numbers = [int(match[1]) - task.frame_offset for match in map(_FRAME_IMAGE_NAME.fullmatch, names) if match]
    are_all_numbered = len(numbers) == len(names)
    if task.is_video and are_all_numbered and task.shown and set(numbers) <= set(task.shown):
        return {number: index for index, number in enumerate(numbers)}
    if task.is_video is False and names != sorted(names):
        raise DataError(
            f"{base.file} counts frames without naming them, and CVAT may have put the images of {case.case_id} in "
            'alphabetical order, which is not that of their numbers. Export the task as "CVAT for images 1.1".'
        )
    return {}


def _expand_track(frame_shapes: Sequence[_FrameShape], task: _Task, shown: range) -> _TrackFrames:
    """Classify the shapes of a track, and interpolate between its keyframes if the file has only those."""
    track = _TrackFrames(visible=[], exits=[], trailing=[])
    keyframes = [frame_shape for frame_shape in frame_shapes if frame_shape.keyframe]
    last_keyframe = keyframes[-1].frame if keyframes else shown.stop
    until_job_end = {  # frames between a keyframe and the end of its job, where CVAT itself closed the track
        frame
        for start, end in itertools.pairwise(keyframes)
        if end.outside and end.frame in task.job_stops
        for frame in range(start.frame + 1, end.frame)
    }
    for frame_shape in frame_shapes:
        if frame_shape.outside:
            continue
        if frame_shape.frame > last_keyframe or frame_shape.frame in until_job_end:
            track.trailing.append(frame_shape)
        else:
            track.visible.append(frame_shape)

    track.exits.extend(_find_exits(keyframes, task, shown))

    has_keyframes_only = len(keyframes) == len(frame_shapes) and not task.is_written_by_cvat
    if has_keyframes_only:
        for start, end in itertools.pairwise(keyframes):
            frames_between = _list_frames_between(start, end, shown)
            if not start.outside and until_job_end.isdisjoint(frames_between):
                track.visible.extend(_interpolate_keyframes(start, end, frames_between))

    if len(track.visible) == 1 and not track.trailing:  # a single shape: its track id identifies no object
        track.visible[0] = track.visible[0]._replace(shape=replace(track.visible[0].shape, track=""))
    elif keyframes and has_keyframes_only:
        track.trailing.extend(_repeat_last_keyframe(keyframes[-1], shown))
    return track


def _list_frames_between(start: _FrameShape, end: _FrameShape, shown: range) -> range:
    """Return the displayed frames that lie strictly between two keyframes."""
    return range(start.frame + shown.step, min(end.frame, shown.stop), shown.step)


def _find_exits(keyframes: Sequence[_FrameShape], task: _Task, shown: range) -> list[_FrameShape]:
    """Return the ``outside`` keyframes that the annotator set. CVAT adds others, after single shapes and jobs."""
    exits = []
    for index, (start, end) in enumerate(itertools.pairwise(keyframes)):
        disappears = end.outside and not start.outside
        appears_at_start = index == 0 or keyframes[index - 1].outside
        is_single_shape = appears_at_start and not _list_frames_between(start, end, shown)
        is_ended_by_cvat = is_single_shape or end.frame in task.job_stops
        if disappears and not is_ended_by_cvat and end.frame < shown.stop:
            exits.append(end)
    return exits


def _repeat_last_keyframe(keyframe: _FrameShape, shown: range) -> list[_FrameShape]:
    """Return copies of a track's last keyframe on all later frames; none if it ends the track, or is a mask."""
    if keyframe.outside or isinstance(keyframe.shape.geometry, Mask):
        return []
    later_frames = range(keyframe.frame + shown.step, shown.stop, shown.step)
    return [_copy_to_frame(keyframe, frame) for frame in later_frames]


def _interpolate_keyframes(start: _FrameShape, end: _FrameShape, frames: range) -> list[_FrameShape]:
    """Return the shapes on the frames between two keyframes; none if their geometries cannot be interpolated."""
    frame_shapes = []
    for frame in frames:
        fraction = (frame - start.frame) / (end.frame - start.frame)
        if geometry := interpolate_geometry(start.shape.geometry, end.shape.geometry, fraction):
            moved_keyframe = start._replace(shape=replace(start.shape, geometry=geometry))
            frame_shapes.append(_copy_to_frame(moved_keyframe, frame))
    return frame_shapes


def _copy_to_frame(keyframe: _FrameShape, frame: int) -> _FrameShape:
    """Return a keyframe's shape on another frame, where it counts as interpolated unless a model made it."""
    shape = keyframe.shape if keyframe.shape.origin == "model" else replace(keyframe.shape, origin="interpolated")
    return keyframe._replace(frame=frame, shape=shape, keyframe=False)
