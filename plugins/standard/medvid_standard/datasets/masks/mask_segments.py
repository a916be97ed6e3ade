"""DICOM Segmentations as masks: match each layer to a frame of the clip, and each segment to a class.

A *segment* is one labelled structure, and a *layer* is one frame of the Segmentation file. Errors name no file, as
exports name files after patients: the caller names the row or the case.
"""

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.faults import SettingNeededError
from medvid.measuring.names import term_key
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.mask_alignment import FrameGeometry, OtherSliceError
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.formats import dicom_seg
from medvid_standard.formats.dicom_seg import Layer, Segmentation
from medvid_standard.formats.placed_masks import SEGMENTS, SegmentationFrame, SegmentationMasks, class_areas
from medvid_standard.formats.planes import Plane, Turn, find_alignment

_UNREFERENCED_WARNING = (
    "frames that the DICOM Segmentation does not refer to are unlabelled: set dataset.mask_sparse=true if they were "
    "not drawn, or dataset.mask_empty=absent if they were left out because they are empty"
)
_IN_ORDER_WARNING = "the DICOM Segmentation does not name the frames that it was drawn on: its own are taken in order"
_UNCHECKED_WARNING = (
    "the clip is not the DICOM file that its Segmentation refers to: it is taken to hold the same frames, in the same "
    "order and orientation"
)
_OVERLAP_WARNING = (
    "segments of the DICOM Segmentation overlap, and a pixel has only one class: it gets that of the smaller one"
)
_DUPLICATE_WARNING = (
    "several DICOM Segmentations draw the same class on the same pixels, as two readers would: their union is used. "
    "To use one of them, name only its file"
)


def make_segments_source(
    paths: Sequence[str], images: Sequence[FrameGeometry], size: tuple[int, int], mask_plan: MaskPlan
) -> tuple[Source, tuple[int, ...] | None, tuple[Note, ...]]:
    """Match Segmentations to the frames of a clip. `assign_segment_classes` later assigns a class to each segment.

    Returns:
        The masks; the frames that they refer to, None for all; and notes on what was assumed.

    Raises:
        DataError: they belong to another clip, do not identify their frames, or have another size.
    """
    layers_by_frame: list[list[SegmentationFrame]] = [[] for _ in images]
    notes: list[Note] = []
    slice_errors = []
    for file, path in enumerate(paths):
        segmentation = dicom_seg.read_segmentation_header(path)
        try:
            for layer, frame in _match_layers(segmentation, images, notes):
                layers_by_frame[frame].append(
                    SegmentationFrame(
                        file, layer, _find_orientation(segmentation, layer, images[frame], size, mask_plan.resize)
                    )
                )
        except OtherSliceError as error:
            slice_errors.append(error)
    if len(slice_errors) == len(paths):
        raise slice_errors[0]
    labelled = None
    if not all(layers_by_frame) and mask_plan.empty != "absent":
        labelled = tuple(frame for frame, layers in enumerate(layers_by_frame) if layers)
    if labelled is not None and not mask_plan.sparse and not mask_plan.empty:
        notes.append(_UNREFERENCED_WARNING)
    options = SegmentationMasks(tuple(map(tuple, layers_by_frame)), size)
    return Source(reader=SEGMENTS, paths=tuple(paths), options=options), labelled, tuple(dict.fromkeys(notes))


def _match_layers(
    segmentation: Segmentation, images: Sequence[FrameGeometry], notes: list[Note]
) -> list[tuple[int, int]]:
    """Return (layer, frame) for each layer that belongs to the clip, by its references to source images if possible."""
    clip_instances = {image.instance for image in images}
    if clip_instances == {""}:
        notes.append(_UNCHECKED_WARNING)
        if len(segmentation.instances) == 1:
            (instance,) = segmentation.instances
            images = [image._replace(instance=instance) for image in images]
    elif not _may_belong_to(segmentation, images):
        raise OtherSliceError(
            "The DICOM Segmentation was drawn on another cine or slice: it refers to none of the clip's images. Pair "
            "it with the clip that it was drawn on. If the files were anonymised, both need the same new UIDs."
        )
    frame_counts = {image.instance: image.frames for image in images}
    clip_sources = [[source for source in layer.sources if source[0] in frame_counts] for layer in segmentation.layers]
    source_by_layer = {layer: sources[0] for layer, sources in enumerate(clip_sources) if sources}
    has_several_sources = any(len(sources) > 1 for sources in clip_sources)
    lacks_frame_number = any(number is None and frame_counts[uid] > 1 for uid, number in source_by_layer.values())
    is_ambiguous = has_several_sources or lacks_frame_number
    if is_ambiguous or "" in frame_counts or not all(layer.sources for layer in segmentation.layers):
        return _match_layers_by_plane(segmentation, images, notes)
    for instance, number in source_by_layer.values():
        if number is not None and not 1 <= number <= frame_counts[instance]:
            raise DataError(
                f"The DICOM Segmentation refers to frame {number} of a file whose frames are numbered 1 to "
                f"{frame_counts[instance]}. Pair it with the uncut original, or export it again."
            )
    frames = {(image.instance, image.number): frame for frame, image in enumerate(images)}
    keys = {layer: (instance, number or 1) for layer, (instance, number) in source_by_layer.items()}
    if pairs := [(layer, frames[key]) for layer, key in keys.items() if key in frames]:
        return pairs
    raise _make_other_slice_error()


def _may_belong_to(segmentation: Segmentation, images: Sequence[FrameGeometry]) -> bool:
    """Return whether a Segmentation's references and frame of reference are compatible with these images."""
    if segmentation.instances:
        return any(image.instance in segmentation.instances for image in images)
    return not segmentation.space or not images[0].space or segmentation.space == images[0].space


def _match_layers_by_plane(
    segmentation: Segmentation, images: Sequence[FrameGeometry], notes: list[Note]
) -> list[tuple[int, int]]:
    """Match layers without usable references to frames: by position, then by temporal position, else in order."""
    planes: dict[Plane | None, list[int]] = {}
    for frame, image in enumerate(images):
        planes.setdefault(image.plane, []).append(frame)
    runs: dict[tuple[int, tuple[int, ...]], list[int]] = {}
    frames_by_plane: dict[Plane | None, tuple[int, ...]] = {}
    for number, layer in enumerate(segmentation.layers):
        if layer.plane not in frames_by_plane:
            matching_planes = [
                plane for plane in planes if not plane or not layer.plane or plane.holds(layer.plane, segmentation.size)
            ]
            frames_by_plane[layer.plane] = tuple(sorted(frame for plane in matching_planes for frame in planes[plane]))
        if frames_by_plane[layer.plane]:
            runs.setdefault((layer.segment, frames_by_plane[layer.plane]), []).append(number)
    if not runs:
        raise _make_other_slice_error()
    pairs: list[tuple[int, int]] = []
    for (_, frames), layers in runs.items():
        phases = _read_temporal_positions([segmentation.layers[number] for number in layers], len(frames))
        if phases is None and len(layers) != len(frames):
            if segmentation.instances and not images[0].instance:
                raise DataError(
                    "The DICOM Segmentation names its frames by their DICOM files, and the clip is a converted copy. "
                    "Pair it with the DICOM files that it was drawn on."
                )
            raise DataError(
                f"The DICOM Segmentation has {len(layers)} frame(s) of a segment for the {len(frames)} of the clip, "
                "and does not say which they belong to (ReferencedFrameNumber). Export it again with references to "
                "its source images."
            )
        if phases is None and len(frames) > 1:
            notes.append(_IN_ORDER_WARNING)
        pairs += zip(layers, frames if phases is None else [frames[phase] for phase in phases], strict=True)
    return pairs


def _read_temporal_positions(layers: Sequence[Layer], num_frames: int) -> list[int] | None:
    """Return the 0-based temporal positions of layers; None unless they can be frame indices."""
    phases = [layer.phase - 1 for layer in layers if layer.phase and 0 < layer.phase <= num_frames]
    only_first = phases == [0] and num_frames > 1  # programs without support for time write this too
    return phases if len(set(phases)) == len(layers) and not only_first else None


def _make_other_slice_error() -> OtherSliceError:
    return OtherSliceError(
        "The DICOM Segmentation was drawn on another slice: none of its frames belongs to the clip. Pair it with the "
        "slice that it was drawn on."
    )


def _find_orientation(
    segmentation: Segmentation, layer: int, image: FrameGeometry, size: tuple[int, int], resize: bool
) -> Turn:
    """Return the flip or rotation that aligns a layer with its frame; the identity without image planes."""
    plane = segmentation.layers[layer].plane
    if plane is None or image.plane is None:
        if segmentation.size == size or (resize and segmentation.size != size[::-1]):
            return Turn()
        raise SettingNeededError(
            f"The DICOM Segmentation is {segmentation.size[1]}x{segmentation.size[0]} pixels while its clip is "
            f"{size[1]}x{size[0]}. If both show the same field of view, set dataset.mask_resize=true; otherwise export "
            "it at the size of the frames.",
            "dataset.mask_resize",
        )
    turn = find_alignment(image.plane.steps_of(plane)[:2], segmentation.size, size, exact=True)
    if turn is None:
        raise DataError(
            "The pixels of the DICOM Segmentation do not lie on those of the frames that it refers to, by the position "
            "and orientation in their headers. Export it again with the geometry of the clip."
        )
    return turn


def assign_segment_classes(
    cases: Sequence[Case], mask_plan: MaskPlan, config: MaskConfig
) -> tuple[list[Case], MaskPlan]:
    """Give each segment in a data set its class: by its label, unless the settings give numbers.

    Returns:
        The cases; and the plan, with the labels as classes if the settings name none.

    Raises:
        DataError: the segments do not fit the classes, or their numbers mean different things in different files.
    """
    sources = [case.streams["mask"] for case in cases if "mask" in case.streams and not is_declared_healthy(case)]
    segment_sources = [source for source in sources if source.reader == SEGMENTS]
    labels_by_file = [
        dicom_seg.read_segmentation_header(path).labels
        for path in dict.fromkeys(path for source in segment_sources for path in source.paths)
    ]
    if not labels_by_file:
        return list(cases), mask_plan
    segments = sorted({segment for labels in labels_by_file for segment in labels.items()})
    names: dict[str, str] = {}
    for _, label in segments:
        names.setdefault(term_key(label), label)
    notes: list[Note] = []
    new_data = NewData.get_current()
    if new_data and not (config.classes or config.mask_values or config.mask_nonzero):
        model_keys = {term_key(name) for name in (*new_data.list_classes("segmentation"), *new_data.mapped)}
        model_keys -= {"background"}
        if model_keys.isdisjoint(names):  # labels such as Segment 1 do not identify a class
            config = replace(config, **new_data.inherit("classes", "mask_values"))
            mask_plan = make_mask_plan(config)
    if not (config.classes or config.mask_values or config.mask_nonzero) and len(segment_sources) == len(sources):
        foreground = tuple(label for key, label in names.items() if key != "background")
        mask_plan = make_mask_plan(
            replace(config, classes=foreground if len(foreground) < 2 else ("background", *foreground))
        )
        if len(foreground) > 1 and all(len(labels) == 1 for labels in labels_by_file):
            notes.append(
                "the DICOM Segmentations have one segment each, and each label is a class: "
                f"{join_truncated(foreground)}. If they all mean the same, set dataset.mask_nonzero=true"
            )
    class_map = _map_segments_to_classes(segments, names, mask_plan, bool(config.mask_values), notes)
    return [_apply_class_map(case, class_map, mask_plan, config, notes) for case in cases], mask_plan


def _map_segments_to_classes(
    segments: Sequence[tuple[int, str]],
    names: Mapping[str, str],
    mask_plan: MaskPlan,
    has_mask_values: bool,
    notes: list[Note],
) -> dict[tuple[int, str], int]:
    """Return the class of each segment, given as number and label."""
    if mask_plan.nonzero:
        return dict.fromkeys(segments, 1)
    num_classes = max(2, len(mask_plan.classes))
    class_by_key = {term_key(name): number for number, name in enumerate(mask_plan.classes[1 - num_classes :], 1)}
    segment_list = join_truncated([f"{number} {label!r}" for number, label in segments], 8)
    if names.keys() <= class_by_key.keys() or class_by_key.keys() <= names.keys():
        if unused := [label for key, label in names.items() if key not in class_by_key and key != "background"]:
            notes.append(
                Remark(
                    "note", f"segments that dataset.classes does not name count as background: {join_truncated(unused)}"
                )
            )
        return {segment: class_by_key.get(term_key(segment[1]), 0) for segment in segments}
    if len(names) == 1 and num_classes == 2:
        return dict.fromkeys(segments, 1)
    values = {value: number for number, value in enumerate(mask_plan.values if has_mask_values else range(num_classes))}
    if mask_plan.ignore > 0:
        values[mask_plan.ignore] = UNLABELLED
    class_map = {segment: values.get(segment[0], -1) for segment in segments}
    one_number_each = len({(number, term_key(label)) for number, label in segments}) == len(names)
    if not one_number_each or any(
        class_index < 0 or class_by_key.get(term_key(label), class_index) != class_index
        for (_, label), class_index in class_map.items()
    ):
        raise DataError(
            f"The segments of the DICOM Segmentations ({segment_list}) fit dataset.classes={list(mask_plan.classes)} "
            "neither by label nor by number. Name the classes as the segments are labelled; or set neither "
            "dataset.classes nor dataset.mask_values, which makes a class of each label; or set "
            "dataset.mask_nonzero=true for one class."
        )
    if not has_mask_values or len({number for number, _ in segments}) < len(names):
        notes.append(f"segments are assigned to classes by their numbers, whatever their labels: {segment_list}")
    return class_map


def _apply_class_map(
    case: Case, class_map: Mapping[tuple[int, str], int], mask_plan: MaskPlan, config: MaskConfig, notes: Sequence[Note]
) -> Case:
    """Return a case whose segments have these classes."""
    source = case.streams.get("mask")
    if source is None or source.reader != SEGMENTS:
        return case
    segmentations = [dicom_seg.read_segmentation_header(path) for path in source.paths]
    classes = tuple(
        tuple((segment[0], class_map[segment]) for segment in segmentation.labels.items())
        for segmentation in segmentations
    )
    values = tuple(range(max(2, len(mask_plan.classes))))
    options = replace(source.options, classes=classes)
    source = replace(source, values=values, ignore=UNLABELLED, configured=True, options=options)
    if (config.mask_values or config.mask_nonzero) and _is_plain(options, segmentations[0], mask_plan):
        source = mask_plan.source("dicom", source.paths)
    elif (len(segmentations) > 1 or segmentations[0].may_overlap) and _has_overlap(source):
        notes = [*notes, _OVERLAP_WARNING]
    if len(segmentations) > 1 and _is_annotated_twice(source):
        notes = [*notes, _DUPLICATE_WARNING]
    # A frame counts as manually annotated only if no model has contributed to it.
    model_frames = tuple(
        frame for frame, parts in enumerate(options.parts) if any(segmentations[part.file].predicted for part in parts)
    )
    return replace(
        case, streams={**case.streams, "mask": source}, model_labelled=model_frames, notes=(*case.notes, *notes)
    )


def _is_plain(segments: SegmentationMasks, segmentation: Segmentation, mask_plan: MaskPlan) -> bool:
    """Return whether a Segmentation gives the same masks if it is read as an ordinary DICOM cine.

    That simpler source is then used, because stored runs identify the masks by it.
    """
    if (
        len(segments.classes) > 1
        or segmentation.threshold
        or segmentation.background_values - {0}
        or segmentation.size != segments.size
    ):
        return False
    if (
        not segmentation.background_values and segmentation.size[0] * segmentation.size[1] % 8
    ):  # pydicom needs frames of whole bytes
        return False
    raw = [
        (number if segmentation.background_values else 1, class_index) for number, class_index in segments.classes[0]
    ]
    return (
        len(segmentation.layers) == len(segments.parts)
        and all(parts == (SegmentationFrame(0, frame, Turn()),) for frame, parts in enumerate(segments.parts))
        and (
            mask_plan.nonzero
            or all(dict(enumerate(mask_plan.values)).get(class_index) == value for value, class_index in raw)
        )
        and mask_plan.values[:1] in ((), (0,))
    )


def _has_overlap(source: Source) -> bool:
    """Return whether two classes share a pixel. Read errors are ignored here, and reported when masks are loaded."""
    with contextlib.suppress(DataError):
        for frame, parts in enumerate(source.options.parts):
            areas = list(class_areas(source, frame).values()) if len(parts) > 1 and len(source.values) > 2 else []
            if len(areas) > 1 and np.sum(areas, axis=0).max() > 1:
                return True
    return False


def _is_annotated_twice(source: Source) -> bool:
    """Return whether two files give a pixel the same class. Read errors are ignored, as in `_has_overlap`."""
    with contextlib.suppress(DataError):
        for frame, parts in enumerate(source.options.parts):
            files = {part.file for part in parts}
            areas_by_file = [class_areas(source, frame, file) for file in files] if len(files) > 1 else []
            for first, second in itertools.combinations(areas_by_file, 2):
                if any((first[number] & second[number]).any() for number in first.keys() & second.keys()):
                    return True
    return False
