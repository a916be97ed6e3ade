"""Per-frame DICOM metadata: position, orientation and time of each frame, for single-frame and multi-frame files.

DICOM stores the same fact in different places. A classic file has top-level elements, such as ImagePositionPatient. An
enhanced multi-frame file has them in functional groups, such as PlanePositionSequence, either for each frame or shared.
Other multi-frame files have vectors with a value for each frame, such as SliceLocationVector. `read_frames_metadata`
reduces all three to one `Frame` for each stored frame, which `medvid_standard.formats.cines` groups and sorts.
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

_CONTENT = "FrameContentSequence"
_CARDIAC = "CardiacSynchronizationSequence"
# Values of DimensionIndexPointer: the tags of elements that index time, and of those that index space.
_TEMPORAL_POINTERS = (0x00209128, 0x00209153, 0x00209241, 0x0020930D, 0x00181060, 0x00200100)
_SPATIAL_POINTERS = (0x00209057, 0x00200032, 0x00209301, 0x00201041)
_SEGMENTATIONS = ("66.4", "66.7")  # SOP classes, PS3.4 B.5
_VOLUMES = ("6.2", "13.1.1", "13.1.2", "13.1.3")  # ultrasound volume; X-ray in three dimensions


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
        number: InstanceNumber of a file of one frame; else its number in the file or the concatenation, from 1.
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

    path: str
    stored: int = 0
    instance: str = ""
    series: str = ""
    scan: str = ""
    series_number: float | None = None
    number: float | None = None
    size: tuple[float, ...] = ()
    kind: tuple[str, ...] = ()
    echo_ms: float | None = None
    inversion_ms: float | None = None
    reference: str = ""
    position: tuple[float, ...] = ()
    orientation: tuple[float, ...] = ()
    spacing: tuple[float, ...] = ()
    thickness: float | None = None
    level: float | None = None
    trigger_ms: float | None = None
    phase: float | None = None
    clock_s: float | None = None
    phases: float | None = None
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
    vectors = ("SliceLocationVector", "GridFrameOffsetVector", "SliceVector")
    return _is_volume(dataset) or any(
        dataset.get(keyword) for keyword in ("PerFrameFunctionalGroupsSequence", *vectors)
    )


def is_segmentation(dataset: Dataset) -> bool:
    """Whether this is a DICOM Segmentation."""
    return storage_class(dataset) in _SEGMENTATIONS


def _is_volume(dataset: Dataset) -> bool:
    return storage_class(dataset) in _VOLUMES or dataset.get("DimensionOrganizationType") == "3D"


def read_frames_metadata(dataset: Dataset, path: str, count: int) -> tuple[Frame, ...]:
    """Describe the ``count`` frames of a file, in the order in which they are stored."""
    scan = (str(dataset.get(keyword) or "") for keyword in ("PatientID", "StudyInstanceUID", "SeriesDescription"))
    common: dict[str, Any] = {
        "path": path,
        "instance": instance_name(dataset.get("SOPInstanceUID")),
        "series": pseudonym("series", f"{dataset.get('PatientID') or ''} {dataset.get('SeriesInstanceUID') or ''}"),
        "scan": pseudonym("series", " ".join(scan)),
        "series_number": _first_number(dataset.get("SeriesNumber")),
        "size": tuple(parse_numbers([dataset.get("Rows"), dataset.get("Columns")])),
        "reference": pseudonym("series", str(dataset.get("FrameOfReferenceUID") or "")),
        "phases": _first_number(dataset.get("CardiacNumberOfImages")),
        "continued": bool(dataset.get("ConcatenationUID")),
    }
    pointers = [item.get("DimensionIndexPointer") for item in dataset.get("DimensionIndexSequence") or ()]
    levels = _per_frame_vector(dataset, count, "SliceLocationVector", "GridFrameOffsetVector", "SliceVector")
    slots = _per_frame_vector(dataset, count, "TimeSlotVector")
    offset = _first_number(dataset.get("ConcatenationFrameOffsetNumber")) or 0
    is_volume = _is_volume(dataset)
    is_single_frame = count == 1 and not common["continued"]
    frames = []
    for index in range(count):
        fields = _read_frame_fields(dataset, index, pointers)
        if levels:
            fields |= {"level": levels[index], "position": ()}  # the file's position is that of its first frame
        elif (
            is_volume
            and fields["level"] is None
            and not (fields["position"] and len(_per_frame_groups(dataset)) == count)
        ):
            # A volume that does not locate each frame: count every stored frame as a slice of its own.
            fields |= {"level": index, "position": ()}
        if slots:
            fields["phase"] = slots[index]
        number = _first_number(dataset.get("InstanceNumber")) if is_single_frame else offset + index + 1
        frames.append(Frame(stored=index, number=number, **common, **fields))
    return tuple(frames)


def _per_frame_groups(dataset: Dataset) -> Any:
    return dataset.get("PerFrameFunctionalGroupsSequence") or ()


def _read_frame_fields(dataset: Dataset, stored: int, pointers: list[Any]) -> dict[str, Any]:
    """Return the fields of a `Frame` that may differ within a file.

    ``stored`` is the index of the frame in the file. ``pointers`` holds, for each dimension of an enhanced file, the
    tag of the element that the dimension indexes, which shows whether it is time or space.
    """
    lookup = header.frame_lookup(dataset, stored)

    def read_vector(count: int, keyword: str, group: str) -> tuple[float, ...]:
        components = parse_numbers(lookup(keyword, group))
        return tuple(components) if len(components) == count else ()

    # Pairs of a dimension's tag and this frame's index along that dimension.
    indices = list(zip(pointers, parse_numbers(lookup("DimensionIndexValues", _CONTENT)), strict=False))
    kind = (
        lookup("FrameType", "MRImageFrameTypeSequence") or dataset.get("ImageType"),
        lookup("ComplexImageComponent", "MRImageFrameTypeSequence"),
        dataset.get("EchoNumbers"),
    )
    repeats = (
        lookup("StackID", _CONTENT),
        lookup("InStackPositionNumber", _CONTENT),
        lookup("VelocityEncodingDirection", "MRVelocityEncodingSequence"),
        dataset.get("SequenceName"),
        lookup("FrameAcquisitionNumber", _CONTENT) or dataset.get("AcquisitionNumber"),
        [index for pointer, index in indices if pointer not in _TEMPORAL_POINTERS],
    )
    percent = _first_number(lookup("NominalPercentageOfCardiacPhase", _CARDIAC))
    index = _first_number(
        lookup("TemporalPositionIndex", _CONTENT),
        dataset.get("TemporalPositionIdentifier"),
        lookup("TemporalPositionTimeOffset", "TemporalPositionSequence"),
        *(number for pointer, number in indices if pointer in _TEMPORAL_POINTERS),
    )
    return {
        "kind": tuple(str(value or "") for value in kind),
        "echo_ms": _first_number(lookup("EffectiveEchoTime", "MREchoSequence"), dataset.get("EchoTime")),
        "inversion_ms": _first_number(lookup("InversionTimes", "MRModifierSequence"), dataset.get("InversionTime")),
        "position": read_vector(3, "ImagePositionPatient", "PlanePositionSequence")
        or read_vector(3, "ImagePositionVolume", "PlanePositionVolumeSequence"),
        "orientation": read_vector(6, "ImageOrientationPatient", "PlaneOrientationSequence"),
        "spacing": read_vector(2, "PixelSpacing", "PixelMeasuresSequence"),
        "thickness": _first_number(lookup("SliceThickness", "PixelMeasuresSequence")),
        "level": _first_number(
            dataset.get("SliceLocation"),
            lookup("InStackPositionNumber", _CONTENT),
            *(index for pointer, index in indices if pointer in _SPATIAL_POINTERS),
        ),
        "trigger_ms": _first_number(
            lookup("NominalCardiacTriggerDelayTime", _CARDIAC),
            lookup("ActualCardiacTriggerDelayTime", _CARDIAC),
            lookup("TriggerTime", "UnassignedPerFrameConvertedAttributesSequence"),
        ),
        # One sort key for both: percentages stay below 1000, so they only order frames of the same temporal position.
        "phase": index if percent is None else 1000 * (index or 0) + percent,
        # A date-time begins with the 8 digits of its date (YYYYMMDD), which are cut off.
        "clock_s": _parse_time(
            str(lookup("FrameReferenceDateTime", _CONTENT) or lookup("FrameAcquisitionDateTime", _CONTENT) or "")[8:]
            or str(dataset.get("AcquisitionTime") or "")
            or str(dataset.get("AcquisitionDateTime") or "")[8:]
        ),
        "repeats": tuple(str(value or "") for value in repeats),
        "rescale": header.read_rescale(lookup),
    }


def _first_number(*values: Any) -> float | None:
    """Return the first number that any of these elements holds."""
    for value in values:
        if value is not None and (parsed := parse_numbers(value)):
            return parsed[0]
    return None


def _per_frame_vector(dataset: Dataset, count: int, *keywords: str) -> list[float]:
    """Return the first of these elements that holds a number for each frame."""
    for keyword in keywords:
        vector = parse_numbers(dataset.get(keyword))
        if count > 1 and len(vector) == count:
            return vector
    return []


def _parse_time(text: str) -> float | None:
    """Return the seconds since midnight of a DICOM time."""
    match = re.match(r"(\d\d):?(\d\d):?(\d\d(\.\d+)?)", text.strip())
    return 3600 * int(match[1]) + 60 * int(match[2]) + float(match[3]) if match else None
