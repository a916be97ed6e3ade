"""Read modality, view, ultrasound mode, ultrasound regions and pixel spacing from a DICOM header.

An ultrasound image is a capture of the scanner's screen. Its header lists *regions*: rectangles, each with a scale of
its own. A *sector* is a region with a 2D image, and a *strip* is one with M-mode or a Doppler spectrum, in which one
axis is time. Cases store each region as a plain tuple, a `Region`, whose fields `_CalibratedRegion` names.
"""

import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from medvid.audience import for_commands
from medvid.measuring.vocabulary import TERMS, find_term
from medvid_core.box import Box
from medvid_core.data.cases import Case, Region, is_same_scale
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark
from medvid_standard.formats.dicom_header import find_element, parse_numbers, read_text, storage_class

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

SPECTRAL, M_MODE, RENDERING = Case.MODES

SECTOR_FORMATS = (1,)
STRIP_FORMATS = (2, 3)
"""Values of RegionSpatialFormat: 2D images (sectors); M-mode and Doppler spectra (strips)."""

_M_MODE_FORMAT, _SPECTRAL_FORMAT = STRIP_FORMATS
_ULTRASOUND_CLASSES = ("3", "3.1", "6", "6.1", "6.2")
_TISSUE = 1  # RegionDataType, PS3.3 C.8.5.5
_COLOUR_FLOW = 2
_CENTIMETRE = 3  # PhysicalUnitsXDirection and PhysicalUnitsYDirection
_M_MODE_BITS = 0x22  # ImageType, PS3.3 C.8.5.6.1.1
_SPECTRAL_BITS = 0x0C
_VOLUME_BITS = 0x40
_MODALITIES = ("CT", "ES", "GM", "IVOCT", "IVUS", "MR", "NM", "OCT", "OP", "OPT", "PT", "RF", "XA", "XC")
_VIEWS = {entry.code: entry.name for entry in TERMS if entry.kind == "view"}
_RESIZED = "as in a resized copy. Use the original"
_CONTRADICTED_SPACING = f"PixelSpacing contradicts the ultrasound regions, {_RESIZED}"
_DEFAULT_SPACING = "a PixelSpacing of exactly 1 mm is what converters write by default. Use the original"
_REGIONS_OUTSIDE_IMAGE = f"the ultrasound regions extend beyond the image, {_RESIZED}"

# resting state, before procedure (CID 12002); baseline state; retired codes for images at baseline and before stress
_REST_CODES = ("128975004", "307153007", "128974000", "P5-01201", "P5-01202")
_REST_NAMES = re.compile(r"rest(ing)?|base(line)?|pre.?(exercise|stress)", re.IGNORECASE)


class _CalibratedRegion(NamedTuple):
    """A `Region` with named fields. ``bottom`` and ``right`` are exclusive; a strip has a spacing of 0."""

    top: int
    left: int
    bottom: int
    right: int
    row_spacing_mm: float
    column_spacing_mm: float

    @property
    def area(self) -> int:
        """The number of its pixels."""
        return (self.bottom - self.top) * (self.right - self.left)


def read_calibration(dataset: Dataset) -> dict[str, Any]:
    """Return ``spacing``, ``regions``, ``modality``, ``shows`` (mode or view) and ``notes`` of a `CineInfo`.

    Ultrasound regions set the scale (PS3.3 C.8.5.5); without them, `PixelSpacing` does. There is one ``spacing`` only
    if all regions that have a scale agree. A `PixelSpacing` of 1 in ultrasound is what converters write by default.
    """
    mode_or_view = (read_mode(dataset) if is_ultrasound(dataset) else "") or read_view(dataset)
    return {"spacing": None, "modality": read_modality(dataset), "shows": mode_or_view} | _read_spacing_fields(dataset)


def _read_spacing_fields(dataset: Dataset) -> dict[str, Any]:
    """Return whichever of ``spacing``, ``regions`` and ``notes`` apply; see `read_calibration`."""
    values = parse_numbers(find_element(dataset, "PixelSpacing", "PixelMeasuresSequence"))
    pixel_spacing = (values[0], values[1]) if len(values) == 2 and min(values) > 0 else None
    if not dataset.get("SequenceOfUltrasoundRegions"):
        is_default = pixel_spacing == (1, 1) and is_ultrasound(dataset)
        return _unknown_spacing_fields(_DEFAULT_SPACING) if is_default else {"spacing": pixel_spacing}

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
    if not all(is_same_scale(sector_spacings[0], spacing) for spacing in sector_spacings):
        return {"regions": image_regions}
    top, left, bottom, right, _, _ = image_regions[0]
    is_whole_image = len(image_regions) == 1 and (top, left, bottom, right) == (0, 0, dataset.Rows, dataset.Columns)
    return {"spacing": sector_spacings[0], "regions": () if is_whole_image else image_regions}


def list_sector_spacings(image_regions: Sequence[Region]) -> list[tuple[float, float]]:
    """Return the pixel spacing (row, column) of each sector among some regions, in mm."""
    named_regions = (_CalibratedRegion(*region) for region in image_regions)
    return [(region.row_spacing_mm, region.column_spacing_mm) for region in named_regions if region.row_spacing_mm]


def read_regions(dataset: Dataset) -> tuple[Region, ...] | None:
    """Return the sectors and strips of an image, the largest first.

    None means that one extends beyond the image: the image was cropped or resized later, so no region is valid.
    """
    image_regions: list[Region] = []
    for region, (top, left, bottom, right) in _list_corners(dataset, (*SECTOR_FORMATS, *STRIP_FORMATS)):
        if bottom > dataset.Rows or right > dataset.Columns:
            return None
        spacing = _region_spacing(region)
        if top < bottom and left < right and spacing:
            exclusive_bottom = min(bottom + 1, dataset.Rows)
            exclusive_right = min(right + 1, dataset.Columns)
            image_regions.append((top, left, exclusive_bottom, exclusive_right, *spacing))
    return tuple(sorted(image_regions, key=lambda region: -_CalibratedRegion(*region).area))


def region_boxes(dataset: Dataset, formats: tuple[int, ...]) -> list[Box]:
    """Return the regions of some spatial formats; none if the image was resized after they were set."""
    boxes = []
    for _, (top, left, bottom, right) in _list_corners(dataset, formats):
        if top < bottom and left < right:
            if bottom > dataset.Rows or right > dataset.Columns:
                return []
            boxes.append(Box(top, left, bottom + 1 - top, right + 1 - left))
    return boxes


def _list_corners(dataset: Dataset, formats: tuple[int, ...]) -> Iterator[tuple[Dataset, list[int]]]:
    """Yield the regions of some spatial formats, with their top, left, bottom and right pixel."""
    for region in dataset.get("SequenceOfUltrasoundRegions") or ():
        corners = parse_numbers(
            [region.get(f"RegionLocation{corner}") for corner in ("MinY0", "MinX0", "MaxY1", "MaxX1")]
        )
        if region.get("RegionSpatialFormat") in formats and len(corners) == 4:
            yield region, [int(corner) for corner in corners]


def _region_spacing(region: Dataset) -> tuple[float, float] | None:
    """Return mm per pixel (row, column); zeros for a strip; None for a grey bar, an overlay and the like."""
    if region.get("RegionSpatialFormat") in STRIP_FORMATS:
        return 0.0, 0.0
    deltas = parse_numbers([region.get(f"PhysicalDelta{axis}") for axis in "YX"])
    in_cm = all(region.get(f"PhysicalUnits{axis}Direction") == _CENTIMETRE for axis in "YX")
    if region.get("RegionDataType") in (_TISSUE, _COLOUR_FLOW) and in_cm and len(deltas) == 2 and all(deltas):
        return abs(10 * deltas[0]), abs(10 * deltas[1])
    return None


def read_modality(dataset: Dataset) -> str:
    """Return the Modality code, such as ``US`` or ``MR``; empty for an uninformative one, such as ``OT``."""
    code = read_text(dataset, "Modality")
    if code == "US" or code in _MODALITIES:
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
    if _SPECTRAL_FORMAT in formats:
        return SPECTRAL
    if _M_MODE_FORMAT in formats or bits & _M_MODE_BITS:
        return M_MODE
    if bits & _SPECTRAL_BITS:
        return SPECTRAL
    if bits & _VOLUME_BITS:
        return RENDERING
    return ""


def read_mode_bits(dataset: Dataset) -> int:
    """Return the fourth value of `ImageType`, which has a bit for each ultrasound mode; 0 without one."""
    image_type = dataset.get("ImageType") or ""
    value = "" if isinstance(image_type, str) or len(image_type) < 4 else image_type[3]
    return int(value, 16) if re.fullmatch("[0-9A-Fa-f]{1,4}", value) else 0


def read_code(item: Dataset, keyword: str) -> str:
    """Return the code in a code sequence, empty without one; a code of the retired scheme SRT as SNOMED CT."""
    for code in item.get(keyword) or ():
        value = str(code.get("CodeValue") or "")
        if code.get("CodingSchemeDesignator") in ("SRT", "SNM3"):
            from pydicom.sr.coding import snomed_mapping  # type: ignore[attr-defined]  # slow to import

            return str(snomed_mapping["SRT"].get(value, value))
        return value
    return ""


def read_view(item: Dataset, keyword: str = "ViewCodeSequence") -> str:
    """Return the view by its code or name; empty if the vocabulary lacks it, since free text may hold anything."""
    name = str(item.get("ViewName") or "")
    view_term = None if name.isdecimal() else find_term(name, "view")
    return _VIEWS.get(read_code(item, keyword), view_term.name if view_term else "")


def is_rest(code: str) -> bool:
    """Whether the code of a stage means rest."""
    return code in _REST_CODES


def read_stage(dataset: Dataset) -> tuple[str, bool]:
    """Return an identifier of the stress echo stage (empty if there are no stages), and whether that stage is rest."""
    code = read_code(dataset, "StageCodeSequence")
    name = str(dataset.get("StageName") or "").strip()
    number = parse_numbers(dataset.get("StageNumber"))
    stage = f"{code}{name}{number or ''}"
    if code:
        return stage, is_rest(code)
    if _REST_NAMES.fullmatch(name):
        return stage, True
    # Without a code or a known name, the first stage is taken for rest, and so is a file that names no stage.
    is_at_rest = number[0] <= 1 if number else not name
    return stage, is_at_rest


def _unknown_spacing_fields(reason: str) -> dict[str, Any]:
    alternative = for_commands(", or give spacing_mm in a manifest")
    return {"notes": (Remark("doubt", f"The pixel size is unknown: {reason}{alternative}.", code=CineInfo.UNSCALED),)}
