"""Compare the data to be packed with what an earlier ``data pack`` has left at the destination.

A finished pack has a header, whose field ``original`` is a hash of the data that it was made from. Beside each tar file
is a *listing* with the hashes of its cases. *Format 1* is the earlier version of the files, which hashed cases
differently; its hashes are accepted too.
"""

from collections.abc import Sequence
from pathlib import Path

from medvid.system.abandoned import remove_abandoned
from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_standard.shards.layout import (
    HEADER_FILE,
    PREFIX,
    ShardsHeader,
    read_header,
)
from medvid_standard.tools.pack.destination import (
    list_file_names,
)
from medvid_standard.tools.pack.shard import (
    LISTING_SUFFIX,
    Shard,
    hash_source,
    read_listing,
)


def check_destination(root: str, index: Index, shards: Sequence[Shard]) -> bool:
    """Raise `DataError` if the destination holds other files, or finished shards of other data.

    Returns:
        Whether this call is a repair: the destination's pack has skipped cases, and no packed case has changed.
    """
    if "://" not in root:
        remove_abandoned(Path(root))  # temporary files that a killed process has left
    names = list_file_names(root)
    foreign_names = [name for name in names if not name.startswith(PREFIX)]
    if foreign_names:
        raise DataError(f"{root} holds something else, such as {foreign_names[0]}. Choose another --out.")
    header = read_header(root)
    if header is None:  # no pack has been finished there
        return False
    if _is_made_from(header, index, shards):
        return False
    if header.skipped and _are_packed_cases_unchanged(root, names, shards):
        return True
    raise DataError(
        f"{root} holds other data, or these as they were before a change, or in shards of another size. Choose "
        f"another --out; or remove {HEADER_FILE} there, and the shards that differ are replaced."
    )


def _is_made_from(header: ShardsHeader, index: Index, shards: Sequence[Shard]) -> bool:
    """Whether a finished pack was made from exactly these shards, in the present file format or in format 1."""
    if header.original == hash_source(index, shards):
        return True
    return header.original == hash_source(index, [shard.with_format_1_hashes for shard in shards])


def _are_packed_cases_unchanged(root: str, file_names: Sequence[str], shards: Sequence[Shard]) -> bool:
    """Whether every case in the destination's tar files is still among those of ``shards``, with the same hash."""
    format_1_shards = [shard.with_format_1_hashes for shard in shards]
    current_hashes = {case_hash for shard in (*shards, *format_1_shards) for case_hash in shard.case_hashes.values()}
    shard_stems = [name.removesuffix(".tar") for name in file_names if name.endswith(".tar")]
    listings = (read_listing(f"{root}/{stem}.{LISTING_SUFFIX}") for stem in shard_stems)
    return all(listing and current_hashes.issuperset(listing.case_hashes) for listing in listings)
