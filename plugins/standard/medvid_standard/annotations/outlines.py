"""Convert annotated outlines to segmentation masks. They are rasterised when they are read."""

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
from medvid_standard.annotations.drawings import BACKGROUND, IGNORE, NO_CLASSES, Drawing
from medvid_standard.annotations.landmarks import WHAT_LANDMARKS_ARE
from medvid_standard.annotations.shapes import Shape
from medvid_standard.annotations.videos import AnnotatedVideo
from medvid_standard.datasets.listing import Listing

_BOXES = "frames with a box or clicks in place of an outline are unlabelled: medvid-run annotate makes masks of them"


@dataclass(frozen=True)
class Outlines(Prehashed):
    """Reader options for masks that are rasterised from outlines.

    Attributes:
        drawing: the outlines of the labelled frames, with the size of the video and all classes from the background.
    """

    drawing: Drawing = field(compare=False, repr=False)


def choose_classes(videos: Sequence[AnnotatedVideo], config: AnnotationsConfig, listing: Listing) -> dict[str, str]:
    """Return the labels of which masks are made, in order, each with the name of its class.

    Raises:
        DataError: nothing was outlined. ConfigError: the settings do not fit the labels.
    """
    shapes = [shape for video in videos for shape in video.drawing.shapes]
    declared = videos[0].drawing.classes if videos else ()
    annotated_labels = {shape.label for shape in shapes}
    with_outline = {shape.label for shape in shapes if shape.is_outline}
    outlined = [label for label in declared if label in with_outline]
    has_frames = any(video.drawing.frames for video in videos)
    if shapes and not outlined:
        raise DataError(
            f"The annotations of {listing.root} are boxes or clicks, and training needs masks or landmarks. "
            f"{WHAT_LANDMARKS_ARE} Make masks with: medvid-run annotate {shell_quote(listing.root)}"
        )
    new_data = NewData.get_current()
    if new_data and has_frames and not shapes:  # a model may be tested on frames that were all marked as empty
        return {name: name for name in declared or new_data.list_classes("segmentation") if name != BACKGROUND}
    if not declared or (listing.notes and not has_frames):
        notes_text = "; ".join(map(str, listing.notes))
        advice = (
            f"This was found: {notes_text}" if notes_text else "Name the exported file with dataset.annotations=PATH"
        )
        raise DataError(f"No outline or label was drawn on the videos at {listing.root}. {advice}.")

    class_of = map_requested_labels(config, declared, outlined)
    if not class_of and not config.mask_nonzero:
        class_of = {label: label for label in declared if label in outlined or label not in annotated_labels}
        if unused := [label for label in class_of if label not in outlined]:
            listing.inform(
                f"nothing was outlined for the label {join_truncated(unused)}: choose with dataset.classes=[…]"
            )
        if box_only_labels := [label for label in declared if label not in class_of]:
            listing.inform(
                f"the label {join_truncated(box_only_labels)} has boxes or clicks only, and is no class of the masks"
            )
    if len(set(class_of.values())) >= UNLABELLED:
        raise ConfigError(f"Masks hold {UNLABELLED - 1} labels at most, not {len(class_of)}. Set dataset.classes=[…].")
    return class_of


def map_requested_labels(config: AnnotationsConfig, declared: Sequence[str], used: Sequence[str]) -> dict[str, str]:
    """Return the labels that the settings request, each with the name of its class; empty if they request none."""
    requested = [name for name in config.classes if name.lower() != BACKGROUND]
    if config.mask_nonzero:
        if len(requested) > 1:
            raise ConfigError("dataset.mask_nonzero=true makes one class of all labels: give dataset.classes one name.")
        names = requested or used
        return dict.fromkeys(used, names[0] if len(names) == 1 else "foreground")
    for name in requested:
        if declared and name not in declared:
            raise ConfigError(
                f"dataset.classes: the files have no label {name!r}, but {join_truncated(declared, 20)}."
                f"{did_you_mean(name, declared)}"
            )
    return {name: name for name in requested}


def drop_incomplete_outlines(drawing: Drawing, class_of: Mapping[str, str]) -> Drawing:
    """Drop the outlines of frames on which a label has only a box. Call this before merging labels, which hides it."""
    frames = dict(drawing.frames)
    for frame, shapes in drawing.frames.items():
        outlined = {shape.label for shape in shapes if shape.is_outline}
        if any(shape.label in class_of and shape.label not in outlined for shape in shapes):
            frames[frame] = tuple(shape for shape in shapes if not shape.is_outline)
    return replace(drawing, frames=frames)


def select_shapes(drawing: Drawing, class_of: Mapping[str, str], config: AnnotationsConfig) -> Drawing:
    """Return a drawing with the shapes and frames that the settings choose, under the names of their classes."""
    names = {**class_of, IGNORE: IGNORE}
    frames = {}
    for frame, shapes in drawing.frames.items():
        if frame in drawing.ended and drawing.ended[frame].isdisjoint(class_of) and config.mask_empty != "absent":
            continue  # only the tracks of other labels end here
        # The outline of a label that is not used still hides what lies behind it.
        relevant_shapes = (shape for shape in shapes if shape.label in class_of or shape.is_outline)
        renamed_shapes = tuple(replace(shape, label=names.get(shape.label, BACKGROUND)) for shape in relevant_shapes)
        if _is_labelled(renamed_shapes, was_marked_empty=not shapes, config=config):
            frames[frame] = renamed_shapes
    selected = replace(drawing, frames=frames)
    if config.mask_empty != "absent" or not selected.outlined:
        return selected
    unannotated_frames = [frame for frame in drawing.list_seen_frames() if frame not in drawing.frames]
    by_model = unannotated_frames if selected.outlined == selected.model_labelled else ()
    return replace(
        drawing,
        frames={**dict.fromkeys(unannotated_frames, ()), **frames},
        empty_by_model=drawing.empty_by_model.union(by_model),
    )


def _is_labelled(shapes: Sequence[Shape], was_marked_empty: bool, config: AnnotationsConfig) -> bool:
    """Whether the selected shapes of a frame make it a labelled frame."""
    if shapes and all(shape.label == IGNORE for shape in shapes):  # the other pixels are unknown too
        return False
    objects = [shape for shape in shapes if shape.label not in NO_CLASSES]
    if not config.interpolated and any(shape.origin == "interpolated" for shape in objects or shapes):
        return False
    if objects:
        return True
    return (bool(shapes) or was_marked_empty) and not config.mask_empty.startswith("unlabel")


def list_untracked_classes(drawing: Drawing) -> list[str]:
    """Return the classes that are outlined without a track, and not on every frame with an interpolated outline."""
    frames = [drawing.frames[frame] for frame in drawing.outlined]
    objects = [[shape for shape in shapes if shape.label not in NO_CLASSES] for shapes in frames]
    interpolated = [shapes for shapes in objects if any(shape.origin == "interpolated" for shape in shapes)]
    interpolated_labels = [{shape.label for shape in shapes} for shapes in interpolated]
    used = {shape.label for shapes in objects for shape in shapes}
    tracked = {shape.label for shapes in objects for shape in shapes if shape.track}
    return sorted(label for label in used - tracked if any(label not in labels for labels in interpolated_labels))


def add_masks(case: Case, drawing: Drawing, classes: tuple[str, ...]) -> Case:
    """Return a case with the masks of a drawing; the ``classes`` begin with the background."""
    labelled = drawing.outlined
    frames = {frame: tuple(shape for shape in drawing.frames[frame] if shape.is_outline) for frame in labelled}
    digest = hashlib.sha256(ascii((drawing.size, classes)).encode())  # stored fingerprints depend on these very texts
    for frame, shapes in frames.items():
        geometries = [(shape.label, tuple(vars(shape.geometry).values())) for shape in shapes]
        digest.update(ascii((frame, geometries)).encode())
    outlines = Drawing(file=drawing.file, size=drawing.size, classes=classes, frames=frames)
    source = Source(
        reader=f"{__name__}:read_drawn",
        values=tuple(range(len(classes))),
        ignore=UNLABELLED,
        options=Outlines(digest.hexdigest(), outlines),
    )
    boxes = [_BOXES] if len(labelled) < len(drawing.frames) else []
    return replace(
        case,
        streams={**case.streams, "mask": source},
        labelled=None if len(labelled) == case.frames else labelled,
        model_labelled=drawing.model_labelled,
        notes=(*case.notes, *drawing.notes, *boxes),
    )


def read_drawn(source: Source, frames: Sequence[int]) -> Array:
    """Return the class of each pixel, uint8 [T,H,W]; `UNLABELLED` on frames without a mask."""
    drawing: Drawing = source.options.drawing
    size = drawing.size or (0, 0)
    masks = np.full((len(frames), *size), UNLABELLED, np.uint8)
    for index, frame in enumerate(frames):
        if frame in drawing.frames:
            masks[index] = drawing.mask(frame, size, drawing.classes)
    return masks


read_drawn.by_frame = read_drawn.thread_safe = True  # type: ignore[attr-defined]
