"""Validate annotations against their video, and merge those of several files and images into one.

A `VideoAnnotation` holds the annotations that one file has for one video or image, and an `AnnotationMatch` pairs it
with its video, a `Case`. `merge_annotations` works in three steps:

1. Each annotation gets the frame indices of the video, and is checked against its size and length.
2. Annotations that only copy another one are dropped.
3. The shapes are merged frame by frame, in `merge_frame`, and sorted for painting.
"""

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_standard.annotations.frame_merging import cover_same_pixels, merge_frame, rasterise_outlines
from medvid_standard.annotations.names import AnnotationMatch
from medvid_standard.annotations.shapes import Polygon, RotatedBox, Shape, Size
from medvid_standard.annotations.video_annotation import IGNORE, NON_OBJECT_LABELS, VideoAnnotation, normalise_label

_SAME_VIDEO_ADVICE = "Give the very video that was annotated, neither cut nor resized."
_DEFAULT_SEGMENT_NAME = re.compile(r"Segment_[0-9]+")
"""The names that the values of a label map are given."""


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
        frame: _sort_back_to_front(merge_frame(annotations_by_frame[frame], frame, case, size))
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


def _fit_to_video(match: AnnotationMatch, case: Case, size: Size) -> VideoAnnotation:
    """Return an annotation with the frame indices of its video, after checking its size and frame range."""
    annotation = match.annotation.fit_to_video(case) if match.annotation.fit_to_video else match.annotation
    if match.frame is not None:  # it is the annotation of an image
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
    if is_of_image:  # it says nothing about the length of the video
        return
    last_shown = annotation.shown_frames[-1] if annotation.shown_frames else 0
    states_other_length = annotation.num_frames is not None and annotation.num_frames != case.frames
    if last_shown >= case.frames or states_other_length:
        last = last_shown if annotation.num_frames is None else annotation.num_frames - 1
        raise DataError(
            f"{annotation.file} is of a video that ends with frame {last}, but {frame_range}. {_SAME_VIDEO_ADVICE}"
        )


def _normalise_shape(shape: Shape) -> Shape:
    """Unify the spellings of "background" and "ignore", and turn a box that is to be ignored into an outline."""
    label = normalise_label(shape.label)
    if label == IGNORE and isinstance(shape.geometry, RotatedBox):
        shape = replace(shape, geometry=Polygon(shape.geometry.corners))
    return shape if label == shape.label else replace(shape, label=label)


def _drop_label_maps(annotations: Sequence[VideoAnnotation], size: Size) -> list[VideoAnnotation]:
    """Drop the label maps that were exported from a segmentation which is also here.

    A label map of 3D Slicer has the same pixels as its segmentation, but only default class names such as "Segment_1".
    """
    kept = []
    for annotation in annotations:
        originals = (other for other in annotations if not _is_label_map(other))
        is_copy = _is_label_map(annotation) and any(_is_copy_of(annotation, original, size) for original in originals)
        if not is_copy:
            kept.append(annotation)
    return kept


def _is_label_map(annotation: VideoAnnotation) -> bool:
    labels = {shape.label for shape in annotation.shapes}
    return bool(labels) and not annotation.classes and all(map(_DEFAULT_SEGMENT_NAME.fullmatch, labels))


def _is_copy_of(copy: VideoAnnotation, original: VideoAnnotation, size: Size) -> bool:
    return all(cover_same_pixels(shapes, original.frames.get(frame, ()), size) for frame, shapes in copy.frames.items())


def _sort_back_to_front(shapes: tuple[Shape, ...]) -> tuple[Shape, ...]:
    """Sort shapes for painting: by the z-order in the file, and otherwise with the smaller shape in front."""
    if len({shape.label for shape in shapes}) < 2:
        return shapes
    return tuple(sorted(shapes, key=lambda shape: (shape.order, -shape.area, shape.label)))


def _warn_of_hidden_shapes(frames: Mapping[int, Sequence[Shape]], size: Size) -> list[str]:
    """Return a note on the first manual outline that is completely covered by other classes."""
    for frame, shapes in frames.items():
        for index, shape in enumerate(shapes[:-1]):
            is_manual_object = shape.origin == "drawn" and shape.is_outline and shape.label not in NON_OBJECT_LABELS
            if not is_manual_object:
                continue
            in_front = [other for other in shapes[index + 1 :] if other.is_outline and other.label != shape.label]
            if _is_hidden(shape, in_front, size):
                return [
                    f"On frame {frame}, an outline of {shape.label!r} is hidden behind one of "
                    f"{in_front[0].label!r}: bring it to the front in the annotation tool."
                ]
    return []


def _is_hidden(shape: Shape, in_front: Sequence[Shape], size: Size) -> bool:
    """Whether the outlines in front, one of which is at least as large, cover all pixels of a shape."""
    if not any(other.area >= shape.area for other in in_front):
        return False
    pixels = rasterise_outlines([shape], size)
    return bool(pixels.any() and rasterise_outlines(in_front, size)[pixels].all())


def _merge_shown_ranges(annotations: Sequence[VideoAnnotation]) -> range | None:
    """Return the frames that the tools displayed; None if no file records that."""
    shown_ranges = {annotation.shown_frames for annotation in annotations if not annotation.is_blank}
    if len(shown_ranges) == 1:
        return shown_ranges.pop()
    if any(shown_ranges):  # the files disagree, so no frame is known to have been displayed
        return range(0)
    return None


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
    """Return the labels of the tracks that end on a frame, for the frames that are empty for no other reason."""
    return {
        frame: frozenset(label for annotation in annotations for label in annotation.ended_track_labels[frame])
        for frame, annotations in annotations_by_frame.items()
        if all(frame in annotation.ended_track_labels for annotation in annotations)
    }
