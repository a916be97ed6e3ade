"""Read frames from shards with range requests: one for a case's frame table, and one for each run of frames.

A shard is a tar file with one PNG or NumPy file for each frame. A case's *frame table* says where these files are::

    {"size": [112, 112], "streams": {"video": [[1536, 4210, 3735928559], …], "mask": [null, …]}, "times_s": […]}

Each entry is the offset, length and CRC-32 of a frame's file, or null for a frame without a mask.
"""

import bisect
import functools
import io
import warnings
import zlib
from collections.abc import Callable, Sequence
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
    decoded = _fetch_frames(source, entries, sorted({frame for frame in frames if entries[frame]}))
    arrays = [decoded[frame] if frame in decoded else np.full(table["size"], UNLABELLED, np.uint8) for frame in frames]
    if not arrays:
        return np.empty((0, *table["size"]), np.uint8)
    has_colour = source.kind == "image" and any(array.ndim == 3 for array in arrays)
    if has_colour:  # the grey frames of a colour video are stored with one channel
        arrays = [array if array.ndim == 3 else np.repeat(array[..., None], 3, -1) for array in arrays]
    return np.stack(arrays)


def _fetch_frames(source: Source, entries: Sequence[Any], stored_frames: Sequence[int]) -> dict[int, Array]:
    """Return frame → decoded array, for frames in ascending order that have an entry in the frame table."""
    byte_ranges = []
    checksums = []
    for frame in stored_frames:
        offset, length, checksum = entries[frame]
        byte_ranges.append((offset, offset + length))
        checksums.append(checksum)

    def is_intact(files: list[bytes]) -> bool:
        return [zlib.crc32(file) for file in files] == checksums

    files = _fetch_intact(source.url, source.options, byte_ranges, is_intact)
    return {frame: _decode(file, source.kind) for frame, file in zip(stored_frames, files, strict=True)}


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

    Raises:
        DataError: the files fail ``is_intact`` twice, although the shard has the size that the index records.
        StoreError: any other failure.
    """
    url = f"{root}/{format_shard_name(location.shard)}"
    try:
        files = _fetch_ranges(url, byte_ranges)
    except StoreError:
        _reject_wrong_size(url, _try_fetch_size(url), location.size)  # a truncated shard is the better explanation
        raise
    if is_intact(files):
        return files

    size = retry(url, _fetch_size, _suggest_checking_store())
    if size is None:
        raise StoreError(f"{url} gave wrong bytes, and the store does not tell its size. {_suggest_checking_store()}")
    _reject_wrong_size(url, size, location.size)

    files = _fetch_ranges(url, byte_ranges)  # the first transfer may have been faulty
    if is_intact(files):
        return files
    start, _ = byte_ranges[0]
    _, end = byte_ranges[-1]
    raise DataError(
        f"{url} has been altered between bytes {start} and {end}. To mend it, remove the shard and {_REPACK_ADVICE}."
    )


def _fetch_size(filesystem: Any, path: str) -> int | None:
    """Return the current size of a file; None if the store does not tell it."""
    filesystem.invalidate_cache()
    size: int | None = filesystem.size(path)
    return size


def _try_fetch_size(url: str) -> int | None:
    """Ask once for the size of a file; None if that fails."""
    try:
        return _fetch_size(*open_filesystem(url))
    except Exception:  # the store may be unreachable
        return None


def _reject_wrong_size(url: str, size: int | None, expected_size: int) -> None:
    if size is not None and size != expected_size:
        raise StoreError(
            f"{url} is truncated or replaced: it has {size} bytes, but the index says {expected_size}. No case is "
            f"counted as damaged. To mend it, {_REPACK_ADVICE}. {_suggest_resuming()}"
        ) from None


def _fetch_ranges(url: str, byte_ranges: Sequence[ByteRange]) -> list[bytes]:
    """Fetch byte ranges, given in ascending order, with one request for all that lie close together."""
    merged_ranges = _merge_close_ranges(byte_ranges)
    chunks = read_ranges(url, merged_ranges, _suggest_checking_store()) if merged_ranges else []
    chunk_starts = [start for start, _ in merged_ranges]
    contents = []
    for start, end in byte_ranges:
        chunk_index = bisect.bisect_right(chunk_starts, start) - 1
        chunk_start = chunk_starts[chunk_index]
        contents.append(chunks[chunk_index][start - chunk_start : end - chunk_start])
    return contents


def _merge_close_ranges(byte_ranges: Sequence[ByteRange]) -> list[ByteRange]:
    merged: list[ByteRange] = []
    for start, end in byte_ranges:
        if merged:
            previous_start, previous_end = merged[-1]
            if start - previous_end < MERGE_GAP_BYTES:
                merged[-1] = (previous_start, end)
                continue
        merged.append((start, end))
    return merged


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
