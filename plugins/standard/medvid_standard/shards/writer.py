"""Write cases into a tar file, as WebDataset reads them: the files of a case follow one another and share a key."""

import io
import json
import tarfile
import zlib
from collections.abc import Iterator, Sequence
from typing import IO, Any

import numpy as np
from PIL import Image

from medvid.cohort.contents import CaseContent
from medvid.media.fan import FAN_STREAM, fan_box, find_fan_mask
from medvid.system.file_names import make_safe_names
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import image_size, read_images, read_masks, read_stream
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.formats.series import is_dicom
from medvid_standard.shards.index_rows import serialise_case
from medvid_standard.shards.layout import digest
from medvid_standard.shards.times import frame_times

MAX_DECODED_BYTES = 100_000_000
"""Bytes of decoded frames that are held at a time."""

TAR_END_MARKER = bytes(2 * tarfile.BLOCKSIZE)
"""What a tar file ends with."""


def write_case(tar: IO[bytes], key: str, case: Case, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Append a case to a tar file; return its line of the index, still without ``shard``.

    Raises:
        DataError: it cannot be read; the file is then as before.
    """
    start = tar.tell()
    try:
        return _write_members(tar, key, case, outputs)
    except DataError:
        tar.seek(start)
        tar.truncate()
        raise


def _write_members(tar: IO[bytes], key: str, case: Case, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Write a case's metadata, its frames and its frame table; return its line of the index."""
    size = image_size(case.streams["video"])
    row = _describe_case(case, outputs)
    _append(tar, f"{key}.json", json.dumps(row).encode())
    stream_names = list(row["streams"])
    entries: dict[str, list[list[int] | None]] = {name: [None] * case.frames for name in stream_names}
    for name, safe_name in zip(stream_names, make_safe_names(stream_names), strict=True):
        for frame, array in _iterate_frames(case, name, size):
            extension, file = _encode_frame(array)
            offset = _append(tar, f"{key}.{safe_name}.{frame:06d}.{extension}", file)
            entries[name][frame] = [offset, len(file), zlib.crc32(file)]
    table = json.dumps({"size": size, "streams": entries, "times_s": frame_times(case)}, separators=(",", ":")).encode()
    table_offset = _append(tar, f"{key}.table.json", table)
    return {**row, "table": [table_offset, len(table), digest(table)]}


def _describe_case(case: Case, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return a case's metadata as JSON data: its fields, the kinds of its streams, and the statistics of its masks."""
    constant_streams = _collect_constant_streams(case)
    streams = {name: source for name, source in case.streams.items() if name not in constant_streams}
    row: dict[str, Any] = {
        "case": serialise_case(case),
        "streams": {name: source.kind for name, source in streams.items()},
    }
    if constant_streams:
        row["numbers"] = constant_streams
    if is_dicom(case.streams["video"]):
        row["dicom"] = True
    if "mask" in streams:
        row["classes"] = max(2, len(streams["mask"].values))
    if find_mask_output(outputs) is not None:
        content = CaseContent.from_case(case, outputs)
        if content.problem:
            raise DataError(content.problem)
        row["masks"] = {name: getattr(content, name) for name in ("shares", "presence", "annotated", "digest")}
    return row


def _append(tar: IO[bytes], name: str, file: bytes) -> int:
    """Append a file without owner or date; return the offset of its content."""
    member = tarfile.TarInfo(name)
    member.size = len(file)
    tar.write(member.tobuf())
    offset = tar.tell()
    tar.write(file + bytes(-len(file) % tarfile.BLOCKSIZE))
    return offset


def _collect_constant_streams(case: Case) -> dict[str, Any]:
    """Return the streams that the index holds: numbers that are the same in all frames, and the box of a fan mask."""
    constants: dict[str, Any] = {}
    for name, source in case.streams.items():
        if source.kind == "numbers":
            from_first = read_stream(source, [0])
            from_both_ends = read_stream(source, [0, case.frames - 1])
            if np.array_equal(from_first, from_both_ends, equal_nan=True):  # a constant has no frame axis
                constants[name] = from_first.tolist()
    if find_fan_mask(case):
        constants[FAN_STREAM] = fan_box(case, "mask")
    return constants


def _iterate_frames(case: Case, name: str, size: tuple[int, int]) -> Iterator[tuple[int, Array]]:
    """Yield the index and content of each frame of a stream; of masks, only the annotated ones."""
    source = case.streams[name]
    chunk_size = max(1, MAX_DECODED_BYTES // (3 * size[0] * size[1]))
    frames = sorted(case.labelled) if name == "mask" and case.labelled is not None else range(case.frames)
    for first in range(0, len(frames), chunk_size):
        chunk = list(frames[first : first + chunk_size])
        arrays = read_masks(source, chunk, size) if name == "mask" else _read_frames(source, chunk)
        if arrays.shape[:1] != (len(chunk),):
            raise DataError(f"The stream {name!r} is neither the same in all frames, nor has it one entry for each.")
        if name == "video" and arrays.shape[1:3] != size:
            raise DataError(f"Frame {chunk[0]} differs in size from the first. Give all frames of a case one size.")
        yield from zip(chunk, arrays, strict=True)


def _read_frames(source: Source, frames: Sequence[int]) -> Array:
    """Read frames as a reader gives them, see `Source`."""
    if source.kind == "image":
        return read_images(source, frames)
    return read_stream(source, frames)[:, 0] if source.kind == "mask" else read_stream(source, frames)


def _encode_frame(array: Array) -> tuple[str, bytes]:
    """Return the extension and the content of a frame's file: PNG for images, NumPy's format for numbers."""
    file = io.BytesIO()
    if array.dtype != np.uint8:
        np.save(file, array, allow_pickle=False)
        return "npy", file.getvalue()
    is_grey = array.ndim == 3 and bool((array == array[..., :1]).all())
    Image.fromarray(array[..., 0] if is_grey else array).save(file, "PNG", compress_level=3)
    return "png", file.getvalue()
