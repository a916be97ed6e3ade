"""Migrate stored files from earlier versions of their format as they are read.

Every format has a number, ``FORMAT`` in the module that writes it. A reader opens all versions up to its own, and
refuses later ones. See ``CONTRIBUTING.md`` for how to add a version.
"""

from collections.abc import Callable, Mapping
from typing import Any

from medvid_core.errors import MedvidError

Migration = Callable[[dict[str, Any], dict[str, Any]], None]
"""Converts a header and its tensors to the next version, in place. Most formats have no tensors."""

MIGRATIONS: Mapping[str, dict[int, Migration]] = {
    name: {} for name in ("checkpoint", "settings", "run", "shards", "published", "annotated")
}
"""Format → version → its migration to the next. A version that only added optional entries needs none."""


def upgrade_header(
    name: str,
    header: Mapping[str, Any],
    current: int,
    location: object,
    error: type[MedvidError],
    tensors: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """Return a header, migrated to the current version of its format.

    Args:
        name: the name of the format, a key of `MIGRATIONS`.
        header: the header as it was read, with its version under ``format``.
        current: the version that this release writes.
        location: the file or folder, for error messages.
        error: the exception to raise if the version is missing, or later than ``current``.
        tensors: the file's tensors, if any were read; they are changed in place.
    """
    version = header.get("format")
    if type(version) is not int:
        raise error(f"{location} is damaged: it names no format version. Restore it from a copy, or make it again.")
    if version > current:
        raise error(
            f"{location} was written by a later version of medvid: its format is {version}, and this version reads "
            f"up to {current}. Upgrade medvid-core and its plugins."
        )
    new_header = dict(header)
    for step, migrate in sorted(MIGRATIONS[name].items()):
        if version <= step < current:
            migrate(new_header, {} if tensors is None else tensors)
    return new_header | {"format": current}
