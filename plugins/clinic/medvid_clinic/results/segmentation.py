"""Masks as a DICOM Segmentation (PS3.3 A.51) in which every frame references its source frame.

``writer.py`` calls `build_segmentation` for each cine (DICOM video). A *segment* is one class, and its number is the
class's pixel value in the masks. The frames that a Segmentation stores are called *layers* here, to tell them from the
frames of the cine. With two classes and three frames, the two kinds of Segmentation hold these, as (segment, frame)::

    binary      (1,0) (1,1) (1,2) (2,0) (2,1) (2,2)    one bit per pixel
    label map   (0,0) (0,1) (0,2)                      a class index per pixel; segment 0 stands for all classes

``make_item(Keyword=value, …)`` returns a pydicom `Dataset` with these elements. Each ``_make_…_elements`` function
returns such a group of elements, which is merged into the Segmentation.

highdicom is used only to describe the segments. It cannot lay out the frames, because it requires a distinct position
in the patient for each, and the frames of a cine have none, or all the same.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import highdicom as hd
import numpy as np
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.encaps import encapsulate
from pydicom.pixels.encoders.base import RLELosslessEncoder
from pydicom.pixels.utils import as_pixel_options
from pydicom.sr.codedict import codes
from pydicom.tag import Tag
from pydicom.valuerep import format_number_as_ds

from medvid.measuring.vocabulary import find_term
from medvid.prediction.colours import name_foreground_classes, palette
from medvid.prediction.writing import read_mask
from medvid_clinic.results.cines import SourceCine
from medvid_clinic.results.objects import (
    ModelIdentity,
    create_result_object,
    make_code,
    make_derived_image_elements,
    make_item,
    make_source_reference,
    to_long_string,
)
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats import in_one_plane

_LABEL_MAP_SOP_CLASS = "1.2.840.10008.5.1.4.1.1.66.7"
_MAX_PIXEL_DATA_BITS = 8 * (2**32 - 2)  # an element's length in bytes is an even 32-bit number
_ALL_CLASSES_SEGMENT = 0
_LOSSY = "01"  # the two values of LossyImageCompression
_NEVER_LOSSY = "00"


class _Layer(NamedTuple):
    """One stored frame of a Segmentation: the segment that it shows, in a frame of the cine that is counted from 0."""

    segment: int
    frame: int


def build_segmentation(
    cine: SourceCine, masks: Sequence[Path], classes: Sequence[str], model: ModelIdentity, label_map: bool
) -> Dataset:
    """Return the Segmentation of a cine. Empty frames are kept, to record that the model found nothing there.

    Args:
        cine: the source cine.
        masks: a PNG file for each of its frames, of the same size.
        classes: the class names of the model's mask output.
        model: the identity of the model.
        label_map: write one RLE-compressed frame of class indices per frame, instead of a binary frame per class.

    Raises:
        DataError: the bits exceed the 4 GB that DICOM allows.
    """
    height, width = cine.header.Rows, cine.header.Columns
    segments = [_ALL_CLASSES_SEGMENT] if label_map else list(name_foreground_classes(classes))
    layers = [_Layer(segment, frame) for segment in segments for frame in range(len(masks))]
    if not label_map and len(layers) * height * width > _MAX_PIXEL_DATA_BITS:
        raise DataError("Its masks exceed the 4 GB of a binary Segmentation. Use --format dicom-labelmap.")

    dataset = _create_header(cine, model, len(layers), label_map)
    background, *foreground = _describe_segments(classes, model)
    dataset.SegmentSequence = [background, *foreground] if label_map else foreground

    # How the layers relate to the cine
    dataset.PerFrameFunctionalGroupsSequence = [_make_functional_groups(cine, layer) for layer in layers]
    dataset.update(_make_dimension_elements(label_map))
    dataset.update(_make_position_elements(cine))
    dataset.update(_make_compression_elements(cine.header))
    has_position_in_patient = "FrameOfReferenceUID" in dataset
    if has_position_in_patient:
        del dataset.PatientOrientation  # ImageOrientationPatient takes its place

    if label_map:
        _add_label_map_pixels(dataset, masks)
    else:
        _add_binary_pixels(dataset, masks, layers)
    return dataset


# -- The header --------------------------------------------------------------------------------------------------------


def _create_header(cine: SourceCine, model: ModelIdentity, num_layers: int, label_map: bool) -> Dataset:
    """Return a new Segmentation in the cine's study, with its image format but without segments and pixels."""
    sop_class = _LABEL_MAP_SOP_CLASS if label_map else uid.SegmentationStorage
    size = (cine.header.Rows, cine.header.Columns)
    dataset = create_result_object("segmentation", sop_class, cine.header, model)
    dataset.update(make_derived_image_elements(cine, size, frames=num_layers, bits=8 if label_map else 1))
    dataset.ImageType = ["DERIVED", "PRIMARY"]
    dataset.SamplesPerPixel = 1
    dataset.PhotometricInterpretation = "MONOCHROME2"
    dataset.SegmentationType = "LABELMAP" if label_map else "BINARY"
    dataset.SegmentsOverlap = "NO"
    dataset.ContentLabel = "MEDVID"
    dataset.ContentDescription = dataset.SeriesDescription
    dataset.ContentCreatorName = ""
    return dataset


def _describe_segments(classes: Sequence[str], model: ModelIdentity) -> list[Dataset]:
    """Describe each mask value, the background first; colours are those of the overlay."""
    algorithm = hd.AlgorithmIdentificationSequence(model.name, codes.DCM.ArtificialIntelligence, model.version)
    background = hd.seg.SegmentDescription(
        segment_number=1,  # highdicom's constructor rejects 0, so that is set afterwards
        segment_label=codes.DCM.Background.meaning,
        segmented_property_category=codes.DCM.Background,
        segmented_property_type=codes.DCM.Background,
        algorithm_type="AUTOMATIC",
        algorithm_identification=algorithm,
    )
    background.SegmentNumber = 0
    descriptions: list[Dataset] = [background]
    for number, name in name_foreground_classes(classes).items():
        known_structure = find_term(name, "structure")  # the anatomical term for the name, if medvid has one
        category = codes.SCT.AnatomicalStructure if known_structure else make_code("Class of a model")
        rgb = palette(len(classes))[number].tolist()
        description = hd.seg.SegmentDescription(
            segment_number=number,
            segment_label=to_long_string(name),
            segmented_property_category=category,
            segmented_property_type=make_code(name, known_structure),
            algorithm_type="AUTOMATIC",
            algorithm_identification=algorithm,
            display_color=hd.color.CIELabColor.from_rgb(*rgb),
        )
        descriptions.append(description)
    return descriptions


def _make_functional_groups(cine: SourceCine, layer: _Layer) -> Dataset:
    """Return the metadata of one layer: the frame that it is derived from, its time index, and its segment."""
    file_header, source_frame = cine.frames[layer.frame]
    reference = make_source_reference(file_header, SpatialLocationsPreserved="YES")
    is_multi_frame_file = int(file_header.get("NumberOfFrames") or 1) > 1
    if is_multi_frame_file:
        index_in_file = source_frame.stored
        reference.ReferencedFrameNumber = index_in_file + 1  # DICOM counts from 1
    derivation = make_item(
        DerivationCodeSequence=codes.cid7203.SegmentationImageDerivation, SourceImageSequence=[reference]
    )

    time_index = layer.frame + 1
    is_binary = layer.segment != _ALL_CLASSES_SEGMENT
    dimension_indices = [layer.segment, time_index] if is_binary else time_index  # see `_make_dimension_elements`
    content = make_item(TemporalPositionIndex=time_index, DimensionIndexValues=dimension_indices)
    groups = make_item(FrameContentSequence=[content], DerivationImageSequence=[derivation])
    if is_binary:
        groups.SegmentIdentificationSequence = [make_item(ReferencedSegmentNumber=layer.segment)]
    return groups


def _make_dimension_elements(label_map: bool) -> Dataset:
    """Return the elements that declare the order of layers: by segment and time, or for a label map by time alone."""
    organization_uid = uid.generate_uid(None)

    def make_dimension(element: str, functional_group: str) -> Dataset:
        return make_item(
            DimensionOrganizationUID=organization_uid,
            DimensionIndexPointer=Tag(element),
            FunctionalGroupPointer=Tag(functional_group),
        )

    by_segment = make_dimension("ReferencedSegmentNumber", "SegmentIdentificationSequence")
    by_time = make_dimension("TemporalPositionIndex", "FrameContentSequence")
    return make_item(
        DimensionOrganizationSequence=[make_item(DimensionOrganizationUID=organization_uid)],
        DimensionIndexSequence=[by_time] if label_map else [by_segment, by_time],
    )


def _make_position_elements(cine: SourceCine) -> Dataset:
    """Return the position of the frames in the patient, if the source has one, as a slice of cardiac MR does."""
    file_header, first = cine.frames[0]
    has_geometry = first.position and first.orientation and first.thickness and first.spacing
    has_position = file_header.get("FrameOfReferenceUID") and has_geometry
    if not has_position or not in_one_plane([frame for _, frame in cine.frames]):
        return make_item(SharedFunctionalGroupsSequence=[Dataset()])

    pixel_measures = make_item(
        PixelSpacing=_format_decimals(first.spacing), SliceThickness=_format_decimals([first.thickness])
    )
    shared_groups = make_item(
        PixelMeasuresSequence=[pixel_measures],
        PlanePositionSequence=[make_item(ImagePositionPatient=_format_decimals(first.position))],
        PlaneOrientationSequence=[make_item(ImageOrientationPatient=_format_decimals(first.orientation))],
    )
    return make_item(
        SharedFunctionalGroupsSequence=[shared_groups],
        FrameOfReferenceUID=file_header.FrameOfReferenceUID,
        PositionReferenceIndicator="",
    )


def _format_decimals(values: Iterable[float | None] | None) -> list[str]:
    """Return the known values as DICOM decimal strings, which have at most 16 characters."""
    return [format_number_as_ds(value) for value in values or () if value is not None]


def _make_compression_elements(source: Dataset) -> Dataset:
    """Return the elements that record whether the source was compressed lossily."""
    is_lossy_jpeg = source.file_meta.TransferSyntaxUID in (uid.JPEGBaseline8Bit, uid.JPEGExtended12Bit)
    is_lossy = source.get("LossyImageCompression") == _LOSSY or is_lossy_jpeg
    if not is_lossy:
        return make_item(LossyImageCompression=_NEVER_LOSSY)
    keywords = ("LossyImageCompressionRatio", "LossyImageCompressionMethod")
    details = {keyword: source.get(keyword) for keyword in keywords if source.get(keyword)}
    return make_item(LossyImageCompression=_LOSSY, **details)


# -- The pixels --------------------------------------------------------------------------------------------------------


def _add_label_map_pixels(dataset: Dataset, masks: Sequence[Path]) -> None:
    """Store each mask as one RLE-compressed layer. The dataset must already describe the image format."""
    # pydicom would prefer GDCM's encoder if it is installed, which aborts the process on some masks.
    options = as_pixel_options(dataset, number_of_frames=1, encoding_plugin="pydicom")
    encoded_layers = [RLELosslessEncoder.encode(read_mask(path), **options) for path in masks]
    dataset.add_new("PixelPaddingValue", "US", 0)
    dataset.file_meta.TransferSyntaxUID = uid.RLELossless
    dataset.add_new("PixelData", "OB", encapsulate(encoded_layers))


def _add_binary_pixels(dataset: Dataset, masks: Sequence[Path], layers: Sequence[_Layer]) -> None:
    """Store each layer uncompressed, with one bit per pixel."""
    binary_masks = (read_mask(masks[layer.frame]) == layer.segment for layer in layers)
    dataset.add_new("PixelData", "OB", _pack_bits(binary_masks))


def _pack_bits(binary_masks: Iterable[Array]) -> bytes:
    """Pack boolean masks one at a time; a mask may begin in the middle of a byte (PS3.5 8.1.1)."""
    chunks = []
    leftover = np.zeros(0, bool)  # the last bits so far, which do not fill a byte
    for mask in binary_masks:
        bits = np.append(leftover, mask)
        num_bits_in_whole_bytes = len(bits) - len(bits) % 8
        chunks.append(np.packbits(bits[:num_bits_in_whole_bytes], bitorder="little").tobytes())
        leftover = bits[num_bits_in_whole_bytes:]
    chunks.append(np.packbits(leftover, bitorder="little").tobytes())
    return b"".join(chunks)
