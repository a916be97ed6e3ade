"""Read the ultrasound regions of a DICOM header: rectangles on the scanner's screen, each with a scale of its own.

A *sector* is a region with a 2D image. A *strip* is a region with M-mode or a Doppler spectrum, in which one axis is
time. Cases store each region as a plain tuple, a `Region`, whose fields `_CalibratedRegion` names.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from medvid_core.box import Box
from medvid_core.data.cases import Region
from medvid_standard.formats.dicom_header import parse_numbers

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

# Values of RegionSpatialFormat.
M_MODE_FORMAT = 2
SPECTRAL_FORMAT = 3
SECTOR_FORMATS = (1,)
STRIP_FORMATS = (M_MODE_FORMAT, SPECTRAL_FORMAT)

_TISSUE = 1  # RegionDataType, PS3.3 C.8.5.5
_COLOUR_FLOW = 2
_CENTIMETRE = 3  # PhysicalUnitsXDirection and PhysicalUnitsYDirection
_MM_PER_CM = 10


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


class _Corners(NamedTuple):
    """The rectangle of a region as the header states it: ``bottom`` and ``right`` are its last row and column."""

    top: int
    left: int
    bottom: int
    right: int

    @property
    def has_area(self) -> bool:
        return self.top < self.bottom and self.left < self.right

    def exceeds_image(self, dataset: Dataset) -> bool:
        """Whether the rectangle extends beyond the image by more than one pixel."""
        return bool(self.bottom > dataset.Rows or self.right > dataset.Columns)


def read_regions(dataset: Dataset) -> tuple[Region, ...] | None:
    """Return the sectors and strips of an image, the largest first.

    None means that one extends beyond the image: the image was cropped or resized later, so no region is valid.
    """
    image_regions: list[Region] = []
    for region, corners in _iter_regions(dataset, (*SECTOR_FORMATS, *STRIP_FORMATS)):
        if corners.exceeds_image(dataset):
            return None
        spacing = _read_region_spacing(region)
        if corners.has_area and spacing is not None:
            exclusive_bottom = min(corners.bottom + 1, dataset.Rows)
            exclusive_right = min(corners.right + 1, dataset.Columns)
            image_regions.append((corners.top, corners.left, exclusive_bottom, exclusive_right, *spacing))
    return tuple(sorted(image_regions, key=lambda region: -_CalibratedRegion(*region).area))


def list_sector_spacings(image_regions: Sequence[Region]) -> list[tuple[float, float]]:
    """Return the pixel spacing (row, column) of each sector among some regions, in mm."""
    named_regions = (_CalibratedRegion(*region) for region in image_regions)
    return [(region.row_spacing_mm, region.column_spacing_mm) for region in named_regions if region.row_spacing_mm]


def region_boxes(dataset: Dataset, formats: tuple[int, ...]) -> list[Box]:
    """Return the regions of some spatial formats; none if the image was resized after they were set."""
    boxes = []
    for _, corners in _iter_regions(dataset, formats):
        if not corners.has_area:
            continue
        if corners.exceeds_image(dataset):
            return []
        height = corners.bottom + 1 - corners.top
        width = corners.right + 1 - corners.left
        boxes.append(Box(corners.top, corners.left, height, width))
    return boxes


def _iter_regions(dataset: Dataset, formats: tuple[int, ...]) -> Iterator[tuple[Dataset, _Corners]]:
    """Yield the header's item and the corners of each region that has one of these spatial formats."""
    for region in dataset.get("SequenceOfUltrasoundRegions") or ():
        corners = parse_numbers(
            [region.get(f"RegionLocation{corner}") for corner in ("MinY0", "MinX0", "MaxY1", "MaxX1")]
        )
        if region.get("RegionSpatialFormat") in formats and len(corners) == 4:
            yield region, _Corners(*map(int, corners))


def _read_region_spacing(region: Dataset) -> tuple[float, float] | None:
    """Return mm per pixel (row, column); zeros for a strip; None for a grey bar, an overlay and the like."""
    if region.get("RegionSpatialFormat") in STRIP_FORMATS:
        return 0.0, 0.0
    deltas_cm = parse_numbers([region.get("PhysicalDeltaY"), region.get("PhysicalDeltaX")])
    is_in_cm = all(region.get(f"PhysicalUnits{axis}Direction") == _CENTIMETRE for axis in "YX")
    shows_anatomy = region.get("RegionDataType") in (_TISSUE, _COLOUR_FLOW)
    has_both_deltas = len(deltas_cm) == 2 and all(deltas_cm)
    if not (shows_anatomy and is_in_cm and has_both_deltas):
        return None
    row_cm, column_cm = deltas_cm
    return abs(_MM_PER_CM * row_cm), abs(_MM_PER_CM * column_cm)
