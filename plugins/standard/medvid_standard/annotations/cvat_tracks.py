"""Convert the tracks and tags of a CVAT task, as `cvat` has read them, to annotations for each frame of its video.

A *track* follows one object. A person draws its *keyframes*, and an ``outside`` keyframe ends it. CVAT also writes
shapes that nobody drew, so the shapes of each track are first sorted into three kinds:

| kind | what it is | its frame is |
| --- | --- | --- |
| *visible* | a keyframe, or a shape interpolated between two | labelled with the shape |
| *exit* | an ``outside`` keyframe that the annotator set | labelled as not showing the object |
| *trailing* | a copy of the last keyframe on a later frame | unlabelled, unless another track labels it |

With keyframes on frames 4 and 6 of 10, frames 4 to 6 are visible and 7 to 9 trailing. If the keyframe on frame 6 is
``outside``, frames 4 and 5 are visible and frame 6 is an exit.

Two kinds of ``outside`` keyframe are no exits, because CVAT adds them itself: the one directly after a single shape,
and the one after the last frame of a *job* (a range of frames that is given to one annotator).
"""

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.shapes import Origin, RunLengthMask, Shape, Size, interpolate_geometry
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation

FRAME_IMAGE_NAME = re.compile(r"frame_([0-9]{6,9})(\.png)?", re.IGNORECASE)
"""The name of a frame that CVAT has exported as an image: ``frame_000012.png``."""
_AFTER_LAST_KEYFRAME = Remark(
    "note",
    "A track runs on after its last keyframe, where nobody drew it: those frames are unlabelled, unless something else "
    "was annotated on them. Set a keyframe on the last frame on which the shape is right.",
)
_PARTIAL_COVERAGE = Remark("note", "The CVAT task or job covers a part of the video only.")


class FrameShape(NamedTuple):
    """A shape on one frame of a task, with CVAT's ``keyframe`` and ``outside`` (object not visible) flags."""

    frame: int
    shape: Shape
    keyframe: bool = True
    outside: bool = False


class _TrackFrames(NamedTuple):
    """The shapes of one track, sorted into the three kinds of the table above."""

    visible: list[FrameShape]
    exits: list[FrameShape]
    trailing: list[FrameShape]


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
        job_stops: the first frame after each job, where CVAT itself ends tracks.
        subset: the subset of its project, such as Train.
        is_written_by_cvat: whether CVAT itself wrote the file, so that a missing frame was deleted.
        listed_frames: the frames that the format for images lists.
        tracks: the shapes of each track, in frame order.
        tags: frame number, as in the file, and label of each tag.
        empty_tags: frame that is tagged as empty → who tagged it.
        notes: what was skipped, as an ordered set.
    """

    name: str = ""
    source: str = ""
    is_video: bool | None = None
    size: Size | None = None
    shown_frames: range | None = None
    frame_offset: int = 0
    job_stops: frozenset[int] = frozenset()
    subset: str = ""
    is_written_by_cvat: bool = False
    listed_frames: set[int] = field(default_factory=set)
    tracks: list[list[FrameShape]] = field(default_factory=list)
    tags: list[tuple[int, str]] = field(default_factory=list)
    empty_tags: dict[int, Origin] = field(default_factory=dict)
    notes: dict[Note, None] = field(default_factory=dict)

    def list_frames_with_shapes(self) -> list[int]:
        """Return the frame of every shape that is not ``outside``."""
        return [frame_shape.frame for track in self.tracks for frame_shape in track if not frame_shape.outside]


def fit_task_to_video(task: CvatTask, base: VideoAnnotation, case: Case) -> VideoAnnotation:
    """Return ``base`` with the annotations of a task on the frames of its video, ``case``."""
    index_by_frame = _index_exported_frames(task, base, case)  # empty unless the video is a folder of exported frames
    last_frame = max(index_by_frame) if index_by_frame else case.frames - 1
    _reject_frames_beyond(last_frame, task, base, case)
    shown = task.shown_frames or range(last_frame + 1)
    shown_in_video = range(shown.start, min(shown.stop, last_frame + 1), shown.step)
    tracks = [_expand_track(track, task, shown_in_video) for track in task.tracks]

    notes = list(task.notes)
    if any(track.trailing for track in tracks):
        notes.append(_AFTER_LAST_KEYFRAME)
    is_partly_shown = shown.start > 0 or shown[-1] + shown.step < case.frames
    if is_partly_shown and not index_by_frame:
        notes.append(_PARTIAL_COVERAGE)
    annotation = replace(
        _combine_tracks(tracks, task, base),
        shown_frames=task.shown_frames,
        hidden_frames=frozenset(_find_deleted_frames(task, shown)),
        tags=tuple(Tag(label, range(frame, frame + 1)) for frame, label in task.tags),
        notes=tuple(notes),
    )
    return _renumber_frames(annotation, task, index_by_frame, case) if index_by_frame else annotation


def _reject_frames_beyond(last_frame: int, task: CvatTask, base: VideoAnnotation, case: Case) -> None:
    """Raise a `DataError` if a shape lies after the last frame of the video."""
    if beyond_end := [frame for frame in task.list_frames_with_shapes() if frame > last_frame]:
        raise DataError(
            f"{base.file}: frame {min(beyond_end)} is annotated, but the video {case.case_id} ends with frame "
            f"{last_frame}. Give the very video that was annotated."
        )


def _expand_track(frame_shapes: Sequence[FrameShape], task: CvatTask, shown: range) -> _TrackFrames:
    """Sort the shapes of a track into their kinds. If the file has only keyframes, fill in the other frames."""
    keyframes = [frame_shape for frame_shape in frame_shapes if frame_shape.keyframe]
    last_keyframe = keyframes[-1].frame if keyframes else shown.stop
    frames_until_job_end = _find_frames_until_job_end(keyframes, task)
    visible = []
    trailing = []
    for frame_shape in frame_shapes:
        if frame_shape.outside:
            continue
        if frame_shape.frame > last_keyframe or frame_shape.frame in frames_until_job_end:
            trailing.append(frame_shape)
        else:
            visible.append(frame_shape)

    has_keyframes_only = len(keyframes) == len(frame_shapes) and not task.is_written_by_cvat
    if has_keyframes_only:
        for start, end in itertools.pairwise(keyframes):
            frames_between = _list_frames_between(start, end, shown)
            if not start.outside and frames_until_job_end.isdisjoint(frames_between):
                visible += _interpolate_keyframes(start, end, frames_between)

    is_single_shape = len(visible) == 1 and not trailing
    if is_single_shape:  # its track id identifies no object
        visible[0] = visible[0]._replace(shape=replace(visible[0].shape, track=""))
    elif keyframes and has_keyframes_only:
        trailing += _repeat_last_keyframe(keyframes[-1], shown)
    return _TrackFrames(visible=visible, exits=_find_exits(keyframes, task, shown), trailing=trailing)


def _find_frames_until_job_end(keyframes: Sequence[FrameShape], task: CvatTask) -> set[int]:
    """Return the frames between a keyframe and the end of its job, where CVAT itself closed the track."""
    frames: set[int] = set()
    for start, end in itertools.pairwise(keyframes):
        if end.outside and end.frame in task.job_stops:
            frames.update(range(start.frame + 1, end.frame))
    return frames


def _list_frames_between(start: FrameShape, end: FrameShape, shown: range) -> range:
    """Return the displayed frames that lie strictly between two keyframes."""
    return range(start.frame + shown.step, min(end.frame, shown.stop), shown.step)


def _find_exits(keyframes: Sequence[FrameShape], task: CvatTask, shown: range) -> list[FrameShape]:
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


def _repeat_last_keyframe(keyframe: FrameShape, shown: range) -> list[FrameShape]:
    """Return copies of a track's last keyframe on all later frames; none if it ends the track, or is a mask."""
    if keyframe.outside or isinstance(keyframe.shape.geometry, RunLengthMask):
        return []
    later_frames = range(keyframe.frame + shown.step, shown.stop, shown.step)
    return [_copy_to_frame(keyframe, frame) for frame in later_frames]


def _interpolate_keyframes(start: FrameShape, end: FrameShape, frames: range) -> list[FrameShape]:
    """Return the shapes on the frames between two keyframes; none if their geometries cannot be interpolated."""
    frame_shapes = []
    for frame in frames:
        fraction = (frame - start.frame) / (end.frame - start.frame)
        if geometry := interpolate_geometry(start.shape.geometry, end.shape.geometry, fraction):
            moved_keyframe = start._replace(shape=replace(start.shape, geometry=geometry))
            frame_shapes.append(_copy_to_frame(moved_keyframe, frame))
    return frame_shapes


def _copy_to_frame(keyframe: FrameShape, frame: int) -> FrameShape:
    """Return a keyframe's shape on another frame, where it counts as interpolated unless a model made it."""
    shape = keyframe.shape if keyframe.shape.origin == "model" else replace(keyframe.shape, origin="interpolated")
    return keyframe._replace(frame=frame, shape=shape, keyframe=False)


def _combine_tracks(tracks: Sequence[_TrackFrames], task: CvatTask, base: VideoAnnotation) -> VideoAnnotation:
    """Return ``base`` with its labelled frames: those with a visible shape, with an exit, or tagged as empty."""
    manually_empty_frames = {frame for frame, origin in task.empty_tags.items() if origin != "model"}
    frames = {
        frame: list_shapes(frame_shapes, is_manually_empty=frame in manually_empty_frames)
        for frame, frame_shapes in _group_by_labelled_frame(tracks, task).items()
    }
    empty_frames = {frame for frame, shapes in frames.items() if not shapes}
    exits = [track_exit for track in tracks for track_exit in track.exits]
    manual_exit_frames = {track_exit.frame for track_exit in exits if track_exit.shape.origin != "model"}
    empty_by_model = empty_frames - manually_empty_frames - manual_exit_frames

    # On a frame that is empty only because tracks end there, just the classes of those tracks are known to be absent.
    ended_labels: dict[int, frozenset[str]] = {}
    for track_exit in exits:
        frame = track_exit.frame
        if frame in empty_frames and frame not in task.empty_tags:
            ended_labels[frame] = ended_labels.get(frame, frozenset()) | {track_exit.shape.label}
    return replace(base, frames=frames, empty_by_model=frozenset(empty_by_model), ended_track_labels=ended_labels)


def _group_by_labelled_frame(tracks: Sequence[_TrackFrames], task: CvatTask) -> dict[int, list[FrameShape]]:
    """Return the shapes of each labelled frame, in the order of their tracks.

    A trailing shape is kept where another track labels the frame, since the annotator saw it there and left it. A
    trailing outline needs more: a frame that was *reviewed*, which one with only interpolated boxes may not have been.
    """
    visible = [frame_shape for track in tracks for frame_shape in track.visible]
    exit_frames = {track_exit.frame for track in tracks for track_exit in track.exits}
    track_frames = exit_frames | {frame_shape.frame for frame_shape in visible}
    reviewed_frames = exit_frames | {
        frame_shape.frame for frame_shape in visible if frame_shape.keyframe or frame_shape.shape.is_outline
    }

    shapes_by_frame: dict[int, list[FrameShape]] = {frame: [] for frame in sorted({*track_frames, *task.empty_tags})}
    for track in tracks:
        for frame_shape in track.visible:
            shapes_by_frame[frame_shape.frame].append(frame_shape)
        for frame_shape in track.trailing:
            allowed_frames = reviewed_frames if frame_shape.shape.is_outline else track_frames
            if frame_shape.frame in allowed_frames and frame_shape.frame not in task.empty_tags:
                shapes_by_frame[frame_shape.frame].append(frame_shape)
    return shapes_by_frame


def list_shapes(frame_shapes: Sequence[FrameShape], is_manually_empty: bool) -> tuple[Shape, ...]:
    """Return the shapes of a frame. If a person has tagged it as empty, a model's shapes are dropped as wrong."""
    shapes = (frame_shape.shape for frame_shape in frame_shapes)
    return tuple(shape for shape in shapes if not (is_manually_empty and shape.origin == "model"))


def _find_deleted_frames(task: CvatTask, shown: range) -> set[int]:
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


def _index_exported_frames(task: CvatTask, base: VideoAnnotation, case: Case) -> Mapping[int, int]:
    """Map CVAT's frame numbers to indices in a folder of frames that it exported; empty for other videos.

    Raises:
        DataError: if the file refers to images by number, and their order is ambiguous.
    """
    source = case.streams["video"]
    if source.reader != "frames":
        return {}
    names = [Path(path).name for path in source.paths]
    numbers = [int(match[1]) - task.frame_offset for match in map(FRAME_IMAGE_NAME.fullmatch, names) if match]
    are_all_numbered = len(numbers) == len(names)
    are_all_shown = task.shown_frames and set(numbers) <= set(task.shown_frames)
    if task.is_video and are_all_numbered and are_all_shown:
        return {number: index for index, number in enumerate(numbers)}
    if task.is_video is False and names != sorted(names):
        raise DataError(
            f"{base.file} counts frames without naming them, and CVAT may have put the images of {case.case_id} in "
            'alphabetical order, which is not that of their numbers. Export the task as "CVAT for images 1.1".'
        )
    return {}


def _renumber_frames(
    annotation: VideoAnnotation, task: CvatTask, index_by_frame: Mapping[int, int], case: Case
) -> VideoAnnotation:
    """Replace CVAT's frame numbers by indices in a folder of exported frames, which may lack some of them."""
    tagged_frames = [frame for frame, _ in task.tags]
    if missing := [frame for frame in (*annotation.frames, *tagged_frames) if frame not in index_by_frame]:
        raise DataError(f"{annotation.file}: frame {missing[0]} is annotated, but {case.case_id} has no image of it.")
    return replace(
        annotation,
        shown_frames=None,
        hidden_frames=frozenset(index_by_frame[frame] for frame in annotation.hidden_frames if frame in index_by_frame),
        frames={index_by_frame[frame]: shapes for frame, shapes in annotation.frames.items()},
        tags=tuple(Tag(label, range(index_by_frame[frame], index_by_frame[frame] + 1)) for frame, label in task.tags),
        empty_by_model=frozenset(index_by_frame[frame] for frame in annotation.empty_by_model),
        ended_track_labels={index_by_frame[frame]: labels for frame, labels in annotation.ended_track_labels.items()},
    )
