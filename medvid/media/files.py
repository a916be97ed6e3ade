"""Helpers shared by the readers of all formats: file versions as cache keys, content hashes, and range checks."""

import hashlib
import os
from collections.abc import Iterable, Sequence
from typing import BinaryIO, NamedTuple

from medvid_core import limits
from medvid_core.errors import DataError, raise_if_unavailable


class FileVersion(NamedTuple):
    """A file's path, size and modification time. As a cache key, it invalidates the entry when the file changes.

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
    def of_frames(cls, paths: Sequence[str], num_frames: int, frames: Iterable[int]) -> tuple[FileVersion, ...]:
        """Return the versions of the files that hold some frames of a video, as a cache key."""
        has_file_per_frame = len(paths) == num_frames
        frame_paths = [paths[frame] for frame in frames] if has_file_per_frame else paths
        return tuple(map(cls.of, frame_paths))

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


def check_range(path: str, frames: list[int], num_frames: int) -> None:
    """Raise `DataError` if one of the frames, given in rising order, is not in the file."""
    if frames and (frames[0] < 0 or frames[-1] >= num_frames):
        frame = frames[0] if frames[0] < 0 else frames[-1]
        raise DataError(
            f"Frame {frame} was requested from {path}, which has {num_frames} frames (0 to {num_frames - 1})."
        )


def check_limits(subject: str, height: int, width: int, frames: int = 1) -> None:
    """Raise a `DataError`, beginning with ``subject``, if the frames are too large or too many."""
    if height * width > limits.FRAME_PIXELS:
        raise DataError(
            f"{subject} is {width}x{height} pixels large; the limit is {limits.FRAME_PIXELS:,} pixels a frame. "
            "Scale it down or, if that size is wrong, copy it again from its source."
        )
    if frames > limits.FRAMES:
        raise DataError(f"{subject} has more than {limits.FRAMES:,} frames, which is the limit. Cut it into parts.")


NUM_HASHED_BLOCKS = 32
HASHED_BLOCK_BYTES = 2**13
"""A file is identified by a hash of this many blocks of this size, spaced evenly over its content."""


MAX_DEFLATE_RATIO = 1032
"""The highest compression ratio of Deflate (gzip, zip). A header that implies a higher one is wrong."""


def hash_sampled_blocks(file: BinaryIO) -> bytes:
    """Return the SHA-256 of blocks that are spaced evenly from the current position to the end of a file."""
    start = file.tell()
    size = os.fstat(file.fileno()).st_size
    digest = hashlib.sha256()
    for block in range(NUM_HASHED_BLOCKS):
        file.seek(start + max(0, size - start - HASHED_BLOCK_BYTES) * block // (NUM_HASHED_BLOCKS - 1))
        digest.update(file.read(HASHED_BLOCK_BYTES))
    return digest.digest()
