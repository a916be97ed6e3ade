"""Convert the points that were placed in an annotation tool to landmarks.

The images of a folder must have one size. A label with several points in one shape is skipped. If two kinds of
skeleton share the name of a point, all points are named after their skeleton, as in ``left-thumb``. Landmarks count
from the centre of the first pixel, so 0.5 is subtracted from x and y, unless all keypoints of a COCO file are integers.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid_core.data.cases import Case, Point
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.annotations.shapes import Clicks
from medvid_standard.annotations.skeletons import SEPARATOR
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.manifest_parts.points import drop_points_outside

WHAT_LANDMARKS_ARE = "Landmarks are skeletons, named keypoints, or single points with a label each."
_PREDICTED_POINTS_NOTE = (
    "Points that a model has placed are trained on and scored like all others: check them in the annotation tool."
)


def name_landmarks(videos: Sequence[AnnotatedVideo], is_requested: bool, notes: list[Note]) -> dict[str, str]:
    """Return the name of each label's landmark.

    A shape of several clicks, or a negative click, is a prompt for segmentation. If there are prompts, other points
    are landmarks only if landmarks were requested or the points form a skeleton.
    """
    shapes = [shape for video in videos for shape in video.annotation.shapes]
    click_counts = {(shape.label, len(shape.geometry.inside)) for shape in shapes if isinstance(shape.geometry, Clicks)}
    prompt_labels = {label for label, count in click_counts if count != 1}
    point_labels = {label for label, _ in click_counts} - prompt_labels
    if prompt_labels:
        notes.append(
            f"The label {join_truncated(sorted(prompt_labels))} is no landmark, since not all of its shapes are single "
            "points."
        )
    has_skeleton = any(SEPARATOR in label for label in point_labels)
    may_be_prompts = prompt_labels and not is_requested and not has_skeleton
    if not point_labels or may_be_prompts:
        return {}
    # The point "hand::thumb" of a skeleton is called "thumb", or "hand-thumb" if names would collide.
    names = {label: label.rpartition(SEPARATOR)[2] for label in videos[0].annotation.classes if label in point_labels}
    are_distinct = len(set(names.values())) == len(names)
    return names if are_distinct else {label: label.replace(SEPARATOR, "-") for label in names}


def add_landmarks(video: AnnotatedVideo, names: Mapping[str, str], interpolated: bool) -> Case:
    """Return the case of a video with its points. DataError: a frame has a point twice, or many lie outside."""
    location = f"{video.annotation.file}, video {video.case.case_id}"
    points_by_frame = {}
    notes = [*video.case.notes, *video.annotation.notes]
    for frame, shapes in video.annotation.frames.items():
        frame_points: dict[str, Point] = {}
        for shape in shapes:
            is_wanted = shape.label in names and (interpolated or shape.origin != "interpolated")
            if not is_wanted or not isinstance(shape.geometry, Clicks):
                continue
            x, y = shape.geometry.inside[0]
            point = x - 0.5, y - 0.5  # shapes count from the corner of the first pixel, landmarks from its centre
            if frame_points.setdefault(shape.label, point) != point:
                raise DataError(
                    f"{location}: frame {frame} has the point {names[shape.label]!r} twice, as of several individuals, "
                    "and medvid follows only one. Keep one, or give them different labels if they look different. To "
                    "make masks of clicks, use medvid-run annotate."
                )
            if shape.origin == "model" and _PREDICTED_POINTS_NOTE not in notes:
                notes.append(_PREDICTED_POINTS_NOTE)
        if frame_points:
            points_by_frame[frame] = tuple(frame_points.get(label, (math.nan, math.nan)) for label in names)
    points_by_frame = drop_points_outside(points_by_frame, video.size, location, notes)
    return replace(video.case, points={"points": points_by_frame} if points_by_frame else {}, notes=tuple(notes))
