"""Convert the tracks and tags of a CVAT task to annotations for each frame of its video, a `Case`.

A *track* follows one object. `sort_track` sorts its shapes into three kinds:

- *visible* shapes are keyframes, or interpolated between two. Their frames are labelled.
- An *exit* is a keyframe on which the annotator marked the object as gone. Its frame is labelled too.
- *trailing* shapes are copies of the last keyframe, which nobody drew. They do not make a frame labelled.

A frame is *labelled* if its objects are known, and *empty* if it is labelled and has no shapes. A frame becomes empty
through an exit, or through a tag that says so (``task.empty_tags``). Shapes and such tags have an *origin*: a person,
or ``"model"`` for automatic annotation. The *shown* frames are those that CVAT displayed, such as every fifth.

The video is usually the one that CVAT was given. It may also be a folder of the frames that CVAT has exported, which
can lack some frames; CVAT's frame numbers are then replaced by indices in that folder.
"""

import itertools
import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.annotations.cvat.tasks import CvatTask, FrameShape
from medvid_standard.annotations.cvat.tracks import SortedTrack, sort_track
from medvid_standard.annotations.shapes import Shape
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation

FRAME_IMAGE_NAME = re.compile(r"frame_([0-9]{6,9})(\.png)?", re.IGNORECASE)
"""The name of a frame that CVAT has exported as an image: ``frame_000012.png``."""
_AFTER_LAST_KEYFRAME = Remark(
    "note",
    "A track runs on after its last keyframe, where nobody drew it: those frames are unlabelled, unless something else "
    "was annotated on them. Set a keyframe on the last frame on which the shape is right.",
)
_PARTIAL_COVERAGE = Remark("note", "The CVAT task or job covers a part of the video only.")


def fit_task_to_video(task: CvatTask, base: VideoAnnotation, case: Case) -> VideoAnnotation:
    """Return the annotations of a task on the frames of ``case``.

    ``base`` only names the annotation file and the video; the result is a copy of it with the annotations filled in.
    """
    index_by_frame = _index_exported_frames(task, base, case)
    is_folder_of_exported_frames = bool(index_by_frame)
    if is_folder_of_exported_frames:
        annotation = _annotate_frames(task, base, case, last_frame=max(index_by_frame))
        return _renumber_frames(annotation, task, index_by_frame, case)

    annotation = _annotate_frames(task, base, case, last_frame=case.frames - 1)
    shown = task.shown_frames or range(case.frames)
    starts_late = shown.start > 0
    ends_early = shown[-1] + shown.step < case.frames
    if starts_late or ends_early:
        return replace(annotation, notes=(*annotation.notes, _PARTIAL_COVERAGE))
    return annotation


def _annotate_frames(task: CvatTask, base: VideoAnnotation, case: Case, last_frame: int) -> VideoAnnotation:
    """Return ``base`` with the shapes and tags of a task, under CVAT's frame numbers."""
    _reject_frames_beyond(last_frame, task, base, case)
    shown = task.shown_frames or range(last_frame + 1)
    shown_in_video = range(shown.start, min(shown.stop, last_frame + 1), shown.step)
    tracks = [sort_track(track, task, shown_in_video) for track in task.tracks]
    notes = list(task.notes)
    if any(track.trailing for track in tracks):
        notes.append(_AFTER_LAST_KEYFRAME)
    return replace(
        _combine_tracks(tracks, task, base),
        shown_frames=task.shown_frames,
        hidden_frames=frozenset(_find_deleted_frames(task, shown)),
        tags=tuple(Tag(label, range(frame, frame + 1)) for frame, label in task.tags),
        notes=tuple(notes),
    )


def _reject_frames_beyond(last_frame: int, task: CvatTask, base: VideoAnnotation, case: Case) -> None:
    """Raise a `DataError` if a shape lies after the last frame of the video."""
    beyond_end = [frame for frame in task.list_frames_with_shapes() if frame > last_frame]
    if beyond_end:
        raise DataError(
            f"{base.file}: frame {min(beyond_end)} is annotated, but the video {case.case_id} ends with frame "
            f"{last_frame}. Give the very video that was annotated."
        )


def _combine_tracks(tracks: Sequence[SortedTrack], task: CvatTask, base: VideoAnnotation) -> VideoAnnotation:
    """Return ``base`` with its labelled frames: those with a visible shape, with an exit, or tagged as empty."""
    tagged_empty_by_person = {frame for frame, origin in task.empty_tags.items() if origin != "model"}
    frames = {
        frame: list_shapes(frame_shapes, is_manually_empty=frame in tagged_empty_by_person)
        for frame, frame_shapes in _group_by_labelled_frame(tracks, task).items()
    }
    empty_frames = {frame for frame, shapes in frames.items() if not shapes}
    exits = [track_exit for track in tracks for track_exit in track.exits]
    exited_by_person = {track_exit.frame for track_exit in exits if track_exit.shape.origin != "model"}
    empty_by_exit_only = empty_frames - task.empty_tags.keys()
    return replace(
        base,
        frames=frames,
        empty_by_model=frozenset(empty_frames - tagged_empty_by_person - exited_by_person),
        # On these frames, just the classes of the tracks that end are known to be absent.
        ended_track_labels=_group_exit_labels(exits, empty_by_exit_only),
    )


def _group_exit_labels(exits: Sequence[FrameShape], frames: Container[int]) -> dict[int, frozenset[str]]:
    """Return for each of these frames the labels of the tracks that exit on it."""
    labels_by_frame: dict[int, frozenset[str]] = {}
    for track_exit in exits:
        frame = track_exit.frame
        if frame in frames:
            labels_by_frame[frame] = labels_by_frame.get(frame, frozenset()) | {track_exit.shape.label}
    return labels_by_frame


def _group_by_labelled_frame(tracks: Sequence[SortedTrack], task: CvatTask) -> dict[int, list[FrameShape]]:
    """Return the shapes of each labelled frame, in the order of their tracks.

    A trailing shape is kept where the annotator saw it and left it, unless the frame is tagged as empty:

    - a trailing box or click, on every frame where some track has a visible shape or an exit;
    - a trailing outline, only on a *reviewed* frame: one with an exit, a keyframe or a visible outline. A frame with
      only interpolated boxes may never have been looked at.
    """
    visible = [frame_shape for track in tracks for frame_shape in track.visible]
    exit_frames = {track_exit.frame for track in tracks for track_exit in track.exits}
    visible_or_exit_frames = exit_frames | {frame_shape.frame for frame_shape in visible}
    reviewed_frames = exit_frames | {
        frame_shape.frame for frame_shape in visible if frame_shape.keyframe or frame_shape.shape.is_outline
    }

    labelled_frames = sorted({*visible_or_exit_frames, *task.empty_tags})
    shapes_by_frame: dict[int, list[FrameShape]] = {frame: [] for frame in labelled_frames}
    for track in tracks:
        for frame_shape in track.visible:
            shapes_by_frame[frame_shape.frame].append(frame_shape)
        for frame_shape in track.trailing:
            allowed_frames = reviewed_frames if frame_shape.shape.is_outline else visible_or_exit_frames
            if frame_shape.frame in allowed_frames and frame_shape.frame not in task.empty_tags:
                shapes_by_frame[frame_shape.frame].append(frame_shape)
    return shapes_by_frame


def list_shapes(frame_shapes: Sequence[FrameShape], is_manually_empty: bool) -> tuple[Shape, ...]:
    """Return the shapes of a frame. If a person has tagged it as empty, a model's shapes are dropped as wrong."""
    shapes = (frame_shape.shape for frame_shape in frame_shapes)
    return tuple(shape for shape in shapes if not (is_manually_empty and shape.origin == "model"))


def _find_deleted_frames(task: CvatTask, shown: range) -> set[int]:
    """Return the frames that were deleted in CVAT.

    CVAT's format for images lists every frame that is left. Its format for videos has a shape on every frame of a track
    while the object is visible, so a track with shapes on the frames 3, 4 and 7 shows that 5 and 6 were deleted.
    """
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

    A folder of ``frame_000010.png`` and ``frame_000015.png`` gives ``{10: 0, 15: 1}``.

    Raises:
        DataError: if the file refers to images by number, and their order is ambiguous.
    """
    source = case.streams["video"]
    if source.reader != "frames":
        return {}
    names = [Path(path).name for path in source.paths]
    matches = [FRAME_IMAGE_NAME.fullmatch(name) for name in names]
    # The export of a project numbers its images across tasks, and so adds an offset.
    numbers = [int(match[1]) - task.frame_offset for match in matches if match]
    are_all_numbered = len(numbers) == len(names)
    are_all_shown = task.shown_frames and set(numbers) <= set(task.shown_frames)
    if task.is_video and are_all_numbered and are_all_shown:
        return {number: index for index, number in enumerate(numbers)}
    is_task_of_images = task.is_video is False  # None: unknown
    if is_task_of_images and names != sorted(names):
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
    missing = [frame for frame in (*annotation.frames, *tagged_frames) if frame not in index_by_frame]
    if missing:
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
