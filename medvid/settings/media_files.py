"""Find the videos, images and masks under a folder, whatever its layout."""

import functools
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from medvid.media.formats import list_clip_suffixes
from medvid.media.frames import SUFFIXES
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ReaderSpec

MAX_UNRELATED_NAMES = 100_000
"""The search stops after this many names in folders without any known file.

A data set's table may lie in a huge folder, such as a home folder, which would take too long to search.
"""
_WRITTEN_BY_MEDVID = {*StoredRun.MARKS, "annotated.json", "entry.json", "explanation.json", "latency.json"}
"""A folder with one of these files holds medvid's results, and no data."""
_IGNORED_NAME = re.compile(r"\..*|__MACOSX|@eaDir|(.*_)?fan\.\w+")
"""Hidden files, the folders that archivers and file servers add, and masks of the ultrasound fan (``a_fan.png``)."""


class FoundMedia(NamedTuple):
    """Files, relative to the folder that was searched, and whether the search reached all of its subfolders."""

    files: list[str]
    is_complete: bool


def find_media(root: Path, known_paths: Iterable[str] = (), excluded_folder: Path | None = None) -> FoundMedia:
    """Return the videos, images and masks under a folder that are not among the ``known_paths``.

    Hidden files, medvid's results and the ``excluded_folder`` are skipped. Links are followed, but no folder is
    visited twice.
    """
    known_names = _group_by_folder(known_paths)
    # The folders that hold a known file, and their ancestors. They are always searched, without a limit.
    related_folders = {*known_names, *(str(parent) for folder in known_names for parent in Path(folder).parents)}
    visited = {os.path.realpath(excluded_folder)} if excluded_folder else set[str]()
    suffixes = (*list_clip_suffixes(), *SUFFIXES)  # of videos, and of still images
    files: list[str] = []
    num_unrelated_names = 0
    for folder, subfolders, names in os.walk(root, followlinks=True):
        real_path = os.path.realpath(folder)
        if real_path in visited:
            subfolders.clear()  # `os.walk` descends only into what is left in this list
            continue
        if real_path not in related_folders:
            num_unrelated_names += len(subfolders) + len(names)
            holds_results = not _WRITTEN_BY_MEDVID.isdisjoint(names)
            if holds_results or num_unrelated_names > MAX_UNRELATED_NAMES:
                subfolders.clear()
                continue
        visited.add(real_path)
        subfolders[:] = _sort_relevant(subfolders)
        for name in _sort_relevant(names):
            is_known = name.lower() in known_names.get(real_path, ())
            if not is_known and (name.lower().endswith(suffixes) or _is_clip_without_suffix(folder, name)):
                files.append(Path(folder, name).relative_to(root).as_posix())
    return FoundMedia(files, is_complete=num_unrelated_names <= MAX_UNRELATED_NAMES)


def _sort_relevant(names: Iterable[str]) -> list[str]:
    return sorted(name for name in names if not _IGNORED_NAME.fullmatch(name))


def is_image_file(name: str) -> bool:
    """Return whether a file has the suffix of a still image."""
    return name.lower().endswith(tuple(SUFFIXES))


def is_result_folder(folder: Path) -> bool:
    """Return whether medvid has written a folder."""
    return any(os.path.isfile(folder / name) for name in _WRITTEN_BY_MEDVID)


def _group_by_folder(paths: Iterable[str]) -> dict[str, set[str]]:
    """Return the names of the files, in lower case, under the real path of their folder."""
    resolve = functools.cache(os.path.realpath)
    names: dict[str, set[str]] = {}
    for path in filter(None, paths):
        folder, name = os.path.split(path)
        names.setdefault(resolve(folder), set()).add(name.lower())
    return names


def _is_clip_without_suffix(folder: str, name: str) -> bool:
    """Return whether a file has no suffix, as is usual for DICOM, and a reader recognises its content."""
    _, suffix = os.path.splitext(name)
    has_suffix = suffix.removeprefix(".")[:1].isalpha()  # the ".840" of a DICOM UID such as 1.2.840 is no suffix
    path = Path(folder, name)
    if has_suffix or not os.path.isfile(path):
        return False
    answers = registry().probe_path(ReaderSpec, "recognises", path, failures=[])
    return any(is_recognised for _reader, is_recognised in answers)
