"""Building blocks of all DICOM result objects: patient and study elements, references, codes, and saving."""

import copy
import datetime
import io
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from highdicom.sr import CodedConcept
from pydicom import uid
from pydicom.charset import convert_encodings, decode_bytes, encode_string
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.sr.codedict import codes
from pydicom.sr.coding import Code
from pydicom.valuerep import CUSTOMIZABLE_CHARSET_VR, TEXT_VR_DELIMS

from medvid.measuring.vocabulary import Term
from medvid.system.hashes import hash_value
from medvid_clinic.results.cines import OPTIONAL_ELEMENTS, REQUIRED_ELEMENTS, SourceCine
from medvid_core import __version__
from medvid_core.io.files import atomic_write

PRIVATE_SCHEME = "99MEDVID"
"""The private coding scheme of names that have no standard code."""

_SERIES = {"segmentation": ("SEG", 901), "report": ("SR", 902), "overlay": ("OT", 903)}
"""Kind of result → its Modality and its SeriesNumber."""


@dataclass(frozen=True)
class ModelIdentity:
    """The identity of the model, as it is recorded in DICOM results.

    Attributes:
        name: ``distribution/name``.
        version: the distribution's version, and the first digits of the hashes of the weights and any calibration.
        digest: hash of the model and all settings.
    """

    name: str
    version: str
    digest: str

    def make_uid(self, *values: Any) -> str:
        """Return a UID that depends only on model, settings and these plain values."""
        return uid.generate_uid(entropy_srcs=[hash_value([self.digest, *values])])


def make_item(**elements: Any) -> Dataset:
    """Return a pydicom Dataset with these elements. A `Code` value becomes a sequence that holds that code."""
    dataset = Dataset()
    for keyword, value in elements.items():
        setattr(dataset, keyword, [CodedConcept.from_code(value)] if isinstance(value, Code) else value)
    return dataset


def to_long_string(text: str) -> str:
    """Return a text as a Long String: one line of at most 64 bytes, without backslashes."""
    return " ".join(text.replace("\\", "/").split()).encode()[:64].decode(errors="ignore")


def make_code(name: str, known_term: Term | None = None) -> Code:
    """Return the SNOMED CT code of a term; without one, a private code that means just the name."""
    if known_term and known_term.code:
        return Code(known_term.code, "SCT", known_term.meaning)
    return Code(hash_value(name)[:16], PRIVATE_SCHEME, to_long_string(name))


def create_result_object(kind: str, sop_class: str, source: Dataset, model: ModelIdentity) -> Dataset:
    """Return an empty ``segmentation``, ``report`` or ``overlay``, in a new series of the source's study."""
    modality, series_number = _SERIES[kind]
    now = datetime.datetime.now()
    dataset = make_item(
        **dict.fromkeys(REQUIRED_ELEMENTS, ""),
        SOPClassUID=sop_class,
        SOPInstanceUID=uid.generate_uid(None),
        SeriesInstanceUID=uid.generate_uid(None),
        SeriesNumber=series_number,
        SeriesDescription=f"AI {kind}, not for diagnosis",
        Modality=modality,
        InstanceNumber=1,
        ContentDate=f"{now:%Y%m%d}",
        ContentTime=f"{now:%H%M%S}",
        Manufacturer="medvid",
        ManufacturerModelName=model.name,
        DeviceSerialNumber=model.version,
        SoftwareVersions=__version__,
    )
    for keyword in (*REQUIRED_ELEMENTS, *OPTIONAL_ELEMENTS):
        if source.get(keyword):
            dataset.add(copy.deepcopy(source[keyword]))
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return dataset


def make_reference(file: Dataset, **elements: Any) -> Dataset:
    """Return an item that refers to a file."""
    return make_item(ReferencedSOPClassUID=file.SOPClassUID, ReferencedSOPInstanceUID=file.SOPInstanceUID, **elements)


def make_source_reference(file: Dataset, **elements: Any) -> Dataset:
    """Return an item that refers to a file as the source of a derived image."""
    return make_reference(
        file, PurposeOfReferenceCodeSequence=codes.DCM.SourceImageForImageProcessingOperation, **elements
    )


def make_derived_image_elements(cine: SourceCine, size: tuple[int, int], frames: int, bits: int) -> Dataset:
    """Return the elements of any image derived from a cine; ``size`` is its rows and columns."""
    files = [make_reference(file) for file in cine.files]
    series = make_item(SeriesInstanceUID=cine.header.SeriesInstanceUID, ReferencedInstanceSequence=files)
    return make_item(
        Rows=size[0],
        Columns=size[1],
        NumberOfFrames=frames,
        BitsAllocated=bits,
        BitsStored=bits,
        HighBit=bits - 1,
        PixelRepresentation=0,
        PatientOrientation="",
        ReferencedSeriesSequence=[series],
    )


def save_dicom(dataset: Dataset, path: Path) -> None:
    """Write a DICOM object atomically.

    It keeps the cine's character set, since some archives match names by their bytes; if that set cannot hold all
    texts, it is written in UTF-8.
    """
    texts = [
        element
        for element in dataset.iterall()
        if element.VR in CUSTOMIZABLE_CHARSET_VR and not str(element.value).isascii()
    ]
    if not all(_can_encode(dataset.get("SpecificCharacterSet"), str(element.value)) for element in texts):
        dataset.SpecificCharacterSet = "ISO_IR 192"
    if any(element.VR == "SH" and element.value == PRIVATE_SCHEME for element in dataset.iterall()):
        scheme = make_item(
            CodingSchemeDesignator=PRIVATE_SCHEME, CodingSchemeName="Names from the model's training data"
        )
        dataset.CodingSchemeIdentificationSequence = [scheme]
    path.parent.mkdir(parents=True, exist_ok=True)
    # The file is encoded in memory first. If pydicom wrote it, a disk error would lose its error code.
    content = io.BytesIO()
    dataset.save_as(content, enforce_file_format=True)
    with atomic_write(path, private=True) as temporary:
        temporary.write_bytes(content.getbuffer())


def _can_encode(character_set: Any, text: str) -> bool:
    """Whether a character set can encode a text that is not ASCII."""
    encodings = convert_encodings(character_set)
    if encodings[0] == convert_encodings(None)[0] and any("\x80" <= letter <= "\xff" for letter in text):
        return False  # pydicom would write Latin-1 where the standard allows only ASCII
    try:
        return decode_bytes(encode_string(text, encodings), encodings, TEXT_VR_DELIMS) == text
    except UnicodeError:
        return False
