"""Read masks that are not stored as their frames are: slices of a volume, pages of a TIFF file, and segments.

`medvid_standard.datasets.masks.matching` decides which stored image belongs to which frame, and records that in
`Source.options`. These readers follow that mapping, and return class indices.

They raise a `DataError` if a file cannot be read, or holds a value that is no class or segment.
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
from medvid_standard.formats.nrrd_segments import Placement, layers_at
from medvid_standard.formats.nrrd_storage import header
from medvid_standard.formats.planes import Turn

SLICES = f"{__name__}:read_slices"
PAGES = f"{__name__}:read_pages"
SEGMENTS = f"{__name__}:read_segments"
VOLUME = f"{__name__}:read_volume"
NIFTI_FILES = f"{__name__}:read_nifti_files"
DICOM_FILES = f"{__name__}:read_dicom_files"
"""Readers of sources with a path for each frame, which is empty if the frame has no mask."""


@dataclass(frozen=True)
class MaskStack:
    """Reader options that locate each frame's mask in a stack of images.

    Attributes:
        stored: a source without paths, which maps raw values to classes.
        size: height and width of the frames.
        places: for NIfTI and DICOM, the slice and the time of each frame's mask in its file.
        across: for NIfTI, the axis that counts slices.
        turn: aligns a slice with its frame.
    """

    stored: Source
    size: tuple[int, int]
    places: tuple[tuple[int, int], ...] = ()
    across: int = 2
    turn: Turn = field(default_factory=Turn)


@dataclass(frozen=True)
class NrrdMaskVolume(MaskStack):
    """Reader options for masks in a single-layer NRRD file."""

    placement: Placement = field(kw_only=True)


class SegmentationFrame(NamedTuple):
    """A frame of a Segmentation: its file's index in `Source.paths`, its index there, and its alignment transform."""

    file: int
    layer: int
    turn: Turn


@dataclass(frozen=True)
class SegmentationMasks:
    """Masks in DICOM Segmentations.

    Attributes:
        parts: the Segmentation frames that belong to each frame of the clip.
        size: height and width of the frames.
        classes: for each file, the number and the class of each segment.
    """

    parts: tuple[tuple[SegmentationFrame, ...], ...]
    size: tuple[int, int]
    classes: tuple[tuple[tuple[int, int], ...], ...] = ()


def read_slices(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a NIfTI volume, uint8 [T,H,W]."""
    stack: MaskStack = source.options
    raw = nifti.read_slices(source.paths[0], stack.across, [stack.places[frame] for frame in frames])
    return _to_class_masks(source, frames, list(raw))


def read_volume(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from an NRRD file, uint8 [T,H,W]; what was cropped off is 0."""
    volume: NrrdMaskVolume = source.options
    covered_frames = [frame for frame in frames if frame in volume.placement.frames]
    layers_by_frame = dict(
        zip(covered_frames, layers_at(header(source.paths[0]), volume.placement, covered_frames), strict=True)
    )
    empty = np.zeros((1, *volume.size), np.uint8)
    return _to_class_masks(source, frames, [layers_by_frame.get(frame, empty)[0].astype(np.int64) for frame in frames])


def read_nifti_files(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a NIfTI file for each frame, uint8 [T,H,W]."""
    stack: MaskStack = source.options
    files = ((source.paths[frame], stack.places[frame]) for frame in frames)
    return _to_class_masks(
        source,
        frames,
        [nifti.read_slices(path, stack.across, [position])[0] if path else None for path, position in files],
    )


def read_dicom_files(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from a DICOM image for each frame, uint8 [T,H,W]."""
    files = ((source.paths[frame], source.options.places[frame][1]) for frame in frames)
    return _to_class_masks(
        source, frames, [reduce_to_grey(dicom.read_raw(path, [index])[0]) if path else None for path, index in files]
    )


def read_pages(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from the pages of a TIFF file, uint8 [T,H,W]."""
    path = source.paths[0]
    raw = []
    with _open_tiff(path) as image:
        for frame in frames:
            image.seek(frame)
            check_limits(f"The mask {path}", image.height, image.width)
            page = np.asarray(image.convert("RGB") if len(image.getbands()) > 1 else image)
            raw.append(reduce_to_grey(require_integers(page, path)))
    return _to_class_masks(source, frames, raw)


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


def _to_class_masks(source: Source, frames: Sequence[int], raw: Sequence[Array | None]) -> Array:
    stack: MaskStack = source.options
    masks = np.full((len(frames), *stack.size), UNLABELLED, np.uint8)
    for index, (frame, values) in enumerate(zip(frames, raw, strict=True)):
        if values is None:
            continue
        name = source.paths[frame] if len(source.paths) > 1 else f"{source.paths[0]} (frame {frame})"
        masks[index] = fit_mask_to_frame(
            stack.turn.apply(to_classes(values, stack.stored, name)), stack.size, stack.stored, name, frame
        )
    return masks


def read_segments(source: Source, frames: Sequence[int]) -> Array:
    """Read masks from Segmentations, uint8 [T,H,W]. Where classes overlap, the smaller one is kept."""
    masks = np.zeros((len(frames), *source.options.size), np.uint8)
    for mask, frame in zip(masks, frames, strict=True):
        areas = class_areas(source, frame)
        # Later areas overwrite earlier ones: first the unlabelled area, then the classes from largest to smallest.
        for class_index in sorted(
            areas, key=lambda class_index: (class_index != UNLABELLED, -np.count_nonzero(areas[class_index]))
        ):
            mask[areas[class_index]] = class_index
    return masks


def class_areas(source: Source, frame: int, only: int | None = None) -> dict[int, Array]:
    """Return the mask, bool [H,W], of each foreground class on a frame, from all files or ``only`` one."""
    segments: SegmentationMasks = source.options
    areas: dict[int, Array] = {}
    for file, layer, turn in segments.parts[frame]:
        if only is not None and file != only:
            continue
        path = source.paths[file]
        classes = dict(segments.classes[file])
        segmentation = dicom_seg.read_segmentation_header(path)
        (pixels,) = dicom_seg.read_layers(path, [layer])
        # A frame of a Segmentation either shows a single segment, or is a label map whose values are segment numbers.
        if segment := segmentation.layers[layer].segment:
            segment_masks = {segment: pixels > segmentation.threshold}
        else:
            segment_masks = {
                value: pixels == value
                for value in np.unique(pixels).tolist()
                if value not in segmentation.background_values
            }
        for segment_number, mask in segment_masks.items():
            if segment_number not in classes and segment_number:
                raise DataError(
                    f"The DICOM Segmentation holds the value {segment_number}, which is none of its segments. Export "
                    "it again."
                )
            if class_index := classes.get(segment_number):
                areas[class_index] = areas.get(class_index, False) | resize_mask(turn.apply(mask), segments.size)
    return areas
