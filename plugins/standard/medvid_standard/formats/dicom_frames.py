"""Where and when each frame of a DICOM file was taken, whether the file holds one frame or many."""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from medvid.cohort.pseudonyms import pseudonym
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.dicom_header import numbers, storage_class

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

__all__ = ["Frame", "frames_of", "is_laid_out"]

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

_CONTENT, _CARDIAC = "FrameContentSequence", "CardiacSynchronizationSequence"
_TEMPORAL_POINTERS = (0x00209128, 0x00209153, 0x00209241, 0x0020930D, 0x00181060, 0x00200100)
_SPATIAL_POINTERS = (0x00209057, 0x00200032, 0x00209301, 0x00201041)
_SEGMENTATIONS = ("66.4", "66.7")  # SOP classes, PS3.4 B.5
_VOLUMES = ("6.2", "13.1.1", "13.1.2", "13.1.3")  # ultrasound volume; X-ray in three dimensions


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """One stored frame. What its header does not say is None or empty.

    Attributes:
        path: its file.
        stored: its number in that file, from 0.
        instance: `instance_name` of the file's SOPInstanceUID.
        series: pseudonym of its patient and series.
        scan: pseudonym of its patient, study and SeriesDescription, which the series of one scan share.
        series_number: SeriesNumber.
        number: InstanceNumber of a file of one frame; else its number in the file or the concatenation, from 1.
        size: rows and columns.
        kind: what tells magnitude from phase, and one echo from another.
        echo_ms: echo time.
        inversion_ms: inversion time.
        reference: pseudonym of the FrameOfReferenceUID, within which positions can be compared.
        position: centre of its first pixel in the patient (x to the left, y to the back, z to the head), in mm.
        orientation: direction of its rows (to the next column), then of its columns; three numbers each.
        spacing: PixelSpacing: mm between rows, and between columns.
        thickness: of the slice in mm.
        level: what tells slices apart without a position: their location, or their number in the stack.
        trigger_ms: time since the heart's last trigger.
        phase: a number that rises with its temporal position and, within that, its percentage of the heart beat.
        clock_s: time of day at which it was acquired.
        phases: how many frames a heart beat has.
        repeats: values that may tell two acquisitions of one slice apart.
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


def is_laid_out(dataset: Dataset) -> bool:
    """Whether a header says of its frames where or when each was taken; if not, they are a video as they are stored.

    A segmentation is not laid out in this sense: its frames are masks of another object's frames.
    """
    if is_segmentation(dataset):
        return False
    vectors = ("SliceLocationVector", "GridFrameOffsetVector", "SliceVector")
    return _is_volume(dataset) or any(dataset.get(each) for each in ("PerFrameFunctionalGroupsSequence", *vectors))


def is_segmentation(dataset: Dataset) -> bool:
    """Whether this is a DICOM Segmentation."""
    return storage_class(dataset) in _SEGMENTATIONS


def _is_volume(dataset: Dataset) -> bool:
    return storage_class(dataset) in _VOLUMES or dataset.get("DimensionOrganizationType") == "3D"


def frames_of(dataset: Dataset, path: str, count: int) -> tuple[Frame, ...]:
    """Describe the ``count`` frames of a file, in the order in which they are stored."""
    scan = (str(dataset.get(each) or "") for each in ("PatientID", "StudyInstanceUID", "SeriesDescription"))
    common: dict[str, Any] = {
        "path": path,
        "instance": instance_name(dataset.get("SOPInstanceUID")),
        "series": pseudonym("series", f"{dataset.get('PatientID') or ''} {dataset.get('SeriesInstanceUID') or ''}"),
        "scan": pseudonym("series", " ".join(scan)),
        "series_number": _first(dataset.get("SeriesNumber")),
        "size": tuple(numbers([dataset.get("Rows"), dataset.get("Columns")])),
        "reference": pseudonym("series", str(dataset.get("FrameOfReferenceUID") or "")),
        "phases": _first(dataset.get("CardiacNumberOfImages")),
        "continued": bool(dataset.get("ConcatenationUID")),
    }
    pointers = [item.get("DimensionIndexPointer") for item in dataset.get("DimensionIndexSequence") or ()]
    levels = _vector(dataset, count, "SliceLocationVector", "GridFrameOffsetVector", "SliceVector")
    slots = _vector(dataset, count, "TimeSlotVector")
    offset, volume = _first(dataset.get("ConcatenationFrameOffsetNumber")) or 0, _is_volume(dataset)
    found = []
    for stored in range(count):
        own = _describe(dataset, stored, pointers)
        if levels:
            own |= {"level": levels[stored], "position": ()}  # the file's position is that of its first frame
        elif volume and own["level"] is None and not (own["position"] and len(_groups(dataset)) == count):
            own |= {"level": stored, "position": ()}
        if slots:
            own["phase"] = slots[stored]
        alone = count == 1 and not common["continued"]
        number = _first(dataset.get("InstanceNumber")) if alone else offset + stored + 1
        found.append(Frame(stored=stored, number=number, **common, **own))
    return tuple(found)


def _groups(dataset: Dataset) -> Any:
    return dataset.get("PerFrameFunctionalGroupsSequence") or ()


def _describe(dataset: Dataset, stored: int, pointers: list[Any]) -> dict[str, Any]:
    """Return the fields of a `Frame` that may differ within a file."""
    value = header.of_frame(dataset, stored)

    def exactly(count: int, keyword: str, group: str) -> tuple[float, ...]:
        found = numbers(value(keyword, group))
        return tuple(found) if len(found) == count else ()

    indices = list(zip(pointers, numbers(value("DimensionIndexValues", _CONTENT)), strict=False))
    kind = (
        value("FrameType", "MRImageFrameTypeSequence") or dataset.get("ImageType"),
        value("ComplexImageComponent", "MRImageFrameTypeSequence"),
        dataset.get("EchoNumbers"),
    )
    repeats = (
        value("StackID", _CONTENT),
        value("InStackPositionNumber", _CONTENT),
        value("VelocityEncodingDirection", "MRVelocityEncodingSequence"),
        dataset.get("SequenceName"),
        value("FrameAcquisitionNumber", _CONTENT) or dataset.get("AcquisitionNumber"),
        [index for pointer, index in indices if pointer not in _TEMPORAL_POINTERS],
    )
    percent = _first(value("NominalPercentageOfCardiacPhase", _CARDIAC))
    index = _first(
        value("TemporalPositionIndex", _CONTENT),
        dataset.get("TemporalPositionIdentifier"),
        value("TemporalPositionTimeOffset", "TemporalPositionSequence"),
        *(number for pointer, number in indices if pointer in _TEMPORAL_POINTERS),
    )
    return {
        "kind": tuple(str(each or "") for each in kind),
        "echo_ms": _first(value("EffectiveEchoTime", "MREchoSequence"), dataset.get("EchoTime")),
        "inversion_ms": _first(value("InversionTimes", "MRModifierSequence"), dataset.get("InversionTime")),
        "position": exactly(3, "ImagePositionPatient", "PlanePositionSequence")
        or exactly(3, "ImagePositionVolume", "PlanePositionVolumeSequence"),
        "orientation": exactly(6, "ImageOrientationPatient", "PlaneOrientationSequence"),
        "spacing": exactly(2, "PixelSpacing", "PixelMeasuresSequence"),
        "thickness": _first(value("SliceThickness", "PixelMeasuresSequence")),
        "level": _first(
            dataset.get("SliceLocation"),
            value("InStackPositionNumber", _CONTENT),
            *(index for pointer, index in indices if pointer in _SPATIAL_POINTERS),
        ),
        "trigger_ms": _first(
            value("NominalCardiacTriggerDelayTime", _CARDIAC),
            value("ActualCardiacTriggerDelayTime", _CARDIAC),
            value("TriggerTime", "UnassignedPerFrameConvertedAttributesSequence"),
        ),
        "phase": index if percent is None else 1000 * (index or 0) + percent,
        "clock_s": _clock(
            str(value("FrameReferenceDateTime", _CONTENT) or value("FrameAcquisitionDateTime", _CONTENT) or "")[8:]
            or str(dataset.get("AcquisitionTime") or "")
            or str(dataset.get("AcquisitionDateTime") or "")[8:]
        ),
        "repeats": tuple(str(each or "") for each in repeats),
        "rescale": header.rescale(value),
    }


def _first(*values: Any) -> float | None:
    """Return the first number that any of these elements holds."""
    return next((found[0] for value in values if value is not None and (found := numbers(value))), None)


def _vector(dataset: Dataset, count: int, *keywords: str) -> list[float]:
    """Return the first of these elements that holds a number for each frame."""
    return next((found for keyword in keywords if len(found := numbers(dataset.get(keyword))) == count > 1), [])


def _clock(text: str) -> float | None:
    """Return the seconds since midnight of a DICOM time."""
    found = re.match(r"(\d\d):?(\d\d):?(\d\d(\.\d+)?)", text.strip())
    return 3600 * int(found[1]) + 60 * int(found[2]) + float(found[3]) if found else None
