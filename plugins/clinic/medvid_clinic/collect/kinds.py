"""What kind of object a DICOM file is: by its header and, since headers lie about colour, by its pixels."""

import itertools
import math
import statistics
from typing import TYPE_CHECKING

import cv2
import numpy as np

from medvid.media.fan import sector_of
from medvid_core.arrays import Array
from medvid_standard.formats import M_MODE, RENDERING, SPECTRAL, mode, mode_bits, numbers

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_STORAGE = "1.2.840.10008.5.1.4.1.1."
_ULTRASOUND = ("3.1", "6.1", "3", "6")  # the last two are retired
_CLASSES = {
    "6.2": ("3d", "a volume"),
    "7": ("capture", "a secondary capture, which may show names"),
    "88": ("report", "a structured report"),
    "104": ("document", "a PDF or another document"),
    "11": ("annotation", "a presentation state"),
    "66": ("annotation", "a segmentation or raw data"),
}
_FLAT = 1  # RegionSpatialFormat, PS3.3 C.8.5.5
_TISSUE, _FLOW = 1, 2  # RegionDataType
_COLOUR_BITS = 0x110  # ImageType, PS3.3 C.8.5.6.1.1
_MODES = {SPECTRAL: "spectral", M_MODE: "m-mode", RENDERING: "3d"}

NOT_ULTRASOUND = "not ultrasound"

_CHROMA, _CHANGE, _SIDE = 30, 8, 256
COLOURED = 0.005
"""A cine shows flow if its `flow_share` is larger."""


def kind_of(dataset: Dataset, frames: int) -> tuple[str, str]:
    """Return the kind of a file by its header, and the reason to leave it out: empty for a B-mode cine."""
    sop_class = str(dataset.get("SOPClassUID") or dataset.file_meta.get("MediaStorageSOPClassUID") or "")
    if sop_class == "1.2.840.10008.1.3.10":
        return "directory", "a DICOMDIR"
    ending = sop_class.removeprefix(_STORAGE)
    if known := _CLASSES.get(ending) or _CLASSES.get(ending.partition(".")[0]):
        return known
    if not sop_class and "Rows" not in dataset:
        return "damaged", "the header is incomplete"
    if ending not in _ULTRASOUND and dataset.get("Modality") != "US":
        return "other modality", NOT_ULTRASOUND
    return _ultrasound_kind(dataset, frames) if "Rows" in dataset else ("damaged", "it holds no image")


def _ultrasound_kind(dataset: Dataset, frames: int) -> tuple[str, str]:
    if shown := mode(dataset):
        return _MODES[shown], shown
    regions = list(dataset.get("SequenceOfUltrasoundRegions") or ())
    written = dataset.get("ImageType") or ""
    values = [*([written] if isinstance(written, str) else written), "", "", ""]
    flow = any(region.get("RegionDataType") == _FLOW for region in regions)
    tests = (
        (frames < 2, "still", "one frame"),
        (values[2] == "INVALID", "invalid", "the machine marked it as invalid"),
        (flow or mode_bits(dataset) & _COLOUR_BITS, "colour", "colour Doppler, by its header"),
        (_side_by_side(regions), "colour", "two sectors side by side"),
    )
    return next(((kind, reason) for found, kind, reason in tests if found), ("cine", ""))


def _side_by_side(regions: list[Dataset]) -> bool:
    """Whether one region of tissue ends before another begins."""
    spans = [
        numbers([region.get("RegionLocationMinX0"), region.get("RegionLocationMaxX1")])
        for region in regions
        if (region.get("RegionSpatialFormat"), region.get("RegionDataType")) == (_FLAT, _TISSUE)
    ]
    return any(a[0] < a[1] <= b[0] < b[1] for a, b in itertools.permutations(filter(None, spans), 2))


def flow_share(images: Array) -> float:
    """Return the share of the sector, 0 to 1, that shows colour flow in at least half of the frames, uint8 [T,H,W,3].

    A pixel is coloured if max(RGB) - min(RGB) exceeds 30 once the tint of the grey palette is taken off. Coloured
    logos do not count because they stand still, and ECG traces because they are thin.
    """
    step = math.ceil(max(images.shape[1:3]) / _SIDE)
    red, green, blue = rgb = np.moveaxis(images[:, ::step, ::step], -1, 0).astype(np.float32, order="C")
    bright = rgb.max(0)
    if (bright - rgb.min(0)).max() <= _CHROMA:
        return 0.0
    grey = (red + green + blue) / 3
    sector = sector_of(grey)
    if sector is None:
        sector = np.ones(grey.shape[1:], bool)
    chroma, lit = rgb - grey, sector & (bright > _CHROMA)
    tint = np.median(chroma[:, lit] / bright[lit], axis=1) if lit.any() else np.zeros(3)
    # a palette keeps its hue, but its saturation varies with brightness: allow up to twice the usual one
    amount = np.clip(np.tensordot(tint, chroma, 1) / max(float(tint @ tint), 1e-9), 0, 2 * bright)
    coloured = np.ptp(chroma - np.multiply.outer(tint, amount), axis=0) > _CHROMA
    coloured &= sector & (np.ptp(rgb, axis=1).max(0) > _CHANGE)
    kernel = np.ones((3, 3), np.uint8)
    counts = [cv2.morphologyEx(frame, cv2.MORPH_OPEN, kernel).sum() for frame in coloured.view(np.uint8)]
    return float(statistics.median_high(counts) / sector.sum())
