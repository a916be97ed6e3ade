"""The original DICOM headers of a cine (a video), from which its DICOM results take their patient and study.

`read_cine` reads the headers of a predicted video again, and `SourceCine` provides what the writers need: its source
files and frames, view, stress stage and pixel size. The headers identify the patient, and must never reach a message or
a file name.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pydicom.dataset import Dataset

from medvid.measuring.echo_views import get_view
from medvid.measuring.vocabulary import find_term
from medvid_clinic.collect.kinds import classify_dicom
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.formats import dicom, parse_numbers, read_modality, read_mode, read_stage, read_view, series
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import study_pseudonym

REQUIRED_ELEMENTS = (
    *("PatientName", "PatientID", "PatientBirthDate", "PatientSex", "StudyInstanceUID", "StudyDate", "StudyTime"),
    *("StudyID", "AccessionNumber", "ReferringPhysicianName"),
)
"""Patient and study elements that every result object has, even if they are empty."""
OPTIONAL_ELEMENTS = (
    *("IssuerOfPatientID", "IssuerOfPatientIDQualifiersSequence", "IssuerOfAccessionNumberSequence"),
    *("StudyDescription", "PatientAge", "PatientSize", "PatientWeight", "SpecificCharacterSet"),
)
"""Elements that are copied only if the cine has them."""

_UIDS = ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID")
_ELEMENTS_TO_READ = (
    *REQUIRED_ELEMENTS,
    *OPTIONAL_ELEMENTS,
    *_UIDS,
    *("Modality", "Rows", "Columns", "NumberOfFrames", "PixelAspectRatio", "Laterality"),
    *("LossyImageCompression", "LossyImageCompressionRatio", "LossyImageCompressionMethod"),
    *("StageName", "StageNumber", "StageCodeSequence", "ViewName", "ViewCodeSequence"),
    *("FrameOfReferenceUID", "ImagePositionPatient", "ImageOrientationPatient", "PixelSpacing", "SliceThickness"),
)


@dataclass(frozen=True, repr=False)
class SourceCine:
    """A video with its DICOM headers.

    Attributes:
        case: the video.
        files: the header of each of its files.
        frames: for each frame, the header of its file, and its position and timing.
    """

    case: Case
    files: Sequence[Dataset]
    frames: Sequence[tuple[Dataset, Frame]] = ()

    def list_source_frames(self) -> list[tuple[Dataset, list[int] | None]]:
        """Return each file's header with the 1-based numbers of the frames that the video uses; None means all."""
        numbers_by_file: dict[int, list[int]] = {id(file): [] for file in self.files}
        for file, frame in self.frames:
            numbers_by_file[id(file)].append(frame.stored + 1)
        source_frames: list[tuple[Dataset, list[int] | None]] = []
        for file, frame_numbers in zip(self.files, numbers_by_file.values(), strict=True):
            uses_some_frames_only = 0 < len(frame_numbers) < int(file.get("NumberOfFrames") or 1)
            source_frames.append((file, frame_numbers if uses_some_frames_only else None))
        return source_frames

    @property
    def header(self) -> Dataset:
        """The header of the first file."""
        return self.files[0]

    @property
    def study(self) -> str:
        """The pseudonym of its study."""
        return study_pseudonym(self.header)

    @property
    def is_ultrasound(self) -> bool:
        """Whether the codes and formulas of echocardiography may apply."""
        return bool(self.header.get("Modality") == "US")

    @property
    def non_sector_content(self) -> str:
        """What an ultrasound file shows instead of a moving sector, such as M-mode; else empty."""
        kind, description = classify_dicom(self.header, self.case.frames)
        return description if kind in ("spectral", "m-mode", "3d", "still") else ""

    @property
    def unexpected_mode(self) -> str:
        """The mode that it shows, such as M-mode, unless the data set gives that as its view; else empty."""
        return replace(self.case, shows=read_mode(self.header)).unexpected_mode

    @property
    def stage(self) -> str:
        """A description of the stage of a stress protocol; empty at rest."""
        _, is_rest = read_stage(self.header)
        coded = [
            code.get("CodeMeaning") or code.get("CodeValue") for code in self.header.get("StageCodeSequence") or ()
        ]
        texts = ("stress stage", self.header.get("StageNumber"), self.header.get("StageName"), *coded)
        return "" if is_rest else " ".join(str(text) for text in texts if text)

    @property
    def view(self) -> str:
        """The vocabulary's name for the view that the data set states, or else the header; empty if unknown."""
        view = get_view(self.case_from_header)
        return view if find_term(view, "view") else ""

    @property
    def case_from_header(self) -> Case:
        """The case with the modality, and the mode or view, of the header; not every data set reads them."""
        return replace(
            self.case, modality=read_modality(self.header), shows=read_mode(self.header) or read_view(self.header)
        )

    @property
    def pixel_size(self) -> tuple[float, float]:
        """Height and width of a pixel: in mm if the case has a spacing, else in proportion."""
        ratio = parse_numbers(self.header.get("PixelAspectRatio"))
        aspect = ratio[0] / ratio[1] if len(ratio) == 2 and min(ratio) > 0 else 1.0
        return self.case.spacing or (aspect, 1.0)


def is_dicom(video: Case) -> bool:
    """Whether a video is made of DICOM frames."""
    return video.streams["video"].reader in ("dicom", series.READER)


def read_cine(video: Case) -> SourceCine:
    """Read the headers of a DICOM video.

    Raises:
        DataError: a file cannot be read, or lacks a UID by which results refer to it.
    """
    source = video.streams["video"]
    files = {}
    for path in dict.fromkeys(source.paths):
        with dicom.open_elements(path, _ELEMENTS_TO_READ) as header:
            # pydicom parses lazily. Parsing everything inside this context keeps its errors and warnings, which may
            # quote a patient's name, from reaching the user.
            list(header.iterall())
            _repair_header(header)
        if missing := [keyword for keyword in _UIDS if not header.get(keyword)]:
            raise DataError(
                f"The video {video.case_id} has no {missing[0]}, so no result can refer to it. Predict on the "
                "original export, or leave --format out."
            )
        files[path] = header
    frames = [(files[frame.path], frame) for frame in series.list_frames_metadata(source)]
    return SourceCine(video, list(files.values()), frames)


def _repair_header(header: Dataset) -> None:
    """Repair dates and times in the format that preceded DICOM 3, and UTF-8 text that is not declared as such."""
    for keyword, separator in (("PatientBirthDate", "."), ("StudyDate", "."), ("StudyTime", ":")):
        if header.get(keyword):
            header[keyword].value = str(header[keyword].value).replace(separator, "")
    if not header.get("SpecificCharacterSet"):  # pydicom has read it as Latin-1
        for element in header.iterall():
            if element.VR in ("PN", "LO", "SH") and element.VM == 1:
                with suppress(UnicodeError):
                    element.value = str(element.value).encode("latin-1").decode()
