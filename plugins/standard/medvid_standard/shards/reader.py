"""Read frames out of shards: one request for the table of a case, and one for each run of frames."""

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
from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_standard.shards.layout import Packed, digest, shard_name
from medvid_standard.shards.store import Range, StoreError, opened, read_ranges, retry

GAP = 2**16
"""Frames that lie fewer bytes apart are fetched together: a request costs more than these bytes."""

_REPACK = "repeat medvid-run data pack, which writes it again"
_GO_ON = "Then repeat the command, or resume the run: medvid-run train --resume RUN"
_ADVICE = (
    "No case is counted as damaged. Check the store, the connection and your credentials; if the shard is missing, "
    f"{_REPACK}. {_GO_ON}"
)


def read_packed(source: Source, frames: Sequence[int]) -> Array:
    """Read the wanted frames of a packed stream, in any order and with repeats.

    Returns:
        Pictures and masks as uint8 [T,H,W] or [T,H,W,3]; other streams as their reader gave them.

    Raises:
        DataError: there is no such frame, or its bytes have been altered.
        StoreError: the store fails, or the shard is missing, truncated or replaced.
    """
    where: Packed = source.options
    if source.as_recorded and where.dicom:
        warnings.warn(
            "Frames are wanted as recorded (clip.black_out=false, or to estimate the sector), but shards hold them "
            "with burned-in text blacked out. Results may differ from those on the DICOM files.",
            stacklevel=1,
        )
    table = table_of(source)
    entries = table["streams"][where.stream]
    check_range("a packed video", sorted(frames), len(entries))
    stored = sorted({frame for frame in frames if entries[frame]})
    files = _fetch_intact(
        source.url,
        where,
        [(entries[frame][0], entries[frame][0] + entries[frame][1]) for frame in stored],
        lambda files: all(zlib.crc32(file) == entries[frame][2] for frame, file in zip(stored, files, strict=True)),
    )
    found = {frame: _decode(file, source.kind) for frame, file in zip(stored, files, strict=True)}
    arrays = [found[frame] if frame in found else np.full(table["size"], UNLABELLED, np.uint8) for frame in frames]
    if source.kind == "image" and any(array.ndim == 3 for array in arrays):  # grey frames are stored as such
        arrays = [array if array.ndim == 3 else np.repeat(array[..., None], 3, -1) for array in arrays]
    return np.stack(arrays) if arrays else np.empty((0, *table["size"]), np.uint8)


def table_of(source: Source) -> dict[str, Any]:
    """Return the table of a packed stream's case. Errors: as in `read_packed`.

    Returns:
        ``size``: height and width; ``streams``: name → offset, length and CRC-32 of each frame, None for a frame
        without a mask; ``times_s``: see `medvid_standard.shards.times.frame_times`.
    """
    return _table(source.url, source.options._replace(stream="", dicom=False))


@functools.lru_cache(maxsize=256)
def _table(root: str, where: Packed) -> dict[str, Any]:
    place = where.offset, where.offset + where.length
    (content,) = _fetch_intact(root, where, [place], lambda files: digest(files[0]) == where.digest)
    table: dict[str, Any] = parse_json(content)
    return table


def _fetch_intact(
    root: str, where: Packed, files: Sequence[Range], intact: Callable[[list[bytes]], bool]
) -> list[bytes]:
    """Fetch files of a shard. They are damaged only if they are wrong twice, and the shard is otherwise in order."""
    url = f"{root}/{shard_name(where.shard)}"

    def size_of(system: Any, path: str) -> int | None:
        system.invalidate_cache()
        size: int | None = system.size(path)
        return size

    def require_size(size: int | None) -> None:
        if size not in (None, where.size):
            raise StoreError(
                f"{url} is truncated or replaced: it has {size} bytes, but the index says {where.size}. No case is "
                f"counted as damaged. To mend it, {_REPACK}. {_GO_ON}"
            ) from None

    try:
        found = _fetch_ranges(url, files)
    except StoreError:
        size = None
        with suppress(Exception):  # a store that is down does not tell
            size = size_of(*opened(url))
        require_size(size)
        raise
    if intact(found):
        return found
    if (size := retry(url, size_of, _ADVICE)) is None:
        raise StoreError(f"{url} gave wrong bytes, and the store does not tell its size. {_ADVICE}")
    require_size(size)
    if intact(found := _fetch_ranges(url, files)):
        return found
    raise DataError(
        f"{url} has been altered between bytes {files[0][0]} and {files[-1][1]}. To mend it, remove the shard and "
        f"{_REPACK}."
    )


def _fetch_ranges(url: str, files: Sequence[Range]) -> list[bytes]:
    """Fetch files, given in rising order, with one request for all that lie close together."""
    runs: list[Range] = []
    for start, end in files:
        if runs and start - runs[-1][1] < GAP:
            start = runs.pop()[0]
        runs.append((start, end))
    parts, starts = read_ranges(url, runs, _ADVICE) if runs else [], [start for start, _ in runs]
    found = []
    for start, end in files:
        run = bisect.bisect_right(starts, start) - 1
        found.append(parts[run][start - starts[run] : end - starts[run]])
    return found


def _decode(file: bytes, kind: str) -> Array:
    try:
        if kind in ("image", "mask"):
            return np.asarray(Image.open(io.BytesIO(file), formats=["PNG"]))
        array: Array = np.load(io.BytesIO(file), allow_pickle=False)
    except (OSError, ValueError, EOFError, Image.DecompressionBombError) as error:
        raise DataError(f"A packed frame cannot be decoded ({error}). Pack the data again.") from error
    return array
