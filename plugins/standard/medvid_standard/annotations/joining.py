"""Validate drawings against their video, and merge those of several files and images into one.

A `Drawing` holds the annotations that one file has for one video or image. A frame may occur in several, for example
in a model's predictions and in a person's corrections. They are merged class by class:

- A manual outline replaces a predicted one, and so does a person's mark that the frame is empty.
- Two manual outlines must cover the same pixels, and are then kept once; otherwise they are an error. The same holds
  for two predicted ones, if there is no manual one.
- Outlines of different classes, boxes and clicks are all kept.
"""

import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.annotations.drawings import IGNORE, NON_OBJECT_LABELS, Drawing, normalise_label
from medvid_standard.annotations.names import DrawingMatch
from medvid_standard.annotations.shapes import BinaryMask, Polygon, RotatedBox, Shape, Size

_SAME_VIDEO_ADVICE = "Give the very video that was annotated, neither cut nor resized."
_DEFAULT_SEGMENT_NAME = re.compile(r"Segment_[0-9]+")
"""The names that the values of a label map are given."""


def merge_drawings(
    matches: Sequence[DrawingMatch], case: Case, size: Size, canonical_labels: Mapping[str, str]
) -> Drawing:
    """Merge all drawings of a video into one. Manual annotations replace a model's predictions.

    ``canonical_labels`` maps each spelling of a label to the one that is used.

    Raises:
        DataError: if a drawing does not fit the video, or two contradict each other about one class on one frame.
    """
    drawings = [_fit_to_video(match, case, size).rename(canonical_labels) for match in matches]
    drawings = _drop_label_maps(drawings, size)
    drawings_by_frame: dict[int, list[Drawing]] = {}
    for drawing in drawings:
        for frame in drawing.frames:
            drawings_by_frame.setdefault(frame, []).append(drawing)
    frames = {
        frame: _sort_back_to_front(_merge_frame(drawings_by_frame[frame], frame, case, size))
        for frame in sorted(drawings_by_frame)
    }
    empty_by_model = []
    ended_labels_by_frame = {}
    for frame, frame_drawings in drawings_by_frame.items():
        if not frames[frame] and all(frame in drawing.empty_by_model for drawing in frame_drawings):
            empty_by_model.append(frame)
        if all(frame in drawing.ended_track_labels for drawing in frame_drawings):
            ended_labels_by_frame[frame] = frozenset(
                label for drawing in frame_drawings for label in drawing.ended_track_labels[frame]
            )

    hidden_frames = set[int]().union(*(drawing.hidden_frames for drawing in drawings))
    saved_frames = {match.frame for match in matches if match.is_frame_from_name or match.is_frame_from_pixels}
    if saved_frames:  # only these frames were saved as images, so nobody saw the others
        hidden_frames |= {frame for frame in range(case.frames) if frame not in saved_frames}
    notes = [*(note for drawing in drawings for note in drawing.notes), *_warn_of_hidden_shapes(frames, size)]
    return Drawing(
        file=join_truncated(list(dict.fromkeys(str(match.file) for match in matches))),
        video=case.case_id,
        shown_frames=_merge_shown_ranges(drawings),
        hidden_frames=frozenset(hidden_frames),
        size=size,
        num_frames=case.frames,
        classes=tuple(dict.fromkeys(itertools.chain.from_iterable(drawing.classes for drawing in drawings))),
        frames=frames,
        tags=tuple(dict.fromkeys(tag for drawing in drawings for tag in drawing.tags)),
        empty_by_model=frozenset(empty_by_model),
        ended_track_labels=ended_labels_by_frame,
        notes=tuple(dict.fromkeys(notes)),
    )


def _merge_shown_ranges(drawings: Sequence[Drawing]) -> range | None:
    """Return the frames that the tools displayed; None if no file records that."""
    shown_ranges = {drawing.shown_frames for drawing in drawings if not drawing.is_blank}
    if len(shown_ranges) == 1:
        return shown_ranges.pop()
    if any(shown_ranges):  # the files disagree, so no frame is known to have been displayed
        return range(0)
    return None


def _sort_back_to_front(shapes: tuple[Shape, ...]) -> tuple[Shape, ...]:
    """Sort shapes for painting: by the z-order in the file, and otherwise with the smaller shape in front."""
    if len({shape.label for shape in shapes}) < 2:
        return shapes
    return tuple(sorted(shapes, key=lambda shape: (shape.order, -shape.area, shape.label)))


def _warn_of_hidden_shapes(frames: Mapping[int, Sequence[Shape]], size: Size) -> list[str]:
    """Return a note on the first manual outline that is completely covered by other classes."""
    for frame, shapes in frames.items():
        for index, shape in enumerate(shapes[:-1]):
            if shape.origin != "drawn" or not shape.is_outline or shape.label in NON_OBJECT_LABELS:
                continue
            in_front = [other for other in shapes[index + 1 :] if other.is_outline and other.label != shape.label]
            if in_front and max(other.area for other in in_front) >= shape.area:
                pixels = _union_mask([shape], size)
                if pixels.any() and not (pixels & ~_union_mask(in_front, size)).any():
                    return [
                        f"on frame {frame}, an outline of {shape.label!r} is hidden behind one of "
                        f"{in_front[0].label!r}: bring it to the front in the annotation tool"
                    ]
    return []


def _union_mask(shapes: Iterable[Shape], size: Size) -> BinaryMask:
    """Return the pixels inside any of the outlines."""
    covered = np.zeros(size, bool)
    for shape in shapes:
        if shape.is_outline:
            covered |= shape.geometry.rasterise(size)
    return covered


def _are_alike(first: Iterable[Shape], second: Iterable[Shape], size: Size) -> bool:
    """Whether outlines cover the same pixels, but for the rounding of another format: 1 % may differ."""
    first_mask = _union_mask(first, size)
    second_mask = _union_mask(second, size)
    return bool(np.count_nonzero(first_mask ^ second_mask) <= np.count_nonzero(first_mask | second_mask) / 100)


def _drop_label_maps(drawings: Sequence[Drawing], size: Size) -> list[Drawing]:
    """Drop unnamed label maps that duplicate a segmentation with class names, from which they were exported."""

    def is_unnamed(drawing: Drawing) -> bool:
        labels = {shape.label for shape in drawing.shapes}
        return bool(labels) and not drawing.classes and all(map(_DEFAULT_SEGMENT_NAME.fullmatch, labels))

    def is_duplicate(copy: Drawing, original: Drawing) -> bool:
        pairs = ((shapes, original.frames.get(frame, ())) for frame, shapes in copy.frames.items())
        return not is_unnamed(original) and all(_are_alike(*pair, size) for pair in pairs)

    return [
        drawing
        for drawing in drawings
        if not (is_unnamed(drawing) and any(is_duplicate(drawing, other) for other in drawings))
    ]


def _fit_to_video(match: DrawingMatch, case: Case, size: Size) -> Drawing:
    """Return a drawing with the frame indices of its video, after checking its size and frame range."""
    drawing = match.drawing.fit_to_video(case) if match.drawing.fit_to_video else match.drawing
    if match.frame is not None:
        drawing = _move_to_frame(drawing, match.frame)
    if not drawing.frames and not drawing.tags:
        return replace(drawing, frames={}, notes=(), fit_to_video=None)
    _check_against_video(drawing, case, size, is_of_image=match.frame is not None)
    frames = {frame: tuple(map(_normalise_shape, shapes)) for frame, shapes in drawing.frames.items()}
    return replace(drawing, frames=frames, notes=(*drawing.notes, *match.notes))


def _move_to_frame(drawing: Drawing, frame: int) -> Drawing:
    """Move the annotations of an image, which are on frame 0, to the frame of the video that the image is."""
    frames = {frame: drawing.frames[0]} if 0 in drawing.frames else {}
    return replace(
        drawing,
        frames=frames,
        tags=tuple(replace(tag, frames=range(frame, frame + 1)) for tag in drawing.tags),
        empty_by_model=frozenset(frames if drawing.empty_by_model else ()),
    )


def _check_against_video(drawing: Drawing, case: Case, size: Size, is_of_image: bool) -> None:
    """Raise a `DataError` if a drawing was made on a video of another size or length."""
    video = f"the video {case.case_id}"
    tagged_frames = [tag.frames.start for tag in drawing.tags if tag.frames and not tag.counts_player_frames]
    annotated_frames = [*drawing.frames, *tagged_frames]
    if drawing.size and tuple(drawing.size) != size:
        location = drawing.image or f"frame {min(annotated_frames, default=0)}"
        raise DataError(
            f"{drawing.file}, {location}: the annotation is for {drawing.size[1]} x {drawing.size[0]} pixels, "
            f"but {video} has {size[1]} x {size[0]}. {_SAME_VIDEO_ADVICE}"
        )
    frame_range = f"{video} has frames 0 to {case.frames - 1}"
    if outside_frames := [frame for frame in annotated_frames if not 0 <= frame < case.frames]:
        raise DataError(
            f"{drawing.file}: frame {min(outside_frames)} is annotated, but {frame_range}. {_SAME_VIDEO_ADVICE}"
        )
    last_shown = drawing.shown_frames[-1] if drawing.shown_frames else 0
    has_other_length = last_shown >= case.frames or drawing.num_frames not in (None, case.frames)
    if has_other_length and not is_of_image:
        last = last_shown if drawing.num_frames is None else drawing.num_frames - 1
        raise DataError(
            f"{drawing.file} is of a video that ends with frame {last}, but {frame_range}. {_SAME_VIDEO_ADVICE}"
        )


def _normalise_shape(shape: Shape) -> Shape:
    label = normalise_label(shape.label)
    if label == IGNORE and isinstance(shape.geometry, RotatedBox):  # it marks no object, but these very pixels
        shape = replace(shape, geometry=Polygon(shape.geometry.corners))
    return shape if label == shape.label else replace(shape, label=label)


def _merge_frame(drawings: Sequence[Drawing], frame: int, case: Case, size: Size) -> tuple[Shape, ...]:
    """Merge the shapes that several drawings have on a frame. For each class, manual outlines replace predicted."""
    if len(drawings) == 1:
        return drawings[0].frames[frame]
    distinct_drawings = _drop_identical_drawings(drawings, frame)
    shape_lists = [list(drawing.frames[frame]) for drawing in distinct_drawings]
    outlined_labels = {shape.label for shapes in shape_lists for shape in shapes if shape.is_outline}
    for label in sorted(outlined_labels - NON_OBJECT_LABELS):
        is_predicted_by_index = {}  # only the drawings that label this class
        for index, drawing in enumerate(distinct_drawings):
            if (is_predicted := _is_class_predicted(drawing, frame, label)) is not None:
                is_predicted_by_index[index] = is_predicted
        manual_indices = [index for index, is_predicted in is_predicted_by_index.items() if not is_predicted]

        # One drawing supplies the outlines of this class. Those of equal rank must agree with it.
        chosen_index, *rival_indices = manual_indices or list(is_predicted_by_index)
        chosen_shapes = [shape for shape in shape_lists[chosen_index] if shape.label == label]
        for index in rival_indices:
            rival_shapes = [shape for shape in shape_lists[index] if shape.label == label]
            if not _are_alike(chosen_shapes, rival_shapes, size):
                subject = f"{label!r} on frame {frame}"
                raise _describe_conflict(distinct_drawings[chosen_index], distinct_drawings[index], subject, case)
        for index in is_predicted_by_index.keys() - {chosen_index}:
            shape_lists[index] = [shape for shape in shape_lists[index] if shape.label != label or not shape.is_outline]
    return tuple(itertools.chain.from_iterable(reversed(shape_lists)))


def _drop_identical_drawings(drawings: Sequence[Drawing], frame: int) -> list[Drawing]:
    """Keep one of the drawings that have the same shapes on a frame: a manual one if there is any, else the first."""
    manual_first = sorted(drawings, key=lambda drawing: _is_predicted(drawing, frame))
    by_content = {_make_content_key(drawing.frames[frame]): drawing for drawing in reversed(manual_first)}
    return list(by_content.values())[::-1]


def _describe_conflict(drawing: Drawing, other: Drawing, subject: str, case: Case) -> DataError:
    conflict = f"say different things about {subject} of the video {case.case_id}"
    if drawing.file == other.file and drawing.task != other.task:
        return DataError(
            f"{drawing.file}: the tasks {drawing.task!r} and {other.task!r} {conflict}. Export one of the two tasks."
        )
    first, second = (f"{drawing.file} {drawing.image}".strip() for drawing in (drawing, other))
    return DataError(f"{first} and {second} {conflict}. Remove one, or name the file to use with dataset.annotations.")


def _make_content_key(shapes: Sequence[Shape]) -> object:
    """Return a key that is equal for two exports of the same annotations."""
    return tuple((shape.label, shape.geometry) for shape in shapes)


def _is_predicted(drawing: Drawing, frame: int) -> bool:
    return frame in drawing.empty_by_model or any(shape.origin == "model" for shape in drawing.frames[frame])


def _is_class_predicted(drawing: Drawing, frame: int, label: str) -> bool | None:
    """Whether the outline of a class on a frame, or its absence, comes from a model; None if it is not labelled."""
    shapes = drawing.frames[frame]
    if outlines := [shape for shape in shapes if shape.label == label and shape.is_outline]:
        return all(shape.origin == "model" for shape in outlines)
    is_absent = not shapes and (not drawing.classes or label in drawing.classes)
    return frame in drawing.empty_by_model if is_absent else None
