r"""Turn common mistakes in typed or pasted settings into clear errors.

    loss=“dice”             typographic quotes from a word processor
    root: "C:\new\table"    a Windows path, in which YAML reads \n and \t as escapes
    cache=${HOME}/cache     an interpolation, which medvid does not expand

An ``origin`` says where a setting was given, for the message: ``command line``, or the path of a file.
"""

import os
import re
from collections.abc import Collection
from typing import Any

from medvid_core.caller import spell_origin
from medvid_core.config.values import map_strings
from medvid_core.errors import ConfigError
from medvid_core.specs import Settings

SMART_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb"
"""What word processors and web pages put in place of straight quotes."""

BACKSLASH_ADVICE = "in double quotes, a backslash starts an escape: write the path with / or in single quotes"

_ESCAPED = "[\x00-\x1f\x85\xa0\u2028\u2029]"  # what YAML makes of \t, \n, \N, \_, \P and the like
_MANGLED_PATH = re.compile(rf"([A-Za-z]:|\.\.?|\\[\w.-]+){_ESCAPED}")
"""The start of a Windows path (a drive, a dot or a server) whose next backslash YAML has read as an escape."""
_CONTROL_CHARACTER = re.compile("[\x00-\x1f\x85\u2028\u2029]")
_PATH_KEY = re.compile(r"(^|[._])(root|cache|file|folder|dir|path|table|weights)$")
"""The keys of settings that hold a path, such as ``dataset.root`` or ``cache``."""


def describe_yaml_error(error: Exception) -> str:
    """Return the first line of a YAML error, with advice for common mistakes."""
    problem = str(getattr(error, "problem", None) or error).partition("\n")[0]
    if re.search("escape|hexa?decimal", problem):
        return f"{problem}; {BACKSLASH_ADVICE}"
    if "'\\t'" in problem:
        return f"{problem}; indent with spaces, not tabs"
    if "mapping values" in problem:
        return f"{problem}; check the indentation, and that a plain space follows each colon, not a no-break space"
    return problem


def check_text(key: str, value: Any, origin: str) -> None:
    """Reject a setting that was mangled by a word processor or by YAML's backslash escapes.

    Raises:
        ConfigError: a text is in typographic quotes, a key is indented with no-break spaces, or a path has lost its
            backslashes.
    """
    if "\xa0" in key:
        raise ConfigError(
            f"{key!r} ({spell_origin(origin)}) has no-break spaces, as text copied from a page does. Use plain spaces."
        )
    items = value if isinstance(value, list) else [value]
    texts = [item for item in items if isinstance(item, str)]
    for text in texts:
        if _is_in_smart_quotes(text):
            raise ConfigError(
                f"{key}={text} ({spell_origin(origin)}) has typographic quotes. Use straight quotes, or none."
            )
        if _has_lost_backslash(key, text):
            raise ConfigError(f"{key}={text!r} ({spell_origin(origin)}) cannot be used: {BACKSLASH_ADVICE}.")


def _is_in_smart_quotes(text: str) -> bool:
    return len(text) > 1 and text[0] in SMART_QUOTES and text[-1] in SMART_QUOTES


def _has_lost_backslash(key: str, text: str) -> bool:
    """Return whether a text is a path in which YAML has read a backslash as an escape."""
    if _MANGLED_PATH.match(text):
        return True
    return bool(_PATH_KEY.search(key) and _CONTROL_CHARACTER.search(text))


def reject_interpolation(settings: Settings, origin: str, literal_texts: Collection[str] = ()) -> None:
    """Reject ``${`` in a value, except in ``literal_texts`` (tagged ``!!str``) and in paths that exist."""

    def blank_if_literal(text: str) -> str:
        # Match the text up to the end of the path component that holds the last "${": data/${x}/a.mp4 → data/${x}
        path = re.match(r".*\$\{[^/\\]*", text, re.DOTALL)
        is_literal = text in literal_texts or (path is not None and os.path.exists(path[0]))
        return "" if is_literal else text

    for key, value in settings.items():
        if "${" in str(map_strings(value, blank_if_literal)):
            raise ConfigError(
                f"{key}={value!r} ({spell_origin(origin)}) contains "
                f"'${{': configurations hold values, not expressions. "
                "Write the value itself. If it is a name, mark it as text: !!str '${name}'."
            )
