"""Read the composition offsets (box ``ctts``) of an MP4 or MOV file: each frame's presentation minus decoding time.

FFmpeg's index lacks them. PyAV gives them only for packets that it has read, which would mean reading the whole file.

Such a file is a tree of boxes, each a 4-byte length, a 4-byte name and its content. These boxes are read::

    moov / trak / tkhd                        the id of the track
    moov / trak / mdia / minf / stbl / ctts   pairs of (number of frames, their offset)
"""

import os
import struct
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np


def read_composition_offsets(path: str, track: int, num_frames: int) -> list[int] | None:
    """Return each frame's offset in a track's time base; None unless the table has ``num_frames`` of them.

    ISO 14496-12, section 8.6.1.3. Without the table, no frame is delayed.
    """
    with open(path, "rb") as file:
        for start, end in _find_boxes(file, 0, os.path.getsize(path), b"moov", b"trak"):
            header = next(_read_boxes(file, start, end, b"tkhd"), b"")
            track_id = int.from_bytes(header[20:24] if header.startswith(b"\1") else header[12:16])  # version 1 or 0
            if track_id != track:
                continue
            table = next(_read_boxes(file, start, end, b"mdia", b"minf", b"stbl", b"ctts"), None)
            if table is None:
                return [0] * num_frames
            # After 8 bytes of header, the table is run-length encoded as pairs of big-endian int32.
            run_lengths, offsets = np.frombuffer(table[8 : len(table) // 8 * 8], ">i4").reshape(-1, 2).T
            is_valid = run_lengths.sum() == num_frames and (run_lengths >= 0).all()
            return np.repeat(offsets, run_lengths).tolist() if is_valid else None
    return None


def _read_boxes(file: BinaryIO, start: int, end: int, *names: bytes) -> Iterator[bytes]:
    """Yield the content of each box at a path of nested box names."""
    return (file.read(last - first) for first, last in _find_boxes(file, start, end, *names))


def _find_boxes(file: BinaryIO, offset: int, end: int, *names: bytes) -> Iterator[tuple[int, int]]:
    """Yield start and end of the content of each box at a path of names, with the file at that start."""
    if not names:
        file.seek(offset)
        yield offset, end
    while names and offset + 8 <= end:
        file.seek(offset)
        length, name, extended_length = struct.unpack(">I4sQ", file.read(16).ljust(16, b"\0"))
        header = 8
        if length == 1:  # a 64-bit length follows the name
            header = 16
            length = extended_length
        elif length == 0:  # the box extends to the end
            length = end - offset
        if not header <= length <= end - offset:
            return
        if name == names[0]:
            yield from _find_boxes(file, offset + header, offset + length, *names[1:])
        offset += length
