"""What to do about a path or a setting that does not exist: sentences that follow the fault in an error."""

import difflib
import itertools
import os
import re
import textwrap
import typing
from collections.abc import Collection
from pathlib import Path

from medvid_core.errors import quoted

_OPTIONS = ("config", "data", "device", "out", "resume", "weights")
"""Options that are easily taken for settings."""
_OTHER_NAMES = {"learning_rate": "lr", "num_workers": "workers"}
"""What other programs call a setting."""

MOST_NAMES = 12
"""A longer list of names is not shown in an error."""
_MOST_ENTRIES = 2000
"""Entries of a folder among which a similar name is looked for."""


def for_path(path: Path | str, otherwise: str) -> str:
    """Return the path that was probably meant, or why this one went wrong; ``otherwise`` if nothing can be told."""
    text = str(path)
    if "*" in text:  # Windows' shells leave it to the program
        return "The wildcards match nothing, or this command takes none: give the folder itself."
    # Windows' shells expand no ~, and read "folder\" as folder"
    repaired = os.path.expanduser(text.strip("\"' ").replace("\\", "/"))
    drive = re.match("([A-Za-z]):(/?)", repaired) if os.name != "nt" else None
    if drive:
        repaired = f"/mnt/{drive[1].lower()}/{repaired[drive.end() :]}"  # as WSL mounts it
    meant = repaired if os.path.exists(repaired) else "" if drive else _similar(Path(repaired))
    if meant and Path(meant) != Path(text):
        return f"Did you mean {quoted(meant)}?"
    if drive and not drive[2]:
        return "Write the path with / in place of \\, which the shell removes."
    return "Give a path of this machine, not of Windows." if drive else otherwise


def _similar(path: Path) -> str:
    """Return an existing path that differs by a slip in one name; empty if there is none."""
    try:
        absent = next(each for each in (*reversed(path.parents), path) if not each.exists())
        with os.scandir(absent.parent) as entries:
            names = {entry.name.lower(): entry.name for entry in itertools.islice(entries, _MOST_ENTRIES)}
        close = difflib.get_close_matches(absent.name.lower(), names, cutoff=0.65 if len(absent.name) < 5 else 0.8)
        found = (absent.parent / names[name] / path.relative_to(absent) for name in close)
        return str(next((each for each in found if each.exists()), ""))
    except OSError, ValueError, StopIteration:
        return ""


def for_key(key: str, value: object, known: Collection[str]) -> str:
    """Return what to write in place of a dotted key that is not among the ``known`` ones."""
    if key in _OPTIONS:
        return f"Give it as an option, --{key} {quoted(value)}."
    if meant := _find_meant_key(key, known):
        return f"Did you mean {meant!r}?"
    section = key.partition(".")[0]
    names = sorted(name.partition(".")[2] for name in known if name.startswith(f"{section}."))
    if 0 < len(names) <= MOST_NAMES:
        listed = textwrap.shorten(", ".join(names), width=100, placeholder=" ... (see --print-config)")
        return f"After '{section}.', write one of {listed}."
    return "To see the settings, run medvid-run train --print-config."


def _find_meant_key(key: str, known: Collection[str]) -> str:
    """Return the known key that a mistaken one stands for; empty if none is close."""
    section, _, name = key.replace("-", "_").rpartition(".")
    name = _OTHER_NAMES.get(name, name)
    beside = {each.rpartition(".")[2]: each for each in known if each.rpartition(".")[0] == section}
    elsewhere = sorted(
        (each for each in known if each.rpartition(".")[2] == name), key=lambda each: each[:6] != "train."
    )
    close = [beside[each] for each in difflib.get_close_matches(name, beside, cutoff=0.7)]
    found = [*close, *elsewhere] if section else [*elsewhere, *close]
    return next(iter(found or difflib.get_close_matches(key, known, cutoff=0.8)), "")


def kind_of_value(annotation: object) -> str:
    """Return in words what a setting of a type takes, to follow "it must be"; empty for an unusual type."""
    words = {int: "an integer", float: "a number", bool: "true or false", str: "a word", type(None): "null"}
    origin, parts = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is None:
        return next((text for kind, text in words.items() if kind is annotation), "")
    if origin in (tuple, list):
        example = {int: "64", float: "0.5"}.get(parts[0], "a") if parts else "a"
        fixed = origin is tuple and parts and ... not in parts
        size = f" of {len(parts)}" if fixed else ""
        return f"a list{size} in brackets, such as [{','.join([example] * (len(parts) if fixed else 2))}]"
    if origin is dict:
        return "a mapping in braces, such as {name: 0.5}"
    choices = [kind_of_value(part) for part in parts]
    return " or ".join(choices) if all(choices) else ""
