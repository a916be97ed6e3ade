"""Read one file into a record, which holds no name, id, path or date and can therefore be cached."""

import datetime
import hashlib
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from medvid.cohort.pseudonyms import pseudonym
from medvid_clinic.collect import kinds
from medvid_clinic.collect.reports import Measured, measurements
from medvid_core.arrays import Array
from medvid_core.data.cases import Region
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_standard.datasets import Media
from medvid_standard.formats import dicom, dicom_frames, modality, numbers, stage_of, view_of
from medvid_standard.formats import dicom_header as header
from medvid_standard.tables import id_key

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

VERSION = 5
"""Raise it when a file would get another record, so that caches are not used."""

IDS = {"uid": "StudyInstanceUID", "accession": "AccessionNumber", "patient": "PatientID"}
"""Elements by which a table can name a study."""

LOOSE = "~"
"""Put before a key of `IDS`, it names the id without case and leading zeros."""

_KEYWORDS = (
    *("SOPClassUID", "SOPInstanceUID", "Modality", "SeriesNumber", "AccessionNumber", "StudyDate", "Manufacturer"),
    *("ManufacturerModelName", "PatientSex", "PatientAge", "PatientBirthDate", "StageCodeSequence", "StageName"),
    *("StageNumber", "ViewCodeSequence", "ViewName", "ContentSequence"),
)
_LEAST_FRAMES, _LEAST_S, _LOOKED_AT = 10, 0.4, 8
_PER_YEAR = {"D": 365, "W": 52, "M": 12, "Y": 1}


@dataclass(slots=True)
class Record:
    """What one file is. Empty values are unknown.

    Attributes:
        kind: such as ``cine``, ``colour``, ``still`` or ``report``.
        against: the reasons to leave it out, each under the word of ``--include`` that overrules it, or under ``""``.
        patient: a pseudonym, like ``study``, ``instance`` and ``stage``.
        unissued: the pseudonym that the patient has in files without IssuerOfPatientID.
        person: a pseudonym of PatientID and birth date, whoever issued the id.
        ids: keys of `IDS`, and ``date`` → `hidden` value.
        day: of the study, counted from a day that depends on the key.
        series: number of its series.
        pixels: hash of a cine's size and stored pixels.
        fps: as in `medvid_core.data.cases.Case`, like ``frames``, ``spacing``, ``times_s``, ``view`` and
            ``regions``.
        metadata: vendor, machine, sex and age band.
        measured: the numbers of a report.
        placed: whether its header says where or when its frames were taken, so that they may be of other cines than
            one of the whole file: see `medvid_clinic.collect.slices`.
        is_mr: whether it is of magnetic resonance.
    """

    kind: str
    against: dict[str, str]
    patient: str = ""
    unissued: str = ""
    person: str = ""
    study: str = ""
    instance: str = ""
    stage: str = ""
    ids: dict[str, str] = field(default_factory=dict)
    day: int | None = None
    series: float = 0
    pixels: str = ""
    frames: int = 0
    fps: float | None = None
    spacing: tuple[float, float] | None = None
    times_s: tuple[float, ...] = ()
    view: str = ""
    metadata: dict[str, str] = field(default_factory=dict)
    measured: tuple[Measured, ...] = ()
    placed: bool = False
    is_mr: bool = False
    regions: tuple[Region, ...] = ()


def hidden(text: str) -> str:
    """Return an id or a date in the form in which files and tables are compared."""
    return pseudonym("join", text)


@dicom.omit_sizes_from_errors()  # files are counted by their reason
def read_record(path: Path) -> Record:
    """Read the header of a file and, of a cine, eight frames. An unreadable file has the kind ``damaged``."""
    try:
        with path.open("rb") as file:
            if not file.read(1):
                return Record("damaged", {"": "the file is empty"})
    except OSError as error:
        return Record("damaged", {"": f"it cannot be opened: {error.strerror}"})
    if path.name.upper() != "DICOMDIR" and not dicom.recognises(path):
        if path.suffix.lower() in (".zip", ".7z", ".rar", ".tar", ".gz", ".tgz", ".iso"):
            return Record("archive", {"": "an archive: unpack it if it holds studies"})
        return Record("not dicom", {"": "not a DICOM file"})
    record = Record("damaged", {})
    try:
        with dicom.elements(str(path), _KEYWORDS) as dataset:
            record = _from_header(dataset, path)
            if "" not in record.against:
                record.pixels = _pixel_hash(path, dataset)
        if record.pixels:
            look(Media("dicom", (path,)), record)
    except DataError as error:
        return damaged(record, error)
    return record


def damaged(record: Record, error: DataError) -> Record:
    """Return a record of what cannot be read."""
    return replace(record, kind="damaged", against={"": str(error)}, pixels="", placed=False)


def _from_header(dataset: Dataset, path: Path) -> Record:
    frames = int(dataset.get("NumberOfFrames") or "Rows" in dataset)
    kind, reason = kinds.kind_of(dataset, frames)
    placed = kind in ("other modality", "still", "cine") and _is_placed(dataset, path, frames)
    option = {"colour": "colour", "other modality": "other"}.get(kind, "") if frames > 1 else ""
    against = {option: reason} if reason else {}
    stage, rest = stage_of(dataset)
    if not rest:
        against["stress"] = "a stage other than rest"
    date, born = (date_of(header.text(dataset, keyword)) for keyword in ("StudyDate", "PatientBirthDate"))
    ids = {name: header.text(dataset, keyword) for name, keyword in IDS.items()} | {"date": str(date or "")}
    ids |= {LOOSE + name: id_key(ids[name]) for name in ("accession", "patient")}
    return Record(
        kind,
        against,
        patient="" if header.is_placeholder(dataset) else header.patient(dataset),
        unissued=header.unissued_patient(dataset),
        person=hidden(f"{ids['patient']} {born}") if ids["patient"] and born else "",
        study=header.study(dataset),
        instance=pseudonym("file", header.text(dataset, "SOPInstanceUID")),
        stage=pseudonym("stage", stage),
        ids={name: hidden(text) for name, text in ids.items() if text},
        day=date.toordinal() + int(pseudonym("date", "origin")[:6], 16) if date else None,
        series=max(numbers(dataset.get("SeriesNumber")), default=0),
        frames=frames,
        view=view_of(dataset),
        metadata={} if "" in against and not placed else _metadata(dataset, date),
        measured=tuple(measurements(dataset, {})) if kind == "report" else (),
        placed=placed,
        is_mr=modality(dataset) == "MR",
    )


def _is_placed(dataset: Dataset, path: Path, frames: int) -> bool:
    if frames != 1:
        return frames > 1 and dicom_frames.is_laid_out(dataset)
    (frame,) = dicom_frames.frames_of(dataset, str(path), 1)
    return bool(frame.position) or frame.trigger_ms is not None or frame.phase is not None


def _pixel_hash(path: Path, dataset: Dataset) -> str:
    from pydicom import dcmread

    digest = hashlib.sha256(f"{dataset.Rows} {dataset.Columns} ".encode())
    digest.update(dcmread(path, specific_tags=["PixelData"], force=True).get("PixelData") or b"")
    return digest.hexdigest()[:32]


def look(media: Media, record: Record) -> Array:
    """Add to a record what only the reader of cines can tell, and return the frames that were looked at."""
    info = media.measure()
    record.frames, record.fps, record.spacing, record.times_s = info.frames, info.fps, info.spacing, info.times_s
    record.regions = info.regions
    if info.frames < _LEAST_FRAMES and not (info.fps and info.frames / info.fps >= _LEAST_S):
        record.against["short"] = f"under {_LEAST_FRAMES} frames and {_LEAST_S} s"
    chosen = np.linspace(0, info.frames - 1, min(info.frames, _LOOKED_AT), dtype=int).tolist()
    images = read_images(replace(media.source(), as_recorded=True), chosen)
    if all(np.array_equal(images[0], image) for image in images[1:]):
        record.kind, record.against, record.pixels = "still", {"": "a frozen or blank picture"}, ""
    elif record.kind == "cine" and kinds.flow_share(images) > kinds.COLOURED:
        record.kind, record.against = "colour", {"colour": "colour Doppler, by its pixels", **record.against}
    return images


def date_of(text: str) -> datetime.date | None:
    """Read a date that begins with its year, or ``31.12.2020``; a time may follow. None for anything else."""
    text = re.sub(r"^(\d\d?)\.(\d\d?)\.(\d{4})", r"\3-\2-\1", text)
    found = re.match(r"(\d{4})[-./](\d\d?)[-./](\d\d?)(?!\d)", text) or re.match(r"(\d{4})(\d\d)(\d\d)", text)
    try:
        return datetime.date(*map(int, found.groups())) if found else None
    except ValueError:
        return None


def _metadata(dataset: Dataset, date: datetime.date | None) -> dict[str, str]:
    maker = header.text(dataset, "Manufacturer")
    sex = header.text(dataset, "PatientSex").upper()
    vendor = re.split(r"[\s,_]", maker.casefold())[0]
    return {
        "vendor": "ge" if vendor in ("gems", "g.e.") else vendor,
        "machine": f"{maker} {header.text(dataset, 'ManufacturerModelName')}".strip(),
        "sex": sex if sex in ("F", "M", "O") else "",
        "age_band": _age_band(dataset, date),
    }


def _age_band(dataset: Dataset, date: datetime.date | None) -> str:
    """The decade of life, as ``10 to 19``: a spreadsheet turns ``10-19`` into a date."""
    born = date_of(header.text(dataset, "PatientBirthDate"))
    if stated := re.fullmatch(r"(\d{1,3})([DWMY])", header.text(dataset, "PatientAge")):
        years = int(stated[1]) // _PER_YEAR[stated[2]]
    elif born and date and born <= date:
        years = date.year - born.year - ((date.month, date.day) < (born.month, born.day))
    else:
        return ""
    return "90 and over" if years >= 90 else f"{years // 10 * 10} to {years // 10 * 10 + 9}"
