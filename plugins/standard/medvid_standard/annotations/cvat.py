"""Read "CVAT for video 1.1" and "CVAT for images 1.1", as exported from a job, a task or a project.

CVAT reads and writes this format in its server, not in a library. The rules follow ``cvat/apps/dataset_manager`` there:

- Frames are numbered as in the video, whatever ``start_frame`` and ``frame_filter`` say; but a project counts on from
  one task to the next within a subset.
- The format for video has tracks only. A single shape becomes a track of one keyframe, mostly followed by one that is
  ``outside`` and that nobody has set.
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

from medvid.media.formats import stem
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.cvat_xml import NO_OBJECT, geometry_of, origin_of, top_elements
from medvid_standard.annotations.drawings import Drawing, Tag
from medvid_standard.annotations.files import AnnotationFile, checked
from medvid_standard.annotations.shapes import Mask, Shape, Size, between
from medvid_standard.annotations.skeletons import split_cvat_skeletons

_START = re.compile(rb"<annotations(\s[^>]*)?>\s*(<!--.*?-->\s*)*<(version|meta|track|image)\b", re.DOTALL)
_FRAME = re.compile(r"frame_([0-9]{6,9})(\.png)?", re.IGNORECASE)
_NO_AREAS = ("tag", "polyline", "cuboid", "skeleton", "rectangle", "points")
"""Types of labels, and elements, that make no class of masks."""
_MODELS_TAGS = Remark("note", "tags that a model has set are left out")
_RUNS_ON = Remark(
    "note",
    "a track runs on after its last keyframe, where nobody drew it: those frames are unlabelled, unless something else "
    "was drawn on them. Set a keyframe on the last frame on which the shape is right",
)
_PART = Remark("note", "the CVAT task or job covers a part of the video only")


class _Mark(NamedTuple):
    """A shape on a frame of its task, with what CVAT says about it."""

    frame: int
    shape: Shape
    keyframe: bool = True
    outside: bool = False


@dataclass
class _Task:
    """A task or job, and what has been read of it.

    Attributes:
        name: what the user has called it.
        source: the name of its video file.
        is_video: whether it was made of a video file, and not of images; None if the file does not say.
        size: that of the video.
        shown: its frames, if the file says.
        offset: what a project adds to the numbers of these frames.
        seams: the frames after the end of a job, where CVAT itself ends tracks.
        subset: the part of its project that it belongs to.
        is_complete: whether CVAT itself wrote the file, so that a frame which is missing was deleted.
        listed: the frames that the format for images lists.
        tracks: their shapes in the order of frames.
        tags: those of its frames, by the numbers in the file.
        empty: frame that is tagged as empty → whether by a model.
        notes: see `Drawing`.
    """

    name: str = ""
    source: str = ""
    is_video: bool | None = None
    size: Size | None = None
    shown: range | None = None
    offset: int = 0
    seams: frozenset[int] = frozenset()
    subset: str = ""
    is_complete: bool = False
    listed: set[int] = field(default_factory=set)
    tracks: list[list[_Mark]] = field(default_factory=list)
    tags: list[tuple[int, str]] = field(default_factory=list)
    empty: dict[int, bool] = field(default_factory=dict)
    notes: dict[Note, None] = field(default_factory=dict)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file begins as those of CVAT do."""
    return bool(_START.search(head.replace(b"\0", b"")))  # editors on Windows may have saved it as UTF-16


def read(file: AnnotationFile, *, landmarks: bool = False) -> list[Drawing]:
    """Return a drawing for each image of a task of images, and one for each video; see `read_drawings`.

    Raises:
        DataError: if the file is damaged.
    """
    tasks: dict[str, _Task] = {"": _Task()}
    declared: tuple[str, ...] = ()
    drawings: list[Drawing] = []
    has_area: dict[str | None, bool] = {}
    for element in split_cvat_skeletons(top_elements(file)) if landmarks else top_elements(file):
        if element.tag == "meta":
            with checked(file, "the description of its task"):
                tasks, declared = _tasks(element), _classes(element)
        elif element.tag in ("track", "image"):
            task = next(iter(tasks.values())) if len(tasks) == 1 else tasks.get(element.get("task_id", ""))
            if task is None:
                raise DataError(
                    f"{file}: {element.tag} {element.get('id')} is of no task in the file. Export it again."
                )
            if element.tag == "track":
                task.tracks.append(_track(file, element, task))
            elif drawing := _image(file, element, task):
                drawings.append(drawing)
            for shape in element:
                label = shape.get("label", element.get("label"))
                has_area[label] = has_area.get(label, False) or shape.tag not in _NO_AREAS
    classes = tuple(label for label in declared if has_area.get(label, True))
    if landmarks:
        classes = tuple(filter(None, has_area))
    drawings = [replace(drawing, classes=classes) for drawing in drawings]
    for task in tasks.values():
        about = Drawing(file=str(file), video=task.source, task=task.name, size=task.size, classes=classes)
        if any(task.tracks) or task.empty or task.tags:
            drawings.append(replace(about, fit=functools.partial(_on_video, _without_offset(file, task), about)))
        elif task.notes:
            drawings.append(replace(about, notes=tuple(task.notes)))
    return drawings


def list_saved_frames(file: AnnotationFile, subset: str) -> dict[str, range]:
    """Return for each video of a project's subset the numbers of its saved frames; nothing for a single task.

    Raises:
        DataError: if the file is damaged.
    """
    meta = next((element for element in top_elements(file) if element.tag != "version"), None)
    if meta is None or meta.find("project") is None:
        return {}
    with checked(file, "the description of its tasks"):
        tasks = [task for task in _tasks(meta).values() if task.is_video and (task.subset or "default") == subset]
    videos = [stem(Path(task.source)) for task in tasks]
    return {
        video if video and videos.count(video) == 1 else task.name: range(task.offset, task.offset + task.shown.stop)
        for video, task in zip(videos, tasks, strict=True)
        if task.shown
    }


def _without_offset(file: AnnotationFile, task: _Task) -> _Task:
    """Return a task of a project with the frame numbers of its video. Some other programs write these at once."""
    frames = [*task.empty, *(mark.frame for track in task.tracks for mark in track if not mark.outside)]
    frames += [frame for frame, _ in task.tags]
    first = min(frames, default=task.offset)
    is_own = first < task.offset and all(frame in (task.shown or ()) for frame in frames)
    if first < (offset := 0 if is_own else task.offset):
        raise DataError(f"{file}: frame {first} lies before the first frame of its task. Export it again.")
    return replace(
        task,
        offset=offset,
        listed={frame - offset for frame in task.listed},
        tags=[(frame - offset, label) for frame, label in task.tags],
        tracks=[[mark._replace(frame=mark.frame - offset) for mark in track] for track in task.tracks],
        empty={frame - offset: by_model for frame, by_model in task.empty.items()},
    )


def _classes(meta: Element) -> tuple[str, ...]:
    labels = meta.findall("*/labels/label")
    names = [each.findtext("name", "") for each in labels if each.findtext("type") not in _NO_AREAS]
    parts = {each.findtext("name") for each in labels if each.findtext("parent")}  # the points of skeletons
    return tuple(name for name in names if name and name not in parts and not _means_empty(name))


def _means_empty(label: str) -> bool:
    return re.sub(r"[ _]", "-", label.lower()) == NO_OBJECT


def _tasks(meta: Element) -> dict[str, _Task]:
    """Return the tasks by their id."""
    tasks, offset, subset = {}, 0, None
    for element in meta.findall("project/tasks/task") or meta.findall("task") or meta.findall("job") or [meta]:
        step = re.search(r"step\s*=\s*([1-9][0-9]*)", element.findtext("frame_filter", ""))
        start, stride = int(element.findtext("start_frame") or 0), int(step[1]) if step else 1
        count, stop = int(element.findtext("size") or 0), int(element.findtext("stop_frame") or 0)
        shown = range(start, start + count * stride if count else stop + 1, stride) if count or stop else None
        if subset != (subset := element.findtext("subset")):
            offset = 0
        size = next(
            (each for each in (element.find("original_size"), meta.find("original_size")) if each is not None), None
        )
        ends = [int(each.text or 0) for each in element.findall("segments/segment/stop")]
        tasks[element.findtext("id", "")] = _Task(
            name=element.findtext("name", ""),
            source=element.findtext("source") or meta.findtext("source") or "",
            is_video={"interpolation": True, "annotation": False}.get(element.findtext("mode", "")),
            size=None if size is None else (int(size.findtext("height", "")), int(size.findtext("width", ""))),
            shown=shown,
            offset=offset,
            seams=frozenset(start + (end + 1) * stride for end in ends),
            subset=subset or "",
            is_complete=meta.find("dumped") is not None,
        )
        offset += start + stride * count
    return tasks


def _track(file: AnnotationFile, track: Element, task: _Task) -> list[_Mark]:
    marks, origin = [], origin_of(track)
    for element in track:
        if element.tag == "attribute":
            continue
        with checked(file, f"frame {element.get('frame')}, the {element.tag} of track {track.get('id')}"):
            if (geometry := geometry_of(element)) is None:
                task.notes[_describe_left_out(element, track.get("label"))] = None
                continue
            keyframe, outside = element.get("keyframe", "1") == "1", element.get("outside") == "1"
            made = origin if keyframe or origin == "model" else "interpolated"
            order = int(element.get("z_order", 0))
            shape = Shape(track.attrib["label"], geometry, track=track.get("id", ""), origin=made, order=order)
            marks.append(_Mark(int(element.attrib["frame"]), shape, keyframe, outside))
    return sorted(marks, key=lambda mark: mark.frame)


def _describe_left_out(element: Element, label: str | None) -> Remark:
    return Remark("note", f"the {element.tag}s of {label!r} enclose no pixels, and are left out")


def _image(file: AnnotationFile, image: Element, task: _Task) -> Drawing | None:
    """Return the drawing of an image; that of a video's frame is added to its task instead."""
    name, where = image.get("name", ""), f"frame {image.get('id')}"
    with checked(file, where):
        size = (int(image.attrib["height"]), int(image.attrib["width"])) if "height" in image.attrib else None
        of_video = task.is_video is not False and bool(task.source or task.is_video) and _FRAME.fullmatch(name)
        frame = int(image.attrib["id"]) if of_video or not name else 0
    marks, empty, tags = [], [], []
    for element in image:
        with checked(file, f"{where}, a {element.tag} on {name}"):
            if element.tag != "tag":
                if (geometry := geometry_of(element)) is None:
                    task.notes[_describe_left_out(element, element.get("label"))] = None
                    continue
                order = int(element.get("z_order", 0))
                marks.append(
                    _Mark(frame, Shape(element.attrib["label"], geometry, origin=origin_of(element), order=order))
                )
            elif _means_empty(element.attrib["label"]):
                empty.append(origin_of(element) == "model")
            elif origin_of(element) == "model":
                task.notes[_MODELS_TAGS] = None
            else:
                tags.append(element.attrib["label"])
    if of_video or not name:
        task.size = task.size or size
        task.listed.add(frame)
        task.tracks += [[mark] for mark in marks]
        task.tags += [(frame, label) for label in tags]
        task.empty |= {frame: all(empty)} if empty else {}
        return None
    shapes = _list_shapes(marks, said_empty=bool(empty) and not all(empty))
    return Drawing(
        file=str(file),
        image=name,
        task=task.name,
        size=size,
        frames={0: shapes} if shapes or empty else {},
        tags=tuple(Tag(label, range(1)) for label in tags),
        empty_by_model=frozenset([0] if empty and all(empty) and not shapes else []),
        notes=tuple(task.notes),
    )


def _list_shapes(marks: Sequence[_Mark], said_empty: bool) -> tuple[Shape, ...]:
    """Return the shapes of a frame. If a person has tagged it as empty, what a model found there is wrong."""
    return tuple(mark.shape for mark in marks if not (said_empty and mark.shape.origin == "model"))


def _on_video(task: _Task, about: Drawing, case: Case) -> Drawing:
    """Return what a task says about each frame of its video."""
    places = _places(task, about, case)
    last = max(places) if places else case.frames - 1
    if stray := [mark.frame for track in task.tracks for mark in track if mark.frame > last and not mark.outside]:
        raise DataError(
            f"{about.file}: frame {min(stray)} was drawn on, but the video {case.case_id} ends with frame {last}. Give "
            "the very video that was annotated."
        )
    marks: dict[int, list[tuple[int, _Mark]]] = {frame: [] for frame in task.empty}
    by_model = {frame for frame, model in task.empty.items() if model}
    ended: dict[int, frozenset[str]] = {}
    shown = task.shown or range(last + 1)
    tracks = [_follow(track, task, range(shown.start, min(shown.stop, last + 1), shown.step)) for track in task.tracks]
    for number, track in enumerate(tracks):
        for mark in track.visible:
            marks.setdefault(mark.frame, []).append((number, mark))
        for mark in track.gone:
            if mark.shape.origin != "model":
                by_model.discard(mark.frame)
            elif mark.frame not in marks:
                by_model.add(mark.frame)
            marks.setdefault(mark.frame, [])
            ended[mark.frame] = ended.get(mark.frame, frozenset()) | {mark.shape.label}
    # a box that CVAT moves across a frame does not show that anybody looked at it
    passed = {f for f, each in marks.items() if not any(m.keyframe or m.shape.is_outline for _, m in each)} - {*ended}
    for number, track in enumerate(tracks):  # whoever drew on a frame saw these there, and left them
        for mark in track.running_on:
            is_stale = mark.shape.is_outline and mark.frame in passed
            if mark.frame in marks and mark.frame not in task.empty and not is_stale:
                marks[mark.frame].append((number, mark))
    frames = {
        frame: _list_shapes([mark for _, mark in sorted(each, key=lambda m: m[0])], task.empty.get(frame) is False)
        for frame, each in sorted(marks.items())
    }
    by_model = {frame for frame in by_model if not frames[frame]}
    ended = {frame: labels for frame, labels in ended.items() if not frames[frame] and frame not in task.empty}
    notes = [*task.notes, *[_RUNS_ON] * any(track.running_on for track in tracks)]
    tags, unseen = task.tags, _list_deleted(task, shown)
    if places:
        if lacking := [frame for frame in (*frames, *dict(tags)) if frame not in places]:
            raise DataError(f"{about.file}: frame {lacking[0]} was drawn on, but {case.case_id} has no image of it.")
        frames, by_model = {places[f]: shapes for f, shapes in frames.items()}, {places[f] for f in by_model}
        ended = {places[frame]: labels for frame, labels in ended.items()}
        tags, unseen = [(places[f], label) for f, label in tags], {places[f] for f in unseen if f in places}
    elif shown.start > 0 or shown[-1] + shown.step < case.frames:
        notes.append(_PART)
    return replace(
        about,
        shown=None if places else task.shown,
        unseen=frozenset(unseen),
        frames=frames,
        tags=tuple(Tag(label, range(frame, frame + 1)) for frame, label in tags),
        empty_by_model=frozenset(by_model),
        ended=ended,
        notes=tuple(notes),
    )


def _list_deleted(task: _Task, shown: range) -> set[int]:
    """Return the frames that CVAT has left out of its list of images, or out of the course of a track."""
    if not task.is_complete:
        return set()
    if task.listed:
        return set(shown) - task.listed
    pairs = (pair for track in task.tracks for pair in itertools.pairwise(track) if not pair[0].outside)
    return {frame for one, other in pairs for frame in range(one.frame + shown.step, other.frame, shown.step)}


def _places(task: _Task, about: Drawing, case: Case) -> Mapping[int, int]:
    """Return the place of each frame in a folder of images that CVAT has exported; empty for other videos.

    Raises:
        DataError: if the file counts images whose order is in doubt.
    """
    source = case.streams["video"]
    if source.reader != "frames":
        return {}
    names = [Path(path).name for path in source.paths]
    numbers = [int(found[1]) - task.offset for found in map(_FRAME.fullmatch, names) if found]
    if task.is_video and len(numbers) == len(names) and task.shown and set(numbers) <= set(task.shown):
        return {number: place for place, number in enumerate(numbers)}
    if task.is_video is False and names != sorted(names):
        raise DataError(
            f"{about.file} counts frames without naming them, and CVAT may have put the images of {case.case_id} in "
            'alphabetical order, which is not that of their numbers. Export the task as "CVAT for images 1.1".'
        )
    return {}


class _Track(NamedTuple):
    """The frames that show an object, those on which it was marked as gone, and those after its last keyframe."""

    visible: list[_Mark]
    gone: list[_Mark]
    running_on: list[_Mark]


def _follow(marks: Sequence[_Mark], task: _Task, shown: range) -> _Track:
    """Sort out the marks of a track, and add the frames between its keyframes if the file lacks them."""
    track = _Track([], [], [])
    keys = [mark for mark in marks if mark.keyframe]
    end = keys[-1].frame if keys else shown.stop
    left_open = {  # CVAT ends these at the end of their job
        frame
        for one, other in itertools.pairwise(keys)
        if other.outside and other.frame in task.seams
        for frame in range(one.frame + 1, other.frame)
    }
    for mark in marks:
        if not mark.outside:
            (track.running_on if mark.frame > end or mark.frame in left_open else track.visible).append(mark)
    keys_only = len(keys) == len(marks) and not task.is_complete
    for number, (one, other) in enumerate(itertools.pairwise(keys)):
        if one.outside:
            continue
        inside = range(one.frame + shown.step, min(other.frame, shown.stop), shown.step)
        is_single = not inside and (number == 0 or keys[number - 1].outside)
        if other.outside and not is_single and other.frame not in task.seams and other.frame < shown.stop:
            track.gone.append(other)
        for frame in inside if keys_only and left_open.isdisjoint(inside) else ():
            if moved := between(
                one.shape.geometry, other.shape.geometry, (frame - one.frame) / (other.frame - one.frame)
            ):
                track.visible.append(_copied(one._replace(shape=replace(one.shape, geometry=moved)), frame))
    if len(track.visible) == 1 and not track.running_on:  # a single shape: its id tells no object
        track.visible[0] = track.visible[0]._replace(shape=replace(track.visible[0].shape, track=""))
    elif keys and keys_only and not keys[-1].outside and not isinstance(keys[-1].shape.geometry, Mask):
        track.running_on.extend(_copied(keys[-1], frame) for frame in range(end + shown.step, shown.stop, shown.step))
    return track


def _copied(keyframe: _Mark, frame: int) -> _Mark:
    shape = keyframe.shape if keyframe.shape.origin == "model" else replace(keyframe.shape, origin="interpolated")
    return keyframe._replace(frame=frame, shape=shape, keyframe=False)
