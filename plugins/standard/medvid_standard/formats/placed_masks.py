"""Mask readers for NIfTI and NRRD volumes, TIFF stacks, DICOM images and DICOM Segmentations.

In these formats, the n-th stored image need not be the mask of frame n: it may be one slice of a 4D volume, flipped or
cropped. When a data set is listed, `medvid_standard.datasets.masks.mask_formats` works out which stored image belongs
to which frame, and saves that in `Source.options` as a `MaskStack`, `NrrdMaskVolume` or `SegmentationMasks`. The
readers here look up that image, align it with its frame, and convert its values to class indices.

Each reader takes a `Source` (the files of one clip's masks, and the options above) and the frames to read. A *raw* mask
holds the stored pixel values. A *segment* is one structure of a DICOM Segmentation, and has a number there. A *label
map* is an image whose pixels are such numbers. `UNLABELLED` is the class index of pixels that nobody annotated.

The readers raise a `DataError` if a file cannot be read, or holds a value that is no class or segment.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from PIL import Image

from medvid.media.files import check_limits
from medvid.prediction.drawing import resize_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.data.readers.masks import fit_mask_to_frame, reduce_to_grey, to_classes
from medvid_core.errors import DataError
from medvid_standard.formats import dicom, dicom_seg, nifti
from medvid_standard.formats.damage import report_damage, require_integers
from medvid_standard.formats.nrrd_segments import Placement, iter_layers
from medvid_standard.formats.nrrd_storage import header
from medvid_standard.formats.planes import InPlaneTransform

# The values of `Source.reader` for masks that are all in one file, or in a few Segmentations.
SLICES = f"{__name__}:read_slices"
PAGES = f"{__name__}:read_pages"
SEGMENTS = f"{__name__}:read_segments"
VOLUME = f"{__name__}:read_volume"

# The values for sources with one path for each frame. The path is empty if the frame has no mask.
NIFTI_FILES = f"{__name__}:read_nifti_files"
DICOM_FILES = f"{__name__}:read_dicom_files"


@dataclass(frozen=True)
class MaskStack:
    """Reader options that locate each frame's mask in a stack of images.

    Attributes:
        stored: the label encoding: a `Source` without paths, whose ``values`` and ``ignore`` map raw values to classes.
        size: height and width of the frames.
        places: for NIfTI and DICOM, the (slice index, time index) of each frame's mask in its file.
        across: for NIfTI, the slice axis of the volume.
        turn: the flips, transposition and padding that align a slice with its frame.
    """

    stored: Source
    size: tuple[int, int]
    places: tuple[tuple[int, int], ...] = ()
    across: int = 2
    turn: InPlaneTransform = field(default_factory=InPlaneTransform)


@dataclass(frozen=True)
class NrrdMaskVolume(MaskStack):
    """Reader options for masks in an NRRD label map. ``placement`` says which frames and pixels the file covers."""

    placement: Placement = field(kw_only=True)


class SegmentationFrame(NamedTuple):
    """One stored image of a DICOM Segmentation.

    Attributes:
        file: the index of its file in `Source.paths`.
        layer: its index among the images of that file.
        turn: the flips, transposition and padding that align it with the video frame.
    """

    file: int
    layer: int
    turn: InPlaneTransform


@dataclass(frozen=True)
class SegmentationMasks:
    """Reader options for masks in DICOM Segmentations.

    Attributes:
        parts: for each video frame, the stored images that make up its mask, usually one for each segment.
        size: height and width of the frames.
        classes: for each file, the pairs (segment number, class index).
    """

    parts: tuple[tuple[SegmentationFrame, ...], ...]
    size: tuple[int, int]
    classes: tuple[tuple[tuple[int, int], ...], ...] = ()


def read_slices(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a NIfTI volume, uint8 [T,H,W]."""
    stack: MaskStack = source.options
    slice_axis = stack.across
    positions = [stack.places[frame] for frame in frames]
    raw_masks = nifti.read_slices(source.paths[0], slice_axis, positions)
    return _to_class_masks(source, frames, list(raw_masks))


def read_volume(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from an NRRD file, uint8 [T,H,W]. Pixels and frames outside the stored volume have the value 0."""
    volume: NrrdMaskVolume = source.options
    covered_frames = [frame for frame in frames if frame in volume.placement.frames]
    layers = iter_layers(header(source.paths[0]), volume.placement, covered_frames)  # each [1,H,W]
    mask_by_frame = {frame: frame_layers[0] for frame, frame_layers in zip(covered_frames, layers, strict=True)}
    empty_mask = np.zeros(volume.size, np.uint8)
    raw_masks = [mask_by_frame.get(frame, empty_mask).astype(np.int64) for frame in frames]
    return _to_class_masks(source, frames, raw_masks)


def read_nifti_files(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a NIfTI file for each frame, uint8 [T,H,W]."""
    stack: MaskStack = source.options
    slice_axis = stack.across
    raw_masks = []
    for frame in frames:
        path = source.paths[frame]
        position = stack.places[frame]
        raw_masks.append(nifti.read_slices(path, slice_axis, [position])[0] if path else None)
    return _to_class_masks(source, frames, raw_masks)


def read_dicom_files(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a DICOM image for each frame, uint8 [T,H,W]."""
    stack: MaskStack = source.options
    raw_masks = []
    for frame in frames:
        path = source.paths[frame]
        _, time_index = stack.places[frame]
        raw_masks.append(reduce_to_grey(dicom.read_raw(path, [time_index])[0]) if path else None)
    return _to_class_masks(source, frames, raw_masks)


def read_pages(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from the pages of a TIFF file, uint8 [T,H,W]."""
    path = source.paths[0]
    raw_masks = []
    with _open_tiff(path) as image:
        for frame in frames:
            image.seek(frame)
            check_limits(f"The mask {path}", image.height, image.width)
            page = np.asarray(image.convert("RGB") if len(image.getbands()) > 1 else image)
            raw_masks.append(reduce_to_grey(require_integers(page, path)))
    return _to_class_masks(source, frames, raw_masks)


def count_pages(path: str) -> int:
    """Return the number of pages in an image file: 1 unless it is a TIFF stack."""
    if not path.lower().endswith((".tif", ".tiff")):
        return 1
    with _open_tiff(path) as image:
        return int(getattr(image, "n_frames", 1))


@contextlib.contextmanager
def _open_tiff(path: str) -> Iterator[Image.Image]:
    with report_damage("TIFF", path), open(path, "rb") as file, Image.open(file) as image:
        yield image


def _to_class_masks(source: Source, frames: Sequence[int], raw_masks: Sequence[Array | None]) -> Array:
    """Convert raw masks to aligned class indices, uint8 [T,H,W]. A frame whose raw mask is None is `UNLABELLED`."""
    stack: MaskStack = source.options
    encoding = stack.stored
    masks = np.full((len(frames), *stack.size), UNLABELLED, np.uint8)
    for index, (frame, values) in enumerate(zip(frames, raw_masks, strict=True)):
        if values is None:
            continue
        description = source.paths[frame] if len(source.paths) > 1 else f"{source.paths[0]} (frame {frame})"
        class_mask = to_classes(values, encoding, description)
        aligned_mask = stack.turn.apply(class_mask)
        masks[index] = fit_mask_to_frame(aligned_mask, stack.size, encoding, description, frame)
    return masks


def read_segments(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from Segmentations, uint8 [T,H,W]. Where classes overlap, the smaller one is kept."""
    masks = np.zeros((len(frames), *source.options.size), np.uint8)
    for mask, frame in zip(masks, frames, strict=True):
        masks_by_class = read_masks_by_class(source, frame)
        for class_index in _sort_for_painting(masks_by_class):
            mask[masks_by_class[class_index]] = class_index
    return masks


def _sort_for_painting(masks_by_class: dict[int, Array]) -> list[int]:
    """Return `UNLABELLED` first, then the classes from the largest to the smallest: later ones overwrite earlier."""
    classes = [label for label in masks_by_class if label != UNLABELLED]
    classes.sort(key=lambda label: -np.count_nonzero(masks_by_class[label]))
    return [UNLABELLED, *classes] if UNLABELLED in masks_by_class else classes


def read_masks_by_class(source: Source, frame: int, file_index: int | None = None) -> dict[int, Array]:
    """Return the mask, bool [H,W], of each foreground class on a frame; from all files unless one is selected."""
    options: SegmentationMasks = source.options
    masks_by_class: dict[int, Array] = {}
    for image in options.parts[frame]:
        if file_index is not None and image.file != file_index:
            continue
        class_by_segment = dict(options.classes[image.file])
        for segment_number, mask in _read_segment_masks(source.paths[image.file], image.layer).items():
            if segment_number != 0 and segment_number not in class_by_segment:
                raise DataError(
                    f"The DICOM Segmentation holds the value {segment_number}, which is none of its segments. Export "
                    "it again."
                )
            class_index = class_by_segment.get(segment_number, 0)
            if class_index != 0:  # 0 is the background
                aligned_mask = resize_mask(image.turn.apply(mask), options.size)
                masks_by_class[class_index] = masks_by_class.get(class_index, False) | aligned_mask
    return masks_by_class


def _read_segment_masks(path: str, image_index: int) -> dict[int, Array]:
    """Return the mask, bool [H,W], of each segment in one stored image of a Segmentation, by segment number."""
    segmentation = dicom_seg.read_segmentation_header(path)
    (pixels,) = dicom_seg.read_layers(path, [image_index])
    segment_number = segmentation.layers[image_index].segment
    is_label_map = segment_number == 0
    if not is_label_map:
        return {segment_number: pixels > segmentation.threshold}
    segment_numbers = [value for value in np.unique(pixels).tolist() if value not in segmentation.background_values]
    return {number: pixels == number for number in segment_numbers}
