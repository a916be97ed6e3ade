"""Validate annotations against their video, and merge those of several files and images into one.

A `VideoAnnotation` holds the annotations that one file has for one video or image. A frame may occur in several, for
example in a model's predictions and in a person's corrections. They are merged class by class:

- A manual outline replaces a predicted one, and so does a person's mark that the frame is empty.
- Two manual outlines must cover the same pixels, and are then kept once; otherwise they are an error. The same holds
  for two predicted ones, if there is no manual one.
- Outlines of different classes, boxes and clicks are all kept.
"""

import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.annotations.names import AnnotationMatch
from medvid_standard.annotations.shapes import BinaryMask, Polygon, RotatedBox, Shape, Size
from medvid_standard.annotations.video_annotation import IGNORE, NON_OBJECT_LABELS, VideoAnnotation, normalise_label

_SAME_VIDEO_ADVICE = "Give the very video that was annotated, neither cut nor resized."
_DEFAULT_SEGMENT_NAME = re.compile(r"Segment_[0-9]+")
"""The names that the values of a label map are given."""


class _IndicesByOrigin(NamedTuple):
    """The annotations in which a person, and those in which a model, labelled one class on one frame."""

    manual: list[int]
    predicted: list[int]


def merge_annotations(
    matches: Sequence[AnnotationMatch], case: Case, size: Size, canonical_labels: Mapping[str, str]
) -> VideoAnnotation:
    """Merge all annotations of a video into one. Manual annotations replace a model's predictions.

    ``canonical_labels`` maps each spelling of a label to the one that is used.

    Raises:
        DataError: if an annotation does not fit the video, or two contradict each other about one class on one frame.
    """
    annotations = [_fit_to_video(match, case, size).rename(canonical_labels) for match in matches]
    annotations = _drop_label_maps(annotations, size)
    annotations_by_frame: dict[int, list[VideoAnnotation]] = {}
    for annotation in annotations:
        for frame in annotation.frames:
            annotations_by_frame.setdefault(frame, []).append(annotation)
    frames = {
        frame: _sort_back_to_front(_merge_frame(annotations_by_frame[frame], frame, case, size))
        for frame in sorted(annotations_by_frame)
    }
    empty_by_model = [
        frame
        for frame, frame_annotations in annotations_by_frame.items()
        if not frames[frame] and all(frame in annotation.empty_by_model for annotation in frame_annotations)
    ]
    notes = [*(note for annotation in annotations for note in annotation.notes), *_warn_of_hidden_shapes(frames, size)]
    return VideoAnnotation(
        file=join_truncated(list(dict.fromkeys(str(match.file) for match in matches))),
        video=case.case_id,
        shown_frames=_merge_shown_ranges(annotations),
        hidden_frames=_find_unseen_frames(annotations, matches, case),
        size=size,
        num_frames=case.frames,
        classes=tuple(dict.fromkeys(itertools.chain.from_iterable(annotation.classes for annotation in annotations))),
        frames=frames,
        tags=tuple(dict.fromkeys(tag for annotation in annotations for tag in annotation.tags)),
        empty_by_model=frozenset(empty_by_model),
        ended_track_labels=_merge_ended_track_labels(annotations_by_frame),
        notes=tuple(dict.fromkeys(notes)),
    )


def _find_unseen_frames(
    annotations: Sequence[VideoAnnotation], matches: Sequence[AnnotationMatch], case: Case
) -> frozenset[int]:
    """Return the frames that no annotator saw: those that a tool hid and, if images were saved, all the others."""
    unseen_frames = set[int]().union(*(annotation.hidden_frames for annotation in annotations))
    saved_frames = {match.frame for match in matches if match.is_frame_from_name or match.is_frame_from_pixels}
    if saved_frames:
        unseen_frames |= {frame for frame in range(case.frames) if frame not in saved_frames}
    return frozenset(unseen_frames)


def _merge_ended_track_labels(
    annotations_by_frame: Mapping[int, Sequence[VideoAnnotation]],
) -> dict[int, frozenset[str]]:
    """Unite `VideoAnnotation.ended_track_labels`, for the frames where every annotation has only the end of a track."""
    return {
        frame: frozenset(label for annotation in annotations for label in annotation.ended_track_labels[frame])
        for frame, annotations in annotations_by_frame.items()
        if all(frame in annotation.ended_track_labels for annotation in annotations)
    }


def _merge_shown_ranges(annotations: Sequence[VideoAnnotation]) -> range | None:
    """Return the frames that the tools displayed; None if no file records that."""
    shown_ranges = {annotation.shown_frames for annotation in annotations if not annotation.is_blank}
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
                        f"On frame {frame}, an outline of {shape.label!r} is hidden behind one of "
                        f"{in_front[0].label!r}: bring it to the front in the annotation tool."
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


def _drop_label_maps(annotations: Sequence[VideoAnnotation], size: Size) -> list[VideoAnnotation]:
    """Drop the label maps that were exported from a segmentation which is also here.

    A label map has the same pixels, but only default class names such as "Segment_1".
    """

    def is_unnamed(annotation: VideoAnnotation) -> bool:
        labels = {shape.label for shape in annotation.shapes}
        return bool(labels) and not annotation.classes and all(map(_DEFAULT_SEGMENT_NAME.fullmatch, labels))

    def is_duplicate(copy: VideoAnnotation, original: VideoAnnotation) -> bool:
        pairs = ((shapes, original.frames.get(frame, ())) for frame, shapes in copy.frames.items())
        return not is_unnamed(original) and all(_are_alike(*pair, size) for pair in pairs)

    return [
        annotation
        for annotation in annotations
        if not (is_unnamed(annotation) and any(is_duplicate(annotation, other) for other in annotations))
    ]


def _fit_to_video(match: AnnotationMatch, case: Case, size: Size) -> VideoAnnotation:
    """Return an annotation with the frame indices of its video, after checking its size and frame range."""
    annotation = match.annotation.fit_to_video(case) if match.annotation.fit_to_video else match.annotation
    if match.frame is not None:
        annotation = _move_to_frame(annotation, match.frame)
    if not annotation.frames and not annotation.tags:
        return replace(annotation, frames={}, notes=(), fit_to_video=None)
    _check_against_video(annotation, case, size, is_of_image=match.frame is not None)
    frames = {frame: tuple(map(_normalise_shape, shapes)) for frame, shapes in annotation.frames.items()}
    return replace(annotation, frames=frames, notes=(*annotation.notes, *match.notes))


def _move_to_frame(annotation: VideoAnnotation, frame: int) -> VideoAnnotation:
    """Move the annotations of an image, which are on frame 0, to the frame of the video that the image is."""
    frames = {frame: annotation.frames[0]} if 0 in annotation.frames else {}
    return replace(
        annotation,
        frames=frames,
        tags=tuple(replace(tag, frames=range(frame, frame + 1)) for tag in annotation.tags),
        empty_by_model=frozenset(frames if annotation.empty_by_model else ()),
    )


def _check_against_video(annotation: VideoAnnotation, case: Case, size: Size, is_of_image: bool) -> None:
    """Raise a `DataError` if an annotation was made on a video of another size or length."""
    video = f"the video {case.case_id}"
    tagged_frames = [tag.frames.start for tag in annotation.tags if tag.frames and not tag.counts_player_frames]
    annotated_frames = [*annotation.frames, *tagged_frames]
    if annotation.size and tuple(annotation.size) != size:
        location = annotation.image or f"frame {min(annotated_frames, default=0)}"
        raise DataError(
            f"{annotation.file}, {location}: the annotation is for {annotation.size[1]} x {annotation.size[0]} pixels, "
            f"but {video} has {size[1]} x {size[0]}. {_SAME_VIDEO_ADVICE}"
        )
    frame_range = f"{video} has frames 0 to {case.frames - 1}"
    if outside_frames := [frame for frame in annotated_frames if not 0 <= frame < case.frames]:
        raise DataError(
            f"{annotation.file}: frame {min(outside_frames)} is annotated, but {frame_range}. {_SAME_VIDEO_ADVICE}"
        )
    last_shown = annotation.shown_frames[-1] if annotation.shown_frames else 0
    has_other_length = last_shown >= case.frames or annotation.num_frames not in (None, case.frames)
    if has_other_length and not is_of_image:
        last = last_shown if annotation.num_frames is None else annotation.num_frames - 1
        raise DataError(
            f"{annotation.file} is of a video that ends with frame {last}, but {frame_range}. {_SAME_VIDEO_ADVICE}"
        )


def _normalise_shape(shape: Shape) -> Shape:
    label = normalise_label(shape.label)
    if label == IGNORE and isinstance(shape.geometry, RotatedBox):  # it marks no object, but these very pixels
        shape = replace(shape, geometry=Polygon(shape.geometry.corners))
    return shape if label == shape.label else replace(shape, label=label)


def _merge_frame(annotations: Sequence[VideoAnnotation], frame: int, case: Case, size: Size) -> tuple[Shape, ...]:
    """Merge the shapes that several annotations have on a frame. For each class, manual outlines replace predicted."""
    if len(annotations) == 1:
        return annotations[0].frames[frame]
    distinct_annotations = _drop_identical_annotations(annotations, frame)
    shape_lists = [list(annotation.frames[frame]) for annotation in distinct_annotations]
    outlined_labels = {shape.label for shapes in shape_lists for shape in shapes if shape.is_outline}
    for label in sorted(outlined_labels - NON_OBJECT_LABELS):
        indices = _group_by_origin(distinct_annotations, frame, label)

        # The first manual annotation, or else the first predicted one, supplies the class. Its equals must agree.
        chosen_index, *rival_indices = indices.manual or indices.predicted
        chosen_shapes = [shape for shape in shape_lists[chosen_index] if shape.label == label]
        for index in rival_indices:
            rival_shapes = [shape for shape in shape_lists[index] if shape.label == label]
            if not _are_alike(chosen_shapes, rival_shapes, size):
                subject = f"{label!r} on frame {frame}"
                raise _describe_conflict(distinct_annotations[chosen_index], distinct_annotations[index], subject, case)

        for index, shapes in enumerate(shape_lists):
            if index != chosen_index:
                shape_lists[index] = [shape for shape in shapes if not (shape.is_outline and shape.label == label)]
    return tuple(itertools.chain.from_iterable(reversed(shape_lists)))


def _drop_identical_annotations(annotations: Sequence[VideoAnnotation], frame: int) -> list[VideoAnnotation]:
    """Keep one of the annotations that have the same shapes on a frame: a manual one if any, else the first."""
    manual_first = sorted(annotations, key=lambda annotation: _is_predicted(annotation, frame))
    by_content = {_make_content_key(annotation.frames[frame]): annotation for annotation in reversed(manual_first)}
    return list(by_content.values())[::-1]


def _describe_conflict(annotation: VideoAnnotation, other: VideoAnnotation, subject: str, case: Case) -> DataError:
    conflict = f"say different things about {subject} of the video {case.case_id}"
    if annotation.file == other.file and annotation.task != other.task:
        return DataError(
            f"{annotation.file}: the tasks {annotation.task!r} and {other.task!r} {conflict}. "
            "Export one of the two tasks."
        )
    first, second = (f"{annotation.file} {annotation.image}".strip() for annotation in (annotation, other))
    return DataError(f"{first} and {second} {conflict}. Remove one, or name the file to use with dataset.annotations.")


def _make_content_key(shapes: Sequence[Shape]) -> object:
    """Return a key that is equal for two exports of the same annotations."""
    return tuple((shape.label, shape.geometry) for shape in shapes)


def _is_predicted(annotation: VideoAnnotation, frame: int) -> bool:
    return frame in annotation.empty_by_model or any(shape.origin == "model" for shape in annotation.frames[frame])


def _group_by_origin(annotations: Sequence[VideoAnnotation], frame: int, label: str) -> _IndicesByOrigin:
    """Return which annotations label a class on a frame: with an outline of it, or by marking the frame as empty."""
    indices = _IndicesByOrigin(manual=[], predicted=[])
    for index, annotation in enumerate(annotations):
        shapes = annotation.frames[frame]
        outlines = [shape for shape in shapes if shape.label == label and shape.is_outline]
        knows_class = not annotation.classes or label in annotation.classes
        if outlines:
            is_predicted = all(shape.origin == "model" for shape in outlines)
        elif not shapes and knows_class:
            is_predicted = frame in annotation.empty_by_model
        else:
            continue
        if is_predicted:
            indices.predicted.append(index)
        else:
            indices.manual.append(index)
    return indices
