"""Read the metadata of a cine from a DICOM header: patient, pixel spacing and frame times.

An *element* is a DICOM attribute, named by its *keyword*, such as PixelSpacing. Enhanced multi-frame files nest many
elements in a *functional group* (the parameter ``group``), which is either stored per frame or shared by all frames::

    PerFrameFunctionalGroupsSequence[frame].PixelMeasuresSequence[0].PixelSpacing
    SharedFunctionalGroupsSequence[0].PixelMeasuresSequence[0].PixelSpacing

Only listed elements, such as `TAGS`, are read from a file. The ids of patients, studies and series leave this module
only as *pseudonyms*, hashes that stand in for them. "PS3.3 C.7.6.5" and the like are sections of the DICOM standard.
"""

import itertools
import math
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from medvid.cohort.header_aliases import TRAIT, UNISSUED
from medvid.cohort.pseudonyms import pseudonym
from medvid_core.data.readers.info import CineInfo

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

__all__ = ["is_placeholder", "patient_pseudonym", "study_pseudonym"]

_PALETTE_COLOURS = ("Red", "Green", "Blue")
_WINDOW_KEYWORDS = ("WindowCenter", "WindowWidth", "VOILUTFunction", "VOILUTSequence")
TAGS = (
    *("PatientID", "StudyInstanceUID", "SequenceOfUltrasoundRegions", "PixelSpacing", "NumberOfFrames"),
    *("FrameIncrementPointer", "FrameTime", "FrameTimeVector", "CineRate", "RecommendedDisplayFrameRate"),
    *("SamplesPerPixel", "PhotometricInterpretation", "PlanarConfiguration", "Rows", "Columns", "BitsAllocated"),
    *("BitsStored", "HighBit", "PixelRepresentation", "RescaleSlope", "RescaleIntercept", "ModalityLUTSequence"),
    *("SeriesInstanceUID", "InstanceNumber", "TriggerTime", "ImagePositionPatient", "ImageType"),
    *("IssuerOfPatientID", "Modality", "SOPClassUID", "PaletteColorLookupTableUID", "ViewName", "ViewCodeSequence"),
    *("PixelAspectRatio", "PatientName", "PatientBirthDate"),
    *_WINDOW_KEYWORDS,
    *(f"{colour}PaletteColorLookupTableDescriptor" for colour in _PALETTE_COLOURS),
    *(f"{colour}PaletteColorLookupTableData" for colour in _PALETTE_COLOURS),
    *(f"Segmented{colour}PaletteColorLookupTableData" for colour in _PALETTE_COLOURS),
    *("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"),
)
"""Keywords of the elements that are read."""

_SECONDARY_CAPTURE = "7"  # as `storage_class` returns it
_PLAYBACK_RATE = "RecommendedDisplayFrameRate"
_FRAME_TIME_TAG = 0x00181063  # the tag of FrameTime
# Matches e.g. "Anonymized", "UnknownPatient", "NoID" and "XXXX", once punctuation is removed.
_PLACEHOLDER_ID = re.compile(
    r"(anon(ym(ous|i[sz]ed)?)?|deidentified|unknown|removed|redacted|none|null|na|no|dummy|x{3,})?(patient)?(id)?",
    re.IGNORECASE,
)

IDENTIFIERS = (
    *("PatientName", "PatientID", "PatientBirthDate", "AccessionNumber", "StudyDate"),
    *("OtherPatientIDs", "OtherPatientNames", "PatientBirthName"),
    *("StudyInstanceUID", "SeriesInstanceUID", "SOPInstanceUID"),
)
"""Elements after which exported files are often named; they are read only to detect such file names."""


class _FrameTiming(NamedTuple):
    """A frame rate, and the time of each frame if they are unevenly spaced."""

    fps: float
    times_s: tuple[float, ...] = ()


# -- Elements ----------------------------------------------------------------------------------------------------------


def read_text(dataset: Dataset, keyword: str) -> str:
    """Return an element without outer spaces; empty if it is absent or damaged."""
    try:
        return str(dataset.get(keyword) or "").strip()
    except ValueError, TypeError, AttributeError:  # not passed on, as its text may quote the patient's data
        return ""


def find_element(dataset: Dataset, keyword: str, group: str) -> Any:
    """Return an element from the top level, else the shared groups, else the first frame's groups; None if absent."""
    value = dataset.get(keyword)
    if value is not None:
        return value
    for sequence in ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"):
        for first_groups in (dataset.get(sequence) or ())[:1]:
            value = _find_in_groups(first_groups, keyword, group)
            if value is not None:
                return value
    return None


Lookup = Callable[[str, str], Any]
"""Given the keywords of an element and of its functional group, returns its value for one frame; None if absent."""


def frame_lookup(dataset: Dataset, frame: int) -> Lookup:
    """Return an element lookup for one frame: it tries the frame's groups, the top level, then the shared groups."""
    per_frame_groups = dataset.get("PerFrameFunctionalGroupsSequence") or ()
    shared_groups = dataset.get("SharedFunctionalGroupsSequence") or ()
    frame_groups = per_frame_groups[frame] if frame < len(per_frame_groups) else None

    def lookup(keyword: str, group: str) -> Any:
        value = _find_in_groups(frame_groups, keyword, group)
        if value is None:
            value = dataset.get(keyword)
        if value is None and shared_groups:
            value = _find_in_groups(shared_groups[0], keyword, group)
        return value

    return lookup


def _find_in_groups(groups: Dataset | None, keyword: str, group: str) -> Any:
    """Return ``groups.<group>[0].<keyword>``; None if any part of that is absent."""
    items = None if groups is None else groups.get(group)
    return items[0].get(keyword) if items else None


def parse_numbers(value: Any) -> list[float]:
    """Return one number or several as floats; none if the element is absent, empty or not a number."""
    try:
        items = value if hasattr(value, "__iter__") and not isinstance(value, str) else [value]
        floats = [float(item) for item in items]
    except TypeError, ValueError:
        return []
    return floats if all(map(math.isfinite, floats)) else []


def storage_class(dataset: Dataset) -> str:
    """Return the last numbers of the SOP class, such as ``3.1`` for a cine of ultrasound (PS3.4 B.5)."""
    return read_text(dataset, "SOPClassUID").removeprefix("1.2.840.10008.5.1.4.1.1.")


# -- Patient and study -------------------------------------------------------------------------------------------------


def patient_pseudonym(dataset: Dataset) -> str:
    """Return the pseudonym of the patient: of `PatientID`, after `IssuerOfPatientID` if given; empty without an id."""
    issuer = read_text(dataset, "IssuerOfPatientID")
    patient_id = read_text(dataset, "PatientID")
    if issuer and patient_id:
        return pseudonym("patient", f"{issuer}\\{patient_id}")  # DICOM allows no backslash within a value
    return pseudonym("patient", patient_id)


def patient_pseudonym_without_issuer(dataset: Dataset) -> str:
    """Return the pseudonym that the patient has in files without `IssuerOfPatientID`."""
    return pseudonym("patient", read_text(dataset, "PatientID"))


def list_aliases(dataset: Dataset) -> tuple[str, ...]:
    """Return further pseudonyms, which help to decide whether two files are of the same patient.

    Each has a prefix: ``unissued=…`` is the id without its issuer, and ``trait=…`` is the name or the birth date. See
    `medvid.cohort.header_aliases`.
    """
    patient_id = _keep_alphanumerics(read_text(dataset, "PatientID").casefold())
    if not patient_id:
        return ()
    aliases = [UNISSUED + patient_pseudonym_without_issuer(dataset)] if read_text(dataset, "IssuerOfPatientID") else []
    # Anonymisers make names from the id or from a counter, and round birth dates to the first of January.
    name = _keep_alphanumerics(read_text(dataset, "PatientName").casefold())
    is_real_name = name.isalpha() and patient_id not in name
    if is_real_name:
        aliases.append(TRAIT + pseudonym("name", name))
    birth_date = read_text(dataset, "PatientBirthDate")
    is_real_birth_date = bool(birth_date.strip("0")) and not birth_date.endswith("0101")
    if is_real_birth_date:
        aliases.append(TRAIT + pseudonym("birth date", birth_date))
    return tuple(aliases)


def is_placeholder(dataset: Dataset) -> bool:
    """Whether `PatientID` is a word that anonymisers write for everybody, and so no id."""
    patient_id = read_text(dataset, "PatientID")
    return bool(patient_id) and _PLACEHOLDER_ID.fullmatch(_keep_alphanumerics(patient_id)) is not None


def _keep_alphanumerics(text: str) -> str:
    """Remove all but letters and digits: ``Doe^Jane_2`` → ``DoeJane2``."""
    return re.sub(r"[\W_]", "", text)


def study_pseudonym(dataset: Dataset) -> str:
    """Return the pseudonym of the study, from `StudyInstanceUID`; empty without one."""
    return pseudonym("study", read_text(dataset, "StudyInstanceUID"))


# -- Pixels ------------------------------------------------------------------------------------------------------------


def is_screenshot(dataset: Dataset) -> bool:
    """Whether this is a secondary capture of an ultrasound machine's screen, or of an unknown one."""
    return storage_class(dataset) == _SECONDARY_CAPTURE and read_text(dataset, "Modality") in ("US", "OT", "SC")


def read_rescale(lookup: Lookup) -> tuple[float, float]:
    """Return the slope and intercept that turn the stored values of a frame into those that a window refers to."""
    slopes = parse_numbers(lookup("RescaleSlope", "PixelValueTransformationSequence"))
    intercepts = parse_numbers(lookup("RescaleIntercept", "PixelValueTransformationSequence"))
    slope = slopes[0] if slopes and slopes[0] else 1.0
    intercept = intercepts[0] if intercepts else 0.0
    return slope, intercept


def pixel_aspect(dataset: Dataset, spacing_mm: tuple[float, float] | None) -> float:
    """Return the width of a pixel over its height: by its spacing, else by `PixelAspectRatio` (PS3.3 C.7.6.3.1.7)."""
    sides = spacing_mm or parse_numbers(dataset.get("PixelAspectRatio"))
    return sides[1] / sides[0] if len(sides) == 2 and min(sides) > 0 else 1.0


# -- Frame times -------------------------------------------------------------------------------------------------------


def read_timing(dataset: Dataset, num_frames: int) -> CineInfo:
    """Return the frame rate, the time of each frame if they are uneven, and warnings about unreliable timing."""
    timings = _list_timings(dataset, num_frames)
    notes = []
    has_time_vector = num_frames > 1 and any(parse_numbers(dataset.get("FrameTimeVector")))
    if has_time_vector and "FrameTimeVector" not in timings:
        notes.append("FrameTimeVector does not give a time for every frame and is ignored.")
    if not timings:
        return CineInfo(num_frames, notes=tuple(notes))
    used_keyword, (fps, times_s) = next(iter(timings.items()))  # the most reliable one
    if used_keyword == _PLAYBACK_RATE:
        notes.append(f"The only frame rate is {_PLAYBACK_RATE}, which may not be that of the recording.")
    notes += _list_rate_conflicts(timings, used_keyword)
    warnings = tuple(notes) if num_frames > 1 else ()
    return CineInfo(num_frames, fps, times_s=times_s, notes=warnings, has_playback_rate=used_keyword == _PLAYBACK_RATE)


def _list_rate_conflicts(timings: dict[str, _FrameTiming], used_keyword: str) -> list[str]:
    """Return a warning for each element whose frame rate contradicts the one used. The playback rate may differ."""
    used_fps = timings[used_keyword].fps
    tolerance_fps = max(0.1 * used_fps, 1.0)  # CineRate is a whole number
    return [
        f"{used_keyword} and {keyword} give different frame rates: {used_keyword} is used."
        for keyword, timing in timings.items()
        if keyword != _PLAYBACK_RATE and abs(timing.fps - used_fps) > tolerance_fps
    ]


def _list_timings(dataset: Dataset, num_frames: int) -> dict[str, _FrameTiming]:
    """Return the timing by each element that states one, the most reliable first (PS3.3 C.7.6.5).

    1. FrameTimeVector: the ms between each frame and the one before, such as 0, 33, 34; the first value is meaningless.
    2. FrameTime: the constant ms between frames. It comes first if it contradicts the vector, and FrameIncrementPointer
       names it as the element to use.
    3. CineRate, then RecommendedDisplayFrameRate: frames per second.

    Zeros count as unknown.
    """
    timings: dict[str, _FrameTiming] = {}
    intervals_ms = parse_numbers(dataset.get("FrameTimeVector"))
    has_value_per_frame = num_frames > 1 and len(intervals_ms) == num_frames
    if has_value_per_frame and min(intervals_ms[1:]) > 0:
        timings["FrameTimeVector"] = _FrameTiming(*timing_from_intervals(intervals_ms[1:]))
    frame_time_ms = _read_positive_number(dataset, "FrameTime")
    if frame_time_ms:
        constant_timing = _FrameTiming(fps=1000 / frame_time_ms)
        contradicts_vector = any(abs(timing.fps / constant_timing.fps - 1) > 0.1 for timing in timings.values())
        points_to_frame_time = dataset.get("FrameIncrementPointer") == _FRAME_TIME_TAG
        if contradicts_vector and points_to_frame_time:
            timings = {"FrameTime": constant_timing, **timings}  # the first entry is used
        else:
            timings["FrameTime"] = constant_timing
    for keyword in ("CineRate", _PLAYBACK_RATE):
        if fps := _read_positive_number(dataset, keyword):
            timings[keyword] = _FrameTiming(fps)
    return timings


def _read_positive_number(dataset: Dataset, keyword: str) -> float | None:
    """Return the first number of an element; None if there is none, or it is not positive."""
    numbers = parse_numbers(dataset.get(keyword))
    return numbers[0] if numbers and numbers[0] > 0 else None


def timing_from_intervals(intervals_ms: list[float]) -> tuple[float, tuple[float, ...]]:
    """Return frames per second, and the time of each frame in s if they are uneven, from the ms between frames."""
    total_ms = sum(intervals_ms)
    is_even = max(intervals_ms) - min(intervals_ms) <= 1e-3 * total_ms / len(intervals_ms)
    times = (elapsed / 1000 for elapsed in itertools.accumulate(intervals_ms, initial=0.0))
    return 1000 * len(intervals_ms) / total_ms, () if is_even else tuple(times)
