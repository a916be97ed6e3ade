"""DICOM Segmentations as drawings; `medvid_standard.datasets.masks.mask_segments` finds their frames.

Programs store empty frames or leave them out as they like, so these are unlabelled, unless a model stored them.
"""

import functools
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError, UnavailableError
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.shapes import Mask, Shape
from medvid_standard.datasets.masks.mask_places import OtherSliceError, images_of
from medvid_standard.datasets.masks.mask_segments import segments_source
from medvid_standard.datasets.masks.masks import MaskConfig, plan
from medvid_standard.formats import dicom, dicom_seg
from medvid_standard.formats.placed_masks import class_areas

_SOP_CLASSES = (b"1.2.840.10008.5.1.4.1.1.66.4", b"1.2.840.10008.5.1.4.1.1.66.7")
"""Segmentation Storage and Label Map Segmentation Storage."""
_META_BYTES = 256
"""A file states its own class within so many bytes."""


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    if file.member:
        return any(uid in head[:_META_BYTES] for uid in _SOP_CLASSES)
    with suppress(DataError):  # other objects name these classes where they refer to a Segmentation
        return any(uid in head for uid in _SOP_CLASSES) and dicom.is_segmentation(str(file.path))
    return False


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
    if file.member:
        raise DataError(f"{file} is in an archive, from which DICOM Segmentations are not read. Unpack it.")
    with _named(file):
        found = dicom_seg.header(str(file.path))
    classes = tuple(dict.fromkeys(found.labels.values()))
    base = Drawing(file=str(file), uids=tuple(sorted(found.instances)), classes=classes)
    yield replace(base, fit=functools.partial(_on_video, file, base))


def _on_video(file: AnnotationFile, base: Drawing, case: Case) -> Drawing:
    path, video = str(file.path), case.streams["video"]
    found, size = dicom_seg.header(path), image_size(video)
    frames, empty = {}, set()
    with _named(file):
        try:
            source, _, notes = segments_source([path], images_of(video, case.frames), size, _SPARSE)
        except OtherSliceError:
            if base.uids:  # a Segmentation refers to all slices of a stack, and may be drawn on some
                return base
            raise
        source = replace(source, options=replace(source.options, classes=(tuple((n, n + 1) for n in found.labels),)))
        for frame, parts in enumerate(source.options.parts):
            areas = {number - 1: inside for number, inside in class_areas(source, frame).items() if inside.any()}
            shapes = tuple(
                Shape(
                    found.labels[n],
                    Mask.of(areas[n]),
                    track=str(n),
                    origin="model" if n in found.automatic else "drawn",
                )
                for n in areas
            )
            if (parts or found.predicted) and not shapes and found.automatic >= found.labels.keys():
                empty.add(frame)
            if shapes or frame in empty:
                frames[frame] = shapes
    return replace(base, size=size, frames=frames, empty_by_model=frozenset(empty), notes=notes)


_SPARSE = plan(MaskConfig(mask_sparse=True))


@contextmanager
def _named(file: AnnotationFile) -> Iterator[None]:
    """Say which file an error is about."""
    try:
        yield
    except UnavailableError as error:  # it keeps its kind, so that the file is tried again
        raise type(error)(f"{file}: {error}") from None
    except DataError as error:
        raise DataError(f"{file}: {error}") from None
