"""Read DICOM Segmentations as annotations; `medvid_standard.datasets.masks.mask_segments` matches their frames.

A Segmentation (DICOM SEG) stores a mask for each *segment*, a numbered and named structure, and refers to the annotated
images by their UIDs. Each segment on a frame becomes one `Shape`.

Programs differ in whether they store empty frames, so those are unlabelled, unless a model produced them.
"""

import functools
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError, UnavailableError
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.shapes import RunLengthMask, Shape
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.datasets.masks.mask_alignment import OtherSliceError, read_frame_geometry
from medvid_standard.datasets.masks.mask_segments import make_segments_source
from medvid_standard.datasets.masks.masks import MaskConfig, make_mask_plan
from medvid_standard.formats import dicom, dicom_seg
from medvid_standard.formats.placed_masks import read_masks_by_class

_SOP_CLASSES = (b"1.2.840.10008.5.1.4.1.1.66.4", b"1.2.840.10008.5.1.4.1.1.66.7")
"""Segmentation Storage and Label Map Segmentation Storage."""
_META_BYTES = 256
"""A file's own SOP class is within its first this many bytes."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether a file is a DICOM Segmentation; in an archive, judging by its first bytes alone."""
    if file.member:
        return any(uid in head[:_META_BYTES] for uid in _SOP_CLASSES)
    with suppress(DataError):  # other objects name these classes where they refer to a Segmentation
        return any(uid in head for uid in _SOP_CLASSES) and dicom.is_segmentation(str(file.path))
    return False


def read(file: AnnotationFile) -> Iterator[VideoAnnotation]:
    """Yield one annotation, which has only the classes and the UIDs until it is fitted to its video."""
    if file.member:
        raise DataError(f"{file} is in an archive, from which DICOM Segmentations are not read. Unpack it.")
    with _prefix_errors(file):
        segmentation = dicom_seg.read_segmentation_header(str(file.path))
    classes = tuple(dict.fromkeys(segmentation.labels.values()))
    base = VideoAnnotation(file=str(file), uids=tuple(sorted(segmentation.instances)), classes=classes)
    yield replace(base, fit_to_video=functools.partial(_fit_to_video, file, base))


def _fit_to_video(file: AnnotationFile, base: VideoAnnotation, case: Case) -> VideoAnnotation:
    """Return ``base`` with the segments on each frame of a video."""
    path = str(file.path)
    video = case.streams["video"]
    segmentation = dicom_seg.read_segmentation_header(path)
    size = image_size(video)
    frames = {}
    empty_by_model = set()
    with _prefix_errors(file):
        try:
            source, _, notes = make_segments_source(
                [path], read_frame_geometry(video, case.frames), size, _SPARSE_MASK_PLAN
            )
        except OtherSliceError:
            if base.uids:  # a Segmentation references all slices of a stack, but may annotate only some
                return base
            raise
        # Each segment gets the class index of its number plus 1, since class 0 would be skipped as the background.
        class_by_segment = tuple((number, number + 1) for number in segmentation.labels)
        source = replace(source, options=replace(source.options, classes=(class_by_segment,)))
        is_all_automatic = segmentation.automatic_segments >= segmentation.labels.keys()
        for frame, stored_masks in enumerate(source.options.parts):
            masks = {
                class_index - 1: mask for class_index, mask in read_masks_by_class(source, frame).items() if mask.any()
            }
            shapes = tuple(
                Shape(
                    segmentation.labels[number],
                    RunLengthMask.from_pixels(mask),
                    track=str(number),
                    origin="model" if number in segmentation.automatic_segments else "drawn",
                )
                for number, mask in masks.items()
            )
            is_covered = stored_masks or segmentation.predicted
            if is_covered and not shapes and is_all_automatic:
                empty_by_model.add(frame)
            if shapes or frame in empty_by_model:
                frames[frame] = shapes
    return replace(base, size=size, frames=frames, empty_by_model=frozenset(empty_by_model), notes=notes)


_SPARSE_MASK_PLAN = make_mask_plan(MaskConfig(mask_sparse=True))


@contextmanager
def _prefix_errors(file: AnnotationFile) -> Iterator[None]:
    """Prefix the message of a `DataError` with the name of the file."""
    try:
        yield
    except UnavailableError as error:  # keep the error's type, so that reading is retried
        raise type(error)(f"{file}: {error}") from None
    except DataError as error:
        raise DataError(f"{file}: {error}") from None
