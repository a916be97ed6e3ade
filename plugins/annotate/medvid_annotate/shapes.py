"""Convert the shapes that an annotation tool exported for a video to a `Drawing` for each manually annotated frame.

A tool's `Shape` is an outline, a box or clicks. Its ``label`` is the name of its class, its ``track`` is the tool's id
of its object, if any, and its ``origin`` says whether a person drew it, the tool interpolated it, or a model made it.

Each shape that a person drew becomes a *mark* (`ObjectMark`). A mark with a box or clicks is a *prompt*, from which
SAM 2 finds the outline. Tools put (0, 0) at the corner of the first pixel, and marks put it at that pixel's centre.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.marks import WHOLE_CLASS
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Point
from medvid_core.errors import DataError
from medvid_standard.annotations import AnnotatedVideo, Clicks, RotatedBox, Shape

_ToolTrack = tuple[str, str]
"""An object as the tool identifies it: (class name, track id)."""


class ShapeConverter:
    """Converts the shapes of one video to drawings.

    Args:
        video: the video and its shapes.
        labels: the project's label of each class, by name. Shapes of other classes are ignored.
    """

    def __init__(self, video: AnnotatedVideo, labels: Mapping[str, int]) -> None:
        self._video = video
        self._annotation = video.annotation
        self._labels = labels
        self._instance_ids = _number_tracks(video)
        self._track_ends = self._find_track_ends()

    # -- Which frames are keyframes ------------------------------------------------------------------------------------

    def list_keyframes(self) -> list[int]:
        """Return the frames on which a person drew or ended a track; not those that the tool or a model filled in."""
        manual_frames = [frame for frame in self._annotation.frames if self._is_annotated_manually(frame)]
        return sorted({*manual_frames, *self._track_ends})

    def _is_annotated_manually(self, frame: int) -> bool:
        """Return whether a person drew on a frame that the annotation file lists, or annotated it as empty."""
        shapes = self._annotation.frames[frame]
        if not shapes:
            return frame not in self._annotation.empty_by_model
        return any(shape.origin == "drawn" for shape in shapes)

    def _find_track_ends(self) -> dict[int, list[ObjectMark]]:
        """Return, by frame, a mark of absence for each object whose track ended on the frame before."""
        track_ends: dict[int, list[ObjectMark]] = {}
        for frame, shapes in self._annotation.frames.items():
            next_frame = frame + 1
            if not self._was_shown_to_annotator(next_frame):
                continue
            next_tracks = {_get_track(shape) for shape in self._annotation.frames.get(next_frame, ())}
            for shape in shapes:
                track = _get_track(shape)
                # A gap in a track means that the object has gone only if the tool interpolates every frame.
                is_interpolated_track = shape.origin == "interpolated" and track in self._instance_ids
                if is_interpolated_track and track not in next_tracks and shape.label in self._labels:
                    absence = ObjectMark(self._labels[shape.label], self._instance_ids[track], stays_absent=True)
                    track_ends.setdefault(next_frame, []).append(absence)
        return track_ends

    def _was_shown_to_annotator(self, frame: int) -> bool:
        if frame >= self._video.case.frames:
            return False
        shown_frames = self._annotation.shown_frames  # None stands for all frames
        return shown_frames is None or frame in shown_frames

    # -- The drawing of a keyframe -------------------------------------------------------------------------------------

    def load_drawing(self, frame: int) -> Drawing | None:
        """Return the drawing of a frame; None if nothing is annotated on it."""
        try:
            marks, label_map = self._convert_frame(frame)
        except DataError as error:
            raise DataError(f"{self._annotation.file}, frame {frame}: {error}") from error
        marks += self._track_ends.get(frame, ())
        if not marks and label_map is None:
            return None
        return Drawing(tuple(marks), label_map)

    def _convert_frame(self, frame: int) -> tuple[list[ObjectMark], Array | None]:
        """Return the marks of a frame, and a label map if a person has outlined all of its objects."""
        shapes = [shape for shape in self._annotation.frames.get(frame, ()) if shape.label in self._labels]
        manual_shapes = [shape for shape in shapes if shape.origin == "drawn"]
        automatic_shapes = [shape for shape in shapes if shape.origin != "drawn"]

        manual_marks = _attach_clicks_to_boxes([self._convert_shape(shape) for shape in manual_shapes])
        marks = [mark for mark in manual_marks if not mark.is_redundant_with(manual_marks)]
        marks += self._list_interpolated_prompts(automatic_shapes, manual_marks)

        if frame not in self._annotation.frames or any(mark.is_prompt for mark in marks):
            return marks, None
        if not all(self._is_prompt_on_manual_outline(shape, manual_marks) for shape in automatic_shapes):
            return marks, None
        return marks, self._render_label_map(frame)

    def _is_prompt_on_manual_outline(self, shape: Shape, manual_marks: Sequence[ObjectMark]) -> bool:
        return not shape.is_outline and self._convert_shape(shape).is_redundant_with(manual_marks)

    def _list_interpolated_prompts(
        self, shapes: Sequence[Shape], manual_marks: Sequence[ObjectMark]
    ) -> list[ObjectMark]:
        """Return the boxes and clicks, interpolated by the tool, that are needed to keep their objects tracked.

        An outline without an instance id stands for its whole class. Without these prompts, it would end the tracking
        of the class's other objects.
        """
        labels_without_id = {mark.label for mark in manual_marks if mark.mask is not None and not mark.has_instance_id}
        prompt_shapes = [shape for shape in shapes if shape.origin == "interpolated" and not shape.is_outline]
        prompts = _attach_clicks_to_boxes([self._convert_shape(shape) for shape in prompt_shapes])
        return [
            mark for mark in prompts if mark.label in labels_without_id and not mark.is_redundant_with(manual_marks)
        ]

    def _render_label_map(self, frame: int) -> Array:
        """Rasterise the outlines of a frame to uint8 [H,W], with the project's labels."""
        class_indices = self._annotation.mask(frame, self._video.size, ("background", *self._labels))
        label_mapping = np.full(256, UNLABELLED, np.uint8)
        label_mapping[: len(self._labels) + 1] = (0, *self._labels.values())
        return label_mapping[class_indices]

    def _convert_shape(self, shape: Shape) -> ObjectMark:
        label = self._labels[shape.label]
        instance_id = self._instance_ids.get(_get_track(shape), WHOLE_CLASS)
        geometry = shape.geometry
        if isinstance(geometry, RotatedBox):
            box = geometry.upright()
            left, top = self._convert_point(box.left, box.top)
            right, bottom = self._convert_point(box.right, box.bottom)
            return ObjectMark(label, instance_id, box=(left, top, right, bottom))
        if isinstance(geometry, Clicks):
            points = tuple(self._convert_point(*point) for point in (*geometry.inside, *geometry.outside))
            positive = (True,) * len(geometry.inside) + (False,) * len(geometry.outside)
            return ObjectMark(label, instance_id, points=points, positive=positive)
        return ObjectMark(label, instance_id, mask=geometry.rasterise(self._video.size))

    def _convert_point(self, x: float, y: float) -> Point:
        """Convert a tool's coordinates to those of a mark, and clip them to the frame."""
        height, width = self._video.size
        return min(max(x - 0.5, 0.0), width - 1.0), min(max(y - 0.5, 0.0), height - 1.0)


def _get_track(shape: Shape) -> _ToolTrack:
    return shape.label, shape.track


def _number_tracks(video: AnnotatedVideo) -> dict[_ToolTrack, int]:
    """Return an instance id, from 1, for each object that the tool tracks."""
    tracks = {_get_track(shape) for shapes in video.annotation.frames.values() for shape in shapes if shape.track}
    return {track: instance_id for instance_id, track in enumerate(sorted(tracks), 1)}


def _attach_clicks_to_boxes(marks: Sequence[ObjectMark]) -> list[ObjectMark]:
    """Add clicks to the box that they belong to: that of their object, or else one of their class around them."""
    joined = [mark for mark in marks if not mark.points]
    click_marks = [mark for mark in marks if mark.points]
    for clicks in click_marks:
        owner = next((mark for mark in joined if _do_clicks_belong_to(clicks, mark)), None)
        if owner is None:
            joined.append(clicks)
            continue
        with_clicks = replace(owner, points=owner.points + clicks.points, positive=owner.positive + clicks.positive)
        joined[joined.index(owner)] = with_clicks
    return joined


def _do_clicks_belong_to(clicks: ObjectMark, mark: ObjectMark) -> bool:
    """Return whether clicks are for the same object as another box or other clicks."""
    if not mark.is_prompt or mark.track != clicks.track:
        return False
    are_all_negative = not any(clicks.positive)
    if mark.has_instance_id or are_all_negative:
        return True
    if mark.box is None:
        return False
    left, top, right, bottom = mark.box
    x, y = clicks.points[0]
    return left <= x <= right and top <= y <= bottom
