"""What the readers of all formats share: telling files apart, and refusing frames that cannot be read."""

import hashlib
import os
from collections.abc import Iterable, Sequence
from typing import BinaryIO, NamedTuple

from medvid_core import limits
from medvid_core.errors import DataError, raise_if_unavailable


class FileVersion(NamedTuple):
    """A file as it is now. Whatever is remembered about a file holds for as long as its version stays the same.

    Attributes:
        path: as it was given.
        size: in bytes.
        modified_ns: the time of its last modification.
    """

    path: str
    size: int
    modified_ns: int

    @classmethod
    def of(cls, path: str) -> FileVersion:
        """Return the version of a file. A missing file has the size and time 0, and its reader reports it."""
        try:
            status = os.stat(path)
        except OSError, ValueError:  # ValueError: no file can have this name
            return cls(path, 0, 0)
        return cls(path, status.st_size, status.st_mtime_ns)

    @classmethod
    def of_frames(cls, paths: Sequence[str], count: int, frames: Iterable[int]) -> tuple[FileVersion, ...]:
        """Return the versions of the files that hold some frames of a video of ``count``, as the key of a cache."""
        return tuple(map(cls.of, (paths[frame] for frame in frames) if len(paths) == count else paths))

    @classmethod
    def require(cls, path: str, kind: str) -> FileVersion:
        """Return the version of a file, or raise a `DataError` that names its ``kind``, such as ``video``."""
        try:
            status = os.stat(path)
        except OSError as error:
            raise_if_unavailable(error, f"The {kind} {path}")
            raise DataError(f"The {kind} {path} does not exist ({error.strerror}). Check its name.") from error
        return cls(path, status.st_size, status.st_mtime_ns)

    @property
    def stamp(self) -> tuple[int, int]:
        """The size and the time, which stay the same if the file is moved."""
        return self.size, self.modified_ns


def check_range(path: str, wanted: list[int], count: int) -> None:
    """Raise `DataError` if one of the frames, given in rising order, is not in the file."""
    if wanted and (wanted[0] < 0 or wanted[-1] >= count):
        frame = wanted[0] if wanted[0] < 0 else wanted[-1]
        raise DataError(f"Frame {frame} was requested from {path}, which has {count} frames (0 to {count - 1}).")


def check_limits(what: str, height: int, width: int, frames: int = 1) -> None:
    """Refuse frames that are too large, or too many; the text of the `DataError` begins with ``what``."""
    if height * width > limits.FRAME_PIXELS:
        raise DataError(
            f"{what} is {width}x{height} pixels large; the limit is {limits.FRAME_PIXELS:,} pixels a frame. "
            "Scale it down or, if that size is wrong, copy it again from its source."
        )
    if frames > limits.FRAMES:
        raise DataError(f"{what} has more than {limits.FRAMES:,} frames, which is the limit. Cut it into parts.")


BLOCKS, BLOCK = 32, 2**13
"""Number and size in bytes of the blocks, spread evenly over a file's content, that distinguish it from others."""


MOST_DEFLATED = 1032
"""Deflate, as in gzip and zip, makes nothing smaller than by this factor: a header that states more is wrong."""


def spread(file: BinaryIO) -> bytes:
    """Return the hash of blocks spread over the rest of a file."""
    start, size, digest = file.tell(), os.fstat(file.fileno()).st_size, hashlib.sha256()
    for block in range(BLOCKS):
        file.seek(start + max(0, size - start - BLOCK) * block // (BLOCKS - 1))
        digest.update(file.read(BLOCK))
    return digest.digest()
