"""Classify a DICOM file, so that ``data collect`` keeps only B-mode (greyscale) ultrasound videos by default.

`classify_dicom` reads the header, and returns a kind such as ``cine``, ``colour``, ``still`` or ``report``. Headers may
omit colour Doppler, so `measure_flow_fraction` also looks for it in the pixels.
"""

import itertools
import math
import statistics
from typing import TYPE_CHECKING

import cv2
import numpy as np

from medvid.media.fan_estimate import segment_sector
from medvid_core.arrays import Array
from medvid_standard.formats import M_MODE, RENDERING, SPECTRAL, parse_numbers, read_mode, read_mode_bits

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_DICOMDIR_SOP_CLASS = "1.2.840.10008.1.3.10"
_STORAGE_UID_PREFIX = "1.2.840.10008.5.1.4.1.1."
_ULTRASOUND_UID_SUFFIXES = ("3.1", "6.1", "3", "6")  # the last two are retired
_KINDS_BY_UID_SUFFIX = {
    # The end of a SOP class UID → the kind of file, and the reason to exclude it.
    "6.2": ("3d", "a volume"),
    "7": ("capture", "a secondary capture, which may show names"),
    "88": ("report", "a structured report"),
    "104": ("document", "a PDF or another document"),
    "11": ("annotation", "a presentation state"),
    "66": ("annotation", "a segmentation or raw data"),
}
_REGION_2D = 1  # RegionSpatialFormat, PS3.3 C.8.5.5
_TISSUE = 1  # RegionDataType
_FLOW = 2  # RegionDataType
_COLOUR_BITS = 0x110  # ImageType, PS3.3 C.8.5.6.1.1
_KINDS_BY_MODE = {SPECTRAL: "spectral", M_MODE: "m-mode", RENDERING: "3d"}

NOT_ULTRASOUND = "not ultrasound"

_CHROMA_THRESHOLD = 30  # a pixel is coloured if max(RGB) - min(RGB) is larger
_MOTION_THRESHOLD = 8  # a pixel moves if a channel varies over time by more
_MAX_IMAGE_SIDE = 256  # larger images are subsampled
MAX_B_MODE_FLOW_FRACTION = 0.005
"""A cine counts as colour Doppler if `measure_flow_fraction` returns more than this."""


def classify_dicom(dataset: Dataset, frames: int) -> tuple[str, str]:
    """Return the kind of a file by its header, and the reason to exclude it (empty for a B-mode cine)."""
    sop_class = str(dataset.get("SOPClassUID") or dataset.file_meta.get("MediaStorageSOPClassUID") or "")
    if sop_class == _DICOMDIR_SOP_CLASS:
        return "directory", "a DICOMDIR"
    suffix = sop_class.removeprefix(_STORAGE_UID_PREFIX)
    if kind_and_reason := _KINDS_BY_UID_SUFFIX.get(suffix) or _KINDS_BY_UID_SUFFIX.get(suffix.partition(".")[0]):
        return kind_and_reason
    if not sop_class and "Rows" not in dataset:
        return "damaged", "the header is incomplete"
    if suffix not in _ULTRASOUND_UID_SUFFIXES and dataset.get("Modality") != "US":
        return "other modality", NOT_ULTRASOUND
    return _classify_ultrasound(dataset, frames) if "Rows" in dataset else ("damaged", "it holds no image")


def _classify_ultrasound(dataset: Dataset, frames: int) -> tuple[str, str]:
    if imaging_mode := read_mode(dataset):
        return _KINDS_BY_MODE[imaging_mode], imaging_mode
    regions = list(dataset.get("SequenceOfUltrasoundRegions") or ())
    image_type = dataset.get("ImageType") or ""
    image_type_values = [image_type] if isinstance(image_type, str) else list(image_type)
    is_marked_invalid = image_type_values[2:3] == ["INVALID"]
    has_flow_region = any(region.get("RegionDataType") == _FLOW for region in regions)
    is_colour_doppler = has_flow_region or read_mode_bits(dataset) & _COLOUR_BITS
    is_split_screen = _has_side_by_side_regions(regions)
    if frames < 2:
        return "still", "one frame"
    if is_marked_invalid:
        return "invalid", "the machine marked it as invalid"
    if is_colour_doppler:
        return "colour", "colour Doppler, by its header"
    if is_split_screen:
        return "colour", "two sectors side by side"
    return "cine", ""


def _has_side_by_side_regions(regions: list[Dataset]) -> bool:
    """Return whether one region of tissue ends horizontally before another begins, as in a split screen."""
    spans = [
        parse_numbers([region.get("RegionLocationMinX0"), region.get("RegionLocationMaxX1")])
        for region in regions
        if (region.get("RegionSpatialFormat"), region.get("RegionDataType")) == (_REGION_2D, _TISSUE)
    ]
    span_pairs = itertools.permutations(filter(None, spans), 2)
    return any(left[0] < left[1] <= right[0] < right[1] for left, right in span_pairs)


def measure_flow_fraction(images: Array) -> float:
    """Return the fraction of the sector that shows colour flow in at least half of the frames, uint8 [T,H,W,3].

    A pixel is coloured if max(RGB) - min(RGB) exceeds 30 after the tint of the grey palette is subtracted. Coloured
    logos are ignored because they do not move, and ECG traces because a morphological opening removes thin lines.
    """
    step = math.ceil(max(images.shape[1:3]) / _MAX_IMAGE_SIDE)
    rgb = np.moveaxis(images[:, ::step, ::step], -1, 0).astype(np.float32, order="C")
    red, green, blue = rgb
    brightness = rgb.max(0)
    if (brightness - rgb.min(0)).max() <= _CHROMA_THRESHOLD:
        return 0.0
    grey = (red + green + blue) / 3
    sector = segment_sector(grey)
    if sector is None:
        sector = np.ones(grey.shape[1:], bool)
    chroma = rgb - grey
    # Machines may show B-mode in a tinted palette, such as sepia. Its tint is the median chroma per unit of brightness.
    is_bright = sector & (brightness > _CHROMA_THRESHOLD)
    tint = np.median(chroma[:, is_bright] / brightness[is_bright], axis=1) if is_bright.any() else np.zeros(3)
    # Project each pixel's chroma onto the tint. A palette keeps its hue, but its saturation varies with brightness, so
    # up to twice the usual amount is removed. What remains is real colour.
    tint_strength = np.clip(np.tensordot(tint, chroma, 1) / max(float(tint @ tint), 1e-9), 0, 2 * brightness)
    is_coloured = np.ptp(chroma - np.multiply.outer(tint, tint_strength), axis=0) > _CHROMA_THRESHOLD
    is_moving = np.ptp(rgb, axis=1).max(0) > _MOTION_THRESHOLD
    is_coloured &= sector & is_moving
    kernel = np.ones((3, 3), np.uint8)
    flow_pixel_counts = [cv2.morphologyEx(frame, cv2.MORPH_OPEN, kernel).sum() for frame in is_coloured.view(np.uint8)]
    return float(statistics.median_high(flow_pixel_counts) / sector.sum())
