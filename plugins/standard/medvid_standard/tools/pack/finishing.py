"""Finish a pack once its shards are stored: write the index, and last the header, which marks the pack as finished.

The index is gzipped JSON Lines, with one row for each case. The rows come from the *listing* that lies beside each
shard's tar file; see `medvid_standard.tools.pack.shard`.
"""

import dataclasses
import gzip
import io
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_core.specs import DatasetSpec
from medvid_standard.shards.dataset import filter_safe_defaults
from medvid_standard.shards.index_rows import list_informational_notes, serialise_case
from medvid_standard.shards.layout import (
    FORMAT,
    HEADER_FILE,
    INDEX_FILE,
    PREFIX,
    ShardsHeader,
    digest,
    format_shard_name,
)
from medvid_standard.tools.pack.destination import (
    list_file_names,
    remove_file,
    write_file,
)
from medvid_standard.tools.pack.shard import (
    LISTING_SUFFIX,
    Shard,
    read_matching_listing,
    store_shard,
)

SKIPPED_CASE_REASON = "it could not be used when the data were packed"
"""The only thing stored about a skipped case. Its id and true reason may name a patient, which cannot be detected."""

_SHARD_NUMBER_DIGITS = 6  # as in medvid-000003.tar


def store_empty_shards(root: str, shards: Sequence[Shard], failures: Mapping[str, str]) -> None:
    """Store an empty tar file for each shard without a readable case, so that the shard numbers have no gap."""
    for shard in shards:
        if all(case.case_id in failures for case in shard.cases):
            store_shard(root, shard, io.BytesIO(), rows=[], videos_hash="")


def make_header(spec: DatasetSpec, index: Index, source_hash: str) -> ShardsHeader:
    """Return the header of the packed data set, still without the hash of the index."""
    return ShardsHeader(
        format=FORMAT,
        dataset=spec.name,
        tasks=spec.tasks,
        defaults=filter_safe_defaults(spec.defaults),
        outputs=tuple(output.to_dict() for output in index.outputs),
        skipped={f"(unnamed {number})": SKIPPED_CASE_REASON for number in range(1, len(index.skipped) + 1)},
        notes=tuple(map(str, index.notes)),
        remarks=list_informational_notes(index.notes),
        original=source_hash,
        index="",
    )


def write_index_and_header(root: str, shards: Sequence[Shard], header: ShardsHeader) -> int:
    """Concatenate the rows of all shards into the index, and write the header; return the shards' size in bytes."""
    chunks = []
    total_bytes = 0
    for shard in shards:
        if (listing := read_matching_listing(root, shard)) is None:
            raise DataError(
                f"{format_shard_name(shard.index)} has not arrived at {root}. "
                "Give all processes one folder or URL that they share, and repeat the command."
            )
        # Serialise the cases again: the listing of a kept shard in format 1 lacks some of their fields.
        cases = {case.case_id: case for case in shard.cases}
        rows = [{**row, "case": serialise_case(cases[row["case"]["case_id"]])} for row in listing.rows]
        chunks.append(gzip.compress("".join(f"{json.dumps(row)}\n" for row in rows).encode(), mtime=0))
        total_bytes += listing.tar_bytes
    _remove_surplus_shards(root, shards)
    content = b"".join(chunks)
    write_file(f"{root}/{INDEX_FILE}", content)
    header = replace(header, index=digest(content))
    write_file(f"{root}/{HEADER_FILE}", json.dumps(dataclasses.asdict(header), indent=2).encode())
    return total_bytes


def _remove_surplus_shards(root: str, shards: Sequence[Shard]) -> None:
    """Remove the numbered files that an earlier attempt with more shards has left."""
    shard_files = {format_shard_name(shard.index, suffix) for shard in shards for suffix in ("tar", LISTING_SUFFIX)}
    expected_names = {HEADER_FILE, INDEX_FILE, *shard_files}
    for name in list_file_names(root):
        is_numbered = name.removeprefix(PREFIX)[:_SHARD_NUMBER_DIGITS].isdecimal()
        if is_numbered and name not in expected_names:
            remove_file(f"{root}/{name}")
