"""Read manual annotations from the user's source files, and convert them to a `Drawing` for each annotated frame.

`Project` calls `read_sources`, which reads three kinds of source in this order:

1. Files that an annotation tool exported, with outlines, boxes and clicks.
2. The masks of a segmentation data set. For a video that has them, they replace the first kind.
3. A file of prompts. It adds only the objects that a frame's other annotation lacks.

Only what a person annotated becomes a keyframe. Pixels are loaded on demand, so each frame gets a loader function.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from medvid.prediction.colours import name_foreground_classes
from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.layers import Size
from medvid_core.data.cases import UNLABELLED, Case, Index, Point
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import DataError
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated import AnnotatedFolder
from medvid_standard.annotations import AnnotatedVideo, Box, Clicks, Shape

Keyframes = dict[int, Callable[[], Drawing | None]]
"""Maps a frame to a function that loads its drawing on demand, or returns None if the frame turns out to have none."""


def read_sources(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, Keyframes]:
    """Return the keyframes of each case, by its id, and add their classes to the folder's.

    A folder of images that were extracted from one of the videos is skipped, unless it was a video here before.

    Raises:
        DataError: a file is damaged or does not fit its video.
    """
    keyframes: dict[str, Keyframes] = {case.case_id: {} for case in index.cases}
    videos = folder.read_annotations(skipped)
    if videos is not None:
        # With annotation files, only these cases are kept: the project's earlier videos, the skipped ones, and (below)
        # those that the files cover.
        keyframes = {name: {} for name in (*(entry["case_id"] for entry in folder.videos.values()), *skipped)}
    for video in videos or ():
        labels = _register_classes(folder, video.drawing.classes)
        keyframes[video.case.case_id] = _list_annotated_keyframes(video, labels)
    output = find_mask_output(index.outputs)
    if output is not None:
        names = name_foreground_classes(output.classes)
        labels = _register_classes(folder, list(names.values()))
        label_mapping = np.arange(256, dtype=np.uint8)
        label_mapping[list(names)] = [labels[name] for name in names.values()]
        for case in (case.drop_model_labels() for case in index.cases if "mask" in case.streams):
            frames = range(case.frames) if case.labelled is None else case.labelled
            keyframes[case.case_id] = {
                frame: partial(_load_mask_drawing, case, frame, label_mapping) for frame in frames
            }
    for name, prompts in folder.read_prompts([case for case in index.cases if case.case_id in keyframes]).items():
        folder.source_class_names |= {folder.classes[prompt.label - 1] for prompt in prompts}
        for frame in {prompt.frame for prompt in prompts}:
            frame_prompts = [prompt for prompt in prompts if prompt.frame == frame]
            keyframes[name][frame] = partial(
                _load_prompt_drawing, frame_prompts, len(folder.classes), keyframes[name].get(frame)
            )
    return keyframes


def _register_classes(folder: AnnotatedFolder, names: Sequence[str]) -> dict[str, int]:
    """Add missing classes to the end of the folder's list, and return the label of each name."""
    # A name that matches an existing class in another spelling is an alias of it, unless both spellings are in `names`.
    spellings = {name: folder.classes[label - 1] for name, label in folder.match_labels(names).items() if label}
    aliases = {
        name: spellings[name] for name in spellings if name not in folder.classes and spellings[name] not in names
    }
    folder.classes += [name for name in names if name not in (*aliases, *folder.classes)]
    folder.source_class_names |= {aliases.get(name, name) for name in names}
    if len(folder.classes) >= UNLABELLED:
        raise DataError(f"Masks hold {UNLABELLED - 1} classes at most. Choose some with dataset.classes=[…].")
    return {name: folder.classes.index(aliases.get(name, name)) + 1 for name in names}


def _load_mask_drawing(case: Case, frame: int, label_mapping: np.ndarray[Any, Any]) -> Drawing | None:
    mask = label_mapping[read_masks(case.streams["mask"], [frame], image_size(case.streams["video"]))[0]]
    return None if (mask == UNLABELLED).all() else Drawing(mask=mask)


def _load_prompt_drawing(
    prompts: Sequence[Any], num_classes: int, load_existing: Callable[[], Drawing | None] | None
) -> Drawing:
    """Return a frame's existing drawing, extended by the prompts for the objects that it lacks.

    The frame counts as drawn if they have a mask for every class.
    """
    marks = tuple(
        Mark(prompt.label, box=prompt.box, points=prompt.points, positive=prompt.positive)
        if prompt.mask is None
        else Mark(prompt.label, mask=prompt.mask)
        for prompt in prompts
    )
    masks = [(mark.label, mark.mask) for mark in marks if mark.mask is not None]
    label_map = None
    if len(masks) == num_classes:
        label_map = np.zeros(masks[0][1].shape, np.uint8)
        for label, mask in masks:
            label_map[mask] = label
    existing = load_existing() if load_existing else None
    if existing is None:
        return Drawing(marks, label_map)
    merged = existing.merge_over(Drawing(marks, label_map))
    # The merge drops the prompts of classes that the frame already annotates. One that lies beside the existing
    # outlines marks another object of the class, and is added back.
    merged_marks = merged.all_marks()
    prompted_labels = {mark.label for mark in merged.marks if mark.is_prompt}
    new_objects = (
        mark
        for mark in marks
        if mark.is_prompt and mark.label not in prompted_labels and not mark.is_redundant_with(merged_marks)
    )
    return Drawing((*merged.marks, *new_objects), merged.mask)


def _list_annotated_keyframes(video: AnnotatedVideo, labels: Mapping[str, int]) -> Keyframes:
    """Return the frames on which a person drew or ended a track; not those that the tool or a model filled in."""
    frames = video.drawing.frames
    tracks = sorted({(shape.label, shape.track) for shapes in frames.values() for shape in shapes if shape.track})
    instance_ids = {track: number for number, track in enumerate(tracks, 1)}
    # By frame: a mark of absence for each object whose track ended on the frame before.
    ended: dict[int, list[Mark]] = {}
    for frame, shapes in frames.items():
        next_tracks = {(shape.label, shape.track) for shape in frames.get(frame + 1, ())}
        for shape in shapes:
            track = shape.label, shape.track
            # A gap in a track means that the object has gone only if the tool interpolates every frame.
            if (
                shape.origin == "interpolated"
                and track in instance_ids
                and track not in next_tracks
                and shape.label in labels
            ):
                ended.setdefault(frame + 1, []).append(Mark(labels[shape.label], instance_ids[track], stays_away=True))
    # Drop the ends that lie beyond the video, or on frames that the tool never showed.
    shown = video.drawing.shown
    ended = {
        frame: marks
        for frame, marks in ended.items()
        if frame < video.case.frames and (shown is None or frame in shown)
    }

    def load(frame: int) -> Drawing | None:
        def to_mark(shape: Shape) -> Mark:
            return _convert_shape(
                shape, labels[shape.label], instance_ids.get((shape.label, shape.track), 0), video.size
            )

        shapes = [shape for shape in frames.get(frame, ()) if shape.label in labels]
        try:
            manual_marks = _attach_clicks_to_boxes([to_mark(shape) for shape in shapes if shape.origin == "drawn"])
            marks = [mark for mark in manual_marks if not mark.is_redundant_with(manual_marks)]
            # An outline without an instance id stands for its whole class, so it would end the tracking of the class's
            # other objects. To keep them, the boxes and clicks that the tool interpolated on this frame are added.
            untracked = {mark.label for mark in marks if mark.mask is not None and not mark.object}
            interpolated_marks = _attach_clicks_to_boxes(
                [to_mark(s) for s in shapes if s.origin == "interpolated" and not s.is_outline]
            )
            marks += [
                mark
                for mark in interpolated_marks
                if mark.label in untracked and not mark.is_redundant_with(manual_marks)
            ]
            # The frame is fully annotated, with all else as background, if no object is left to the model: there is
            # no box or click, and any shape that nobody drew is only a box or clicks on an outlined object.
            is_complete = (
                frame in frames
                and not any(mark.is_prompt for mark in marks)
                and all(
                    not s.is_outline and to_mark(s).is_redundant_with(manual_marks)
                    for s in shapes
                    if s.origin != "drawn"
                )
            )
            mask = None
            if is_complete:
                mask = video.drawing.mask(frame, video.size, ("background", *labels))
                label_mapping = np.full(256, UNLABELLED, np.uint8)
                label_mapping[: len(labels) + 1] = 0, *labels.values()
                mask = label_mapping[mask]
        except DataError as error:
            raise DataError(f"{video.drawing.file}, frame {frame}: {error}") from error
        marks += ended.get(frame, ())
        return Drawing(tuple(marks), mask) if marks or mask is not None else None

    # A listed frame without shapes was annotated as empty, unless a model left it empty.
    drawn_frames = {
        frame
        for frame, shapes in frames.items()
        if (any(shape.origin == "drawn" for shape in shapes) if shapes else frame not in video.drawing.empty_by_model)
    }
    return {frame: partial(load, frame) for frame in sorted({*drawn_frames, *ended})}


def _convert_shape(shape: Shape, label: int, instance_id: int, size: Size) -> Mark:
    """Convert a tool's shape to a `Mark`. Tools put (0, 0) at the first pixel's corner, and marks at its centre."""

    def to_pixel_centre(x: float, y: float) -> Point:
        return min(max(x - 0.5, 0.0), size[1] - 1.0), min(max(y - 0.5, 0.0), size[0] - 1.0)

    geometry = shape.geometry
    if isinstance(geometry, Box):
        box = geometry.upright()
        return Mark(
            label, instance_id, box=(*to_pixel_centre(box.left, box.top), *to_pixel_centre(box.right, box.bottom))
        )
    if isinstance(geometry, Clicks):
        points = tuple(to_pixel_centre(*point) for point in (*geometry.inside, *geometry.outside))
        positive = tuple(index < len(geometry.inside) for index in range(len(points)))
        return Mark(label, instance_id, points=points, positive=positive)
    return Mark(label, instance_id, mask=geometry.pixels(size))


def _attach_clicks_to_boxes(marks: Sequence[Mark]) -> list[Mark]:
    """Add clicks to the box that they belong to: that of their object, or else one of their class around them."""
    joined = [mark for mark in marks if not mark.points]
    for clicks in (mark for mark in marks if mark.points):
        x, y = clicks.points[0]
        is_outside = not any(clicks.positive)
        for index, mark in enumerate(joined):
            is_in_box = mark.box is not None and mark.box[0] <= x <= mark.box[2] and mark.box[1] <= y <= mark.box[3]
            if mark.is_prompt and mark.track == clicks.track and (mark.object or is_in_box or is_outside):
                merged_clicks = {"points": mark.points + clicks.points, "positive": mark.positive + clicks.positive}
                joined[index] = replace(mark, **merged_clicks)  # type: ignore[arg-type]
                break
        else:
            joined.append(clicks)
    return joined
