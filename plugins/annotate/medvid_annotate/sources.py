"""Read manual annotations from the user's source files, and convert them to a `Drawing` for each annotated frame.

`open_project` calls `read_sources`, which reads three kinds of source in this order:

1. Files that an annotation tool exported, with outlines, boxes and clicks.
2. The masks of a segmentation data set. For a video that has them, they replace the first kind.
3. A file of prompts. It adds only the objects that a frame's other annotation lacks.

Only what a person annotated becomes a keyframe. Pixels are loaded on demand, so each frame gets a loader function.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from medvid.prediction.colours import name_foreground_classes
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.layers import Size
from medvid_core.data.cases import UNLABELLED, Case, Index, Point
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import DataError
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.annotations import AnnotatedVideo, Clicks, RotatedBox, Shape

DrawingLoaders = dict[int, Callable[[], Drawing | None]]
"""Maps a frame to a function that loads its drawing on demand, or returns None if the frame turns out to have none."""


def read_sources(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, DrawingLoaders]:
    """Return the drawing loaders of each case, by its id. Their classes are added to ``folder.classes``.

    A folder of images that were extracted from one of the videos is added to ``skipped``, with the reason, unless the
    project already has it as a video.

    Raises:
        DataError: a file is damaged or does not fit its video.
    """
    loaders_by_case = _read_annotation_files(folder, index, skipped)
    loaders_by_case |= _list_mask_keyframes(folder, index)
    cases = [case for case in index.cases if case.case_id in loaders_by_case]
    for case_id, prompts in folder.read_prompts(cases).items():
        folder.source_class_names |= {folder.classes[prompt.label - 1] for prompt in prompts}
        for frame in {prompt.frame for prompt in prompts}:
            frame_prompts = [prompt for prompt in prompts if prompt.frame == frame]
            loaders = loaders_by_case[case_id]
            loaders[frame] = partial(_load_prompt_drawing, frame_prompts, len(folder.classes), loaders.get(frame))
    return loaders_by_case


def _read_annotation_files(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, DrawingLoaders]:
    """Return loaders for the files of an annotation tool, by case id, and register their classes.

    Without such files, every case of the index gets an empty entry. With them, a case that they do not cover gets one
    only if it is a video of the project already, or is ``skipped``.
    """
    videos = folder.read_annotations(skipped)
    if videos is None:
        return {case.case_id: {} for case in index.cases}
    project_case_ids = [entry["case_id"] for entry in folder.videos.values()]
    loaders_by_case: dict[str, DrawingLoaders] = {case_id: {} for case_id in (*project_case_ids, *skipped)}
    for video in videos:
        labels = _register_classes(folder, video.annotation.classes)
        loaders_by_case[video.case.case_id] = _list_annotated_keyframes(video, labels)
    return loaders_by_case


def _list_mask_keyframes(folder: AnnotatedFolder, index: Index) -> dict[str, DrawingLoaders]:
    """Return loaders for the manual masks of a segmentation data set, by case id, and register its classes."""
    output = find_mask_output(index.outputs)
    if output is None:
        return {}
    names = name_foreground_classes(output.classes)
    labels = _register_classes(folder, list(names.values()))
    label_mapping = np.arange(256, dtype=np.uint8)  # from the data set's labels to the project's
    label_mapping[list(names)] = [labels[name] for name in names.values()]
    keyframes: dict[str, DrawingLoaders] = {}
    for case in (case.drop_model_labels() for case in index.cases if "mask" in case.streams):
        frames = range(case.frames) if case.labelled is None else case.labelled
        keyframes[case.case_id] = {frame: partial(_load_mask_drawing, case, frame, label_mapping) for frame in frames}
    return keyframes


def _register_classes(folder: AnnotatedFolder, names: Sequence[str]) -> dict[str, int]:
    """Add missing classes to the end of the folder's list, and return the label of each name."""
    # If the project has "nodule", then "Nodule" is an alias of it, unless `names` has both spellings.
    matches = {name: folder.classes[label - 1] for name, label in folder.match_labels(names).items() if label}
    aliases = {name: match for name, match in matches.items() if name not in folder.classes and match not in names}
    folder.classes += [name for name in names if name not in (*aliases, *folder.classes)]
    folder.source_class_names |= {aliases.get(name, name) for name in names}
    if len(folder.classes) >= UNLABELLED:
        raise DataError(f"Masks can hold at most {UNLABELLED - 1} classes. Choose some with dataset.classes=[…].")
    return {name: folder.classes.index(aliases.get(name, name)) + 1 for name in names}


def _load_mask_drawing(case: Case, frame: int, label_mapping: np.ndarray[Any, Any]) -> Drawing | None:
    mask = label_mapping[read_masks(case.streams["mask"], [frame], image_size(case.streams["video"]))[0]]
    return None if (mask == UNLABELLED).all() else Drawing(mask=mask)


def _load_prompt_drawing(
    prompts: Sequence[Any], num_classes: int, load_existing: Callable[[], Drawing | None] | None
) -> Drawing:
    """Return a frame's existing drawing, extended by the prompts for the objects that it lacks."""
    prompt_drawing = _convert_prompts(prompts, num_classes)
    existing = load_existing() if load_existing else None
    if existing is None:
        return prompt_drawing
    merged = existing.merge_over(prompt_drawing)
    # The merge drops the prompts of classes that the frame already annotates. One that lies beside the existing
    # outlines marks another object of the class, and is added back.
    merged_marks = merged.all_marks()
    prompted_labels = {mark.label for mark in merged.marks if mark.is_prompt}
    new_objects = (
        mark
        for mark in prompt_drawing.marks
        if mark.is_prompt and mark.label not in prompted_labels and not mark.is_redundant_with(merged_marks)
    )
    return Drawing((*merged.marks, *new_objects), merged.mask)


def _convert_prompts(prompts: Sequence[Any], num_classes: int) -> Drawing:
    """Convert a frame's prompts to a drawing. It is fully annotated if the prompts have a mask for every class."""
    marks = tuple(
        ObjectMark(prompt.label, box=prompt.box, points=prompt.points, positive=prompt.positive)
        if prompt.mask is None
        else ObjectMark(prompt.label, mask=prompt.mask)
        for prompt in prompts
    )
    outlines = [(mark.label, mark.mask) for mark in marks if mark.mask is not None]
    if len(outlines) != num_classes:
        return Drawing(marks)
    _, first_outline = outlines[0]
    label_map = np.zeros(first_outline.shape, np.uint8)
    for label, outline in outlines:
        label_map[outline] = label
    return Drawing(marks, label_map)


# -- The shapes that an annotation tool exported -----------------------------------------------------------------------


def _list_annotated_keyframes(video: AnnotatedVideo, labels: Mapping[str, int]) -> DrawingLoaders:
    """Return the frames on which a person drew or ended a track; not those that the tool or a model filled in."""
    frames = video.annotation.frames
    tracks = sorted({(shape.label, shape.track) for shapes in frames.values() for shape in shapes if shape.track})
    instance_ids = {track: number for number, track in enumerate(tracks, 1)}
    track_ends = _find_track_ends(video, labels, instance_ids)
    converter = _ShapeConverter(video, labels, instance_ids, track_ends)
    manual_frames = {frame for frame in frames if _is_annotated_manually(video, frame)}
    return {frame: partial(converter.load_drawing, frame) for frame in sorted({*manual_frames, *track_ends})}


def _is_annotated_manually(video: AnnotatedVideo, frame: int) -> bool:
    """Return whether a person drew on a frame that the annotation file lists, or annotated it as empty."""
    if shapes := video.annotation.frames[frame]:
        return any(shape.origin == "drawn" for shape in shapes)
    return frame not in video.annotation.empty_by_model


def _find_track_ends(
    video: AnnotatedVideo, labels: Mapping[str, int], instance_ids: Mapping[tuple[str, str], int]
) -> dict[int, list[ObjectMark]]:
    """Return, by frame, a mark of absence for each object whose track ended on the frame before."""
    frames = video.annotation.frames
    shown_frames = video.annotation.shown_frames
    track_ends: dict[int, list[ObjectMark]] = {}
    for frame, shapes in frames.items():
        next_frame = frame + 1
        was_shown_to_annotator = shown_frames is None or next_frame in shown_frames
        if next_frame >= video.case.frames or not was_shown_to_annotator:
            continue
        next_tracks = {(shape.label, shape.track) for shape in frames.get(next_frame, ())}
        for shape in shapes:
            track = (shape.label, shape.track)
            # A gap in a track means that the object has gone only if the tool interpolates every frame.
            is_interpolated_track = shape.origin == "interpolated" and track in instance_ids
            if is_interpolated_track and track not in next_tracks and shape.label in labels:
                absence = ObjectMark(labels[shape.label], instance_ids[track], stays_away=True)
                track_ends.setdefault(next_frame, []).append(absence)
    return track_ends


@dataclass(frozen=True)
class _ShapeConverter:
    """Converts the shapes that an annotation tool exported for one video to drawings.

    Attributes:
        video: the video and its shapes.
        labels: the project's label of each class, by name. Shapes of other classes are ignored.
        instance_ids: the instance id of each object, by its class name and the tool's track id.
        track_ends: the result of `_find_track_ends`.
    """

    video: AnnotatedVideo
    labels: Mapping[str, int]
    instance_ids: Mapping[tuple[str, str], int]
    track_ends: Mapping[int, Sequence[ObjectMark]]

    def load_drawing(self, frame: int) -> Drawing | None:
        """Return the drawing of a frame; None if nothing is annotated on it."""
        annotation = self.video.annotation
        shapes = [shape for shape in annotation.frames.get(frame, ()) if shape.label in self.labels]
        try:
            manual_shapes = [shape for shape in shapes if shape.origin == "drawn"]
            manual_marks = _attach_clicks_to_boxes([self._convert(shape) for shape in manual_shapes])
            marks = [mark for mark in manual_marks if not mark.is_redundant_with(manual_marks)]
            marks += self._list_interpolated_prompts(shapes, manual_marks)
            # The frame is fully annotated, with all else as background, if no object is left to the model.
            is_complete = (
                frame in annotation.frames
                and not any(mark.is_prompt for mark in marks)
                and all(self._is_redundant(shape, manual_marks) for shape in shapes if shape.origin != "drawn")
            )
            mask = self._render_label_map(frame) if is_complete else None
        except DataError as error:
            raise DataError(f"{annotation.file}, frame {frame}: {error}") from error
        marks += self.track_ends.get(frame, ())
        return Drawing(tuple(marks), mask) if marks or mask is not None else None

    def _convert(self, shape: Shape) -> ObjectMark:
        instance_id = self.instance_ids.get((shape.label, shape.track), 0)
        return _convert_shape(shape, self.labels[shape.label], instance_id, self.video.size)

    def _is_redundant(self, shape: Shape, manual_marks: Sequence[ObjectMark]) -> bool:
        """Return whether a shape is only a box or clicks on an object that a person has outlined."""
        return not shape.is_outline and self._convert(shape).is_redundant_with(manual_marks)

    def _list_interpolated_prompts(
        self, shapes: Sequence[Shape], manual_marks: Sequence[ObjectMark]
    ) -> list[ObjectMark]:
        """Return the boxes and clicks, interpolated by the tool, that are needed to keep their objects tracked.

        An outline without an instance id stands for its whole class. Without these prompts, it would end the tracking
        of the class's other objects.
        """
        labels_without_id = {mark.label for mark in manual_marks if mark.mask is not None and not mark.object}
        prompts = [self._convert(shape) for shape in shapes if shape.origin == "interpolated" and not shape.is_outline]
        return [
            mark
            for mark in _attach_clicks_to_boxes(prompts)
            if mark.label in labels_without_id and not mark.is_redundant_with(manual_marks)
        ]

    def _render_label_map(self, frame: int) -> np.ndarray[Any, Any]:
        """Rasterise the outlines of a frame to uint8 [H,W], with the project's labels."""
        class_indices = self.video.annotation.mask(frame, self.video.size, ("background", *self.labels))
        label_mapping = np.full(256, UNLABELLED, np.uint8)
        label_mapping[: len(self.labels) + 1] = (0, *self.labels.values())
        return label_mapping[class_indices]


def _convert_shape(shape: Shape, label: int, instance_id: int, size: Size) -> ObjectMark:
    """Convert a tool's shape to a mark. Tools put (0, 0) at the first pixel's corner, and marks at its centre."""

    height, width = size

    def to_pixel_centre(x: float, y: float) -> Point:
        return min(max(x - 0.5, 0.0), width - 1.0), min(max(y - 0.5, 0.0), height - 1.0)

    geometry = shape.geometry
    if isinstance(geometry, RotatedBox):
        box = geometry.upright()
        return ObjectMark(
            label, instance_id, box=(*to_pixel_centre(box.left, box.top), *to_pixel_centre(box.right, box.bottom))
        )
    if isinstance(geometry, Clicks):
        points = tuple(to_pixel_centre(*point) for point in (*geometry.inside, *geometry.outside))
        positive = tuple(index < len(geometry.inside) for index in range(len(points)))
        return ObjectMark(label, instance_id, points=points, positive=positive)
    return ObjectMark(label, instance_id, mask=geometry.rasterise(size))


def _attach_clicks_to_boxes(marks: Sequence[ObjectMark]) -> list[ObjectMark]:
    """Add clicks to the box that they belong to: that of their object, or else one of their class around them."""
    joined = [mark for mark in marks if not mark.points]
    for clicks in (mark for mark in marks if mark.points):
        for index, mark in enumerate(joined):
            if _do_clicks_belong_to(clicks, mark):
                points = mark.points + clicks.points
                joined[index] = replace(mark, points=points, positive=mark.positive + clicks.positive)
                break
        else:
            joined.append(clicks)
    return joined


def _do_clicks_belong_to(clicks: ObjectMark, mark: ObjectMark) -> bool:
    """Return whether clicks are for the same object as another box or other clicks."""
    if not mark.is_prompt or mark.track != clicks.track:
        return False
    has_instance_id = bool(mark.object)
    are_all_negative = not any(clicks.positive)
    if has_instance_id or are_all_negative:
        return True
    if mark.box is None:
        return False
    left, top, right, bottom = mark.box
    x, y = clicks.points[0]
    return left <= x <= right and top <= y <= bottom
