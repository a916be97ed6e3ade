"""Per-frame DICOM metadata: position, orientation and time of each frame, for single-frame and multi-frame files.

DICOM stores the same fact in different places. A classic file has top-level elements, such as ImagePositionPatient. An
enhanced multi-frame file has them in functional groups, such as PlanePositionSequence, either for each frame or shared.
Other multi-frame files have vectors with a value for each frame, such as SliceLocationVector. `read_frames_metadata`
reduces all three to one `Frame` for each stored frame, which `medvid_standard.formats.cines` groups and sorts.

A *concatenation* is one multi-frame object that is divided among several files. A *pseudonym* is a hash that stands in
for an identifier.

A ``lookup(keyword, group)`` returns an element of one frame, from that functional group or else from the top level.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from medvid.cohort.pseudonyms import pseudonym
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.dicom_header import parse_numbers, storage_class

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

__all__ = ["Frame", "has_frame_layout", "read_frames_metadata"]

TAGS = (
    *("SOPInstanceUID", "SeriesNumber", "FrameOfReferenceUID", "ImageOrientationPatient", "SliceThickness"),
    *("SliceLocation", "StackID", "InStackPositionNumber", "ComplexImageComponent", "EchoNumbers", "EchoTime"),
    *("SequenceName", "AcquisitionNumber", "AcquisitionTime", "AcquisitionDateTime", "TemporalPositionIdentifier"),
    *("NominalCardiacTriggerDelayTime", "NominalPercentageOfCardiacPhase", "CardiacNumberOfImages"),
    *("DimensionIndexSequence", "DimensionOrganizationType", "ConcatenationUID", "ConcatenationFrameOffsetNumber"),
    *("SliceLocationVector", "GridFrameOffsetVector", "SliceVector", "TimeSlotVector"),
    *("StudyInstanceUID", "SeriesDescription", "InversionTime"),
)
"""Keywords of the elements that are read for this, besides `medvid_standard.formats.dicom_header.TAGS`."""

_FRAME_CONTENT_GROUP = "FrameContentSequence"
_CARDIAC_GROUP = "CardiacSynchronizationSequence"
# Values of DimensionIndexPointer: the tags of elements that index time, and of those that index space.
_TEMPORAL_POINTERS = (
    0x00209128,  # TemporalPositionIndex
    0x00209153,  # NominalCardiacTriggerDelayTime
    0x00209241,  # NominalPercentageOfCardiacPhase
    0x0020930D,  # TemporalPositionTimeOffset
    0x00181060,  # TriggerTime
    0x00200100,  # TemporalPositionIdentifier
)
_SPATIAL_POINTERS = (
    0x00209057,  # InStackPositionNumber
    0x00200032,  # ImagePositionPatient
    0x00209301,  # ImagePositionVolume
    0x00201041,  # SliceLocation
)
# SOP classes (PS3.4 B.5), as the part of their UID after 1.2.840.10008.5.1.4.1.1.
_SEGMENTATION_CLASSES = ("66.4", "66.7")
_VOLUME_CLASSES = ("6.2", "13.1.1", "13.1.2", "13.1.3")  # ultrasound volume; X-ray in three dimensions
_SLICE_VECTORS = ("SliceLocationVector", "GridFrameOffsetVector", "SliceVector")
_DATE_DIGITS = len("YYYYMMDD")  # a DICOM date-time begins with its date


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """The metadata of one stored frame. Values that the header lacks are None or empty.

    Attributes:
        path: its file.
        stored: its index in that file, from 0.
        instance: `instance_name` of the file's SOPInstanceUID.
        series: pseudonym of its patient and series.
        scan: pseudonym of its patient, study and SeriesDescription, which the series of one scan share.
        series_number: SeriesNumber.
        number: in a single-frame file, InstanceNumber; else the frame number in the file or concatenation, from 1.

        size: rows and columns.
        kind: image type, complex component and echo number, which separate magnitude from phase, and echoes.
        echo_ms: echo time.
        inversion_ms: inversion time.

        reference: pseudonym of the FrameOfReferenceUID, within which positions can be compared.
        position: centre of its first pixel in the patient (x to the left, y to the back, z to the head), in mm.
        orientation: direction of its rows (to the next column), then of its columns; three numbers each.
        spacing: PixelSpacing: mm between rows, and between columns.
        thickness: of the slice in mm.
        level: identifies the slice if there is no position: SliceLocation, or the position in the stack.

        trigger_ms: time since the last ECG trigger.
        phase: cardiac phase: a sort key by temporal position and, within that, percentage of the cardiac cycle.
        clock_s: time of day at which it was acquired.
        phases: CardiacNumberOfImages, the number of frames per cardiac cycle.

        repeats: values that may distinguish two acquisitions of one slice.
        rescale: slope and intercept.
        continued: whether other files hold further frames of the same object (a concatenation).
    """

    # Identity
    path: str
    stored: int = 0
    instance: str = ""
    series: str = ""
    scan: str = ""
    series_number: float | None = None
    number: float | None = None
    # Image and contrast
    size: tuple[float, ...] = ()
    kind: tuple[str, ...] = ()
    echo_ms: float | None = None
    inversion_ms: float | None = None
    # Geometry
    reference: str = ""
    position: tuple[float, ...] = ()
    orientation: tuple[float, ...] = ()
    spacing: tuple[float, ...] = ()
    thickness: float | None = None
    level: float | None = None
    # Time
    trigger_ms: float | None = None
    phase: float | None = None
    clock_s: float | None = None
    phases: float | None = None
    # Acquisition and storage
    repeats: tuple[str, ...] = ()
    rescale: tuple[float, float] = (1.0, 0.0)
    continued: bool = False


def instance_name(uid: object) -> str:
    """Return the pseudonym of a SOPInstanceUID, as `Frame.instance` holds it."""
    return pseudonym("file", str(uid or ""))


def has_frame_layout(dataset: Dataset) -> bool:
    """Whether a header gives the position or time of each frame; if not, the frames are a video in stored order.

    False for a segmentation: its frames are masks of another object's frames.
    """
    if is_segmentation(dataset):
        return False
    per_frame_keywords = ("PerFrameFunctionalGroupsSequence", *_SLICE_VECTORS)
    return _is_volume(dataset) or any(dataset.get(keyword) for keyword in per_frame_keywords)


def is_segmentation(dataset: Dataset) -> bool:
    """Whether this is a DICOM Segmentation."""
    return storage_class(dataset) in _SEGMENTATION_CLASSES


def _is_volume(dataset: Dataset) -> bool:
    return storage_class(dataset) in _VOLUME_CLASSES or dataset.get("DimensionOrganizationType") == "3D"


def read_frames_metadata(dataset: Dataset, path: str, num_frames: int) -> tuple[Frame, ...]:
    """Return the metadata of each frame of a file, in the order in which they are stored."""
    file_fields = _read_file_fields(dataset, path)
    dimension_tags = [item.get("DimensionIndexPointer") for item in dataset.get("DimensionIndexSequence") or ()]
    slice_levels = _per_frame_vector(dataset, num_frames, *_SLICE_VECTORS)
    time_slots = _per_frame_vector(dataset, num_frames, "TimeSlotVector")
    concatenation_offset = _first_number(dataset.get("ConcatenationFrameOffsetNumber")) or 0
    is_volume = _is_volume(dataset)
    is_single_frame = num_frames == 1 and not file_fields["continued"]
    frames = []
    for index in range(num_frames):
        fields = _read_frame_fields(dataset, index, dimension_tags)

        # A position that is not the frame's own is that of the file's first frame. It is dropped if the frames are
        # different slices, which ``level`` then tells apart.
        has_own_position = fields["position"] and count_per_frame_groups(dataset) == num_frames
        is_located = has_own_position or fields["level"] is not None
        if slice_levels:
            fields.update(level=slice_levels[index], position=())
        elif is_volume and not is_located:
            fields.update(level=index, position=())  # every stored frame counts as a slice

        if time_slots:
            fields["phase"] = time_slots[index]
        if is_single_frame:
            fields["number"] = _first_number(dataset.get("InstanceNumber"))
        else:
            fields["number"] = concatenation_offset + index + 1
        frames.append(Frame(stored=index, **file_fields, **fields))
    return tuple(frames)


def _read_file_fields(dataset: Dataset, path: str) -> dict[str, Any]:
    """Return the fields of a `Frame` that all frames of a file have in common."""

    def pseudonymise(*keywords: str) -> str:
        return pseudonym("series", " ".join(str(dataset.get(keyword) or "") for keyword in keywords))

    return {
        "path": path,
        "instance": instance_name(dataset.get("SOPInstanceUID")),
        "series": pseudonymise("PatientID", "SeriesInstanceUID"),
        "scan": pseudonymise("PatientID", "StudyInstanceUID", "SeriesDescription"),
        "series_number": _first_number(dataset.get("SeriesNumber")),
        "size": tuple(parse_numbers([dataset.get("Rows"), dataset.get("Columns")])),
        "reference": pseudonymise("FrameOfReferenceUID"),
        "phases": _first_number(dataset.get("CardiacNumberOfImages")),
        "continued": bool(dataset.get("ConcatenationUID")),
    }


def count_per_frame_groups(dataset: Dataset) -> int:
    """Return the number of frames that an enhanced multi-frame file describes one by one; 0 for other files."""
    return len(dataset.get("PerFrameFunctionalGroupsSequence") or ())


def _read_frame_fields(dataset: Dataset, frame_index: int, dimension_tags: list[Any]) -> dict[str, Any]:
    """Return the fields of a `Frame` that may differ within a file.

    An enhanced file gives each frame an index along each of its *dimensions*. ``dimension_tags`` holds the tag of the
    element that each dimension indexes, which shows whether it is time or space. With the tags of
    InStackPositionNumber and TemporalPositionIndex, the indices ``[3, 12]`` mean slice 3 at time 12.
    """
    lookup = header.frame_lookup(dataset, frame_index)
    index_values = parse_numbers(lookup("DimensionIndexValues", _FRAME_CONTENT_GROUP))
    tagged_indices = list(zip(dimension_tags, index_values, strict=False))
    temporal_indices = [index for tag, index in tagged_indices if tag in _TEMPORAL_POINTERS]
    spatial_indices = [index for tag, index in tagged_indices if tag in _SPATIAL_POINTERS]
    non_temporal_indices = [index for tag, index in tagged_indices if tag not in _TEMPORAL_POINTERS]
    return {
        **_read_contrast_fields(dataset, lookup),
        **_read_geometry_fields(dataset, lookup, spatial_indices),
        "trigger_ms": _read_trigger_ms(lookup),
        "phase": _read_phase(dataset, lookup, temporal_indices),
        "clock_s": _read_time_of_day_s(dataset, lookup),
        "repeats": _read_acquisition_identifiers(dataset, lookup, non_temporal_indices),
        "rescale": header.read_rescale(lookup),
    }


def _read_contrast_fields(dataset: Dataset, lookup: header.Lookup) -> dict[str, Any]:
    """Return the image type, the echo time and the inversion time of a frame."""
    image_type = (
        lookup("FrameType", "MRImageFrameTypeSequence") or dataset.get("ImageType"),
        lookup("ComplexImageComponent", "MRImageFrameTypeSequence"),
        dataset.get("EchoNumbers"),
    )
    return {
        "kind": tuple(str(value or "") for value in image_type),
        "echo_ms": _first_number(lookup("EffectiveEchoTime", "MREchoSequence"), dataset.get("EchoTime")),
        "inversion_ms": _first_number(lookup("InversionTimes", "MRModifierSequence"), dataset.get("InversionTime")),
    }


def _read_geometry_fields(dataset: Dataset, lookup: header.Lookup, spatial_indices: list[float]) -> dict[str, Any]:
    """Return the position, orientation, pixel spacing, thickness and slice level of a frame."""

    def read_vector(keyword: str, group: str, length: int) -> tuple[float, ...]:
        components = parse_numbers(lookup(keyword, group))
        return tuple(components) if len(components) == length else ()

    position = read_vector("ImagePositionPatient", "PlanePositionSequence", length=3)
    return {
        "position": position or read_vector("ImagePositionVolume", "PlanePositionVolumeSequence", length=3),
        "orientation": read_vector("ImageOrientationPatient", "PlaneOrientationSequence", length=6),
        "spacing": read_vector("PixelSpacing", "PixelMeasuresSequence", length=2),
        "thickness": _first_number(lookup("SliceThickness", "PixelMeasuresSequence")),
        "level": _first_number(
            dataset.get("SliceLocation"), lookup("InStackPositionNumber", _FRAME_CONTENT_GROUP), *spatial_indices
        ),
    }


def _read_trigger_ms(lookup: header.Lookup) -> float | None:
    return _first_number(
        lookup("NominalCardiacTriggerDelayTime", _CARDIAC_GROUP),
        lookup("ActualCardiacTriggerDelayTime", _CARDIAC_GROUP),
        lookup("TriggerTime", "UnassignedPerFrameConvertedAttributesSequence"),
    )


def _read_phase(dataset: Dataset, lookup: header.Lookup, temporal_indices: list[float]) -> float | None:
    """Return a key that sorts frames by temporal position, and then by percentage of the cardiac cycle."""
    percentage = _first_number(lookup("NominalPercentageOfCardiacPhase", _CARDIAC_GROUP))
    temporal_position = _first_number(
        lookup("TemporalPositionIndex", _FRAME_CONTENT_GROUP),
        dataset.get("TemporalPositionIdentifier"),
        lookup("TemporalPositionTimeOffset", "TemporalPositionSequence"),
        *temporal_indices,
    )
    if percentage is None:
        return temporal_position
    return 1000 * (temporal_position or 0) + percentage  # percentages stay below 1000


def _read_time_of_day_s(dataset: Dataset, lookup: header.Lookup) -> float | None:
    """Return when a frame was acquired, in seconds since midnight: by its own date-time, else by that of the file."""
    frame_datetime = lookup("FrameReferenceDateTime", _FRAME_CONTENT_GROUP)
    if not frame_datetime:
        frame_datetime = lookup("FrameAcquisitionDateTime", _FRAME_CONTENT_GROUP)
    return _parse_time(
        str(frame_datetime or "")[_DATE_DIGITS:]
        or str(dataset.get("AcquisitionTime") or "")
        or str(dataset.get("AcquisitionDateTime") or "")[_DATE_DIGITS:]
    )


def _read_acquisition_identifiers(
    dataset: Dataset, lookup: header.Lookup, non_temporal_indices: list[float]
) -> tuple[str, ...]:
    """Return the values that may distinguish two acquisitions of one slice, as texts."""
    values = (
        lookup("StackID", _FRAME_CONTENT_GROUP),
        lookup("InStackPositionNumber", _FRAME_CONTENT_GROUP),
        lookup("VelocityEncodingDirection", "MRVelocityEncodingSequence"),
        dataset.get("SequenceName"),
        lookup("FrameAcquisitionNumber", _FRAME_CONTENT_GROUP) or dataset.get("AcquisitionNumber"),
        non_temporal_indices,
    )
    return tuple(str(value or "") for value in values)


def _first_number(*values: Any) -> float | None:
    """Return the first number that any of these elements holds."""
    for value in values:
        if value is not None and (parsed := parse_numbers(value)):
            return parsed[0]
    return None


def _per_frame_vector(dataset: Dataset, num_frames: int, *keywords: str) -> list[float]:
    """Return the first of these elements that holds a number for each frame."""
    for keyword in keywords:
        vector = parse_numbers(dataset.get(keyword))
        if num_frames > 1 and len(vector) == num_frames:
            return vector
    return []


def _parse_time(text: str) -> float | None:
    """Return the seconds since midnight of a DICOM time, such as ``101530.25``."""
    match = re.match(r"(\d\d):?(\d\d):?(\d\d(\.\d+)?)", text.strip())
    if not match:
        return None
    hours, minutes, seconds = match.group(1, 2, 3)
    return 3600 * int(hours) + 60 * int(minutes) + float(seconds)
