"""DICOM Segmentations (PS3.3 A.51): what each frame refers to, and its pixels.

As in `medvid_standard.formats.dicom`, errors name neither the file nor a value in it. UIDs become pseudonyms.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO

import numpy as np

from medvid.cohort.pseudonyms import key_fingerprint, pseudonym
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats import dicom, dicom_frames
from medvid_standard.formats.dicom_header import numbers
from medvid_standard.formats.dicom_pixels import decode_with_any, decoders_for
from medvid_standard.formats.planes import Plane, plane_of

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_GROUPS = ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence")
_PLACE = ("ImagePositionPatient", "ImageOrientationPatient", "PixelSpacing")
_MACROS = ("PlanePositionSequence", "PlaneOrientationSequence", "PixelMeasuresSequence")
_READ = (
    *("SegmentationType", "SegmentSequence", "SegmentsOverlap", "MaximumFractionalValue", "PixelPaddingValue"),
    *("SourceImageSequence", "ReferencedSeriesSequence", "FrameOfReferenceUID", "Manufacturer", *_GROUPS),
)
_DAMAGED = "The DICOM Segmentation is truncated or damaged. Copy it again from its source, or export it again."


@dataclass(frozen=True, repr=False)
class Layer:
    """One frame of a Segmentation.

    Attributes:
        segment: the number of its segment; 0 in a label map, whose pixels are such numbers.
        sources: SOP instance and frame number (from 1; None if not given) of the images that it was drawn on.
        plane: where it lies; None if unknown.
        phase: its temporal position, from 1; None if unknown.
    """

    segment: int
    sources: tuple[tuple[str, int | None], ...]
    plane: Plane | None
    phase: int | None


@dataclass(frozen=True, repr=False)
class Segmentation:
    """The header of a Segmentation.

    Attributes:
        size: rows and columns.
        labels: the label of each segment by its number, without the background of a label map.
        layers: its frames.
        instances: all images that it refers to.
        space: its frame of reference; empty if unknown.
        may_overlap: whether it leaves open that segments overlap.
        threshold: pixels above this belong to the segment: half of the maximum if they are fractions.
        grounds: the values of a label map that are background.
        start: where uncompressed bits begin in the file; None for all other pixels.
        predicted: whether ``predict`` wrote it, and no other program has written it since.
        automatic: the segments that an algorithm made without a person's help.
    """

    size: tuple[int, int]
    labels: Mapping[int, str]
    layers: tuple[Layer, ...]
    instances: frozenset[str]
    space: str
    may_overlap: bool
    threshold: float
    grounds: frozenset[int]
    start: int | None
    predicted: bool = False
    automatic: frozenset[int] = frozenset()


def _macro(dataset: Dataset, frame: int, keyword: str) -> Sequence[Dataset]:
    """The items of a functional group of a frame: its own, or else the shared ones."""
    shared, own = (dataset.get(name) or () for name in _GROUPS)
    found = own[frame].get(keyword) if frame < len(own) else None
    return found or (shared[0].get(keyword) if shared else None) or ()


def _value(dataset: Dataset, frame: int, macro: str, keyword: str) -> list[float]:
    """The numbers in an element of a frame's functional group, or else of the image."""
    items = _macro(dataset, frame, macro)
    return numbers(items[0].get(keyword) if items else dataset.get(keyword))


def _plane(dataset: Dataset, frame: int) -> Plane | None:
    """Where a frame lies; None unless position, orientation and spacing are all valid."""
    return plane_of(*(_value(dataset, frame, *names) for names in zip(_MACROS, _PLACE, strict=True)))


def header(path: str) -> Segmentation:
    """Read the header of a Segmentation.

    Raises:
        DataError: it is damaged, does not describe its frames, or exceeds the limits.
    """
    return _header(dicom.stat_dicom(path), key_fingerprint())


@functools.lru_cache(maxsize=1024)
def _header(file: FileVersion, key: str) -> Segmentation:
    with dicom.open_header(file.path, _READ) as (dataset, opened):
        size, count = (int(dataset.Rows), int(dataset.Columns)), int(dataset.get("NumberOfFrames") or 1)
        start = _find_bits(opened, file.size, dataset, count * size[0] * size[1])
        if len(dataset.get(_GROUPS[1]) or ()) not in (0, count) or count > file.size:
            raise DataError(_DAMAGED)
        kind = dataset.get("SegmentationType")
        segments = dataset.get("SegmentSequence") or ()
        automatic = [int(each.SegmentNumber) for each in segments if each.get("SegmentAlgorithmType") == "AUTOMATIC"]
        labels = {int(each.SegmentNumber): _label(each) for each in segments}
        grounds: set[int] = set()
        if kind == "LABELMAP":
            grounds = {number for number, label in labels.items() if label.lower() == "background"}
            grounds = {*grounds, *map(int, numbers(dataset.get("PixelPaddingValue")))} or {0}
            labels = {number: label for number, label in labels.items() if number not in grounds}
        layers = tuple(_layer(dataset, frame, labels, kind == "LABELMAP") for frame in range(count))
        series = dataset.get("ReferencedSeriesSequence") or ()
        listed = [item for each in series for item in each.get("ReferencedInstanceSequence") or ()]
        sources = [*_sources([*listed, *(dataset.get("SourceImageSequence") or ())])]
        sources += [source for layer in layers for source in layer.sources]
        top = numbers(dataset.get("MaximumFractionalValue")) or [255]
        return Segmentation(
            size=size,
            labels=labels,
            layers=layers,
            instances=frozenset(instance for instance, _ in sources),
            space=pseudonym("series", str(dataset.get("FrameOfReferenceUID") or "")),
            may_overlap=kind != "LABELMAP" and dataset.get("SegmentsOverlap") != "NO",
            threshold=top[0] / 2 if kind == "FRACTIONAL" else 0,
            grounds=frozenset(grounds),
            start=start,
            predicted=dataset.get("Manufacturer") == "medvid" and len(automatic) == len(segments),
            automatic=frozenset(automatic),
        )


def _find_bits(opened: BinaryIO, size: int, dataset: Dataset, pixels: int) -> int | None:
    """Return where the pixels begin if they are uncompressed bits; any uncompressed pixels must all be there."""
    syntax = dataset.file_meta.TransferSyntaxUID
    if syntax.is_encapsulated or syntax.is_deflated:
        return None
    start = opened.tell() + (8 if syntax.is_implicit_VR else 12)
    if 8 * (size - start) < pixels * dataset.BitsAllocated:
        raise DataError(_DAMAGED)
    return start if dataset.BitsAllocated == 1 else None


def _label(segment: Dataset) -> str:
    return " ".join(str(segment.get("SegmentLabel") or "").split()) or f"segment{int(segment.SegmentNumber)}"


def _layer(dataset: Dataset, frame: int, labels: Mapping[int, str], label_map: bool) -> Layer:
    named = _value(dataset, frame, "SegmentIdentificationSequence", "ReferencedSegmentNumber") or [*labels]
    if not label_map and (len(named) != 1 or named[0] not in labels):
        raise DataError(
            f"Frame {frame + 1} of the DICOM Segmentation names none of its segments (ReferencedSegmentNumber). "
            "Export it again."
        )
    derivations = _macro(dataset, frame, "DerivationImageSequence")
    sources = _sources([item for each in derivations for item in each.get("SourceImageSequence") or ()])
    phase = _value(dataset, frame, "FrameContentSequence", "TemporalPositionIndex")
    return Layer(0 if label_map else int(named[0]), sources, _plane(dataset, frame), int(phase[0]) if phase else None)


def _sources(items: Sequence[Dataset]) -> tuple[tuple[str, int | None], ...]:
    found: list[tuple[str, int | None]] = []
    for item in items:
        if instance := dicom_frames.instance_name(item.get("ReferencedSOPInstanceUID")):
            frames = numbers(item.get("ReferencedFrameNumber"))
            found += [(instance, int(frame)) for frame in frames] if frames else [(instance, None)]
    return tuple(dict.fromkeys(found))


def read_layers(path: str, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames of a Segmentation as they are stored, integers [H,W]. DataError: it cannot be read."""
    from pydicom.pixels.utils import iter_pixels

    found = header(path)
    if found.start is not None:
        with dicom.reading(path):
            stored = np.memmap(path, np.uint8, "r", found.start)
        yield from (_bits(stored, frame, found.size) for frame in frames)
        return
    with dicom.reading(path):
        dataset = _whole(dicom.stat_dicom(path))
        if dataset.BitsAllocated == 1 and not dataset.file_meta.TransferSyntaxUID.is_encapsulated:
            layers = [_bits(np.frombuffer(dataset.PixelData, np.uint8), frame, found.size) for frame in frames]
        else:
            read: Any = functools.partial(iter_pixels, dataset)
            layers = list(decode_with_any(decoders_for(dataset, "DICOM file of masks"), read, frames))
    yield from layers


def _bits(stored: Array, frame: int, size: tuple[int, int]) -> Array:
    """Unpack a frame, which may begin in the middle of a byte (PS3.5 8.1.1), where pydicom 3.0 raises an error."""
    count = size[0] * size[1]
    first, skipped = divmod(frame * count, 8)
    bits = np.unpackbits(np.asarray(stored[first : first + count // 8 + 2]), bitorder="little")
    return bits[skipped : skipped + count].reshape(size)


@functools.lru_cache(maxsize=2)
def _whole(file: FileVersion) -> Dataset:
    from pydicom import dcmread

    return dcmread(file.path, force=True)
