"""Give each segment of the DICOM Segmentations in a data set its class.

A *segment* is one labelled structure, with a number and a label. For the segments 1 "Cavity" and 2 "Wall":

| settings | result |
| --- | --- |
| none | each label becomes a class: background, Cavity, Wall |
| ``mask_nonzero=true`` | both are the one foreground class |
| ``classes=[background,wall,cavity]`` | matched by label: segment 2 is class 1, and segment 1 is class 2 |
| ``classes=[background,a,b]`` | matched by number: segment 1 is ``a``, and segment 2 is ``b`` |

Labels are compared by their *key* (`term_key`), which is the same for different spellings. Functions with a list
``notes`` append warnings for the user to it.
"""

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.measuring.names import term_key
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.formats import dicom_seg
from medvid_standard.formats.dicom_seg import SegmentationHeader
from medvid_standard.formats.placed_masks import SEGMENTS, SegmentationFrame, SegmentationMasks, read_masks_by_class
from medvid_standard.formats.planes import InPlaneTransform

_OVERLAP_WARNING = (
    "Segments of the DICOM Segmentation overlap, and a pixel has only one class: it gets that of the smaller one."
)
_DUPLICATE_WARNING = (
    "Several DICOM Segmentations give the same class to the same pixels, as two readers would: their union is used. To "
    "use one of them, name only its file."
)


class _Segment(NamedTuple):
    number: int
    label: str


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
                "The DICOM Segmentations have one segment each, and each label is a class: "
                f"{join_truncated(foreground)}. If they all mean the same, set dataset.mask_nonzero=true."
            )
    class_map = _map_segments_to_classes(segments, label_by_key, mask_plan, bool(config.mask_values), notes)
    return [_apply_class_map(case, class_map, mask_plan, config, notes) for case in cases], mask_plan


def _defines_classes(config: MaskConfig) -> bool:
    """Return whether the user's settings say which classes there are."""
    return bool(config.classes or config.mask_values or config.mask_nonzero)


def _are_unknown_to_model(label_by_key: Mapping[str, str], trained_model: NewData) -> bool:
    """Return whether no label names a class of the model, as with labels such as "Segment 1"."""
    class_names = (*trained_model.list_classes("segmentation"), *trained_model.mapped_names)
    foreground_keys = {term_key(name) for name in class_names} - {"background"}
    return foreground_keys.isdisjoint(label_by_key)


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
            text = f"Segments that dataset.classes does not name count as background: {join_truncated(unused)}."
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
        notes.append(f"Segments are assigned to classes by their numbers, whatever their labels: {segment_list}.")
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
