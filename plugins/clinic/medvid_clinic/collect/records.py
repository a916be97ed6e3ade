"""Summarise one file of an export as a `Record`, which holds no name, id, path or date and can therefore be cached.

An *export* is a folder of DICOM files from a hospital's archive, in which ``data collect`` looks for usable *cines*
(videos). ``scan.py`` calls `read_record` for each file. It classifies the file by its header, and checks a few frames
of a cine for a frozen image or colour Doppler. The reasons to exclude the file are stored in ``against``::

    {}                                              a usable cine
    {"colour": "colour Doppler, by its pixels"}     used only with --include colour
    {"": "not a DICOM file"}                        never used; the key is `ALWAYS_EXCLUDED`
"""

import datetime
import hashlib
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from medvid.cohort.pseudonyms import pseudonym
from medvid_clinic.collect import kinds
from medvid_clinic.collect.reports import ReportMeasurement, extract_measurements
from medvid_core.arrays import Array
from medvid_core.data.cases import Region
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_standard.datasets import Media
from medvid_standard.formats import dicom, dicom_frames, parse_numbers, read_modality, read_stage, read_view
from medvid_standard.formats import dicom_header as header
from medvid_standard.tables import id_key

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

VERSION = 5
"""Version of the cache. Increase it whenever the same file would get a different record."""

ID_ELEMENTS = {"uid": "StudyInstanceUID", "accession": "AccessionNumber", "patient": "PatientID"}
"""Kind of join key → the DICOM element that holds it."""

LOOSE_PREFIX = "~"
"""Prefix for a key of `ID_ELEMENTS`; it marks the variant of the id that ignores case and leading zeros."""

ALWAYS_EXCLUDED = ""
"""The key in `Record.against` of a reason that no value of ``--include`` overrides."""

_INCLUDE_OPTION_BY_KIND = {"colour": "colour", "other modality": "other"}
_KEYWORDS = (
    *("SOPClassUID", "SOPInstanceUID", "Modality", "SeriesNumber", "AccessionNumber", "StudyDate", "Manufacturer"),
    *("ManufacturerModelName", "PatientSex", "PatientAge", "PatientBirthDate", "StageCodeSequence", "StageName"),
    *("StageNumber", "ViewCodeSequence", "ViewName", "ContentSequence"),
)
_MIN_FRAMES = 10  # a cine is too short if it is below both minimums
_MIN_DURATION_S = 0.4
_NUM_INSPECTED_FRAMES = 8
_AGE_UNITS_PER_YEAR = {"D": 365, "W": 52, "M": 12, "Y": 1}


@dataclass(slots=True)
class Record:
    """The pseudonymised summary of one file. Empty values are unknown. The field names are stored in the cache.

    Attributes:
        kind: such as ``cine``, ``colour``, ``still`` or ``report``.
        against: the reasons to exclude the file. The key is the value of ``--include`` that overrides the reason, or
            `ALWAYS_EXCLUDED` if none does.
        patient: a pseudonym, as are ``study``, ``instance`` and ``stage`` (of a stress protocol).
        unissued: the pseudonym that the patient has in files without IssuerOfPatientID.
        person: a pseudonym of PatientID and birth date, regardless of the issuer.
        ids: the keys of `ID_ELEMENTS`, and ``date`` → the value, hashed by `hash_join_key`.
        day: the date of the study, in days since an origin that depends on the pseudonym key.
        series: the SeriesNumber.
        pixels: hash of a cine's size and stored pixels.
        fps: as in `medvid_core.data.cases.Case`, as are ``frames``, ``spacing``, ``times_s``, ``view`` and
            ``regions``.
        metadata: vendor, machine, sex and age band.
        measured: the measurements of a structured report.
        placed: whether the header gives the position or cardiac phase of its frames. They may then be regrouped
            into cines across files: see `medvid_clinic.collect.slices`.
        is_mr: whether the modality is MR.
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
    measured: tuple[ReportMeasurement, ...] = ()
    placed: bool = False
    is_mr: bool = False
    regions: tuple[Region, ...] = ()


def make_excluded_record(kind: str, reason: str) -> Record:
    """Return the record of a file that is never used, and of which nothing else is known."""
    return Record(kind, against={ALWAYS_EXCLUDED: reason})


def hash_join_key(text: str) -> str:
    """Return the keyed hash of an id or a date, by which files and table rows are matched."""
    return pseudonym("join", text)


@dicom.omit_sizes_from_errors()  # files are counted by their reason
def read_record(path: Path) -> Record:
    """Read the header of a file and, of a cine, eight frames. An unreadable file has the kind ``damaged``."""
    try:
        with path.open("rb") as file:
            if not file.read(1):
                return make_excluded_record("damaged", "the file is empty")
    except OSError as error:
        return make_excluded_record("damaged", f"it cannot be opened: {error.strerror}")
    if path.name.upper() != "DICOMDIR" and not dicom.recognises(path):
        if path.suffix.lower() in (".zip", ".7z", ".rar", ".tar", ".gz", ".tgz", ".iso"):
            return make_excluded_record("archive", "an archive: unpack it if it holds studies")
        return make_excluded_record("not dicom", "not a DICOM file")
    record = Record("damaged", against={})  # in case not even the header can be read
    try:
        with dicom.open_elements(str(path), _KEYWORDS) as dataset:
            record = _read_header_record(dataset, path)
            if ALWAYS_EXCLUDED not in record.against:
                record.pixels = _hash_pixels(path, dataset)
        is_candidate_cine = bool(record.pixels)
        if is_candidate_cine:
            inspect_frames(Media("dicom", (path,)), record)
    except DataError as error:
        return mark_damaged(record, error)
    return record


def mark_damaged(record: Record, error: DataError) -> Record:
    """Return a copy of a record that is excluded as damaged, with the error as the reason."""
    return replace(record, kind="damaged", against={ALWAYS_EXCLUDED: str(error)}, pixels="", placed=False)


def _read_header_record(dataset: Dataset, path: Path) -> Record:
    """Summarise a file by its header alone, replacing every id by a pseudonym or a keyed hash."""
    frames = int(dataset.get("NumberOfFrames") or 0)
    if not frames and "Rows" in dataset:  # a single image has no NumberOfFrames
        frames = 1
    kind, reason = kinds.classify_dicom(dataset, frames)
    has_positions = kind in ("other modality", "still", "cine") and _has_frame_positions(dataset, path, frames)
    stage, is_rest = read_stage(dataset)
    exclusions = {_get_include_option(kind, frames): reason} if reason else {}
    if not is_rest:
        exclusions["stress"] = "a stage other than rest"
    date = parse_date(header.read_text(dataset, "StudyDate"))
    birth_date = parse_date(header.read_text(dataset, "PatientBirthDate"))
    ids = _read_join_ids(dataset, date)
    may_be_used = ALWAYS_EXCLUDED not in exclusions or has_positions
    return Record(
        kind=kind,
        against=exclusions,
        patient="" if header.is_placeholder(dataset) else header.patient_pseudonym(dataset),
        unissued=header.patient_pseudonym_without_issuer(dataset),
        person=hash_join_key(f"{ids['patient']} {birth_date}") if ids["patient"] and birth_date else "",
        study=header.study_pseudonym(dataset),
        instance=pseudonym("file", header.read_text(dataset, "SOPInstanceUID")),
        stage=pseudonym("stage", stage),
        ids={name: hash_join_key(text) for name, text in ids.items() if text},
        day=_conceal_date(date) if date else None,
        series=max(parse_numbers(dataset.get("SeriesNumber")), default=0),
        frames=frames,
        view=read_view(dataset),
        metadata=_read_metadata(dataset, date) if may_be_used else {},
        measured=tuple(extract_measurements(dataset, {})) if kind == "report" else (),
        placed=has_positions,
        is_mr=read_modality(dataset) == "MR",
    )


def _get_include_option(kind: str, frames: int) -> str:
    """Return the value of ``--include`` that admits an excluded file. No value admits a single image."""
    if frames <= 1:
        return ALWAYS_EXCLUDED
    return _INCLUDE_OPTION_BY_KIND.get(kind, ALWAYS_EXCLUDED)


def _read_join_ids(dataset: Dataset, date: datetime.date | None) -> dict[str, str]:
    """Return the values, not yet hashed, by which a file can be matched with a row of the user's table of labels."""
    ids = {name: header.read_text(dataset, keyword) for name, keyword in ID_ELEMENTS.items()}
    ids["date"] = str(date or "")
    return ids | {LOOSE_PREFIX + name: id_key(ids[name]) for name in ("accession", "patient")}


def _conceal_date(date: datetime.date) -> int:
    """Return a day number with a secret offset, which hides the date but keeps the intervals between studies."""
    secret_offset = int(pseudonym("date", "origin")[:6], 16)
    return date.toordinal() + secret_offset


def _has_frame_positions(dataset: Dataset, path: Path, frames: int) -> bool:
    """Return whether the header gives the position or the cardiac phase of the file's frames."""
    if frames != 1:
        return frames > 1 and dicom_frames.has_frame_layout(dataset)
    (frame,) = dicom_frames.read_frames_metadata(dataset, str(path), 1)
    return bool(frame.position) or frame.trigger_ms is not None or frame.phase is not None


def _hash_pixels(path: Path, dataset: Dataset) -> str:
    """Return a hash of the image size and the stored pixel data, which are not decoded. It reveals duplicates."""
    from pydicom import dcmread

    digest = hashlib.sha256(f"{dataset.Rows} {dataset.Columns} ".encode())
    digest.update(dcmread(path, specific_tags=["PixelData"], force=True).get("PixelData") or b"")
    return digest.hexdigest()[:32]


def inspect_frames(media: Media, record: Record) -> Array:
    """Update a record with timing, spacing and checks of the pixels, and return the evenly spaced frames it read."""
    info = media.read_header()
    record.frames = info.frames
    record.fps = info.fps
    record.spacing = info.spacing
    record.times_s = info.times_s
    record.regions = info.regions
    lasts_long_enough = info.fps and info.frames / info.fps >= _MIN_DURATION_S
    if info.frames < _MIN_FRAMES and not lasts_long_enough:
        record.against["short"] = f"under {_MIN_FRAMES} frames and {_MIN_DURATION_S} s"
    frame_indices = np.linspace(0, info.frames - 1, min(info.frames, _NUM_INSPECTED_FRAMES), dtype=int).tolist()
    images = read_images(replace(media.source(), as_recorded=True), frame_indices)
    is_frozen = all(np.array_equal(images[0], image) for image in images[1:])
    if is_frozen:
        record.kind = "still"
        record.against = {ALWAYS_EXCLUDED: "a frozen or blank image"}
        record.pixels = ""
    elif record.kind == "cine" and kinds.measure_flow_fraction(images) > kinds.MAX_B_MODE_FLOW_FRACTION:
        record.kind = "colour"
        record.against = {"colour": "colour Doppler, by its pixels", **record.against}
    return images


def parse_date(text: str) -> datetime.date | None:
    """Read a date that begins with its year, or ``31.12.2020``; a time may follow. None for anything else."""
    text = re.sub(r"^(\d\d?)\.(\d\d?)\.(\d{4})", r"\3-\2-\1", text)
    match = re.match(r"(\d{4})[-./](\d\d?)[-./](\d\d?)(?!\d)", text) or re.match(r"(\d{4})(\d\d)(\d\d)", text)
    try:
        return datetime.date(*map(int, match.groups())) if match else None
    except ValueError:
        return None


def _read_metadata(dataset: Dataset, date: datetime.date | None) -> dict[str, str]:
    manufacturer = header.read_text(dataset, "Manufacturer")
    sex = header.read_text(dataset, "PatientSex").upper()
    vendor = re.split(r"[\s,_]", manufacturer.casefold())[0]
    return {
        "vendor": "ge" if vendor in ("gems", "g.e.") else vendor,
        "machine": f"{manufacturer} {header.read_text(dataset, 'ManufacturerModelName')}".strip(),
        "sex": sex if sex in ("F", "M", "O") else "",
        "age_band": _get_age_band(dataset, date),
    }


def _get_age_band(dataset: Dataset, date: datetime.date | None) -> str:
    """Return the decade of life, written as ``10 to 19`` because a spreadsheet turns ``10-19`` into a date."""
    birth_date = parse_date(header.read_text(dataset, "PatientBirthDate"))
    if stated_age := re.fullmatch(r"(\d{1,3})([DWMY])", header.read_text(dataset, "PatientAge")):
        years = int(stated_age[1]) // _AGE_UNITS_PER_YEAR[stated_age[2]]
    elif birth_date and date and birth_date <= date:
        years = date.year - birth_date.year
        if (date.month, date.day) < (birth_date.month, birth_date.day):
            years -= 1
    else:
        return ""
    decade = years // 10 * 10
    return "90 and over" if years >= 90 else f"{decade} to {decade + 9}"
