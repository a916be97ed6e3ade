"""Read modality, view, ultrasound mode, stress stage and pixel spacing from a DICOM header.

An ultrasound image is a capture of the scanner's screen. Its header lists *regions*: rectangles, each with a scale of
its own. A *sector* is a region with a 2D image; see `medvid_standard.formats.ultrasound_regions`.
"""

import re
from typing import TYPE_CHECKING, Any

from medvid.audience import for_commands
from medvid.measuring.vocabulary import TERMS, find_term
from medvid_core.data.cases import Case, is_same_scale
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark
from medvid_standard.formats.dicom_header import find_element, parse_numbers, read_text, storage_class
from medvid_standard.formats.ultrasound_regions import (
    M_MODE_FORMAT,
    SPECTRAL_FORMAT,
    list_sector_spacings,
    read_regions,
)

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

SPECTRAL, M_MODE, RENDERING = Case.MODES

_ULTRASOUND_CLASSES = ("3", "3.1", "6", "6.1", "6.2")  # SOP classes: their UIDs after 1.2.840.10008.5.1.4.1.1.
_OTHER_MODALITIES = ("CT", "ES", "GM", "IVOCT", "IVUS", "MR", "NM", "OCT", "OP", "OPT", "PT", "RF", "XA", "XC")
_VIEW_BY_CODE = {entry.code: entry.name for entry in TERMS if entry.kind == "view"}

# Bits of the fourth value of ImageType (PS3.3 C.8.5.6.1.1).
_M_MODE_BITS = 0x22
_SPECTRAL_BITS = 0x0C
_VOLUME_BITS = 0x40

# Reasons why the pixel size is unknown.
_RESIZED = "as in a resized copy. Use the original"
_CONTRADICTED_SPACING = f"PixelSpacing contradicts the ultrasound regions, {_RESIZED}"
_DEFAULT_SPACING = "a PixelSpacing of exactly 1 mm is what converters write by default. Use the original"
_REGIONS_OUTSIDE_IMAGE = f"the ultrasound regions extend beyond the image, {_RESIZED}"

# resting state, before procedure (CID 12002); baseline state; retired codes for images at baseline and before stress
_REST_CODES = ("128975004", "307153007", "128974000", "P5-01201", "P5-01202")
_REST_NAMES = re.compile(r"rest(ing)?|base(line)?|pre.?(exercise|stress)", re.IGNORECASE)


def read_calibration(dataset: Dataset) -> dict[str, Any]:
    """Return ``spacing``, ``regions``, ``modality``, ``shows`` (mode or view) and ``notes`` of a `CineInfo`.

    Ultrasound regions set the scale (PS3.3 C.8.5.5); without them, `PixelSpacing` does. There is one ``spacing`` only
    if all regions that have a scale agree. A `PixelSpacing` of 1 in ultrasound is what converters write by default.
    """
    mode = read_mode(dataset) if is_ultrasound(dataset) else ""
    mode_or_view = mode or read_view(dataset)
    return {"spacing": None, "modality": read_modality(dataset), "shows": mode_or_view, **_read_spacing_fields(dataset)}


def _read_spacing_fields(dataset: Dataset) -> dict[str, Any]:
    """Return whichever of ``spacing``, ``regions`` and ``notes`` apply; see `read_calibration`."""
    values = parse_numbers(find_element(dataset, "PixelSpacing", "PixelMeasuresSequence"))
    pixel_spacing = (values[0], values[1]) if len(values) == 2 and min(values) > 0 else None
    if dataset.get("SequenceOfUltrasoundRegions"):
        return _read_region_fields(dataset, pixel_spacing)
    if pixel_spacing == (1, 1) and is_ultrasound(dataset):
        return _unknown_spacing_fields(_DEFAULT_SPACING)
    return {"spacing": pixel_spacing}


def _read_region_fields(dataset: Dataset, pixel_spacing: tuple[float, float] | None) -> dict[str, Any]:
    """Return the same for a header that has ultrasound regions. Its PixelSpacing then only serves as a check."""
    image_regions = read_regions(dataset)
    if image_regions is None:
        return _unknown_spacing_fields(_REGIONS_OUTSIDE_IMAGE)
    sector_spacings = list_sector_spacings(image_regions)
    if not sector_spacings:
        return {}
    if pixel_spacing and pixel_spacing != (1, 1):
        matches_a_sector = any(is_same_scale(pixel_spacing, spacing) for spacing in sector_spacings)
        if not matches_a_sector:
            return _unknown_spacing_fields(_CONTRADICTED_SPACING)
    have_one_scale = all(is_same_scale(sector_spacings[0], spacing) for spacing in sector_spacings)
    if not have_one_scale:
        return {"regions": image_regions}
    top, left, bottom, right, _, _ = image_regions[0]
    is_whole_image = len(image_regions) == 1 and (top, left, bottom, right) == (0, 0, dataset.Rows, dataset.Columns)
    return {"spacing": sector_spacings[0], "regions": () if is_whole_image else image_regions}


def read_modality(dataset: Dataset) -> str:
    """Return the Modality code, such as ``US`` or ``MR``; empty for an uninformative one, such as ``OT``."""
    code = read_text(dataset, "Modality")
    if code == "US" or code in _OTHER_MODALITIES:
        return code
    # Converters give an ultrasound SOP class to any video, so it counts only if the modality says nothing.
    return "US" if storage_class(dataset) in _ULTRASOUND_CLASSES else ""


def is_ultrasound(dataset: Dataset) -> bool:
    """Whether the modality is ultrasound or, if the modality is uninformative, the SOP class is."""
    return read_modality(dataset) in ("US", "IVUS")


def read_mode(dataset: Dataset) -> str:
    """Return which of `Case.MODES` an ultrasound file shows, alone or beside a sector; empty for plain 2D."""
    formats = {region.get("RegionSpatialFormat") for region in dataset.get("SequenceOfUltrasoundRegions") or ()}
    bits = read_mode_bits(dataset)
    if SPECTRAL_FORMAT in formats:
        return SPECTRAL
    if M_MODE_FORMAT in formats or bits & _M_MODE_BITS:
        return M_MODE
    if bits & _SPECTRAL_BITS:
        return SPECTRAL
    if bits & _VOLUME_BITS:
        return RENDERING
    return ""


def read_mode_bits(dataset: Dataset) -> int:
    """Return the fourth value of `ImageType`, which has a bit for each ultrasound mode; 0 without one."""
    image_type = dataset.get("ImageType") or ""  # such as ["ORIGINAL", "PRIMARY", "EPICARDIAL", "0011"]
    if isinstance(image_type, str) or len(image_type) < 4:
        return 0
    hex_digits = image_type[3]
    return int(hex_digits, 16) if re.fullmatch("[0-9A-Fa-f]{1,4}", hex_digits) else 0


def read_code(item: Dataset, keyword: str) -> str:
    """Return the first code in a code sequence; empty without one. The retired scheme SRT is mapped to SNOMED CT."""
    code = next(iter(item.get(keyword) or ()), None)
    if code is None:
        return ""
    value = str(code.get("CodeValue") or "")
    if code.get("CodingSchemeDesignator") not in ("SRT", "SNM3"):
        return value
    from pydicom.sr.coding import snomed_mapping  # type: ignore[attr-defined]  # slow to import

    return str(snomed_mapping["SRT"].get(value, value))


def read_view(item: Dataset, keyword: str = "ViewCodeSequence") -> str:
    """Return the view by its code or name; empty if the vocabulary lacks it, since free text may hold anything."""
    name = str(item.get("ViewName") or "")
    view_term = None if name.isdecimal() else find_term(name, "view")
    return _VIEW_BY_CODE.get(read_code(item, keyword), view_term.name if view_term else "")


def is_rest(code: str) -> bool:
    """Whether the code of a stage means rest."""
    return code in _REST_CODES


def read_stage(dataset: Dataset) -> tuple[str, bool]:
    """Return an identifier of the stress echo stage (empty if there are no stages), and whether that stage is rest."""
    code = read_code(dataset, "StageCodeSequence")
    name = str(dataset.get("StageName") or "").strip()
    numbers = parse_numbers(dataset.get("StageNumber"))
    stage = f"{code}{name}{numbers or ''}"
    if code:
        return stage, is_rest(code)
    if _REST_NAMES.fullmatch(name):
        return stage, True
    if numbers:
        return stage, numbers[0] <= 1  # the first stage is taken for rest
    return stage, not name  # and so is a file that names no stage


def _unknown_spacing_fields(reason: str) -> dict[str, Any]:
    alternative = for_commands(", or give spacing_mm in a manifest")
    return {"notes": (Remark("doubt", f"The pixel size is unknown: {reason}{alternative}.", code=CineInfo.UNSCALED),)}
