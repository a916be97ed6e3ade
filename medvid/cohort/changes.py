"""Tell whether the files of a case have changed. A fingerprint cannot: it samples a few of them, to find copies."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from medvid.cohort.known_files import stat_file
from medvid.system._hashes import hash_of
from medvid_core.data.cases import Case
from medvid_core.models.build import sha256


class CaseFiles:
    """Every file of every stream of a case, or of the videos of a study; and some ``others`` that belong to it."""

    def __init__(self, case: Case, *others: str) -> None:
        paths = (path for video in case.videos for source in video.streams.values() for path in source.paths)
        self.paths = list(dict.fromkeys(filter(None, (*paths, *others))))

    def hash_times(self) -> str:
        """Return a hash of their sizes and modification times."""
        return hash_of([stat_file(path) for path in self.paths])

    def describe(self) -> dict[str, str]:
        """Return what to record beside results that are made from them."""
        contents = hash_of([_hash_file(path, stat_file(path)) for path in self.paths])
        return {"times": self.hash_times(), "contents": contents}

    def differ_from(self, record: Mapping[str, Any]) -> bool:
        """Whether they have changed since. Files with other times are read, because they may only have been copied."""
        if "contents" not in record:  # releases up to 0.2.0 recorded only the fingerprint
            return False
        return bool(record.get("times") != self.hash_times() and record["contents"] != self.describe()["contents"])


@functools.lru_cache(maxsize=65536)  # one file may hold many cases
def _hash_file(path: str, size_and_time: tuple[int, int]) -> str:
    try:
        return sha256(Path(path))
    except OSError:  # the reader of the case reports it
        return ""
