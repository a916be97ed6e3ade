"""Inspect one file of a hospital's DICOM export, and summarise it as a `Record`.

`read_record` classifies the file by its header. If the file may be a usable cine (video), a few frames are then checked
for a frozen image or colour Doppler. Each reason to exclude the file goes into ``record.exclusions``, under the value
of ``--include`` that overrides it, such as ``short`` or ``colour``, or under `ALWAYS_EXCLUDED`.
"""

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from medvid_clinic.collect import kinds
from medvid_clinic.collect.headers import HEADER_KEYWORDS, summarise_header
from medvid_clinic.collect.records import ALWAYS_EXCLUDED, Record, make_excluded_record, mark_damaged
from medvid_core.arrays import Array
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_standard.datasets import Media
from medvid_standard.formats import dicom

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

_ARCHIVE_SUFFIXES = (".zip", ".7z", ".rar", ".tar", ".gz", ".tgz", ".iso")
_MIN_FRAMES = 10  # a cine is too short if it is below both minimums
_MIN_DURATION_S = 0.4
_NUM_INSPECTED_FRAMES = 8


@dicom.omit_sizes_from_errors()  # files are counted by their reason
def read_record(path: Path) -> Record:
    """Read the header of a file and, of a cine, eight frames. An unreadable file has the kind ``damaged``."""
    try:
        with path.open("rb") as file:
            if not file.read(1):
                return make_excluded_record("damaged", "the file is empty")
    except OSError as error:
        return make_excluded_record("damaged", f"it cannot be opened: {error.strerror}")
    if path.name.upper() == "DICOMDIR" or dicom.recognises(path):
        return _read_dicom_record(path)
    if path.suffix.lower() in _ARCHIVE_SUFFIXES:
        return make_excluded_record("archive", "an archive: unpack it if it holds studies")
    return make_excluded_record("not dicom", "not a DICOM file")


def _read_dicom_record(path: Path) -> Record:
    """Return the record of a DICOM file. If the file is damaged, the record keeps what was read before the error."""
    record = Record("damaged", exclusions={})  # in case not even the header can be read
    try:
        with dicom.open_elements(str(path), HEADER_KEYWORDS) as dataset:
            record = summarise_header(dataset, path)
            if record.is_always_excluded:
                return record
            record.pixel_hash = _hash_pixels(path, dataset)
        inspect_frames(Media("dicom", (path,)), record)
    except DataError as error:
        return mark_damaged(record, error)
    return record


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
        record.exclusions["short"] = f"under {_MIN_FRAMES} frames and {_MIN_DURATION_S} s"
    frame_indices = np.linspace(0, info.frames - 1, min(info.frames, _NUM_INSPECTED_FRAMES), dtype=int).tolist()
    images = read_images(replace(media.source(), as_recorded=True), frame_indices)
    is_frozen = all(np.array_equal(images[0], image) for image in images[1:])
    if is_frozen:
        record.kind = "still"
        record.exclusions = {ALWAYS_EXCLUDED: "a frozen or blank image"}
        record.pixel_hash = ""
    elif record.kind == "cine" and kinds.measure_flow_fraction(images) > kinds.MAX_B_MODE_FLOW_FRACTION:
        record.kind = "colour"
        record.exclusions = {"colour": "colour Doppler, by its pixels", **record.exclusions}
    return images
