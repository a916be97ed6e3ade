"""The tasks and labels that the ``<meta>`` element of a CVAT file describes.

A *task* is one video or set of images, a *job* (or *segment*) is a range of its frames, and a *project* is a set of
tasks, grouped into *subsets* such as Train. This task shows the frames 10, 15, 20 and 25 of its video, in one job::

    <task>
      <id>7</id> <name>scan</name> <source>scan.mp4</source> <mode>interpolation</mode> <subset>Train</subset>
      <size>4</size> <start_frame>10</start_frame> <stop_frame>25</stop_frame> <frame_filter>step=5</frame_filter>
      <segments><segment><start>0</start> <stop>3</stop></segment></segments>
    </task>

Annotations number the frames as in the video, whatever ``start_frame`` and ``frame_filter`` say. Only a project
differs: within a subset, it counts on from one task to the next (see `remove_offset`).
"""

import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import Element

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.annotations.cvat_xml import NO_OBJECT, iter_top_elements
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.shapes import Origin, Shape, Size

TYPES_WITHOUT_AREA = ("tag", "polyline", "cuboid", "skeleton", "rectangle", "points")
"""Label types and elements that define no mask class."""
_IS_VIDEO_BY_MODE = {"interpolation": True, "annotation": False}
"""CVAT's ``mode`` of a task → whether it was made of a video file, and not of images."""


class FrameShape(NamedTuple):
    """A shape on one frame of a task, with CVAT's ``keyframe`` and ``outside`` (object not visible) flags."""

    frame: int
    shape: Shape
    keyframe: bool = True
    outside: bool = False


@dataclass
class CvatTask:
    """A CVAT task or job: its metadata, and the annotations read so far.

    Attributes:
        name: the name given by the user.
        source: the name of its video file.
        is_video: whether it was made of a video file, and not of images; None if unknown.
        size: height and width of the video.
        shown_frames: the frames that CVAT displayed; None if unknown.
        frame_offset: what a project export adds to the numbers of these frames.
        frames_after_jobs: the first frame after each job, where CVAT itself ends tracks.
        subset: the subset of its project, such as Train.
        is_written_by_cvat: whether CVAT itself wrote the file, so that a missing frame was deleted.
        listed_frames: the frames that the format for images lists.
        tracks: the shapes of each track, in frame order.
        tags: frame number, as in the file, and label of each tag.
        empty_tags: frame that is tagged as empty → who tagged it.
        notes: what was skipped, as an ordered set.
    """

    # From <meta>.
    name: str = ""
    source: str = ""
    is_video: bool | None = None
    size: Size | None = None
    shown_frames: range | None = None
    frame_offset: int = 0
    frames_after_jobs: frozenset[int] = frozenset()
    subset: str = ""
    is_written_by_cvat: bool = False

    # Filled while the file is read.
    listed_frames: set[int] = field(default_factory=set)
    tracks: list[list[FrameShape]] = field(default_factory=list)
    tags: list[tuple[int, str]] = field(default_factory=list)
    empty_tags: dict[int, Origin] = field(default_factory=dict)
    notes: dict[Note, None] = field(default_factory=dict)

    def add_note(self, note: Note) -> None:
        """Add a note, unless the task has it already."""
        self.notes[note] = None

    def list_frames_with_shapes(self) -> list[int]:
        """Return the frame of every shape that is not ``outside``."""
        return [frame_shape.frame for track in self.tracks for frame_shape in track if not frame_shape.outside]


def read_tasks(meta: Element) -> dict[str, CvatTask]:
    """Return the tasks that ``<meta>`` describes, by their id, and as yet without annotations."""
    tasks = {}
    frame_offset = 0
    previous_subset = None
    task_elements = meta.findall("project/tasks/task") or meta.findall("task") or meta.findall("job") or [meta]
    for element in task_elements:
        selection = _FrameSelection.read(element)
        subset = element.findtext("subset")
        if subset != previous_subset:  # a project numbers the frames of each subset from 0
            frame_offset = 0
        previous_subset = subset
        last_positions_of_jobs = [int(stop.text or 0) for stop in element.findall("segments/segment/stop")]
        tasks[element.findtext("id", "")] = CvatTask(
            name=element.findtext("name", ""),
            source=element.findtext("source") or meta.findtext("source") or "",
            is_video=_IS_VIDEO_BY_MODE.get(element.findtext("mode", "")),
            size=_read_video_size(element, meta),
            shown_frames=selection.list_frames(),
            frame_offset=frame_offset,
            frames_after_jobs=frozenset(selection.get_frame(position + 1) for position in last_positions_of_jobs),
            subset=subset or "",
            is_written_by_cvat=meta.find("dumped") is not None,
        )
        frame_offset += selection.get_frame(selection.num_frames)
    return tasks


class _FrameSelection(NamedTuple):
    """Which frames of its video a task shows. ``num_frames`` and ``last_frame`` are 0 if the file omits them."""

    start: int
    stride: int
    num_frames: int
    last_frame: int

    @classmethod
    def read(cls, task: Element) -> _FrameSelection:
        """Read it from a ``<task>`` or ``<job>``."""
        frame_filter = re.search(r"step\s*=\s*([1-9][0-9]*)", task.findtext("frame_filter", ""))  # such as "step=5"
        return cls(
            stride=int(frame_filter[1]) if frame_filter else 1,
            start=int(task.findtext("start_frame") or 0),
            num_frames=int(task.findtext("size") or 0),
            last_frame=int(task.findtext("stop_frame") or 0),
        )

    def get_frame(self, position: int) -> int:
        """Return the video frame at a position, from 0, among the shown frames."""
        return self.start + position * self.stride

    def list_frames(self) -> range | None:
        """Return the shown frames; None if the file does not say where they end."""
        if self.num_frames:
            return range(self.start, self.get_frame(self.num_frames), self.stride)
        if self.last_frame:
            return range(self.start, self.last_frame + 1, self.stride)
        return None


def _read_video_size(task: Element, meta: Element) -> Size | None:
    """Return the height and width that a task states, or else ``<meta>`` itself; None if neither does."""
    for parent in (task, meta):
        size = parent.find("original_size")
        if size is not None:
            return int(size.findtext("height", "")), int(size.findtext("width", ""))
    return None


def read_classes(meta: Element) -> tuple[str, ...]:
    """Return the labels that ``<meta>`` declares and that can be classes of a mask."""
    labels = meta.findall("*/labels/label")
    names = [label.findtext("name", "") for label in labels if label.findtext("type") not in TYPES_WITHOUT_AREA]
    skeleton_points = {label.findtext("name") for label in labels if label.findtext("parent")}
    return tuple(name for name in names if name and name not in skeleton_points and not means_empty(name))


def means_empty(label: str) -> bool:
    """Whether this is the tag "no-object", in any spelling, which marks a frame as showing nothing."""
    return re.sub(r"[ _]", "-", label.lower()) == NO_OBJECT


def remove_offset(file: AnnotationFile, task: CvatTask) -> CvatTask:
    """Convert a task's project-wide frame numbers to those of its video.

    After a first task of 100 frames, frame 104 of the file is frame 4 of the second task. Some other programs write 4
    there; such numbers are kept.
    """
    frames = [*task.empty_tags, *task.list_frames_with_shapes(), *(frame for frame, _ in task.tags)]
    first_frame = min(frames, default=task.frame_offset)
    shown_frames = task.shown_frames or ()
    has_video_numbering = first_frame < task.frame_offset and all(frame in shown_frames for frame in frames)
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


def list_saved_frames(file: AnnotationFile, subset: str) -> dict[str, range]:
    """Return the frame numbers of each video in a project's subset, by video name; empty for a single task.

    Raises:
        DataError: if the file is damaged.
    """
    meta = next((element for element in iter_top_elements(file) if element.tag != "version"), None)
    if meta is None or meta.find("project") is None:
        return {}
    with report_damage_in(file, "the description of its tasks"):
        tasks = [task for task in read_tasks(meta).values() if task.is_video and (task.subset or "default") == subset]
    video_names = [strip_media_suffix(Path(task.source)) for task in tasks]
    frames_by_name = {}
    for video_name, task in zip(video_names, tasks, strict=True):
        if task.shown_frames:
            is_unique = bool(video_name) and video_names.count(video_name) == 1
            name = video_name if is_unique else task.name
            frames_by_name[name] = range(task.frame_offset, task.frame_offset + task.shown_frames.stop)
    return frames_by_name
