"""Tell whether the files of a case have changed. A fingerprint cannot: it samples a few of them, to find copies."""

from __future__ import annotations

import functools
from pathlib import Path

from medvid.cohort.contents import stat_file
from medvid_core.data.cases import Case
from medvid_core.data.hashes import hash_of
from medvid_core.models.build import sha256


def list_files(case: Case) -> list[str]:
    """Return every file of every stream of a case, or of the videos of a study."""
    paths = (path for video in case.videos for source in video.streams.values() for path in source.paths)
    return list(dict.fromkeys(filter(None, paths)))


def hash_times(files: list[str]) -> str:
    """Return a hash of the sizes and modification times of files."""
    return hash_of([stat_file(path) for path in files])


def hash_contents(files: list[str]) -> str:
    """Return a hash of all bytes of files. Unlike their times, it stays the same when they are copied."""
    return hash_of([_hash_file(path, stat_file(path)) for path in files])


@functools.lru_cache(maxsize=64)  # one file may hold many cases
def _hash_file(path: str, size_and_time: tuple[int, int]) -> str:
    try:
        return sha256(Path(path))
    except OSError:  # the reader of the case reports it
        return ""
