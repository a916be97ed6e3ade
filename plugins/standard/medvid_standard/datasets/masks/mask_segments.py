"""Use DICOM Segmentations as masks: find the frame of the clip that each of their layers belongs to.

A *segment* is one labelled structure, such as 2 "Myocardium". A *layer* is one frame of the Segmentation file: usually
the mask of one segment on one frame of the clip. Layers are matched in the first of these ways that is possible:

1. by reference: each layer names its source image, by SOP instance UID and frame number;
2. by image plane, and then by the layer's temporal position;
3. by image plane, and then in the order in which the layers are stored.

Functions with a parameter ``notes`` append warnings for the user to that list. Errors name no file, as exports name
files after patients: the caller names the row or the case.
"""

import contextlib
import functools
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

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
from medvid_standard.formats.dicom_seg import MaskLayer, SegmentationHeader
from medvid_standard.formats.placed_masks import SEGMENTS, SegmentationFrame, SegmentationMasks, read_masks_by_class
from medvid_standard.formats.planes import InPlaneTransform, Plane, find_alignment

_UNREFERENCED_WARNING = (
    "frames that the DICOM Segmentation does not refer to are unlabelled: set dataset.mask_sparse=true if they were "
    "not annotated, or dataset.mask_empty=absent if they were omitted because they are empty"
)
_IN_ORDER_WARNING = "the DICOM Segmentation does not name its source frames: its frames are paired with them in order"
_UNCHECKED_WARNING = (
    "the clip is not the DICOM file that its Segmentation refers to: it is taken to hold the same frames, in the same "
    "order and orientation"
)
_OVERLAP_WARNING = (
    "segments of the DICOM Segmentation overlap, and a pixel has only one class: it gets that of the smaller one"
)
_DUPLICATE_WARNING = (
    "several DICOM Segmentations give the same class to the same pixels, as two readers would: their union is used. "
    "To use one of them, name only its file"
)


class _Segment(NamedTuple):
    number: int
    label: str


def make_segments_source(
    paths: Sequence[str], geometries: Sequence[FrameGeometry], size: tuple[int, int], mask_plan: MaskPlan
) -> tuple[Source, tuple[int, ...] | None, tuple[Note, ...]]:
    """Match Segmentations to the frames of a clip. `assign_segment_classes` later assigns a class to each segment.

    Returns:
        The masks; the frames that they refer to, None for all; and notes on what was assumed.

    Raises:
        DataError: they belong to another clip, do not identify their frames, or have another size.
    """
    layers_by_frame: list[list[SegmentationFrame]] = [[] for _ in geometries]
    notes: list[Note] = []
    slice_errors = []
    for file_index, path in enumerate(paths):
        segmentation = dicom_seg.read_segmentation_header(path)
        try:
            for layer, frame in _match_layers(segmentation, geometries, notes):
                transform = _find_orientation(segmentation, layer, geometries[frame], size, mask_plan.resize)
                layers_by_frame[frame].append(SegmentationFrame(file_index, layer, transform))
        except OtherSliceError as error:
            slice_errors.append(error)
    if len(slice_errors) == len(paths):
        raise slice_errors[0]
    labelled = None
    if not all(layers_by_frame) and mask_plan.empty_meaning != "absent":
        labelled = tuple(frame for frame, layers in enumerate(layers_by_frame) if layers)
    if labelled is not None and not mask_plan.sparse and not mask_plan.empty_meaning:
        notes.append(_UNREFERENCED_WARNING)
    options = SegmentationMasks(tuple(map(tuple, layers_by_frame)), size)
    return Source(reader=SEGMENTS, paths=tuple(paths), options=options), labelled, tuple(dict.fromkeys(notes))


def _match_layers(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry], notes: list[Note]
) -> list[tuple[int, int]]:
    """Return (layer, frame) for each layer that belongs to the clip, by its references to source images if possible."""
    is_dicom_clip = {image.instance_id for image in geometries} != {""}
    if not is_dicom_clip:  # assume that it is a converted copy of the file that the Segmentation refers to
        notes.append(_UNCHECKED_WARNING)
        if len(segmentation.instances) == 1:
            (instance,) = segmentation.instances
            geometries = [image._replace(instance_id=instance) for image in geometries]
    elif not _may_belong_to(segmentation, geometries):
        raise OtherSliceError(
            "The DICOM Segmentation belongs to another cine or slice: it refers to none of the clip's images. Pair it "
            "with the clip that it was annotated on. If the files were anonymised, both need the same new UIDs."
        )

    if _has_usable_references(segmentation, geometries):
        return _match_layers_by_reference(segmentation, geometries)
    return _match_layers_by_plane(segmentation, geometries, notes)


def _has_usable_references(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> bool:
    """Return whether every layer names its source image, and none leaves open which frame of the clip it means."""
    frame_counts = {image.instance_id: image.frames for image in geometries}
    if "" in frame_counts or not all(layer.sources for layer in segmentation.layers):
        return False
    for layer in segmentation.layers:
        references = [(instance, number) for instance, number in layer.sources if instance in frame_counts]
        lacks_frame_number = any(number is None and frame_counts[instance] > 1 for instance, number in references)
        if len(references) > 1 or lacks_frame_number:
            return False
    return True


def _match_layers_by_reference(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]
) -> list[tuple[int, int]]:
    """Return (layer, frame) for the layers that refer to the clip, by SOP instance and frame number (from 1)."""
    frame_counts = {image.instance_id: image.frames for image in geometries}
    reference_by_layer = {
        index: (instance, number)
        for index, layer in enumerate(segmentation.layers)
        for instance, number in layer.sources
        if instance in frame_counts
    }
    frame_by_reference = {(image.instance_id, image.frame_number): frame for frame, image in enumerate(geometries)}
    pairs = []
    for layer, (instance, number) in reference_by_layer.items():
        if number is not None and not 1 <= number <= frame_counts[instance]:
            raise DataError(
                f"The DICOM Segmentation refers to frame {number} of a file whose frames are numbered 1 to "
                f"{frame_counts[instance]}. Pair it with the uncut original, or export it again."
            )
        if (frame := frame_by_reference.get((instance, number or 1))) is not None:
            pairs.append((layer, frame))
    if not pairs:
        raise _make_other_slice_error()
    return pairs


def _may_belong_to(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> bool:
    """Return whether a Segmentation's references and frame of reference are compatible with these images."""
    if segmentation.instances:
        return any(image.instance_id in segmentation.instances for image in geometries)
    return (
        not segmentation.frame_of_reference
        or not geometries[0].frame_of_reference
        or segmentation.frame_of_reference == geometries[0].frame_of_reference
    )


def _match_layers_by_plane(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry], notes: list[Note]
) -> list[tuple[int, int]]:
    """Match layers without usable references to frames: by position, then by temporal position, else in order."""
    layer_groups = _group_layers(segmentation, geometries)
    if not layer_groups:
        raise _make_other_slice_error()
    pairs: list[tuple[int, int]] = []
    for (_, frames), layers in layer_groups.items():
        phases = _read_temporal_positions([segmentation.layers[index] for index in layers], len(frames))
        if phases is not None:
            pairs += zip(layers, [frames[phase] for phase in phases], strict=True)
        elif len(layers) == len(frames):
            if len(frames) > 1:
                notes.append(_IN_ORDER_WARNING)
            pairs += zip(layers, frames, strict=True)
        elif segmentation.instances and not geometries[0].instance_id:
            raise DataError(
                "The DICOM Segmentation names its frames by their DICOM files, and the clip is a converted copy. "
                "Pair it with the DICOM files that it was annotated on."
            )
        else:
            raise DataError(
                f"The DICOM Segmentation has {len(layers)} frame(s) of a segment for the {len(frames)} of the clip, "
                "and does not say which they belong to (ReferencedFrameNumber). Export it again with references to "
                "its source images."
            )
    return pairs


def _group_layers(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]
) -> dict[tuple[int, tuple[int, ...]], list[int]]:
    """Map (segment number, the clip's frames in a plane) to the indices of that segment's layers in that plane.

    An unknown plane matches every other. Layers in none of the clip's planes are skipped.
    """
    frames_by_clip_plane: dict[Plane | None, list[int]] = {}
    for frame, image in enumerate(geometries):
        frames_by_clip_plane.setdefault(image.plane, []).append(frame)

    @functools.cache
    def find_frames(layer_plane: Plane | None) -> tuple[int, ...]:
        frames: list[int] = []
        for clip_plane, plane_frames in frames_by_clip_plane.items():
            if not clip_plane or not layer_plane or clip_plane.contains_image(layer_plane, segmentation.size):
                frames += plane_frames
        return tuple(sorted(frames))

    layer_groups: dict[tuple[int, tuple[int, ...]], list[int]] = {}
    for index, layer in enumerate(segmentation.layers):
        if frames := find_frames(layer.plane):
            layer_groups.setdefault((layer.segment, frames), []).append(index)
    return layer_groups


def _read_temporal_positions(layers: Sequence[MaskLayer], num_frames: int) -> list[int] | None:
    """Return the 0-based temporal positions of layers; None unless they can be frame indices."""
    phases = [layer.phase - 1 for layer in layers if layer.phase and 0 < layer.phase <= num_frames]
    only_first = phases == [0] and num_frames > 1  # programs without support for time write this too
    return phases if len(set(phases)) == len(layers) and not only_first else None


def _make_other_slice_error() -> OtherSliceError:
    return OtherSliceError(
        "The DICOM Segmentation was annotated on another slice: none of its frames belongs to the clip. Pair it with "
        "the slice that it was annotated on."
    )


def _find_orientation(
    segmentation: SegmentationHeader, layer: int, image: FrameGeometry, size: tuple[int, int], resize: bool
) -> InPlaneTransform:
    """Return the flip or rotation that aligns a layer with its frame; the identity without image planes."""
    plane = segmentation.layers[layer].plane
    if plane is None or image.plane is None:
        if segmentation.size == size or (resize and segmentation.size != size[::-1]):
            return InPlaneTransform()
        raise SettingNeededError(
            f"The DICOM Segmentation is {segmentation.size[1]}x{segmentation.size[0]} pixels while its clip is "
            f"{size[1]}x{size[0]}. If both show the same field of view, set dataset.mask_resize=true; otherwise export "
            "it at the size of the frames.",
            "dataset.mask_resize",
        )
    transform = find_alignment(image.plane.map_pixels_of(plane)[:2], segmentation.size, size, trust_header=True)
    if transform is None:
        raise DataError(
            "The DICOM Segmentation is not aligned with the frames that it refers to, according to the position and "
            "orientation in their headers. Export it again with the geometry of the clip."
        )
    return transform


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
    segments = sorted({_Segment(number, label) for labels in labels_by_file for number, label in labels.items()})
    label_by_key: dict[str, str] = {}  # a key is a label normalised by `term_key`, so that spellings compare equal
    for segment in segments:
        label_by_key.setdefault(term_key(segment.label), segment.label)

    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model and not _defines_classes(config) and _are_unknown_to_model(label_by_key, trained_model):
        config = replace(config, **trained_model.inherit("classes", "mask_values"))
        mask_plan = make_mask_plan(config)

    notes: list[Note] = []
    are_all_segmentations = len(segment_sources) == len(sources)
    if are_all_segmentations and not _defines_classes(config):  # each label becomes a class
        foreground = tuple(label for key, label in label_by_key.items() if key != "background")
        classes = foreground if len(foreground) < 2 else ("background", *foreground)
        mask_plan = make_mask_plan(replace(config, classes=classes))
        if len(foreground) > 1 and all(len(labels) == 1 for labels in labels_by_file):
            notes.append(
                "the DICOM Segmentations have one segment each, and each label is a class: "
                f"{join_truncated(foreground)}. If they all mean the same, set dataset.mask_nonzero=true"
            )
    class_map = _map_segments_to_classes(segments, label_by_key, mask_plan, bool(config.mask_values), notes)
    return [_apply_class_map(case, class_map, mask_plan, config, notes) for case in cases], mask_plan


def _are_unknown_to_model(label_by_key: Mapping[str, str], trained_model: NewData) -> bool:
    """Return whether no label names a class of the model, as with labels such as "Segment 1"."""
    class_names = (*trained_model.list_classes("segmentation"), *trained_model.mapped_names)
    foreground_keys = {term_key(name) for name in class_names} - {"background"}
    return foreground_keys.isdisjoint(label_by_key)


def _defines_classes(config: MaskConfig) -> bool:
    """Return whether the user's settings say which classes there are."""
    return bool(config.classes or config.mask_values or config.mask_nonzero)


def _map_segments_to_classes(
    segments: Sequence[_Segment],
    label_by_key: Mapping[str, str],
    mask_plan: MaskPlan,
    has_mask_values: bool,
    notes: list[Note],
) -> dict[_Segment, int]:
    """Return the class index of each segment: by label if the labels and class names agree, or else by number."""
    if mask_plan.nonzero:
        return dict.fromkeys(segments, 1)
    num_classes = max(2, len(mask_plan.classes))
    foreground = mask_plan.classes[1:] or mask_plan.classes  # a binary task does not name its background
    class_by_key = {term_key(name): index for index, name in enumerate(foreground, 1)}

    labels_fit_classes = label_by_key.keys() <= class_by_key.keys() or class_by_key.keys() <= label_by_key.keys()
    if labels_fit_classes:
        if unused := [label for key, label in label_by_key.items() if key not in class_by_key and key != "background"]:
            text = f"segments that dataset.classes does not name count as background: {join_truncated(unused)}"
            notes.append(Remark("note", text))
        return {segment: class_by_key.get(term_key(segment.label), 0) for segment in segments}
    if len(label_by_key) == 1 and num_classes == 2:
        return dict.fromkeys(segments, 1)

    # Read the number of a segment like the pixel value of any other mask.
    values = mask_plan.values if has_mask_values else range(num_classes)
    class_by_number = {value: index for index, value in enumerate(values)}
    if mask_plan.ignore > 0:
        class_by_number[mask_plan.ignore] = UNLABELLED
    segment_list = join_truncated([f"{number} {label!r}" for number, label in segments], 8)
    if not _do_numbers_fit(segments, class_by_number, class_by_key):
        raise DataError(
            f"The segments of the DICOM Segmentations ({segment_list}) fit dataset.classes={list(mask_plan.classes)} "
            "neither by label nor by number. Name the classes as the segments are labelled; or set neither "
            "dataset.classes nor dataset.mask_values, which makes a class of each label; or set "
            "dataset.mask_nonzero=true for one class."
        )
    labels_share_a_number = len({segment.number for segment in segments}) < len(label_by_key)
    if not has_mask_values or labels_share_a_number:
        notes.append(f"segments are assigned to classes by their numbers, whatever their labels: {segment_list}")
    return {segment: class_by_number[segment.number] for segment in segments}


def _do_numbers_fit(
    segments: Sequence[_Segment], class_by_number: Mapping[int, int], class_by_key: Mapping[str, int]
) -> bool:
    """Return whether each label has one number in all files, and that number a class which the label allows."""
    number_by_key: dict[str, int] = {}
    for number, label in segments:
        key = term_key(label)
        if number_by_key.setdefault(key, number) != number or number not in class_by_number:
            return False
        if key in class_by_key and class_by_key[key] != class_by_number[number]:
            return False
    return True


def _apply_class_map(
    case: Case, class_map: Mapping[_Segment, int], mask_plan: MaskPlan, config: MaskConfig, notes: Sequence[Note]
) -> Case:
    """Return a case whose segments have these classes."""
    source = case.streams.get("mask")
    if source is None or source.reader != SEGMENTS:
        return case
    segmentations = [dicom_seg.read_segmentation_header(path) for path in source.paths]
    classes = tuple(
        tuple((number, class_map[_Segment(number, label)]) for number, label in segmentation.labels.items())
        for segmentation in segmentations
    )
    values = tuple(range(max(2, len(mask_plan.classes))))
    options = replace(source.options, classes=classes)
    source = replace(source, values=values, ignore=UNLABELLED, configured=True, options=options)
    if (config.mask_values or config.mask_nonzero) and _reads_as_plain_cine(options, segmentations[0], mask_plan):
        source = mask_plan.source("dicom", source.paths)
    elif (len(segmentations) > 1 or segmentations[0].may_overlap) and _has_overlap(source):
        notes = [*notes, _OVERLAP_WARNING]
    if len(segmentations) > 1 and _is_annotated_twice(source):
        notes = [*notes, _DUPLICATE_WARNING]
    # A frame counts as manually annotated only if no model has contributed to it.
    model_frames = tuple(
        frame
        for frame, layers in enumerate(options.parts)
        if any(segmentations[layer.file].predicted for layer in layers)
    )
    return replace(
        case, streams={**case.streams, "mask": source}, model_labelled=model_frames, notes=(*case.notes, *notes)
    )


def _reads_as_plain_cine(segments: SegmentationMasks, segmentation: SegmentationHeader, mask_plan: MaskPlan) -> bool:
    """Return whether a Segmentation gives the same masks if it is read as an ordinary DICOM cine.

    That simpler source is then used, because stored runs identify the masks by it.
    """
    has_one_file = len(segments.classes) <= 1
    is_fractional = bool(segmentation.threshold)
    has_nonzero_background = bool(segmentation.background_values - {0})
    if not has_one_file or is_fractional or has_nonzero_background or segmentation.size != segments.size:
        return False

    is_label_map = bool(segmentation.background_values)  # otherwise it has one bit for each pixel
    height, width = segmentation.size
    if not is_label_map and height * width % 8:  # pydicom needs frames of whole bytes
        return False

    has_one_layer_per_frame = len(segmentation.layers) == len(segments.parts) and all(
        layers == (SegmentationFrame(0, frame, InPlaneTransform()),) for frame, layers in enumerate(segments.parts)
    )
    value_by_class = dict(enumerate(mask_plan.values))
    values_give_same_classes = mask_plan.nonzero or all(
        value_by_class.get(class_index) == (number if is_label_map else 1)
        for number, class_index in segments.classes[0]
    )
    is_background_zero = value_by_class.get(0, 0) == 0
    return has_one_layer_per_frame and values_give_same_classes and is_background_zero


def _has_overlap(source: Source) -> bool:
    """Return whether two classes share a pixel. Read errors are ignored here, and reported when masks are loaded."""
    with contextlib.suppress(DataError):
        for frame, layers in enumerate(source.options.parts):
            may_overlap = len(layers) > 1 and len(source.values) > 2
            if not may_overlap:
                continue
            areas = list(read_masks_by_class(source, frame).values())
            if len(areas) > 1 and np.sum(areas, axis=0).max() > 1:
                return True
    return False


def _is_annotated_twice(source: Source) -> bool:
    """Return whether two files give a pixel the same class. Read errors are ignored, as in `_has_overlap`."""
    with contextlib.suppress(DataError):
        for frame, layers in enumerate(source.options.parts):
            files = {layer.file for layer in layers}
            areas_by_file = [read_masks_by_class(source, frame, file) for file in files] if len(files) > 1 else []
            for first, second in itertools.combinations(areas_by_file, 2):
                if any((first[number] & second[number]).any() for number in first.keys() & second.keys()):
                    return True
    return False
