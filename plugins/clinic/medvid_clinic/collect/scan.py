"""Walk a folder of DICOM files, and summarise each file as a `Record`, with a cache for later runs.

A hospital's export may take long to read. So `scan` appends each record to a JSON Lines file in the user's cache
folder, under a pseudonym of the file's path, size and modification time. A later or interrupted run reads only the
files that are new or have changed. ``data collect`` and the reader of MIMIC-IV-ECHO use it.
"""

import dataclasses
import itertools
import json
import multiprocessing
import os
import re
import stat
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path, PurePosixPath
from typing import TextIO

import msgspec

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.progress import Progress
from medvid_clinic.collect.records import VERSION, Record, make_excluded_record, read_record
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.io.json import parse_json
from medvid_core.runtime.stopping import end_with_parent
from medvid_standard.formats import dicom
from medvid_standard.prepare import get_default_cache_root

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
    records_by_name: dict[str, Record] = {}
    uncached_keys: dict[str, str] = {}
    with ExitStack() as stack:
        cache = _open_cache(root, stack, progress)
        cached_records = dict(_read_cache(cache)) if cache else {}
        for name in progress.track(names, "listing"):
            key_or_record = _get_cache_key(root, name)
            if isinstance(key_or_record, Record):  # there is nothing to read
                records_by_name[name] = key_or_record
            elif key_or_record in cached_records:
                records_by_name[name] = cached_records[key_or_record]
            else:
                uncached_keys[name] = key_or_record
        paths = (root / name for name in uncached_keys)
        records: Iterator[Record] = map(read_record, paths)
        workers = min(workers, len(uncached_keys) // FILES_PER_WORKER)
        if workers > 1:
            pool = ProcessPoolExecutor(workers, multiprocessing.get_context("spawn"), initializer=end_with_parent)
            stack.callback(pool.shutdown, cancel_futures=True)
            records = pool.map(read_record, paths, chunksize=16)
        for name, record in zip(progress.track(list(uncached_keys), "reading"), records, strict=True):
            records_by_name[name] = record
            # A damaged file is not cached, since a new decoder or permission may make it readable.
            if cache and record.kind != "damaged":
                # The line break comes first, to terminate any partial line that a killed process left.
                cache.write("\n" + json.dumps([uncached_keys[name], dataclasses.asdict(record)]))
    return {name: records_by_name[name] for name in names}


def _get_cache_key(root: Path, name: str) -> str | Record:
    """Return a file's key in the cache, or its record if there is nothing to read."""
    try:
        status = (root / name).stat()
    except FileNotFoundError:
        return make_excluded_record("missing", "the file is missing")
    except OSError as error:
        return make_excluded_record("damaged", f"it cannot be opened: {error.strerror}")
    if stat.S_ISDIR(status.st_mode):
        return make_excluded_record("damaged", "a folder that cannot be listed")
    if not stat.S_ISREG(status.st_mode):  # reading a pipe would never end
        return make_excluded_record("not dicom", "not a DICOM file")
    return pseudonym("file", f"{status.st_size} {name} {status.st_mtime_ns}")


def _open_cache(root: Path, stack: ExitStack, progress: Progress) -> TextIO | None:
    """Open and lock the cache of a folder, waiting for any other process that holds it. None if that is impossible."""
    # Each pseudonym key has a separate cache.
    name = f"{pseudonym('file', str(root.resolve()))}-{VERSION}.jsonl"
    try:
        path = get_default_cache_root().with_name("headers") / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(NoLocksError):
            if not stack.enter_context(hold_lock(path.with_suffix(".lock"))):
                progress.say("waiting  for another process that reads these files")
                stack.enter_context(hold_lock(path.with_suffix(".lock"), wait=True))
        return stack.enter_context(path.open("a+", encoding="utf-8", errors="replace", buffering=1))
    except OSError, ConfigError:
        progress.note("Headers are not cached: set XDG_CACHE_HOME to a folder that you can write.")
        return None


def _read_cache(cache: TextIO) -> Iterator[tuple[str, Record]]:
    cache.seek(0)
    for line in cache:
        try:
            yield msgspec.convert(parse_json(line), tuple[str, Record])
        except ValueError, msgspec.ValidationError:  # a partly written line: its file is read again
            continue


def normalise_dicomdir_path(name: str) -> str:
    """Normalise a path to the spelling of a DICOMDIR. Copies of discs may use lower case, or append ``;1``."""
    return re.sub(r"\.?(;1)?$", "", name.upper())


def read_dicomdirs(root: Path, records: dict[str, Record]) -> set[str]:
    """Return the normalised paths that DICOMDIRs list, and add records for those files that are missing."""
    listed: dict[str, str] = {}
    for name in [name for name, record in records.items() if record.kind == "directory"]:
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
