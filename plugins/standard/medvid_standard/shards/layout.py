"""The file format of packed data: tar files, called *shards*, which ``medvid-run data pack`` writes.

| file | holds |
| --- | --- |
| ``medvid-shards.json`` | the header (`ShardsHeader`); written last |
| ``medvid-index.jsonl.gz`` | a line for each case: its metadata, and the position of its frame table |
| ``medvid-000000.tar``, … | for each case ``KEY.json``, a file per frame and stream, and ``KEY.table.json`` |
| ``medvid-000000.rows.gz``, … | the index of one shard, from which an interrupted ``data pack`` resumes |

The frame table of a case gives offset, length and CRC-32 of each frame, so the index does not grow with the videos'
length. The header holds the hash of the index, and the index that of each table. A *stream* is one of a case's
sequences of frames, such as ``video`` or ``mask``. `medvid_standard.shards.index_rows` shows a line of the index.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, restore_dataclass
from medvid_core.io.versions import upgrade_header
from medvid_standard.shards.store import read_file

FORMAT = 2
"""Cases in format 1 have no pixel aspect, regions, modality, view shown, notes or time stamps, and may have dates."""

PREFIX = "medvid-"
HEADER_FILE = f"{PREFIX}shards.json"
INDEX_FILE = f"{PREFIX}index.jsonl.gz"

READER = "medvid_standard.shards.reader:read_packed"
"""The reader named in the `Source` of a packed stream."""


@dataclass(frozen=True, kw_only=True)
class ShardsHeader:
    """The metadata of a packed data set as a whole.

    Attributes:
        format: the value of `FORMAT` when the shards were written.
        dataset: name of the data set that read the original.
        tasks: the tasks of that data set.
        defaults: the settings which that data set suggests.
        outputs: what there is to predict, each `OutputSpec` as a mapping.
        skipped: a placeholder name for each skipped case → the reason.
        notes: the texts of all warnings and notes from reading the original.
        remarks: those of ``notes`` that are informational and need no action.
        original: hash of the original's cases and files; ``data pack`` does not overwrite other data.
        index: `digest` of the index file.
    """

    format: int = 1
    dataset: str
    tasks: tuple[str, ...]
    defaults: Mapping[str, Any]
    outputs: tuple[Mapping[str, Any], ...]
    skipped: Mapping[str, str]
    notes: tuple[str, ...]
    remarks: tuple[str, ...] = ()
    original: str
    index: str


class PackedLocation(NamedTuple):
    """The location of a case's stream in a shard. It is stored as the ``options`` of the stream's `Source`.

    Attributes:
        stream: its name.
        dicom: whether it was read from DICOM, so that burned-in text is blacked out.
        shard: index of the shard.
        size: bytes of the whole shard.
        offset: first byte of the case's table.
        length: bytes of the table.
        digest: `digest` of the table.
    """

    stream: str
    dicom: bool
    shard: int
    size: int
    offset: int
    length: int
    digest: str


def format_shard_name(shard_index: int, extension: str = "tar") -> str:
    """Return the file name of a shard."""
    return f"{PREFIX}{shard_index:06d}.{extension}"


def digest(content: bytes) -> str:
    """Return the first 32 hexadecimal digits of SHA-256."""
    return hashlib.sha256(content).hexdigest()[:32]


def read_header(root: str) -> ShardsHeader | None:
    """Return the header of packed data; None if there is none.

    Raises:
        DataError: it is damaged, or of a later version. StoreError: the store fails.
    """
    content = read_file(f"{root}/{HEADER_FILE}")
    if not content:
        return None
    try:
        fields = parse_json(content)
        if type(fields["format"]) is not int:
            raise TypeError("its format is no number")
        return restore_dataclass(ShardsHeader, upgrade_header("shards", fields, FORMAT, root, DataError))
    except (ValueError, TypeError, KeyError) as error:
        raise DataError(
            f"{root}/{HEADER_FILE} is damaged ({error!r}). Remove it, and repeat medvid-run data pack."
        ) from error
