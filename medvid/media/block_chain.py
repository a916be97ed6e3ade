"""What the checkers of `medvid.media.damage` share: their result, and the ways to read a file and to judge its end.

A container is a chain of blocks, each of which gives the offset of the next. A walk along it ends in one of two ways::

    [block][block][blo            it reaches or passes the end of the file: `classify_end`
    [block][block]?????[block]    it finds no block where one should begin: `classify_break`

Offsets count bytes from the start of the file, and ``size`` is the length of the file.
"""

import enum
import re
from collections.abc import Iterator
from typing import BinaryIO

CHUNK_BYTES = 2**20
SECTOR_BYTES = 512


class Integrity(enum.Enum):
    """The result of a check.

    Attributes:
        WHOLE: no damage was found, or the format cannot be checked.
        HOLE: data inside the file are missing or overwritten.
        TRUNCATED: the file ends inside a block, or before the length that it declares.
        UNFINISHED: the file has no clean end and declares no length, so that a loss can be neither shown nor excluded.
            It is read, with a note for the user.
    """

    WHOLE = enum.auto()
    HOLE = enum.auto()
    TRUNCATED = enum.auto()
    UNFINISHED = enum.auto()


def classify_end(offset: int, size: int) -> Integrity:
    """Classify a file whose last block ends at ``offset``, according to that block's header."""
    return Integrity.TRUNCATED if offset > size else Integrity.WHOLE


def classify_break(file: BinaryIO, offset: int, size: int, block_pattern: bytes) -> Integrity:
    """Classify a file whose chain of blocks breaks at an offset. ``block_pattern`` matches the start of a block.

    If another block follows, there is a hole. Otherwise the rest of the file decides:

    - less than a disk sector is padding or vendor data, so the file is whole;
    - zeros that begin inside the last block and reach the end of the file are a hole;
    - anything else may be vendor data or an overwritten end, so the file is unfinished.
    """
    has_later_block = contains_pattern(file, offset, size, block_pattern)
    if has_later_block:
        return Integrity.HOLE
    if size - offset < SECTOR_BYTES:
        return Integrity.WHOLE
    inside_last_block = max(0, offset - 4)
    return Integrity.HOLE if is_zero_to_end(file, inside_last_block, size) else Integrity.UNFINISHED


def is_zero_to_end(file: BinaryIO, offset: int, size: int) -> bool:
    """Return whether all bytes from an offset to the end of the file are zero."""
    return offset + count_zeros(file, offset, size) == size


def read_at(file: BinaryIO, offset: int, count: int) -> bytes:
    """Return up to ``count`` bytes from an offset on."""
    file.seek(offset)
    return file.read(count)


def read_chunks(file: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    """Return the bytes between two offsets in chunks, which are read one at a time."""
    file.seek(start)
    return (file.read(min(CHUNK_BYTES, end - offset)) for offset in range(start, end, CHUNK_BYTES))


def count_zeros(file: BinaryIO, start: int, end: int) -> int:
    """Count the zero bytes from a position on."""
    count = 0
    for chunk in read_chunks(file, start, end):
        rest = chunk.lstrip(b"\0")
        count += len(chunk) - len(rest)
        if rest:
            break
    return count


def contains_pattern(file: BinaryIO, start: int, end: int, pattern: bytes) -> bool:
    """Whether a regular expression matches after a position."""
    previous_tail = b""
    for chunk in read_chunks(file, start, end):
        if re.search(pattern, previous_tail + chunk, re.DOTALL):
            return True
        previous_tail = chunk[-1024:]
    return False
