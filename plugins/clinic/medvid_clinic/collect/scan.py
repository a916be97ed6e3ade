"""Walk a folder of DICOM files, and summarise each file as a `Record`.

A hospital's export may take long to read, so `scan` caches each record. A later or interrupted run reads only the
files that are new or have changed. ``data collect`` and the reader of MIMIC-IV-ECHO use it.
"""

import itertools
import multiprocessing
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path, PurePosixPath

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.progress import Progress
from medvid_clinic.collect.inspection import read_record
from medvid_clinic.collect.record_cache import append_record, open_cache, read_cache
from medvid_clinic.collect.records import Record, make_excluded_record
from medvid_core.errors import DataError
from medvid_core.runtime.stopping import end_with_parent
from medvid_standard.formats import dicom

FILES_PER_WORKER = 200
"""The minimum number of files per worker process; for fewer, starting a process costs more than it saves."""

_MAX_FILES_TO_PROBE = 500


def walk(root: Path) -> Iterator[str]:
    """Yield the relative path of every file, then of every folder that cannot be listed. Links are followed once."""
    visited: set[str] = set()
    errors: list[OSError] = []
    for folder, folders, names in os.walk(root, onerror=errors.append, followlinks=True):
        if (real_path := os.path.realpath(folder)) in visited:
            folders.clear()
            continue
        visited.add(real_path)
        folders.sort()
        relative = Path(folder).relative_to(root)
        yield from ((relative / name).as_posix() for name in sorted(names))
    yield from (Path(error.filename).relative_to(root).as_posix() for error in errors)


def has_dicom(root: Path) -> bool:
    """Whether one of the first files below a folder is a DICOM file."""
    paths = (root / name for name in itertools.islice(walk(root), _MAX_FILES_TO_PROBE))
    return root.is_dir() and any(path.is_file() and dicom.recognises(path) for path in paths)


def scan(root: Path, names: Sequence[str], progress: Progress, workers: int = 1) -> dict[str, Record]:
    """Return the record of each file, by its path relative to ``root``. An interrupted scan resumes from the cache."""
    with ExitStack() as stack:
        cache = open_cache(root, stack, progress)
        cached_records = read_cache(cache) if cache else {}
        records, key_by_unread_name = _look_up_records(root, progress.track(names, "listing"), cached_records)

        unread_names = list(key_by_unread_name)
        new_records = _read_records(root, unread_names, workers, stack)
        for name, record in zip(progress.track(unread_names, "reading"), new_records, strict=True):
            records[name] = record
            # A damaged file is not cached, since a new decoder or permission may make it readable.
            if cache and record.kind != "damaged":
                append_record(cache, key_by_unread_name[name], record)
    return {name: records[name] for name in names}


def _look_up_records(
    root: Path, names: Iterable[str], cached_records: Mapping[str, Record]
) -> tuple[dict[str, Record], dict[str, str]]:
    """Return the records that are known without reading a file, and the cache key of each other file; both by name."""
    records = {}
    key_by_unread_name = {}
    for name in names:
        try:
            status = (root / name).stat()
        except FileNotFoundError:
            records[name] = make_excluded_record("missing", "the file is missing")
            continue
        except OSError as error:
            records[name] = make_excluded_record("damaged", f"it cannot be opened: {error.strerror}")
            continue
        if stat.S_ISDIR(status.st_mode):
            records[name] = make_excluded_record("damaged", "a folder that cannot be listed")
            continue
        if not stat.S_ISREG(status.st_mode):  # reading a pipe would never end
            records[name] = make_excluded_record("not dicom", "not a DICOM file")
            continue
        key = pseudonym("file", f"{status.st_size} {name} {status.st_mtime_ns}")
        if key in cached_records:
            records[name] = cached_records[key]
        else:
            key_by_unread_name[name] = key
    return records, key_by_unread_name


def _read_records(root: Path, names: Sequence[str], max_workers: int, stack: ExitStack) -> Iterator[Record]:
    """Return an iterator over the records of these files, in order. Worker processes stop when ``stack`` closes."""
    paths = (root / name for name in names)
    num_workers = min(max_workers, len(names) // FILES_PER_WORKER)
    if num_workers <= 1:
        return map(read_record, paths)
    pool = ProcessPoolExecutor(num_workers, multiprocessing.get_context("spawn"), initializer=end_with_parent)
    stack.callback(pool.shutdown, cancel_futures=True)
    return pool.map(read_record, paths, chunksize=16)


def normalise_dicomdir_path(name: str) -> str:
    """Normalise a path to the spelling of a DICOMDIR. Copies of discs may use lower case, or append ``;1``."""
    return re.sub(r"\.?(;1)?$", "", name.upper())


def read_dicomdirs(root: Path, records: dict[str, Record]) -> set[str]:
    """Return the normalised paths that DICOMDIRs (the indexes of discs) list.

    ``records`` is updated: listed files that are missing are added, and unreadable DICOMDIRs are marked as damaged.
    """
    listed: dict[str, str] = {}  # normalised path → path as the DICOMDIR spells it
    dicomdir_names = [name for name, record in records.items() if record.kind == "directory"]
    for name in dicomdir_names:
        try:
            with dicom.open_elements(str(root / name), ["DirectoryRecordSequence"]) as dataset:
                file_ids = (item.get("ReferencedFileID") for item in dataset.DirectoryRecordSequence)
                for file_id in filter(None, file_ids):
                    path_components = [file_id] if isinstance(file_id, str) else file_id
                    path = str(PurePosixPath(name).parent.joinpath(*path_components))
                    listed[normalise_dicomdir_path(path)] = path
        except DataError:
            records[name] = make_excluded_record("damaged", "a DICOMDIR that cannot be read")
    for missing in sorted(listed.keys() - set(map(normalise_dicomdir_path, records))):
        records[listed[missing]] = make_excluded_record("missing", "listed in the DICOMDIR, but not there")
    return set(listed)
