"""Convert annotated outlines to segmentation masks.

A *label* is the name of a shape in an annotation file, and a *class* is a value of the mask. They are usually the same,
but ``dataset.classes`` can select some labels, and ``dataset.mask_nonzero`` merges all into one class. An *outline* is
a shape that encloses an object's pixels, such as a polygon; boxes and clicks are not.

`choose_classes` maps labels to classes for the whole data set. For each video, `select_shapes` then keeps the frames
that count as labelled, and `add_masks` attaches them to its case. No mask is stored: `read_drawn` rasterises the
outlines when they are read.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.system.hashes import Prehashed
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated, shell_quote
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.landmarks import WHAT_LANDMARKS_ARE
from medvid_standard.annotations.shapes import Shape
from medvid_standard.annotations.video_annotation import BACKGROUND, IGNORE, NON_OBJECT_LABELS, VideoAnnotation
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.listing import Listing

_BOXES_NOTE = (
    "Frames with a box or clicks in place of an outline are unlabelled: medvid-run annotate makes masks of them."
)


@dataclass(frozen=True)
class Outlines(Prehashed):
    """Reader options for masks that are rasterised from outlines.

    Attributes:
        annotation: the outlines of the labelled frames, with the size of the video and all classes from the background.
    """

    annotation: VideoAnnotation = field(compare=False, repr=False)


def choose_classes(videos: Sequence[AnnotatedVideo], config: AnnotationsConfig, listing: Listing) -> dict[str, str]:
    """Return the labels of which masks are made, in order, each with the name of its class.

    Raises:
        DataError: nothing was outlined. ConfigError: the settings do not fit the labels.
    """
    shapes = [shape for video in videos for shape in video.annotation.shapes]
    declared_labels = videos[0].annotation.classes if videos else ()  # all videos have the same
    annotated_labels = {shape.label for shape in shapes}
    labels_with_outline = {shape.label for shape in shapes if shape.is_outline}
    outlined_labels = [label for label in declared_labels if label in labels_with_outline]
    has_labelled_frames = any(video.annotation.frames for video in videos)
    if shapes and not outlined_labels:
        raise DataError(
            f"The annotations of {listing.root} are boxes or clicks, and training needs masks or landmarks. "
            f"{WHAT_LANDMARKS_ARE} Make masks with: medvid-run annotate {shell_quote(listing.root)}"
        )
    new_data = NewData.get_current()
    are_all_frames_empty = has_labelled_frames and not shapes
    if new_data and are_all_frames_empty:  # a trained model is tested, which is possible without any object
        names = declared_labels or new_data.list_classes("segmentation")
        return {name: name for name in names if name != BACKGROUND}
    do_notes_explain_lack = bool(listing.notes) and not has_labelled_frames
    if not declared_labels or do_notes_explain_lack:
        advice = " ".join(map(str, listing.notes)) or "Name the exported file with dataset.annotations=PATH."
        raise DataError(f"The videos at {listing.root} have no annotated outline or label. {advice}")

    class_by_label = map_requested_labels(config, declared_labels, outlined_labels)
    has_request = class_by_label or config.mask_nonzero
    if not has_request:
        class_by_label = _map_declared_labels(declared_labels, outlined_labels, annotated_labels, listing)
    if len(set(class_by_label.values())) >= UNLABELLED:  # masks are uint8, and this value marks unlabelled pixels
        raise ConfigError(
            f"Masks hold {UNLABELLED - 1} labels at most, not {len(class_by_label)}. Set dataset.classes=[…]."
        )
    return class_by_label


def _map_declared_labels(
    declared_labels: Sequence[str], outlined_labels: Sequence[str], annotated_labels: set[str], listing: Listing
) -> dict[str, str]:
    """Make a class of each declared label, even an unused one, unless it has only boxes or clicks."""
    labels_without_outline = [label for label in declared_labels if label not in outlined_labels]
    unused_labels = list(dict.fromkeys(label for label in labels_without_outline if label not in annotated_labels))
    box_only_labels = [label for label in labels_without_outline if label in annotated_labels]
    if unused_labels:
        listing.inform(
            f"Nothing was outlined for the label {join_truncated(unused_labels)}: choose with dataset.classes=[…]."
        )
    if box_only_labels:
        listing.inform(
            f"The label {join_truncated(box_only_labels)} has boxes or clicks only, and is no class of the masks."
        )
    return {label: label for label in declared_labels if label not in box_only_labels}


def map_requested_labels(
    config: AnnotationsConfig, declared_labels: Sequence[str], used_labels: Sequence[str]
) -> dict[str, str]:
    """Return the labels that the settings request, each with the name of its class; empty if they request none."""
    requested = [name for name in config.classes if name.lower() != BACKGROUND]
    if config.mask_nonzero:
        if len(requested) > 1:
            raise ConfigError("dataset.mask_nonzero=true makes one class of all labels: give dataset.classes one name.")
        names = requested or used_labels
        merged_class = names[0] if len(names) == 1 else "foreground"
        return dict.fromkeys(used_labels, merged_class)
    for name in requested:
        if declared_labels and name not in declared_labels:
            raise ConfigError(
                f"dataset.classes: the files have no label {name!r}, but {join_truncated(declared_labels, 20)}."
                f"{did_you_mean(name, declared_labels)}"
            )
    return {name: name for name in requested}


def drop_incomplete_outlines(annotation: VideoAnnotation, class_by_label: Mapping[str, str]) -> VideoAnnotation:
    """Drop all outlines of a frame on which one of these labels has only a box or clicks.

    Call this before `select_shapes`: once labels are merged into one class, another label's outline would hide the gap.
    """
    frames = dict(annotation.frames)
    for frame, shapes in annotation.frames.items():
        outlined = {shape.label for shape in shapes if shape.is_outline}
        if any(shape.label in class_by_label and shape.label not in outlined for shape in shapes):
            frames[frame] = tuple(shape for shape in shapes if not shape.is_outline)
    return replace(annotation, frames=frames)


def select_shapes(
    annotation: VideoAnnotation, class_by_label: Mapping[str, str], config: AnnotationsConfig
) -> VideoAnnotation:
    """Return an annotation with the shapes and frames that the settings choose, under the names of their classes."""
    are_unannotated_empty = config.mask_empty == "absent"
    frames = {}
    for frame, shapes in annotation.frames.items():
        # The end of a track shows that its own label is absent from the frame, and says nothing about other labels.
        ended_labels = annotation.ended_track_labels.get(frame)
        do_only_other_tracks_end = ended_labels is not None and ended_labels.isdisjoint(class_by_label)
        if do_only_other_tracks_end and not are_unannotated_empty:
            continue
        class_shapes = _rename_to_classes(shapes, class_by_label)
        if _is_labelled(class_shapes, was_marked_empty=not shapes, config=config):
            frames[frame] = class_shapes
    selected = replace(annotation, frames=frames)
    if are_unannotated_empty and selected.outlined_frames:
        unannotated_frames = [frame for frame in annotation.list_seen_frames() if frame not in annotation.frames]
        return _add_empty_frames(selected, unannotated_frames)
    return selected


def _rename_to_classes(shapes: Sequence[Shape], class_by_label: Mapping[str, str]) -> tuple[Shape, ...]:
    """Name shapes after their classes. An outline without a class still hides what lies behind it, as background."""
    class_shapes = []
    for shape in shapes:
        if shape.label in class_by_label or shape.is_outline:
            name = IGNORE if shape.label == IGNORE else class_by_label.get(shape.label, BACKGROUND)
            class_shapes.append(replace(shape, label=name))
    return tuple(class_shapes)


def _add_empty_frames(annotation: VideoAnnotation, empty_frames: Sequence[int]) -> VideoAnnotation:
    """Add frames that show no object. They count as a model's if a model made all the other masks."""
    are_all_predicted = annotation.outlined_frames == annotation.model_labelled
    return replace(
        annotation,
        frames={**dict.fromkeys(empty_frames, ()), **annotation.frames},
        empty_by_model=annotation.empty_by_model.union(empty_frames if are_all_predicted else ()),
    )


def _is_labelled(shapes: Sequence[Shape], was_marked_empty: bool, config: AnnotationsConfig) -> bool:
    """Whether the selected shapes of a frame make it a labelled frame."""
    if shapes and all(shape.label == IGNORE for shape in shapes):  # the other pixels are unknown too
        return False
    objects = [shape for shape in shapes if shape.label not in NON_OBJECT_LABELS]
    if not config.interpolated and any(shape.origin == "interpolated" for shape in objects or shapes):
        return False
    if objects:
        return True
    if config.mask_empty.startswith("unlabel"):  # "unlabelled" or "unlabeled"
        return False
    has_only_background = bool(shapes)
    return has_only_background or was_marked_empty


def list_untracked_classes(annotation: VideoAnnotation) -> list[str]:
    """Return the classes that are outlined without a track, and not on every frame with an interpolated outline.

    If a cyst is tracked over frames 0 to 9 and a vessel is outlined on frame 0 alone, the masks of frames 1 to 9 show
    no vessel, although nobody may have looked for one.
    """
    objects_by_frame = [
        [shape for shape in annotation.frames[frame] if shape.label not in NON_OBJECT_LABELS]
        for frame in annotation.outlined_frames
    ]
    interpolated_label_sets = [
        {shape.label for shape in shapes}
        for shapes in objects_by_frame
        if any(shape.origin == "interpolated" for shape in shapes)
    ]
    used_labels = {shape.label for shapes in objects_by_frame for shape in shapes}
    tracked_labels = {shape.label for shapes in objects_by_frame for shape in shapes if shape.track}
    untracked_labels = used_labels - tracked_labels
    return sorted(label for label in untracked_labels if any(label not in labels for labels in interpolated_label_sets))


def add_masks(case: Case, annotation: VideoAnnotation, classes: tuple[str, ...]) -> Case:
    """Return a case with the masks of an annotation; the ``classes`` begin with the background."""
    labelled_frames = annotation.outlined_frames
    frames = {
        frame: tuple(shape for shape in annotation.frames[frame] if shape.is_outline) for frame in labelled_frames
    }
    # The digest goes into stored fingerprints of the data, so the hashed texts must not change.
    digest = hashlib.sha256(ascii((annotation.size, classes)).encode())
    for frame, shapes in frames.items():
        geometries = [(shape.label, tuple(vars(shape.geometry).values())) for shape in shapes]
        digest.update(ascii((frame, geometries)).encode())
    outlines = VideoAnnotation(file=annotation.file, size=annotation.size, classes=classes, frames=frames)
    source = Source(
        reader=f"{__name__}:read_drawn",
        values=tuple(range(len(classes))),
        ignore=UNLABELLED,
        options=Outlines(digest.hexdigest(), outlines),
    )
    box_notes = [_BOXES_NOTE] if len(labelled_frames) < len(annotation.frames) else []
    return replace(
        case,
        streams={**case.streams, "mask": source},
        labelled=None if len(labelled_frames) == case.frames else labelled_frames,  # None: all frames
        model_labelled=annotation.model_labelled,
        notes=(*case.notes, *annotation.notes, *box_notes),
    )


def read_drawn(source: Source, frames: Sequence[int]) -> Array:
    """Return the class of each pixel, uint8 [T,H,W]; `UNLABELLED` on frames without a mask."""
    annotation: VideoAnnotation = source.options.annotation
    size = annotation.size or (0, 0)
    masks = np.full((len(frames), *size), UNLABELLED, np.uint8)
    for index, frame in enumerate(frames):
        if frame in annotation.frames:
            masks[index] = annotation.mask(frame, size, annotation.classes)
    return masks


read_drawn.by_frame = read_drawn.thread_safe = True  # type: ignore[attr-defined]
