"""Maximum sizes of the inputs that only this package reads; those of the core are in `medvid_core.limits`.

docs/reference/file-formats.md lists them.
"""

from medvid_core.errors import DataError

TABLE_ROWS = 10_000_000
TABLE_COLUMNS = 200_000

TABLE_BYTES = 2**30
"""Size of the file of a table; for a workbook, unpacked."""

ANNOTATION_BYTES = 2**30
"""Size of one annotation file, unpacked. COCO's own file of training images has 450 MB."""

UNPACKED_BYTES = 2**32
"""Unpacked size in memory of a volume, a DICOM file or an index of shards; also of all annotations in one archive."""

STREAMED_BYTES = 2**38
"""Unpacked size of an NRRD file that is read frame by frame: 24 minutes of colour video in full HD, at 30 Hz."""

HEADER_BYTES = 2**26
"""Size of the header of a compressed NIfTI file, with its extensions."""

PROMPTS = 1_000_000
"""Points, boxes and masks in one file of prompts."""

PROMPT_POINTS = 2_000
"""Points of one class in one frame: a network compares each with every other."""


def check_bytes(what: str, size: int, limit: int, advice: str) -> None:
    """Raise a `DataError` if a size exceeds one of these limits; its message begins with ``what``."""
    if size > limit:
        raise DataError(f"{what} is larger than the limit of {limit:,} bytes. {advice}")
