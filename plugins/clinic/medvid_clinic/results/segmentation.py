"""Masks as a DICOM Segmentation (PS3.3 A.51) in which every frame references its source frame.

``writer.py`` calls `build_segmentation` for each cine (DICOM video). A *segment* is one class. With two classes and
three frames, the two kinds of Segmentation hold these frames, as (segment, frame)::

    binary      (1,0) (1,1) (1,2) (2,0) (2,1) (2,2)    one bit per pixel
    label map   (0,0) (0,1) (0,2)                      a class index per pixel; segment 0 stands for all classes

highdicom is used only to describe the segments. It cannot lay out the frames, because it requires a distinct position
in the patient for each, and the frames of a cine have none, or all the same.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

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
_MAX_PIXEL_DATA_BITS = 8 * (2**32 - 2)
_ALL_CLASSES_SEGMENT = 0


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
    size = (cine.header.Rows, cine.header.Columns)
    segments = [_ALL_CLASSES_SEGMENT] if label_map else list(name_foreground_classes(classes))
    frames = [(segment, frame) for segment in segments for frame in range(len(masks))]
    if not label_map and len(frames) * size[0] * size[1] > _MAX_PIXEL_DATA_BITS:
        raise DataError("Its masks exceed the 4 GB of a binary Segmentation. Use --format dicom-labelmap.")
    sop_class = _LABEL_MAP_SOP_CLASS if label_map else uid.SegmentationStorage
    dataset = create_result_object("segmentation", sop_class, cine.header, model)
    dataset.update(make_derived_image_elements(cine, size, frames=len(frames), bits=8 if label_map else 1))
    dataset.ImageType = ["DERIVED", "PRIMARY"]
    dataset.SamplesPerPixel = 1
    dataset.PhotometricInterpretation = "MONOCHROME2"
    dataset.SegmentationType = "LABELMAP" if label_map else "BINARY"
    dataset.SegmentsOverlap = "NO"
    dataset.ContentLabel = "MEDVID"
    dataset.ContentDescription = dataset.SeriesDescription
    dataset.ContentCreatorName = ""
    descriptions = _describe_segments(classes, model)
    dataset.SegmentSequence = descriptions if label_map else descriptions[1:]  # binary masks have no background
    dataset.PerFrameFunctionalGroupsSequence = [_make_frame_groups(cine, segment, frame) for segment, frame in frames]
    for elements in (
        _make_dimension_elements(label_map),
        _make_position_elements(cine),
        _make_compression_elements(cine.header),
    ):
        dataset.update(elements)
    if "FrameOfReferenceUID" in dataset:
        del dataset.PatientOrientation
    if label_map:
        # pydicom would prefer GDCM's encoder if it is installed, which aborts the process on some masks.
        options = as_pixel_options(dataset, number_of_frames=1, encoding_plugin="pydicom")
        pixels = encapsulate([RLELosslessEncoder.encode(read_mask(path), **options) for path in masks])
        dataset.add_new("PixelPaddingValue", "US", 0)
        dataset.file_meta.TransferSyntaxUID = uid.RLELossless
    else:
        pixels = _pack_bits(read_mask(masks[frame]) == segment for segment, frame in frames)
    dataset.add_new("PixelData", "OB", pixels)
    return dataset


def _describe_segments(classes: Sequence[str], model: ModelIdentity) -> list[Dataset]:
    """Describe each mask value, the background first; colours are those of the overlay."""
    algorithm = hd.AlgorithmIdentificationSequence(model.name, codes.DCM.ArtificialIntelligence, model.version)
    background = codes.DCM.Background
    segments: list[Dataset] = [
        hd.seg.SegmentDescription(1, background.meaning, background, background, "AUTOMATIC", algorithm)
    ]
    segments[0].SegmentNumber = 0  # highdicom's constructor rejects 0
    for number, name in name_foreground_classes(classes).items():
        structure = find_term(name, "structure")
        category = codes.SCT.AnatomicalStructure if structure else make_code("Class of a model")
        colour = hd.color.CIELabColor.from_rgb(*palette(len(classes))[number].tolist())
        segments.append(
            hd.seg.SegmentDescription(
                number,
                to_long_string(name),
                category,
                make_code(name, structure),
                "AUTOMATIC",
                algorithm,
                display_color=colour,
            )
        )
    return segments


def _make_frame_groups(cine: SourceCine, segment: int, frame: int) -> Dataset:
    """Return the functional groups of a frame, counted from 0; segment 0 stands for a label map."""
    file, source_frame = cine.frames[frame]
    source = make_source_reference(file, SpatialLocationsPreserved="YES")
    if int(file.get("NumberOfFrames") or 1) > 1:
        source.ReferencedFrameNumber = source_frame.stored + 1
    content = make_item(TemporalPositionIndex=frame + 1, DimensionIndexValues=frame + 1)
    derivation = make_item(
        DerivationCodeSequence=codes.cid7203.SegmentationImageDerivation, SourceImageSequence=[source]
    )
    groups = make_item(FrameContentSequence=[content], DerivationImageSequence=[derivation])
    if segment != _ALL_CLASSES_SEGMENT:
        content.DimensionIndexValues = [segment, frame + 1]
        groups.SegmentIdentificationSequence = [make_item(ReferencedSegmentNumber=segment)]
    return groups


def _make_dimension_elements(label_map: bool) -> Dataset:
    """Return the elements that declare the order of frames: by segment and time, or by time alone."""
    axes = {} if label_map else {"ReferencedSegmentNumber": "SegmentIdentificationSequence"}
    axes["TemporalPositionIndex"] = "FrameContentSequence"
    shared = {"DimensionOrganizationUID": uid.generate_uid(None)}
    indices = [
        make_item(**shared, DimensionIndexPointer=Tag(element), FunctionalGroupPointer=Tag(group))
        for element, group in axes.items()
    ]
    return make_item(DimensionOrganizationSequence=[make_item(**shared)], DimensionIndexSequence=indices)


def _make_position_elements(cine: SourceCine) -> Dataset:
    """Return the position of the frames in the patient, if the source has one, as a slice of cardiac MR does."""
    source, first = cine.frames[0]
    has_position = source.get("FrameOfReferenceUID") and first.position and first.orientation and first.thickness
    if not has_position or not first.spacing or not in_one_plane([frame for _, frame in cine.frames]):
        return make_item(SharedFunctionalGroupsSequence=[Dataset()])

    def format_decimals(*values: float | None) -> list[str]:
        return [format_number_as_ds(value) for value in values if value is not None]

    shared = make_item(
        PixelMeasuresSequence=[
            make_item(PixelSpacing=format_decimals(*first.spacing), SliceThickness=format_decimals(first.thickness))
        ],
        PlanePositionSequence=[make_item(ImagePositionPatient=format_decimals(*first.position))],
        PlaneOrientationSequence=[make_item(ImageOrientationPatient=format_decimals(*first.orientation))],
    )
    return make_item(
        SharedFunctionalGroupsSequence=[shared],
        FrameOfReferenceUID=source.FrameOfReferenceUID,
        PositionReferenceIndicator="",
    )


def _make_compression_elements(source: Dataset) -> Dataset:
    """Return the elements that record whether the source was compressed lossily."""
    is_jpeg = source.file_meta.TransferSyntaxUID in (uid.JPEGBaseline8Bit, uid.JPEGExtended12Bit)
    if source.get("LossyImageCompression") != "01" and not is_jpeg:
        return make_item(LossyImageCompression="00")
    details = ("LossyImageCompressionRatio", "LossyImageCompressionMethod")
    return make_item(LossyImageCompression="01", **{key: source.get(key) for key in details if source.get(key)})


def _pack_bits(frames: Iterable[Array]) -> bytes:
    """Pack frames of booleans one at a time; a frame may begin in the middle of a byte (PS3.5 8.1.1)."""
    chunks = []
    leftover = np.zeros(0, bool)
    for frame in frames:
        bits = np.append(leftover, frame)
        whole_bytes, leftover = np.split(bits, [len(bits) // 8 * 8])
        chunks.append(np.packbits(whole_bytes, bitorder="little").tobytes())
    return b"".join([*chunks, np.packbits(leftover, bitorder="little").tobytes()])
