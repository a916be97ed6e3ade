"""Tell the shapes of a CVAT track that an annotator meant from those that CVAT added.

A *track* follows one object. A person draws its *keyframes*, and an ``outside`` keyframe ends it. CVAT also writes
shapes that nobody drew, so the shapes of each track are sorted into three kinds:

| kind | what it is | its frame is |
| --- | --- | --- |
| *visible* | a keyframe, or a shape interpolated between two | labelled with the shape |
| *exit* | an ``outside`` keyframe that the annotator set | labelled as not showing the object |
| *trailing* | a copy of the last keyframe on a later frame | unlabelled, unless another track labels it |

With keyframes on frames 4 and 6 of 10, frames 4 to 6 are visible and 7 to 9 trailing. If the keyframe on frame 6 is
``outside``, frames 4 and 5 are visible and frame 6 is an exit.

Two kinds of ``outside`` keyframe are no exits, because CVAT adds them itself: the one directly after a single shape,
and the one after the last frame of a *job* (a range of frames that is given to one annotator).

``shown`` is the range of frames that CVAT displayed, such as every fifth.
"""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from medvid_standard.annotations.cvat.tasks import CvatTask, FrameShape
from medvid_standard.annotations.shapes import RunLengthMask, interpolate_geometry


class SortedTrack(NamedTuple):
    """The shapes of one track, sorted into the three kinds of the table above."""

    visible: list[FrameShape]
    exits: list[FrameShape]
    trailing: list[FrameShape]


def sort_track(frame_shapes: Sequence[FrameShape], task: CvatTask, shown: range) -> SortedTrack:
    """Sort the shapes of a track into their kinds. If the file has only keyframes, fill in the other frames."""
    keyframes = [frame_shape for frame_shape in frame_shapes if frame_shape.keyframe]
    last_keyframe = keyframes[-1].frame if keyframes else shown.stop
    frames_until_job_end = _find_frames_until_job_end(keyframes, task)
    visible, trailing = _split_off_trailing(frame_shapes, last_keyframe, frames_until_job_end)

    needs_filling = len(keyframes) == len(frame_shapes) and not task.is_written_by_cvat
    if needs_filling:
        visible += _interpolate_track(keyframes, shown, skipped_frames=frames_until_job_end)

    is_single_shape = len(visible) == 1 and not trailing
    if is_single_shape:  # its track id identifies no object
        (single,) = visible
        visible = [single._replace(shape=replace(single.shape, track=""))]
    elif needs_filling and keyframes:
        trailing += _repeat_last_keyframe(keyframes[-1], shown)
    return SortedTrack(visible=visible, exits=_find_exits(keyframes, task, shown), trailing=trailing)


def _find_frames_until_job_end(keyframes: Sequence[FrameShape], task: CvatTask) -> set[int]:
    """Return the frames between a keyframe and the end of its job, where CVAT itself closed the track."""
    frames: set[int] = set()
    for start, end in itertools.pairwise(keyframes):
        if end.outside and end.frame in task.frames_after_jobs:
            frames.update(range(start.frame + 1, end.frame))
    return frames


def _split_off_trailing(
    frame_shapes: Sequence[FrameShape], last_keyframe: int, frames_until_job_end: set[int]
) -> tuple[list[FrameShape], list[FrameShape]]:
    """Return the visible and the trailing shapes. Shapes that are ``outside`` are neither."""
    visible = []
    trailing = []
    for frame_shape in frame_shapes:
        if frame_shape.outside:
            continue
        if frame_shape.frame > last_keyframe or frame_shape.frame in frames_until_job_end:
            trailing.append(frame_shape)
        else:
            visible.append(frame_shape)
    return visible, trailing


def _interpolate_track(keyframes: Sequence[FrameShape], shown: range, skipped_frames: set[int]) -> list[FrameShape]:
    """Return the shapes in the gaps between keyframes, except after an ``outside`` one or over ``skipped_frames``."""
    frame_shapes = []
    for start, end in itertools.pairwise(keyframes):
        frames_between = _list_frames_between(start, end, shown)
        if not start.outside and skipped_frames.isdisjoint(frames_between):
            frame_shapes += _interpolate_keyframes(start, end, frames_between)
    return frame_shapes


def _list_frames_between(start: FrameShape, end: FrameShape, shown: range) -> range:
    """Return the displayed frames that lie strictly between two keyframes."""
    return range(start.frame + shown.step, min(end.frame, shown.stop), shown.step)


def _interpolate_keyframes(start: FrameShape, end: FrameShape, frames: range) -> list[FrameShape]:
    """Return the shapes on the frames between two keyframes; none if their geometries cannot be interpolated."""
    frame_shapes = []
    for frame in frames:
        fraction = (frame - start.frame) / (end.frame - start.frame)
        if geometry := interpolate_geometry(start.shape.geometry, end.shape.geometry, fraction):
            moved_keyframe = start._replace(shape=replace(start.shape, geometry=geometry))
            frame_shapes.append(_copy_to_frame(moved_keyframe, frame))
    return frame_shapes


def _repeat_last_keyframe(keyframe: FrameShape, shown: range) -> list[FrameShape]:
    """Return copies of a track's last keyframe on all later frames; none if it ends the track, or is a mask."""
    if keyframe.outside or isinstance(keyframe.shape.geometry, RunLengthMask):
        return []
    later_frames = range(keyframe.frame + shown.step, shown.stop, shown.step)
    return [_copy_to_frame(keyframe, frame) for frame in later_frames]


def _copy_to_frame(keyframe: FrameShape, frame: int) -> FrameShape:
    """Return a keyframe's shape on another frame, where it counts as interpolated unless a model made it."""
    shape = keyframe.shape if keyframe.shape.origin == "model" else replace(keyframe.shape, origin="interpolated")
    return keyframe._replace(frame=frame, shape=shape, keyframe=False)


def _find_exits(keyframes: Sequence[FrameShape], task: CvatTask, shown: range) -> list[FrameShape]:
    """Return the ``outside`` keyframes that the annotator set. CVAT adds others, after single shapes and jobs."""
    exits = []
    for index, (start, end) in enumerate(itertools.pairwise(keyframes)):
        disappears = end.outside and not start.outside
        appears_at_start = index == 0 or keyframes[index - 1].outside
        is_single_shape = appears_at_start and not _list_frames_between(start, end, shown)
        is_ended_by_cvat = is_single_shape or end.frame in task.frames_after_jobs
        if disappears and not is_ended_by_cvat and end.frame < shown.stop:
            exits.append(end)
    return exits
