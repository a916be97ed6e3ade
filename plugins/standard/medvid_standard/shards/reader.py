"""Read frames from shards with range requests: one for a case's frame table, and one for each run of frames."""

import bisect
import functools
import io
import warnings
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from PIL import Image

from medvid.media.files import check_range
from medvid_core.arrays import Array
from medvid_core.caller import for_caller, spell_invocation
from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_standard.shards.layout import PackedLocation, digest, format_shard_name
from medvid_standard.shards.store import ByteRange, StoreError, open_filesystem, read_ranges, retry

MERGE_GAP_BYTES = 2**16
"""Frames that lie fewer bytes apart are fetched together: a request costs more than these bytes."""

_REPACK_ADVICE = "repeat medvid-run data pack, which writes it again"


def read_packed(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames of a packed stream, in any order and with repeats.

    Returns:
        Images and masks as uint8 [T,H,W] or [T,H,W,3]; other streams as their original reader returned them.

    Raises:
        DataError: there is no such frame, or its bytes have been altered.
        StoreError: the store fails, or the shard is missing, truncated or replaced.
    """
    location: PackedLocation = source.options
    if source.as_recorded and location.dicom:
        warnings.warn(
            "The original frames are requested (clip.black_out=false, or to estimate the sector), but shards hold them "
            "with burned-in text blacked out. Results may differ from those on the DICOM files.",
            stacklevel=1,
        )
    table = read_frame_table(source)
    entries = table["streams"][location.stream]
    check_range("a packed video", sorted(frames), len(entries))
    stored_frames = sorted({frame for frame in frames if entries[frame]})  # a frame without a mask has no entry
    byte_ranges = []
    checksums = []
    for frame in stored_frames:
        offset, length, checksum = entries[frame]
        byte_ranges.append((offset, offset + length))
        checksums.append(checksum)
    files = _fetch_intact(
        source.url, location, byte_ranges, is_intact=lambda files: [zlib.crc32(file) for file in files] == checksums
    )
    decoded = {frame: _decode(file, source.kind) for frame, file in zip(stored_frames, files, strict=True)}
    arrays = [decoded[frame] if frame in decoded else np.full(table["size"], UNLABELLED, np.uint8) for frame in frames]
    if source.kind == "image" and any(array.ndim == 3 for array in arrays):  # grey frames are stored as such
        arrays = [array if array.ndim == 3 else np.repeat(array[..., None], 3, -1) for array in arrays]
    return np.stack(arrays) if arrays else np.empty((0, *table["size"]), np.uint8)


def read_frame_table(source: Source) -> dict[str, Any]:
    """Return the frame table of a packed stream's case. Errors: as in `read_packed`.

    Returns:
        ``size``: height and width; ``streams``: name → offset, length and CRC-32 of each frame, None for a frame
        without a mask; ``times_s``: see `medvid_standard.shards.times.frame_times`.
    """
    case_location = source.options._replace(stream="", dicom=False)  # all streams of a case share one cache entry
    return _fetch_frame_table(source.url, case_location)


@functools.lru_cache(maxsize=256)
def _fetch_frame_table(root: str, location: PackedLocation) -> dict[str, Any]:
    byte_range = location.offset, location.offset + location.length
    (content,) = _fetch_intact(root, location, [byte_range], lambda files: digest(files[0]) == location.digest)
    table: dict[str, Any] = parse_json(content)
    return table


def _fetch_intact(
    root: str, location: PackedLocation, byte_ranges: Sequence[ByteRange], is_intact: Callable[[list[bytes]], bool]
) -> list[bytes]:
    """Fetch and verify files of a shard.

    They count as damaged data only if the check fails twice, and the shard has the right size. Any other failure is
    attributed to the store.
    """
    url = f"{root}/{format_shard_name(location.shard)}"

    def fetch_size(filesystem: Any, path: str) -> int | None:
        filesystem.invalidate_cache()
        size: int | None = filesystem.size(path)
        return size

    def require_size(size: int | None) -> None:
        if size not in (None, location.size):
            raise StoreError(
                f"{url} is truncated or replaced: it has {size} bytes, but the index says {location.size}. No case is "
                f"counted as damaged. To mend it, {_REPACK_ADVICE}. {_suggest_resuming()}"
            ) from None

    try:
        contents = _fetch_ranges(url, byte_ranges)
    except StoreError:
        size = None
        with suppress(Exception):  # the store may be unreachable
            size = fetch_size(*open_filesystem(url))
        require_size(size)
        raise
    if is_intact(contents):
        return contents
    if (size := retry(url, fetch_size, _suggest_checking_store())) is None:
        raise StoreError(f"{url} gave wrong bytes, and the store does not tell its size. {_suggest_checking_store()}")
    require_size(size)
    contents = _fetch_ranges(url, byte_ranges)
    if is_intact(contents):
        return contents
    raise DataError(
        f"{url} has been altered between bytes {byte_ranges[0][0]} and {byte_ranges[-1][1]}. To mend it, remove the "
        f"shard and {_REPACK_ADVICE}."
    )


def _fetch_ranges(url: str, byte_ranges: Sequence[ByteRange]) -> list[bytes]:
    """Fetch byte ranges, given in ascending order, with one request for all that lie close together."""
    merged_ranges: list[ByteRange] = []
    for start, end in byte_ranges:
        if merged_ranges and start - merged_ranges[-1][1] < MERGE_GAP_BYTES:
            start, _ = merged_ranges.pop()
        merged_ranges.append((start, end))
    chunks = read_ranges(url, merged_ranges, _suggest_checking_store()) if merged_ranges else []
    chunk_starts = [start for start, _ in merged_ranges]
    contents = []
    for start, end in byte_ranges:
        chunk_index = bisect.bisect_right(chunk_starts, start) - 1
        chunk_start = chunk_starts[chunk_index]
        contents.append(chunks[chunk_index][start - chunk_start : end - chunk_start])
    return contents


def _decode(file: bytes, kind: str) -> Array:
    try:
        if kind in ("image", "mask"):
            return np.asarray(Image.open(io.BytesIO(file), formats=["PNG"]))
        array: Array = np.load(io.BytesIO(file), allow_pickle=False)
    except (OSError, ValueError, EOFError, Image.DecompressionBombError) as error:
        raise DataError(f"A packed frame cannot be decoded ({error}). Pack the data again.") from error
    return array


def _suggest_resuming() -> str:
    resume = for_caller("medvid-run train --resume RUN", "medvid.train(resume=RUN)")
    return f"Then repeat the {spell_invocation()}, or resume the run: {resume}"


def _suggest_checking_store() -> str:
    return (
        "No case is counted as damaged. Check the store, the connection and your credentials; if the shard is missing, "
        f"{_REPACK_ADVICE}. {_suggest_resuming()}"
    )
