"""The cache of `Record` objects: one JSON Lines file for each scanned folder, in the user's cache folder.

A line holds a key, which is a pseudonym of a file's path, size and modification time, and that file's record::

    ["3f9c…", {"kind": "still", "against": {"": "one frame"}, "patient": "a71e…", …}]
"""

import dataclasses
import json
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TextIO

import msgspec

from medvid.cohort.pseudonyms import pseudonym
from medvid.system.progress import Progress
from medvid_clinic.collect.records import VERSION, Record
from medvid_core.errors import ConfigError
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.io.json import parse_json
from medvid_standard.prepare import get_default_cache_root

_STORED_NAME_BY_FIELD = {
    "exclusions": "against",
    "pixel_hash": "pixels",
    "has_frame_positions": "placed",
    "patient_without_issuer": "unissued",
    "id_and_birth_date": "person",
    "measurements": "measured",
}
"""The fields of `Record` that have a shorter name in the cache."""
_FIELD_BY_STORED_NAME = {stored: field for field, stored in _STORED_NAME_BY_FIELD.items()}


def open_cache(root: Path, stack: ExitStack, progress: Progress) -> TextIO | None:
    """Open the cache of a folder, and keep it locked until ``stack`` closes. None if it cannot be written."""
    # Each pseudonym key has a separate cache.
    name = f"{pseudonym('file', str(root.resolve()))}-{VERSION}.jsonl"
    try:
        path = get_default_cache_root().with_name("headers") / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _acquire_lock(path.with_suffix(".lock"), stack, progress)
        return stack.enter_context(path.open("a+", encoding="utf-8", errors="replace", buffering=1))
    except OSError, ConfigError:
        progress.note("Headers are not cached: set XDG_CACHE_HOME to a folder that you can write.")
        return None


def _acquire_lock(path: Path, stack: ExitStack, progress: Progress) -> None:
    """Take a lock, waiting for any other process that holds it. Do nothing on a file system without locks."""
    with suppress(NoLocksError):
        is_acquired = stack.enter_context(hold_lock(path))
        if not is_acquired:
            progress.say("waiting  for another process that reads these files")
            stack.enter_context(hold_lock(path, wait=True))


def read_cache(cache: TextIO) -> dict[str, Record]:
    """Return the cached records by key."""
    records = {}
    cache.seek(0)
    for line in cache:
        try:
            key, stored = msgspec.convert(parse_json(line), tuple[str, dict[str, Any]])
            records[key] = msgspec.convert(_rename_keys(stored, _FIELD_BY_STORED_NAME), Record)
        except ValueError, msgspec.ValidationError:  # a partly written line: its file is read again
            continue
    return records


def append_record(cache: TextIO, key: str, record: Record) -> None:
    """Add a record to the cache."""
    stored = _rename_keys(dataclasses.asdict(record), _STORED_NAME_BY_FIELD)
    # The line break comes first, to terminate any partial line that a killed process left.
    cache.write("\n" + json.dumps([key, stored]))


def _rename_keys(values: dict[str, Any], new_names: dict[str, str]) -> dict[str, Any]:
    return {new_names.get(name, name): value for name, value in values.items()}
