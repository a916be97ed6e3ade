"""Give each segment of the DICOM Segmentations in a data set its class.

A *segment* is one labelled structure, with a number and a label. For the segments 1 "Cavity" and 2 "Wall":

| settings | result |
| --- | --- |
| none | each label becomes a class: background, Cavity, Wall |
| ``mask_nonzero=true`` | both are the one foreground class |
| ``classes=[background,wall,cavity]`` | matched by label: segment 2 is class 1, and segment 1 is class 2 |
| ``classes=[background,a,b]`` | matched by number: segment 1 is ``a``, and segment 2 is ``b`` |

Labels are compared by their *key* (`term_key`), which is the same for different spellings.

The masks of a case are a `Source` whose options are `SegmentationMasks`. Their ``parts`` hold, for each frame, its
*layers*: the stored images that make up its mask, usually one for each segment.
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


class _ClassMap(NamedTuple):
    """The class index of each segment, and notes for the user on how it was chosen."""

    class_by_segment: dict[_Segment, int]
    notes: tuple[Note, ...] = ()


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
    label_by_key: dict[str, str] = {}
    for segment in segments:
        label_by_key.setdefault(term_key(segment.label), segment.label)

    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model and not _defines_classes(config) and _are_unknown_to_model(label_by_key, trained_model):
        config = replace(config, **trained_model.inherit("classes", "mask_values"))
        mask_plan = make_mask_plan(config)

    label_notes: tuple[Note, ...] = ()
    are_all_segmentations = len(segment_sources) == len(sources)
    if are_all_segmentations and not _defines_classes(config):  # each label becomes a class
        foreground = tuple(label for key, label in label_by_key.items() if key != "background")
        classes = foreground if len(foreground) < 2 else ("background", *foreground)
        mask_plan = make_mask_plan(replace(config, classes=classes))
        label_notes = _describe_possible_synonyms(foreground, labels_by_file)
    class_by_segment, mapping_notes = _map_segments_to_classes(segments, label_by_key, mask_plan, config)
    class_map = _ClassMap(class_by_segment, notes=(*label_notes, *mapping_notes))
    return [_apply_class_map(case, class_map, mask_plan, config) for case in cases], mask_plan


def _describe_possible_synonyms(
    foreground: Sequence[str], labels_by_file: Sequence[Mapping[int, str]]
) -> tuple[Note, ...]:
    """Return a warning if no file has two of the labels, so that they may all be names of one structure."""
    if len(foreground) < 2 or any(len(labels) != 1 for labels in labels_by_file):
        return ()
    return (
        "The DICOM Segmentations have one segment each, and each label is a class: "
        f"{join_truncated(foreground)}. If they all mean the same, set dataset.mask_nonzero=true.",
    )


def _defines_classes(config: MaskConfig) -> bool:
    """Return whether the user's settings say which classes there are."""
    return bool(config.classes or config.mask_values or config.mask_nonzero)


def _are_unknown_to_model(label_by_key: Mapping[str, str], trained_model: NewData) -> bool:
    """Return whether no label names a class of the model, as with labels such as "Segment 1"."""
    class_names = (*trained_model.list_classes("segmentation"), *trained_model.mapped_names)
    foreground_keys = {term_key(name) for name in class_names} - {"background"}
    return foreground_keys.isdisjoint(label_by_key)


def _map_segments_to_classes(
    segments: Sequence[_Segment], label_by_key: Mapping[str, str], mask_plan: MaskPlan, config: MaskConfig
) -> _ClassMap:
    """Return the class index of each segment: by label if the labels and class names agree, or else by number."""
    if mask_plan.nonzero:
        return _ClassMap(dict.fromkeys(segments, 1))
    foreground = mask_plan.classes[1:] or mask_plan.classes  # a binary task does not name its background
    class_by_key = {term_key(name): index for index, name in enumerate(foreground, 1)}
    is_each_label_a_class = label_by_key.keys() <= class_by_key.keys()
    is_each_class_a_label = class_by_key.keys() <= label_by_key.keys()
    if is_each_label_a_class or is_each_class_a_label:
        return _map_by_label(segments, label_by_key, class_by_key)
    is_binary = len(mask_plan.classes) <= 2
    if is_binary and len(label_by_key) == 1:
        return _ClassMap(dict.fromkeys(segments, 1))
    return _map_by_number(segments, class_by_key, mask_plan, has_mask_values=bool(config.mask_values))


def _map_by_label(
    segments: Sequence[_Segment], label_by_key: Mapping[str, str], class_by_key: Mapping[str, int]
) -> _ClassMap:
    """Give each segment the class that its label names, or else the background."""
    class_by_segment = {segment: class_by_key.get(term_key(segment.label), 0) for segment in segments}
    unused = [label for key, label in label_by_key.items() if key not in class_by_key and key != "background"]
    if not unused:
        return _ClassMap(class_by_segment)
    note = Remark("note", f"Segments that dataset.classes does not name count as background: {join_truncated(unused)}.")
    return _ClassMap(class_by_segment, notes=(note,))


def _map_by_number(
    segments: Sequence[_Segment], class_by_key: Mapping[str, int], mask_plan: MaskPlan, *, has_mask_values: bool
) -> _ClassMap:
    """Read the number of each segment like the pixel value of any other mask."""
    values = mask_plan.values if has_mask_values else range(max(2, len(mask_plan.classes)))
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
    class_by_segment = {segment: class_by_number[segment.number] for segment in segments}
    num_labels = len({term_key(segment.label) for segment in segments})
    labels_share_a_number = len({segment.number for segment in segments}) < num_labels
    if has_mask_values and not labels_share_a_number:
        return _ClassMap(class_by_segment)
    note = f"Segments are assigned to classes by their numbers, whatever their labels: {segment_list}."
    return _ClassMap(class_by_segment, notes=(note,))


def _do_numbers_fit(
    segments: Sequence[_Segment], class_by_number: Mapping[int, int], class_by_key: Mapping[str, int]
) -> bool:
    """Return whether each label has one number in all files, and that number a class which the label allows."""
    number_by_key: dict[str, int] = {}
    for number, label in segments:
        key = term_key(label)
        first_number = number_by_key.setdefault(key, number)
        if number != first_number or number not in class_by_number:
            return False
        if key in class_by_key and class_by_key[key] != class_by_number[number]:
            return False
    return True


def _apply_class_map(case: Case, class_map: _ClassMap, mask_plan: MaskPlan, config: MaskConfig) -> Case:
    """Return a case whose segments have these classes, with notes and the frames that a model has labelled."""
    source = case.streams.get("mask")
    if source is None or source.reader != SEGMENTS:
        return case
    headers = [dicom_seg.read_segmentation_header(path) for path in source.paths]
    options = replace(source.options, classes=tuple(_list_segment_classes(header, class_map) for header in headers))
    class_indices = tuple(range(max(2, len(mask_plan.classes))))
    source = replace(source, values=class_indices, ignore=UNLABELLED, configured=True, options=options)

    notes = [*case.notes, *class_map.notes]
    has_several_files = len(headers) > 1
    are_values_configured = bool(config.mask_values or config.mask_nonzero)
    if are_values_configured and _reads_as_plain_cine(options, headers[0], mask_plan):
        source = mask_plan.source("dicom", source.paths)
    elif (has_several_files or headers[0].may_overlap) and _has_overlap(source):
        notes.append(_OVERLAP_WARNING)
    if has_several_files and _is_annotated_twice(source):
        notes.append(_DUPLICATE_WARNING)

    # A frame counts as manually annotated only if no model has contributed to it.
    model_frames = tuple(
        frame for frame, layers in enumerate(options.parts) if any(headers[layer.file].predicted for layer in layers)
    )
    return replace(case, streams={**case.streams, "mask": source}, model_labelled=model_frames, notes=tuple(notes))


def _list_segment_classes(header: SegmentationHeader, class_map: _ClassMap) -> tuple[tuple[int, int], ...]:
    """Return (segment number, class index) for each segment of one file."""
    segments = [_Segment(number, label) for number, label in header.labels.items()]
    return tuple((segment.number, class_map.class_by_segment[segment]) for segment in segments)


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

    return _are_layers_the_frames(segments, segmentation) and _do_values_fit(segments, mask_plan, is_label_map)


def _are_layers_the_frames(segments: SegmentationMasks, segmentation: SegmentationHeader) -> bool:
    """Return whether the n-th layer of the only file is the whole mask of frame n, neither flipped nor rotated."""
    return len(segmentation.layers) == len(segments.parts) and all(
        layers == (SegmentationFrame(file=0, layer=frame, turn=InPlaneTransform()),)
        for frame, layers in enumerate(segments.parts)
    )


def _do_values_fit(segments: SegmentationMasks, mask_plan: MaskPlan, is_label_map: bool) -> bool:
    """Return whether the plan gives the stored pixel values of the only file the classes of their segments."""
    value_by_class = dict(enumerate(mask_plan.values))
    background_value = value_by_class.get(0, 0)
    if background_value != 0:
        return False
    if mask_plan.nonzero:
        return True
    for number, class_index in segments.classes[0]:
        stored_value = number if is_label_map else 1
        if value_by_class.get(class_index) != stored_value:
            return False
    return True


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
            if len(files) < 2:
                continue
            areas_by_file = [read_masks_by_class(source, frame, file) for file in files]
            for first, second in itertools.combinations(areas_by_file, 2):
                if any(
                    (first[class_index] & second[class_index]).any() for class_index in first.keys() & second.keys()
                ):
                    return True
    return False
