"""Advice for error messages about a path or a setting that does not exist, such as "Did you mean …?"."""

import difflib
import itertools
import os
import re
import textwrap
import typing
from collections.abc import Collection
from pathlib import Path

from medvid_core.errors import shell_quote

_COMMAND_OPTIONS = ("config", "data", "device", "out", "resume", "weights")
"""Command-line options that are easily mistaken for settings."""
_SETTING_SYNONYMS = {"learning_rate": "lr", "num_workers": "workers"}
"""What other programs call a setting."""
_TYPE_DESCRIPTIONS = {int: "an integer", float: "a number", bool: "true or false", str: "a word", type(None): "null"}
_EXAMPLE_ITEMS: dict[object, str] = {int: "64", float: "0.5"}

MAX_LISTED_NAMES = 12
"""A longer list of names is not shown in an error."""
_MAX_SCANNED_ENTRIES = 2000
"""Entries of a folder among which a similar name is looked for."""
_WINDOWS_DRIVE = re.compile("(?P<letter>[A-Za-z]):(?P<slash>/?)(?P<rest>.*)", re.DOTALL)
"""A path that begins with a drive, such as ``C:/data`` or ``C:data``."""


def advise_on_path(path: Path | str, default_advice: str) -> str:
    """Suggest the intended path, or explain why this one is wrong. Return ``default_advice`` if neither is possible."""
    text = str(path)
    if "*" in text:  # an unexpanded wildcard: Windows' shells pass it on as it is
        return "The wildcards match nothing, or this command takes none: give the folder itself."
    # Undo what Windows' shells do to a path: they do not expand ~, and they read "folder\" as folder" with a quote.
    repaired = os.path.expanduser(text.strip("\"' ").replace("\\", "/"))
    drive = _WINDOWS_DRIVE.match(repaired)
    if drive and os.name != "nt":
        return _advise_on_windows_path(drive, text)
    suggestion = repaired if os.path.exists(repaired) else _find_similar_path(Path(repaired))
    if suggestion and Path(suggestion) != Path(text):
        return f"Did you mean {shell_quote(suggestion)}?"
    return default_advice


def _advise_on_windows_path(drive: re.Match[str], typed_path: str) -> str:
    """Return advice for a path such as ``C:/data`` on a system other than Windows."""
    wsl_path = f"/mnt/{drive['letter'].lower()}/{drive['rest']}"  # where the Windows Subsystem for Linux mounts it
    if os.path.exists(wsl_path) and Path(wsl_path) != Path(typed_path):
        return f"Did you mean {shell_quote(wsl_path)}?"
    if not drive["slash"]:  # C:\data has arrived as C:data
        return "Write the path with / in place of \\, which the shell removes."
    return "Give a path of this machine, not of Windows."


def _find_similar_path(path: Path) -> str:
    """Return an existing path that differs by a typo in one component; an empty string if there is none."""
    try:
        first_missing = next(prefix for prefix in (*reversed(path.parents), path) if not prefix.exists())
        with os.scandir(first_missing.parent) as entries:
            names = {entry.name.lower(): entry.name for entry in itertools.islice(entries, _MAX_SCANNED_ENTRIES)}
        # One wrong letter lowers the similarity of a short name more than that of a long one.
        min_similarity = 0.65 if len(first_missing.name) < 5 else 0.8
        for name in difflib.get_close_matches(first_missing.name.lower(), names, cutoff=min_similarity):
            candidate = first_missing.parent / names[name] / path.relative_to(first_missing)
            if candidate.exists():
                return str(candidate)
        return ""
    except OSError, ValueError, StopIteration:
        return ""


def advise_on_key(key: str, value: object, known_keys: Collection[str]) -> str:
    """Return advice on what to write in place of an unknown dotted key."""
    if key in _COMMAND_OPTIONS:
        return f"Give it as an option, --{key} {shell_quote(value)}."
    if suggestion := _find_similar_key(key, known_keys):
        return f"Did you mean {suggestion!r}?"
    section = key.partition(".")[0]
    names = sorted(name.partition(".")[2] for name in known_keys if name.startswith(f"{section}."))
    if 0 < len(names) <= MAX_LISTED_NAMES:
        listed = textwrap.shorten(", ".join(names), width=100, placeholder=" ... (see --print-config --verbose)")
        return f"After '{section}.', write one of {listed}."
    return "To see the settings, run medvid-run train --print-config --verbose."


def _find_similar_key(key: str, known_keys: Collection[str]) -> str:
    """Return the known key that a mistaken one stands for; empty if none is close.

    Three kinds of mistakes are recognised: a typo within a section (``train.epoch``), a wrong or forgotten section
    (``epochs``), and, failing these, a typo anywhere in the key (``trian.epoch``).
    """
    section, _, name = key.replace("-", "_").rpartition(".")
    name = _SETTING_SYNONYMS.get(name, name)
    siblings = {}  # the keys of the same section, by their last component
    same_name = []  # the keys with the same last component, in any section
    for known_key in known_keys:
        known_section, _, known_name = known_key.rpartition(".")
        if known_section == section:
            siblings[known_name] = known_key
        if known_name == name:
            same_name.append(known_key)
    same_name.sort(key=lambda known_key: not known_key.startswith("train."))  # those of `train.` come first
    similar_siblings = [siblings[match] for match in difflib.get_close_matches(name, siblings, cutoff=0.7)]
    # If the user has named a section, assume a typo within it. Otherwise, assume that the section was forgotten.
    matches = [*similar_siblings, *same_name] if section else [*same_name, *similar_siblings]
    if not matches:
        matches = difflib.get_close_matches(key, known_keys, cutoff=0.8)
    return matches[0] if matches else ""


def describe_type(annotation: object) -> str:
    """Describe a setting's type in words that follow "it must be"; return an empty string for an unusual type."""
    origin = typing.get_origin(annotation)  # such as `tuple` for `tuple[int, int]`
    type_arguments = typing.get_args(annotation)
    if origin is None:
        return next((text for plain_type, text in _TYPE_DESCRIPTIONS.items() if plain_type is annotation), "")
    if origin in (tuple, list):
        return _describe_list(origin, type_arguments)
    if origin is dict:
        return "a mapping in braces, such as {name: 0.5}"
    alternatives = [describe_type(member) for member in type_arguments]  # the members of a union
    return " or ".join(alternatives) if all(alternatives) else ""


def _describe_list(container: object, item_types: tuple[object, ...]) -> str:
    """Describe a list or tuple: ``tuple[int, int]`` gives "a list of 2 in brackets, such as [64,64]"."""
    example = _EXAMPLE_ITEMS.get(item_types[0], "a") if item_types else "a"
    has_fixed_length = container is tuple and item_types and ... not in item_types
    if not has_fixed_length:
        return f"a list in brackets, such as [{example},{example}]"
    length = len(item_types)
    return f"a list of {length} in brackets, such as [{','.join([example] * length)}]"
