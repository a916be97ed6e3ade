"""Summarise the header of a DICOM file as a `Record`, without any name, id or date.

Ids become pseudonyms or keyed hashes, the study date a day number with a secret offset, and the age a decade. Each
reason to exclude the file is stored under the value of ``--include`` that overrides it, or under `ALWAYS_EXCLUDED`.
"""

import datetime
import re
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.pseudonyms import pseudonym
from medvid_clinic.collect import kinds
from medvid_clinic.collect.records import (
    ALWAYS_EXCLUDED,
    ID_ELEMENTS,
    LOOSE_PREFIX,
    Record,
    hash_join_key,
)
from medvid_clinic.collect.reports import extract_measurements
from medvid_standard.formats import dicom_frames, parse_numbers, read_modality, read_stage, read_view
from medvid_standard.formats import dicom_header as header
from medvid_standard.tables import id_key

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

HEADER_KEYWORDS = (
    *("SOPClassUID", "SOPInstanceUID", "Modality", "SeriesNumber", "AccessionNumber", "StudyDate", "Manufacturer"),
    *("ManufacturerModelName", "PatientSex", "PatientAge", "PatientBirthDate", "StageCodeSequence", "StageName"),
    *("StageNumber", "ViewCodeSequence", "ViewName", "ContentSequence"),
)
"""The DICOM elements to read for `summarise_header`."""

_INCLUDE_OPTION_BY_KIND = {"colour": "colour", "other modality": "other"}
_AGE_UNITS_PER_YEAR = {"D": 365, "W": 52, "M": 12, "Y": 1}


def summarise_header(dataset: Dataset, path: Path) -> Record:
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
    date = _parse_date(header.read_text(dataset, "StudyDate"))
    birth_date = _parse_date(header.read_text(dataset, "PatientBirthDate"))
    ids = _read_join_ids(dataset, date)
    may_be_used = ALWAYS_EXCLUDED not in exclusions or has_positions
    return Record(
        kind=kind,
        exclusions=exclusions,
        patient="" if header.is_placeholder(dataset) else header.patient_pseudonym(dataset),
        patient_without_issuer=header.patient_pseudonym_without_issuer(dataset),
        id_and_birth_date=hash_join_key(f"{ids['patient']} {birth_date}") if ids["patient"] and birth_date else "",
        study=header.study_pseudonym(dataset),
        instance=pseudonym("file", header.read_text(dataset, "SOPInstanceUID")),
        stage=pseudonym("stage", stage),
        ids={name: hash_join_key(text) for name, text in ids.items() if text},
        day=_conceal_date(date) if date else None,
        series=max(parse_numbers(dataset.get("SeriesNumber")), default=0),
        frames=frames,
        view=read_view(dataset),
        metadata=_read_metadata(dataset, date) if may_be_used else {},
        measurements=tuple(extract_measurements(dataset, inherited={})) if kind == "report" else (),
        has_frame_positions=has_positions,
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


def _parse_date(text: str) -> datetime.date | None:
    """Read a date such as ``20201231``, ``2020-12-31`` or ``31.12.2020``; a time may follow. None for anything else."""
    year_first = re.sub(r"^(\d\d?)\.(\d\d?)\.(\d{4})", r"\3-\2-\1", text)
    with_separators = re.match(r"(\d{4})[-./](\d\d?)[-./](\d\d?)(?!\d)", year_first)
    match = with_separators or re.match(r"(\d{4})(\d\d)(\d\d)", year_first)
    if not match:
        return None
    year, month, day = map(int, match.groups())
    try:
        return datetime.date(year, month, day)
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
    birth_date = _parse_date(header.read_text(dataset, "PatientBirthDate"))
    if stated_age := re.fullmatch(r"(\d{1,3})([DWMY])", header.read_text(dataset, "PatientAge")):  # 045Y
        years = int(stated_age[1]) // _AGE_UNITS_PER_YEAR[stated_age[2]]
    elif birth_date and date and birth_date <= date:
        years = date.year - birth_date.year
        if (date.month, date.day) < (birth_date.month, birth_date.day):
            years -= 1
    else:
        return ""
    decade = years // 10 * 10
    return "90 and over" if years >= 90 else f"{decade} to {decade + 9}"
