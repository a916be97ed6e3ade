"""Merge the shapes that several annotations have on one frame.

A `VideoAnnotation` holds the annotations that one file has for one video or image. A frame may occur in several, for
example in a model's predictions and in a person's corrections. Their shapes are merged class by class:

- A manual outline replaces a predicted one, and so does a person's mark that the frame is empty.
- Two manual outlines must cover the same pixels, and are then kept once; otherwise they are an error. The same holds
  for two predicted ones, if there is no manual one.
- Outlines of different classes, boxes and clicks are all kept.
"""

from collections.abc import Iterable, Sequence
from typing import Literal

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.annotations.shapes import BinaryMask, Shape, Size
from medvid_standard.annotations.video_annotation import NON_OBJECT_LABELS, VideoAnnotation


def merge_frame(annotations: Sequence[VideoAnnotation], frame: int, case: Case, size: Size) -> tuple[Shape, ...]:
    """Merge the shapes that several annotations have on a frame of the video ``case``.

    Raises:
        DataError: if two annotations contradict each other about a class.
    """
    if len(annotations) == 1:
        return annotations[0].frames[frame]
    annotations = _drop_identical_annotations(annotations, frame)
    outlined_labels = {
        shape.label for annotation in annotations for shape in annotation.frames[frame] if shape.is_outline
    }
    source_by_label = {
        label: _choose_source(annotations, frame, label, case, size)
        for label in sorted(outlined_labels - NON_OBJECT_LABELS)
    }
    merged_shapes = []
    for annotation in reversed(annotations):
        overruled_labels = {label for label, source in source_by_label.items() if source is not annotation}
        merged_shapes += [
            shape for shape in annotation.frames[frame] if not (shape.is_outline and shape.label in overruled_labels)
        ]
    return tuple(merged_shapes)


def _drop_identical_annotations(annotations: Sequence[VideoAnnotation], frame: int) -> list[VideoAnnotation]:
    """Keep one of the annotations that have the same shapes on a frame: a manual one if any, else the first."""
    manual_first = sorted(annotations, key=lambda annotation: _is_predicted(annotation, frame))
    kept_by_content: dict[object, VideoAnnotation] = {}
    for annotation in manual_first:
        content = tuple((shape.label, shape.geometry) for shape in annotation.frames[frame])
        first_with_content = kept_by_content.pop(content, annotation)
        kept_by_content[content] = first_with_content  # it takes the place of its last copy in the order
    return list(kept_by_content.values())


def _is_predicted(annotation: VideoAnnotation, frame: int) -> bool:
    return frame in annotation.empty_by_model or any(shape.origin == "model" for shape in annotation.frames[frame])


def _choose_source(
    annotations: Sequence[VideoAnnotation], frame: int, label: str, case: Case, size: Size
) -> VideoAnnotation:
    """Return the annotation whose outlines of a class are kept: the first manual one, or else the first predicted one.

    Raises:
        DataError: if another annotation of the same origin covers other pixels.
    """
    manual = []
    predicted = []
    for annotation in annotations:
        origin = _find_origin(annotation, frame, label)
        if origin == "manual":
            manual.append(annotation)
        elif origin == "predicted":
            predicted.append(annotation)
    source, *rivals = manual or predicted
    source_shapes = [shape for shape in source.frames[frame] if shape.label == label]
    for rival in rivals:
        rival_shapes = [shape for shape in rival.frames[frame] if shape.label == label]
        if not cover_same_pixels(source_shapes, rival_shapes, size):
            raise _make_conflict_error(source, rival, f"{label!r} on frame {frame}", case)
    return source


def _find_origin(annotation: VideoAnnotation, frame: int, label: str) -> Literal["manual", "predicted"] | None:
    """Return who labelled a class on a frame, by outlining it or by marking the frame as empty; None if nobody did."""
    shapes = annotation.frames[frame]
    outlines = [shape for shape in shapes if shape.label == label and shape.is_outline]
    if outlines:
        return "predicted" if all(shape.origin == "model" for shape in outlines) else "manual"
    knows_class = not annotation.classes or label in annotation.classes
    if not shapes and knows_class:
        return "predicted" if frame in annotation.empty_by_model else "manual"
    return None


def _make_conflict_error(annotation: VideoAnnotation, other: VideoAnnotation, subject: str, case: Case) -> DataError:
    conflict = f"say different things about {subject} of the video {case.case_id}"
    if annotation.file == other.file and annotation.task != other.task:
        return DataError(
            f"{annotation.file}: the tasks {annotation.task!r} and {other.task!r} {conflict}. "
            "Export one of the two tasks."
        )
    first, second = (f"{annotation.file} {annotation.image}".strip() for annotation in (annotation, other))
    return DataError(f"{first} and {second} {conflict}. Remove one, or name the file to use with dataset.annotations.")


def cover_same_pixels(first: Iterable[Shape], second: Iterable[Shape], size: Size) -> bool:
    """Whether outlines cover the same pixels, but for the rounding of another format: 1 % may differ."""
    first_mask = rasterise_outlines(first, size)
    second_mask = rasterise_outlines(second, size)
    return bool(np.count_nonzero(first_mask ^ second_mask) <= np.count_nonzero(first_mask | second_mask) / 100)


def rasterise_outlines(shapes: Iterable[Shape], size: Size) -> BinaryMask:
    """Return the pixels inside any of the outlines."""
    covered = np.zeros(size, bool)
    for shape in shapes:
        if shape.is_outline:
            covered |= shape.geometry.rasterise(size)
    return covered
