"""Parse settings from ``key=value`` overrides and YAML files, and format settings as such overrides.

Both sources become one flat dict with dotted keys. Values are read as YAML (see ``yaml.py``):

    train.epochs=20          {"train.epochs": 20}
    clip.size=[64,96]        the key "clip.size", with both numbers
    loss=dice                {"loss.name": "dice"}
    loss=[dice,0.5*focal]    {"loss.name": "dice + 0.5*focal"}

Much of this module turns common accidents into clear errors: typographic quotes from a word processor, Windows paths
whose backslashes YAML took for escapes, and ``${...}``, which medvid does not interpolate.

There are two formatters. `format_override` is exact, and passes values on within the program. `format_value` and
`quote_setting` write the short form that a person would type, for messages and for comparisons.
"""

import codecs
import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from medvid.settings.loss_terms import format_loss, parse_loss
from medvid.settings.run import SECTIONS
from medvid.settings.stored import upgrade_config
from medvid.settings.yaml import MAX_YAML_BYTES, parse_yaml
from medvid_core import remedies
from medvid_core.caller import spell_origin
from medvid_core.config.legacy_defaults import FORMAT
from medvid_core.config.settings import COMPONENT_SECTIONS
from medvid_core.config.values import convert_settings, flatten, map_strings
from medvid_core.errors import ConfigError, raise_if_unavailable, shell_quote
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings

type GivenSettings = Mapping[str, Any] | Sequence[str] | None
"""Settings as the Python API takes them: a dict with dotted or nested keys, or a list of ``key=value`` overrides."""

_ESCAPED = "[\x00-\x1f\x85\xa0\u2028\u2029]"  # what YAML makes of \t, \n, \N, \_, \P and the like
_MANGLED_PATH = re.compile(rf"([A-Za-z]:|\.\.?|\\[\w.-]+){_ESCAPED}")
"""The start of a Windows path (a drive, a dot or a server) whose next backslash YAML has read as an escape."""
_CONTROL_CHARACTER = re.compile("[\x00-\x1f\x85\u2028\u2029]")
_PATH_KEY = re.compile(r"(^|[._])(root|cache|file|folder|dir|path|table|weights)$")
"""The keys of settings that hold a path."""
_OVERRIDE_AT_LINE_START = re.compile(r"^(\w[\w.-]*)=", re.MULTILINE)  # as --print-config writes a setting
_SPECIAL_IN_YAML = re.compile(
    r"(?i)[][{},#?]|:$|: | $"  # YAML would split or shorten the text
    r"""|^(-( |$)|[ '"&*!|>%@`:])"""  # it would take the first sign for syntax
    r"|^(|~|null|[-+\d.]+(e[-+]\d+|inf|nan))$"  # it would read nothing, or a number
)
"""Matches a text that YAML reads back unchanged only if it is quoted."""

SETTING_SEPARATOR = "  "
"""What separates ``key=value`` settings that share a line of a file. Such a line has no comment."""

_UNCOMMENTED_OVERRIDE_LINE = re.compile(r"^\w[\w.-]*=[^#\n]*$", re.MULTILINE)
_SEPARATOR_BEFORE_KEY = re.compile(rf"{SETTING_SEPARATOR}(?=\w[\w.-]*=)")

SMART_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb"
"""What word processors and web pages put in place of straight quotes."""

_HOW_TO_TYPE = "Write key=value without spaces, as in train.epochs=20, and put a path with spaces in quotes."
BACKSLASH_ADVICE = "in double quotes, a backslash starts an escape: write the path with / or in single quotes"


def to_overrides(settings: GivenSettings) -> list[str]:
    """Return settings as a list of ``key=value`` overrides."""
    if isinstance(settings, Mapping):
        return [format_override(key, to_plain_value(key, value)) for key, value in flatten(settings).items()]
    is_list = isinstance(settings, Collection) and not isinstance(settings, str)
    if settings is None or (is_list and all(isinstance(override, str) for override in settings)):
        return list(settings or ())
    raise ConfigError(f"settings={settings!r} cannot be used. Give {{'train.epochs': 20}} or ['train.epochs=20'].")


def _reject_interpolation(settings: Settings, origin: str, literal_texts: Collection[str] = ()) -> None:
    """Reject ``${``, except in texts that are tagged ``!!str`` and in the names of existing files and folders."""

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


def expand_short_keys(settings: Settings) -> dict[str, Any]:
    """Expand short keys: ``loss=dice`` to ``loss.name=dice``, and ``encoder=NAME`` to ``model.encoder=NAME``.

    A list of losses becomes the name of their sum.
    """
    full_keys = {"encoder": "model.encoder", **{key: f"{key}.name" for key in COMPONENT_SECTIONS}}
    expanded = {full_keys.get(key, key): value for key, value in settings.items()}
    terms = expanded.get("loss.name")
    if isinstance(terms, list | tuple):
        expanded["loss.name"] = format_loss(parse_loss(terms))
    return expanded


def parse_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse ``key=value`` overrides to dotted settings. Values are read as YAML scalars or lists.

    OmegaConf's ``from_dotlist`` would turn the class names ``no``, ``010`` and ``1.10`` into false, 8 and 1.1.

    Raises:
        ConfigError: an override has no ``=``, or its value is not YAML, or holds an interpolation.
    """
    settings: dict[str, Any] = {}
    for override in overrides:
        key, text = _split_override(override)
        settings.update(_parse_override_value(override, key, text))
    for key, value in settings.items():
        check_text(key, value, "command line")
    return convert_settings(expand_short_keys(settings), SECTIONS)


def _split_override(override: str) -> tuple[str, str]:
    """Return the key of an override, and its value as YAML text."""
    if override.startswith(tuple(SMART_QUOTES)):
        raise ConfigError(f"{override} has typographic quotes. Use straight quotes.")
    # Windows' cmd does not remove single quotes around an argument, as other shells do.
    unquoted = override[1:-1] if override.startswith("'") and override.endswith("'") else override
    key, separator, text = unquoted.partition("=")
    if not separator or not key:
        raise ConfigError(f"{override!r} is not a setting. {_HOW_TO_TYPE}")
    is_yaml_syntax = text.lstrip().startswith(("[", "{", "'", '"', "!!str "))
    if "#" in text and not is_yaml_syntax:  # quote it, or YAML would cut a name such as "Patient #" at a comment
        text = "'" + text.replace("'", "''") + "'"
    return key, text


def _parse_override_value(override: str, key: str, text: str) -> dict[str, Any]:
    """Return the dotted settings of one override. There are several if its value is a mapping."""
    try:
        parsed, literal_texts = parse_yaml(f"value: {text}")
    except yaml.YAMLError as error:
        _reject_interpolation({key: text}, "command line")  # the likelier mistake, if the text has one
        excerpt = override if len(override) < 200 else f"{override[:200]}…"
        raise ConfigError(
            f"{excerpt!r} cannot be read as YAML ({_describe_yaml_error(error)}). Check brackets and quotes."
        ) from error
    settings = flatten({key: parsed["value"]})
    _reject_interpolation(settings, "command line", literal_texts)
    return settings


def read_config_file(path: Path) -> dict[str, Any]:
    """Read a YAML file, or a file of ``key=value`` lines, as dotted settings.

    A file that an earlier release stored is completed with the defaults of that release.

    Raises:
        ConfigError: the file is absent, not YAML, not a mapping, of a later release, or holds an interpolation.
    """
    loaded, literal_texts, has_override_lines = _load_yaml_file(path)
    # No earlier release could read key=value lines, so such a file is marked as current, and gets no legacy defaults.
    settings: dict[str, Any] = {"format": FORMAT} if has_override_lines else {}
    for section, content in loaded.items():
        for key, value in expand_short_keys(flatten({str(section): content})).items():
            first_value = settings.setdefault(key, value)
            if first_value is not value and first_value != value:  # `is`, since NaN does not equal itself
                raise ConfigError(f"{path} sets {key} twice, to {first_value!r} and to {value!r}. Remove one.")
    _reject_interpolation(settings, str(path), literal_texts)
    # Only a file outside a run's folder is checked for typing accidents. medvid wrote those inside.
    if not StoredRun(path.parent).is_run:
        for key, value in settings.items():
            check_text(key, value, str(path))
    return convert_settings(upgrade_config(settings, path), SECTIONS)


def _load_yaml_file(path: Path) -> tuple[dict[Any, Any], set[str], bool]:
    """Return a file's mapping, its literal texts (see `parse_yaml`), and whether it has ``key=value`` lines."""
    try:
        if path.stat().st_size > MAX_YAML_BYTES:
            raise ConfigError(
                f"{path} is larger than the limit of {MAX_YAML_BYTES:,} bytes. Give a YAML file of settings."
            )
        text = _split_shared_lines(_decode(path.read_bytes()))
        text, num_override_lines = _OVERRIDE_AT_LINE_START.subn(r"\1: ", text)
        loaded, literal_texts = parse_yaml(text)
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} cannot be read as YAML (wrong encoding). Save it as UTF-8.") from error
    except FileNotFoundError as error:
        raise ConfigError(
            f"There is no configuration file {path}. {remedies.advise_on_path(path, 'Check the path.')}"
        ) from error
    except (OSError, yaml.YAMLError) as error:
        if path.is_dir():
            raise ConfigError(f"{path} is a folder. Give a YAML file, such as a run's {StoredRun.CONFIG}.") from error
        raise_if_unavailable(error, str(path), ConfigError)
        mark = getattr(error, "context_mark", None) or getattr(error, "problem_mark", None)
        line = f"Line {_find_source_line(path, mark.line)} of " if mark else ""
        raise ConfigError(f"{line}{path} cannot be read as YAML ({_describe_yaml_error(error)}).") from error
    if not isinstance(loaded, dict | None):
        raise ConfigError(f"The configuration file {path} must hold keys and values.")
    return loaded or {}, literal_texts, num_override_lines > 0


def _split_shared_lines(text: str) -> str:
    """Give each ``key=value`` setting its own line: ``a=1  b=2`` becomes two lines. See `SETTING_SEPARATOR`."""
    return _UNCOMMENTED_OVERRIDE_LINE.sub(lambda line: _SEPARATOR_BEFORE_KEY.sub("\n", line[0]), text)


def _find_source_line(path: Path, split_index: int) -> int:
    """Return the line number in the file, given the index of a line in the result of `_split_shared_lines`."""
    source_numbers: list[int] = []
    for number, line in enumerate(_decode(path.read_bytes()).split("\n"), 1):
        num_split_lines = len(_split_shared_lines(line).split("\n"))
        source_numbers += [number] * num_split_lines
    return source_numbers[min(split_index, len(source_numbers) - 1)]


def _decode(content: bytes) -> str:
    """Return the text of a file in UTF-8 or, as Windows PowerShell writes it, in UTF-16."""
    return content.decode("utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")


def _describe_yaml_error(error: Exception) -> str:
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
    values = value if isinstance(value, list) else [value]
    for text in values:
        if not isinstance(text, str):
            continue
        if len(text) > 1 and text[0] in SMART_QUOTES and text[-1] in SMART_QUOTES:
            raise ConfigError(
                f"{key}={text} ({spell_origin(origin)}) has typographic quotes. Use straight quotes, or none."
            )
        has_lost_backslash = _MANGLED_PATH.match(text) or (_PATH_KEY.search(key) and _CONTROL_CHARACTER.search(text))
        if has_lost_backslash:
            raise ConfigError(f"{key}={text!r} ({spell_origin(origin)}) cannot be used: {BACKSLASH_ADVICE}.")


def format_override(key: str, value: Any) -> str:
    """Return a setting as a ``key=value`` override that parses back to exactly this value."""
    return f"{key}={_format_inline_yaml(value)}"


def _format_inline_yaml(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_inline_yaml, value))}]"
    if isinstance(value, Mapping):
        pairs = (f"{_format_inline_yaml(key)}: {_format_inline_yaml(item)}" for key, item in value.items())
        return "{" + ", ".join(pairs) + "}"
    json_text = json.dumps(value, ensure_ascii=False)
    text = "".join(character if character.isprintable() else f"\\U{ord(character):08x}" for character in json_text)
    return f"!!str {text}" if "${" in text else text


def to_plain_value(key: str, value: Any) -> Any:
    """Convert a Python value to the types that YAML and JSON have. The ``key`` is used in error messages."""
    if isinstance(value, os.PathLike):
        return os.path.expanduser(value)
    if hasattr(value, "tolist"):  # of NumPy or PyTorch
        return value.tolist()
    if isinstance(value, Mapping):
        return {name: to_plain_value(key, item) for name, item in value.items()}
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, Sequence):
        return [to_plain_value(key, item) for item in value]
    if callable(value) and key in ("optimizer", "transform", "metrics", "callbacks"):
        raise ConfigError(f"Your own {key} cannot be a setting or part of a recipe. Give the call the argument {key}=.")
    raise ConfigError(f"{key} has the type {type(value).__name__}. Give a number, a text, a path or a list of these.")


def quote_setting(key: str, value: object) -> str:
    """Return ``key=value`` with the quotes that make both the shell and medvid's parser preserve the value."""
    return shell_quote(f"{key}={format_value(value)}")


def format_value(value: object) -> str:
    """Format the value of a setting as it is written in a ``key=value`` override."""
    if isinstance(value, list | tuple):
        return f"[{','.join(map(format_value, value))}]"
    if isinstance(value, Mapping):
        pairs = (f"{_quote_for_yaml(str(key))}: {format_value(item)}" for key, item in value.items())
        return "{" + ", ".join(pairs) + "}"
    if isinstance(value, str) and (_SPECIAL_IN_YAML.search(value) or not value.isprintable()):
        return _quote_for_yaml(value)
    if isinstance(value, bool):
        return str(value).lower()
    return "null" if value is None else str(value)


def _quote_for_yaml(text: str) -> str:
    """Prefer single quotes, which leave the double ones to the shell."""
    tag = "!!str " if "${" in text else ""
    if text.isprintable():
        return tag + "'" + text.replace("'", "''") + "'"
    return tag + '"' + text.encode("unicode_escape").decode().replace('"', r"\"") + '"'
