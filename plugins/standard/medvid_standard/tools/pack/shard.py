"""Divide cases into shards, store a shard, and recognise one that an earlier ``data pack`` has finished.

A stored shard is two files::

    medvid-000003.tar        the cases
    medvid-000003.rows.gz    its *listing*: its rows of the index, and hashes of what it was made from

The listing is written after the tar file. So a shard whose listing has the hashes of the present data is finished, and
need not be written again.

*Format 1* is the earlier version of the files, which hashed cases differently. Its hashes are accepted too.
"""

import functools
import gzip
import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import IO, Any, NamedTuple

from medvid.media.fan import find_fan_mask
from medvid.media.files import FileVersion
from medvid.system.hashes import hash_value
from medvid_core.data.cases import Case, Index
from medvid_core.io.json import parse_json
from medvid_standard.shards.index_rows import serialise_case, serialise_case_in_format_1
from medvid_standard.shards.layout import format_shard_name
from medvid_standard.shards.store import read_file
from medvid_standard.shards.writer import TAR_END_MARKER
from medvid_standard.tools.pack.destination import has_size, upload_tar, write_file

LISTING_SUFFIX = "rows.gz"


@dataclass(frozen=True)
class Shard:
    """The cases of one shard.

    Attributes:
        index: of the shard.
        first_case_index: the index of its first case in the data set, which is also that case's key in the tar file.
        cases: in order.
        case_hashes: by case id, a hash that changes if the case does: of its metadata, its video's fingerprint, and the
            size and modification time of its other files.
    """

    index: int
    first_case_index: int
    cases: Sequence[Case]
    case_hashes: Mapping[str, str]

    @property
    def source_hash(self) -> str:
        """A hash of what the shard is made from."""
        return hash_value([self.first_case_index, *self.case_hashes.values()])

    @functools.cached_property
    def with_format_1_hashes(self) -> Shard:
        """The same shard with the hashes that format 1 gives it."""
        return replace(self, case_hashes=_hash_cases(self.cases, serialise_case_in_format_1))

    def hash_video_files(self) -> str:
        """Return a hash of the video files' sizes and modification times. A fingerprint samples only some bytes."""
        return hash_value([FileVersion.of(path).stamp for case in self.cases for path in case.streams["video"].paths])


class ShardListing(NamedTuple):
    """The contents of the file ``rows.gz`` beside a shard: its rows of the index, and what it was made from.

    Attributes:
        source_hash: `Shard.source_hash`; stored as ``original``.
        videos_hash: the result of `Shard.hash_video_files`; stored as ``videos``.
        case_hashes: the hash of each packed case; stored as ``versions``.
        rows: the index row of each packed case.
    """

    source_hash: str
    videos_hash: str
    case_hashes: list[str]
    rows: list[dict[str, Any]]

    @property
    def tar_bytes(self) -> int:
        """The size of the shard's tar file."""
        if not self.rows:
            return len(TAR_END_MARKER)
        _shard_index, size = self.rows[0]["shard"]
        return int(size)


def plan_shards(cases: Sequence[Case], cases_per_shard: int) -> list[Shard]:
    """Divide the cases into shards, in the order of the data set."""
    shards = []
    for shard_index, first_case_index in enumerate(range(0, len(cases), cases_per_shard)):
        shard_cases = cases[first_case_index : first_case_index + cases_per_shard]
        case_hashes = _hash_cases(shard_cases, lambda case: serialise_case(replace(case, notes=(), sketch="")))
        shards.append(Shard(shard_index, first_case_index, shard_cases, case_hashes))
    return shards


def _hash_cases(cases: Sequence[Case], serialise: Callable[[Case], Mapping[str, Any]]) -> dict[str, str]:
    """Return the hash of each case, by id. ``serialise`` describes a case in the present format or in format 1."""

    def hash_case(case: Case) -> str:
        other_paths = [path for name, source in case.streams.items() if name != "video" for path in source.paths]
        file_stamps = [FileVersion.of(path).stamp for path in (*other_paths, find_fan_mask(case))]
        return hash_value([serialise(case), case.streams, file_stamps])

    return {case.case_id: hash_case(case) for case in cases}


def hash_source(index: Index, shards: Sequence[Shard]) -> str:
    """Return a hash of everything that the shards are made from, to be stored as `ShardsHeader.original`."""
    return hash_value([index.outputs, [shard.source_hash for shard in shards]])


def store_shard(root: str, shard: Shard, tar: IO[bytes], rows: Sequence[Mapping[str, Any]], videos_hash: str) -> None:
    """Terminate a tar file and copy it to the destination; then write its `ShardListing`."""
    tar.write(TAR_END_MARKER)
    listing = {
        "original": shard.source_hash,
        "videos": videos_hash,
        "versions": [shard.case_hashes[row["case"]["case_id"]] for row in rows],
        "rows": [{**row, "shard": [shard.index, tar.tell()]} for row in rows],
    }

    listing_url = f"{root}/{format_shard_name(shard.index, LISTING_SUFFIX)}"
    write_file(listing_url, b"")  # an earlier shard's listing must not survive if the copy is interrupted
    upload_tar(f"{root}/{format_shard_name(shard.index)}", tar)
    write_file(listing_url, gzip.compress(json.dumps(listing).encode(), mtime=0))


def is_complete(root: str, shard: Shard) -> bool:
    """Whether a shard is stored with all of its cases, none of which has changed since."""
    listing = read_matching_listing(root, shard)
    if listing is None:
        return False
    has_skipped_cases = len(listing.rows) < len(shard.cases)
    if has_skipped_cases or listing.videos_hash != shard.hash_video_files():
        return False
    return has_size(f"{root}/{format_shard_name(shard.index)}", listing.tar_bytes)


def read_matching_listing(root: str, shard: Shard) -> ShardListing | None:
    """Return the listing of a shard; None if it is missing, truncated or made from other data."""
    listing = read_listing(f"{root}/{format_shard_name(shard.index, LISTING_SUFFIX)}")
    if listing is None:
        return None
    is_match = listing.source_hash == shard.source_hash or listing.source_hash == shard.with_format_1_hashes.source_hash
    return listing if is_match else None


def read_listing(url: str) -> ShardListing | None:
    """Return the listing that `store_shard` wrote beside a shard; None if it is missing or truncated."""
    try:
        stored = parse_json(gzip.decompress(read_file(url) or b""))
        return ShardListing(
            source_hash=stored["original"],
            videos_hash=stored["videos"],
            case_hashes=stored["versions"],
            rows=stored["rows"],
        )
    except OSError, EOFError, zlib.error, ValueError, KeyError, TypeError:
        return None
