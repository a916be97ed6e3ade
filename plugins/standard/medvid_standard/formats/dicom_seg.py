"""Reader of DICOM Segmentations (PS3.3 A.51): the source images that each frame references, and its pixels.

A Segmentation is a separate file of masks for other DICOM images. Each of its frames, here called a `MaskLayer`, shows
one *segment* (a structure) on one image: as bits (type BINARY) or as fractions (FRACTIONAL). In the type LABELMAP, a
frame shows all segments, and each pixel holds a segment's number. This module reads frames as they are stored;
`medvid_standard.formats.placed_masks` combines them into the masks of a clip.

An *instance* is one of the DICOM files that the masks annotate. It is identified by a *pseudonym*, a keyed hash of its
SOP instance UID. A *functional group* is a nested sequence of elements that is stored per frame, or shared by all.

To protect patients, errors name neither the file nor a value in it.
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import numpy as np

from medvid.cohort.pseudonyms import key_fingerprint, pseudonym
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats import dicom, dicom_frames
from medvid_standard.formats.dicom_header import parse_numbers
from medvid_standard.formats.dicom_pixels import decode_with_any, list_decoders
from medvid_standard.formats.planes import Plane, build_plane

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_GROUP_SEQUENCES = ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence")
_KEYWORDS = (
    *("SegmentationType", "SegmentSequence", "SegmentsOverlap", "MaximumFractionalValue", "PixelPaddingValue"),
    *("SourceImageSequence", "ReferencedSeriesSequence", "FrameOfReferenceUID", "Manufacturer"),
    *_GROUP_SEQUENCES,
)
_DAMAGED_ERROR = "The DICOM Segmentation is truncated or damaged. Copy it again from its source, or export it again."


@dataclass(frozen=True, repr=False)
class MaskLayer:
    """One frame of a Segmentation.

    Attributes:
        segment: the number of its segment; 0 in a label map, whose pixels are such numbers.
        sources: SOP instance and frame number (from 1; None if not given) of its source images.
        plane: where it lies; None if unknown.
        phase: its temporal position, from 1; None if unknown.
    """

    segment: int
    sources: tuple[tuple[str, int | None], ...]
    plane: Plane | None
    phase: int | None


@dataclass(frozen=True, repr=False)
class SegmentationHeader:
    """The header of a Segmentation.

    Attributes:
        size: rows and columns.
        labels: the label of each segment by its number, without the background of a label map.
        layers: its frames.
        instances: all images that it refers to.
        frame_of_reference: pseudonym of the FrameOfReferenceUID, which names its coordinate system; empty if unknown.
        may_overlap: whether the header allows segments to overlap.
        threshold: pixels above this belong to the segment: half of the maximum in a FRACTIONAL segmentation.
        background_values: the values of a label map that are background.
        bits_offset: byte offset of uncompressed 1-bit pixel data; None for any other pixel data.
        predicted: whether ``medvid-run predict`` wrote it, and no other program has written it since.
        automatic_segments: the segments whose SegmentAlgorithmType is AUTOMATIC.
    """

    size: tuple[int, int]
    labels: Mapping[int, str]
    layers: tuple[MaskLayer, ...]
    instances: frozenset[str]
    frame_of_reference: str
    may_overlap: bool
    threshold: float
    background_values: frozenset[int]
    bits_offset: int | None
    predicted: bool = False
    automatic_segments: frozenset[int] = frozenset()


def read_segmentation_header(path: str) -> SegmentationHeader:
    """Read the header of a Segmentation.

    Raises:
        DataError: it is damaged, does not describe its frames, or exceeds the limits.
    """
    return _cached_header(dicom.stat_dicom(path), key_fingerprint())


@functools.lru_cache(maxsize=1024)
def _cached_header(file: FileVersion, pseudonym_key_fingerprint: str) -> SegmentationHeader:
    """Parse a header. It holds pseudonyms, so it is cached separately for each pseudonymisation key."""
    with dicom.open_header(file.path, _KEYWORDS) as (dataset, stream):
        size = (int(dataset.Rows), int(dataset.Columns))
        num_frames = int(dataset.get("NumberOfFrames") or 1)
        bits_offset = _find_bit_packed_pixels(stream, file.size, dataset, num_pixels=num_frames * size[0] * size[1])
        _check_frame_count(dataset, num_frames, file.size)

        is_label_map = dataset.get("SegmentationType") == "LABELMAP"
        automatic_numbers = _list_automatic_segments(dataset)
        labels, background_values = _read_labels(dataset, is_label_map)
        layers = tuple(_read_layer(dataset, frame, labels, is_label_map) for frame in range(num_frames))
        is_fully_automatic = len(automatic_numbers) == len(_list_segments(dataset))
        is_predicted = dataset.get("Manufacturer") == "medvid" and is_fully_automatic
        return SegmentationHeader(
            size=size,
            labels=labels,
            layers=layers,
            instances=_collect_source_instances(dataset, layers),
            frame_of_reference=pseudonym("series", str(dataset.get("FrameOfReferenceUID") or "")),
            may_overlap=not is_label_map and dataset.get("SegmentsOverlap") != "NO",
            threshold=_read_threshold(dataset),
            background_values=background_values,
            bits_offset=bits_offset,
            predicted=is_predicted,
            automatic_segments=frozenset(automatic_numbers),
        )


def _check_frame_count(dataset: Dataset, num_frames: int, file_size: int) -> None:
    """Raise a `DataError` if NumberOfFrames contradicts the per-frame functional groups or the size of the file."""
    num_described_frames = dicom_frames.count_per_frame_groups(dataset)
    has_wrong_count = num_described_frames not in (0, num_frames)
    has_more_frames_than_bytes = num_frames > file_size
    if has_wrong_count or has_more_frames_than_bytes:
        raise DataError(_DAMAGED_ERROR)


def _list_segments(dataset: Dataset) -> Sequence[Dataset]:
    return dataset.get("SegmentSequence") or ()


def _list_automatic_segments(dataset: Dataset) -> list[int]:
    """Return the numbers of the segments that an algorithm made without a person's help."""
    automatic = (segment for segment in _list_segments(dataset) if segment.get("SegmentAlgorithmType") == "AUTOMATIC")
    return [int(segment.SegmentNumber) for segment in automatic]


def _read_labels(dataset: Dataset, is_label_map: bool) -> tuple[dict[int, str], frozenset[int]]:
    """Return the label of each foreground segment by its number, and the pixel values of a label map's background."""
    all_labels = {int(segment.SegmentNumber): _read_segment_label(segment) for segment in _list_segments(dataset)}
    if not is_label_map:
        return all_labels, frozenset()
    background_values = _find_background_values(dataset, all_labels)
    labels = {number: label for number, label in all_labels.items() if number not in background_values}
    return labels, background_values


def _read_segment_label(segment: Dataset) -> str:
    """Return a segment's SegmentLabel with single spaces; without one, a name such as ``segment2``."""
    words = str(segment.get("SegmentLabel") or "").split()
    return " ".join(words) or f"segment{int(segment.SegmentNumber)}"


def _read_threshold(dataset: Dataset) -> float:
    """Return the stored value above which a pixel belongs to its segment."""
    max_fraction, *_ = parse_numbers(dataset.get("MaximumFractionalValue")) or [255]
    return max_fraction / 2 if dataset.get("SegmentationType") == "FRACTIONAL" else 0


def _find_background_values(dataset: Dataset, labels: Mapping[int, str]) -> frozenset[int]:
    """Return the background of a label map: any segment of that name, and the padding value; without either, 0."""
    named_background = [number for number, label in labels.items() if label.lower() == "background"]
    padding_values = map(int, parse_numbers(dataset.get("PixelPaddingValue")))
    return frozenset({*named_background, *padding_values} or {0})


def _collect_source_instances(dataset: Dataset, layers: Sequence[MaskLayer]) -> frozenset[str]:
    """Return the pseudonyms of all images that a Segmentation refers to, as a whole or in any of its frames."""
    items: list[Dataset] = []
    for series in dataset.get("ReferencedSeriesSequence") or ():
        items.extend(series.get("ReferencedInstanceSequence") or ())
    items.extend(dataset.get("SourceImageSequence") or ())
    references = [*_list_references(items), *(source for layer in layers for source in layer.sources)]
    return frozenset(instance for instance, _ in references)


def _find_bit_packed_pixels(stream: BinaryIO, file_size: int, dataset: Dataset, num_pixels: int) -> int | None:
    """Return the byte offset of the pixels if they are uncompressed and have 1 bit each; else None.

    ``stream`` is positioned at the pixel data element, and ``file_size`` is the file's size in bytes.

    Raises:
        DataError: the file is too short for its uncompressed pixels, of whatever bit depth.
    """
    syntax = dataset.file_meta.TransferSyntaxUID
    if syntax.is_encapsulated or syntax.is_deflated:
        return None
    pixel_offset = stream.tell() + (8 if syntax.is_implicit_VR else 12)  # after the element's tag, VR and length
    available_bits = 8 * (file_size - pixel_offset)
    if available_bits < num_pixels * dataset.BitsAllocated:
        raise DataError(_DAMAGED_ERROR)
    return pixel_offset if dataset.BitsAllocated == 1 else None


def _read_layer(dataset: Dataset, frame: int, labels: Mapping[int, str], is_label_map: bool) -> MaskLayer:
    """Parse one frame. It must name its segment, unless the file has only one segment or is a label map."""
    referenced_numbers = _read_numbers(dataset, frame, "SegmentIdentificationSequence", "ReferencedSegmentNumber")
    segment_numbers = referenced_numbers or [*labels]
    names_one_segment = len(segment_numbers) == 1 and segment_numbers[0] in labels
    if not is_label_map and not names_one_segment:
        raise DataError(
            f"Frame {frame + 1} of the DICOM Segmentation names none of its segments (ReferencedSegmentNumber). "
            "Export it again."
        )
    derivations = _get_functional_group(dataset, frame, "DerivationImageSequence")
    sources = _list_references(
        [item for derivation in derivations for item in derivation.get("SourceImageSequence") or ()]
    )
    phase = _read_numbers(dataset, frame, "FrameContentSequence", "TemporalPositionIndex")
    return MaskLayer(
        segment=0 if is_label_map else int(segment_numbers[0]),
        sources=sources,
        plane=_read_plane(dataset, frame),
        phase=int(phase[0]) if phase else None,
    )


def _read_plane(dataset: Dataset, frame: int) -> Plane | None:
    """Where a frame lies; None unless position, orientation and spacing are all valid."""
    position = _read_numbers(dataset, frame, "PlanePositionSequence", "ImagePositionPatient")
    orientation = _read_numbers(dataset, frame, "PlaneOrientationSequence", "ImageOrientationPatient")
    spacing = _read_numbers(dataset, frame, "PixelMeasuresSequence", "PixelSpacing")
    return build_plane(position, orientation, spacing)


def _read_numbers(dataset: Dataset, frame: int, group: str, keyword: str) -> list[float]:
    """The numbers in an element of a frame's functional group, or else of the image."""
    items = _get_functional_group(dataset, frame, group)
    return parse_numbers(items[0].get(keyword) if items else dataset.get(keyword))


def _get_functional_group(dataset: Dataset, frame: int, keyword: str) -> Sequence[Dataset]:
    """Return the items of a frame's functional group: the per-frame ones, or else the shared ones."""
    shared_groups, per_frame_groups = (dataset.get(name) or () for name in _GROUP_SEQUENCES)
    if frame < len(per_frame_groups) and (items := per_frame_groups[frame].get(keyword)):
        return cast("Sequence[Dataset]", items)
    if not shared_groups:
        return ()
    return shared_groups[0].get(keyword) or ()


def _list_references(items: Sequence[Dataset]) -> tuple[tuple[str, int | None], ...]:
    """Return the distinct pairs (SOP instance, frame number or None) that the items of a sequence refer to."""
    references: list[tuple[str, int | None]] = []
    for item in items:
        instance = dicom_frames.instance_name(item.get("ReferencedSOPInstanceUID"))  # a pseudonym
        if instance:
            frames = parse_numbers(item.get("ReferencedFrameNumber"))
            references += [(instance, int(frame)) for frame in frames] if frames else [(instance, None)]
    return tuple(dict.fromkeys(references))


def read_layers(path: str, frames: Sequence[int]) -> Iterator[Array]:
    """Yield frames of a Segmentation as they are stored, integers [H,W]. DataError: it cannot be read."""
    from pydicom.pixels.utils import iter_pixels

    segmentation = read_segmentation_header(path)
    if segmentation.bits_offset is not None:  # uncompressed bits: read only the requested frames from disk
        with dicom.guard_reading(path):  # turns any failure into a `DataError`
            stored_bits = np.memmap(path, np.uint8, mode="r", offset=segmentation.bits_offset)
        yield from (_unpack_frame(stored_bits, frame, segmentation.size) for frame in frames)
        return
    with dicom.guard_reading(path):
        dataset = _read_dataset(dicom.stat_dicom(path))
        if dataset.BitsAllocated == 1 and not dataset.file_meta.TransferSyntaxUID.is_encapsulated:
            # A deflated file: it is compressed as a whole, and pydicom has inflated it to plain bits.
            inflated_bits = np.frombuffer(dataset.PixelData, np.uint8)
            layers = [_unpack_frame(inflated_bits, frame, segmentation.size) for frame in frames]
        else:
            decode: Any = functools.partial(iter_pixels, dataset)
            decoders = list_decoders(dataset, "DICOM file of masks")
            layers = list(decode_with_any(decoders, decode, frames))
    yield from layers


def _unpack_frame(stored: Array, frame: int, size: tuple[int, int]) -> Array:
    """Unpack a frame, which may begin in the middle of a byte (PS3.5 8.1.1), where pydicom 3.0 raises an error."""
    num_pixels = size[0] * size[1]
    first_byte, skipped_bits = divmod(frame * num_pixels, 8)
    num_bytes = num_pixels // 8 + 2  # with a partly used byte at each end
    bits = np.unpackbits(np.asarray(stored[first_byte : first_byte + num_bytes]), bitorder="little")
    return bits[skipped_bits : skipped_bits + num_pixels].reshape(size)


@functools.lru_cache(maxsize=2)
def _read_dataset(file: FileVersion) -> Dataset:
    from pydicom import dcmread

    return dcmread(file.path, force=True)
