"""Read the settings that a user writes, as ``key=value`` words or in a YAML file, and write them as such words."""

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
from medvid.settings.yaml import MOST_BYTES, parse_yaml
from medvid_core import remedies
from medvid_core.config.earlier import FORMAT
from medvid_core.config.settings import CHOSEN
from medvid_core.config.values import flatten, map_strings, with_types
from medvid_core.errors import ConfigError, quoted, raise_if_unavailable
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings

type GivenSettings = Mapping[str, Any] | Sequence[str] | None
"""Settings as functions take them: a dict with dotted or nested keys, or a list of ``key=value`` words."""

_ESCAPED = "[\x00-\x1f\x85\xa0\u2028\u2029]"  # what YAML makes of \t, \n, \N, \_, \P and the like
_MANGLED_PATH = re.compile(rf"([A-Za-z]:|\.\.?|\\[\w.-]+){_ESCAPED}")
_PATH_KEY = re.compile(r"(^|[._])(root|cache|file|folder|dir|path|table|weights)$")
_WORD_AT_LINE_START = re.compile(r"^(\w[\w.-]*)=", re.MULTILINE)  # as --print-config writes a setting

SMART_QUOTES = "\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb"
"""What word processors and web pages put in place of straight quotes."""

_HOW_TO_TYPE = "Write key=value without spaces, as in train.epochs=20, and put a path with spaces in quotes."
BACKSLASHES = "in double quotes, a backslash starts an escape: write the path with / or in single quotes"


def to_words(settings: GivenSettings) -> list[str]:
    """Return settings as ``key=value`` words."""
    if isinstance(settings, Mapping):
        return [as_word(key, as_plain(key, value)) for key, value in flatten(settings).items()]
    is_list = isinstance(settings, Collection) and not isinstance(settings, str)
    if settings is None or (is_list and all(isinstance(word, str) for word in settings)):
        return list(settings or ())
    raise ConfigError(f"settings={settings!r} cannot be used. Give {{'train.epochs': 20}} or ['train.epochs=20'].")


def _refuse_interpolation(settings: Settings, origin: str, marked: Collection[str] = ()) -> None:
    """Refuse ``${``, except in texts that are ``marked`` as such and in the names of existing files and folders."""

    def unmarked(text: str) -> str:
        path = re.match(r".*\$\{[^/\\]*", text, re.DOTALL)
        return "" if text in marked or (path and os.path.exists(path[0])) else text

    for key, value in settings.items():
        if "${" in str(map_strings(value, unmarked)):
            raise ConfigError(
                f"{key}={value!r} ({origin}) contains '${{': configurations hold values, not expressions. "
                "Write the value itself. If it is a name, mark it as text: !!str '${name}'."
            )


def expand_short_keys(settings: Settings) -> dict[str, Any]:
    """``loss=dice`` is short for ``loss.name=dice``, and ``encoder=NAME`` for ``model.encoder=NAME``.

    A list of losses becomes the name of their sum.
    """
    long = {"encoder": "model.encoder", **{key: f"{key}.name" for key in CHOSEN}}
    expanded = {long.get(key, key): value for key, value in settings.items()}
    if isinstance(terms := expanded.get("loss.name"), list | tuple):
        expanded["loss.name"] = format_loss(parse_loss(terms))
    return expanded


def parse_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse ``key=value`` words of the command line; values are read as YAML scalars or lists.

    OmegaConf's ``from_dotlist`` would turn the class names ``no``, ``010`` and ``1.10`` into false, 8 and 1.1.

    Raises:
        ConfigError: a word without ``=``, a value that is not YAML, or one that holds an interpolation.
    """
    settings: dict[str, Any] = {}
    for word in overrides:
        if word[:1] and word[0] in SMART_QUOTES:
            raise ConfigError(f"{word} has typographic quotes. Use straight quotes.")
        bare = word[1:-1] if word.startswith("'") and word.endswith("'") else word  # Windows' cmd passes them on
        key, separator, text = bare.partition("=")
        if not separator or not key:
            raise ConfigError(f"{word!r} is not a setting. {_HOW_TO_TYPE}")
        if "#" in text and not text.lstrip().startswith((*"[{'\"", "!!str ")):  # no comment: a column "Patient #"
            text = "'" + text.replace("'", "''") + "'"
        try:
            parsed, marked = parse_yaml(f"value: {text}")
        except yaml.YAMLError as error:
            _refuse_interpolation({key: text}, "command line")
            shown = word if len(word) < 200 else f"{word[:200]}…"
            raise ConfigError(
                f"{shown!r} cannot be read as YAML ({_describe_yaml_error(error)}). Check brackets and quotes."
            ) from error
        given = flatten({key: parsed["value"]})
        _refuse_interpolation(given, "command line", marked)
        settings.update(given)
    for key, value in settings.items():
        check_text(key, value, "command line")
    return with_types(expand_short_keys(settings), SECTIONS)


def read_config_file(path: Path) -> dict[str, Any]:
    """Read a file of YAML, or of ``key=value`` lines, as dotted settings. A run's keeps the defaults of its time.

    Raises:
        ConfigError: the file is absent, not YAML, not a mapping, of a later release, or holds an interpolation.
    """
    try:
        if path.stat().st_size > MOST_BYTES:
            raise ConfigError(f"{path} is larger than the limit of {MOST_BYTES:,} bytes. Give a YAML file of settings.")
        text, words = _WORD_AT_LINE_START.subn(r"\1: ", _decode(path.read_bytes()))
        loaded, marked = parse_yaml(text)
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} cannot be read as YAML (wrong encoding). Save it as UTF-8.") from error
    except FileNotFoundError as error:
        raise ConfigError(
            f"There is no configuration file {path}. {remedies.for_path(path, 'Check the path.')}"
        ) from error
    except (OSError, yaml.YAMLError) as error:
        if path.is_dir():
            raise ConfigError(f"{path} is a folder. Give a YAML file, such as a run's {StoredRun.CONFIG}.") from error
        raise_if_unavailable(error, str(path), ConfigError)
        mark = getattr(error, "context_mark", None) or getattr(error, "problem_mark", None)
        line = f"Line {mark.line + 1} of " if mark else ""
        raise ConfigError(f"{line}{path} cannot be read as YAML ({_describe_yaml_error(error)}).") from error
    if not isinstance(loaded, dict | None):
        raise ConfigError(f"The configuration file {path} must hold keys and values.")
    settings: dict[str, Any] = {"format": FORMAT} if words else {}  # no earlier release has read such a file
    for section, content in (loaded or {}).items():
        for key, value in expand_short_keys(flatten({str(section): content})).items():
            if settings.setdefault(key, value) is not value and settings[key] != value:
                raise ConfigError(f"{path} sets {key} twice, to {settings[key]!r} and to {value!r}. Remove one.")
    _refuse_interpolation(settings, str(path), marked)
    if not StoredRun(path.parent).is_run:
        for key, value in settings.items():
            check_text(key, value, str(path))
    return with_types(upgrade_config(settings, path), SECTIONS)


def _decode(content: bytes) -> str:
    """Return the text of a file in UTF-8 or, as Windows PowerShell writes it, in UTF-16."""
    return content.decode("utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")


def _describe_yaml_error(error: Exception) -> str:
    """Return what YAML has found wrong, without its excerpts."""
    fault = str(getattr(error, "problem", None) or error).partition("\n")[0]
    if re.search("escape|hexa?decimal", fault):
        return f"{fault}; {BACKSLASHES}"
    if "'\\t'" in fault:
        return f"{fault}; indent with spaces, not tabs"
    if "mapping values" in fault:
        return f"{fault}; check the indentation, and that a plain space follows each colon, not a no-break space"
    return fault


def check_text(key: str, value: Any, origin: str) -> None:
    """Refuse what a word processor or YAML's escapes have changed in a setting that somebody typed.

    Raises:
        ConfigError: a text is in typographic quotes, a key is indented with no-break spaces, or a path has lost its
            backslashes.
    """
    if "\xa0" in key:
        raise ConfigError(f"{key!r} ({origin}) has no-break spaces, as text copied from a page does. Use plain spaces.")
    for text in value if isinstance(value, list) else [value]:
        if not isinstance(text, str):
            continue
        if len(text) > 1 and text[0] in SMART_QUOTES and text[-1] in SMART_QUOTES:
            raise ConfigError(f"{key}={text} ({origin}) has typographic quotes. Use straight quotes, or none.")
        if _MANGLED_PATH.match(text) or (_PATH_KEY.search(key) and re.search("[\x00-\x1f\x85\u2028\u2029]", text)):
            raise ConfigError(f"{key}={text!r} ({origin}) cannot be used: {BACKSLASHES}.")


def as_word(key: str, value: Any) -> str:
    """Return a setting as a ``key=value`` word that is read back as exactly this value."""
    return f"{key}={_inline(value)}"


def _inline(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_inline, value))}]"
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{_inline(key)}: {_inline(item)}' for key, item in value.items())}}}"
    written = json.dumps(value, ensure_ascii=False)
    text = "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in written)
    return f"!!str {text}" if "${" in text else text


def as_plain(key: str, value: Any) -> Any:
    """Return a value that a program gave under a key in the types that YAML and JSON have."""
    if isinstance(value, os.PathLike):
        return os.path.expanduser(value)
    if hasattr(value, "tolist"):  # of NumPy or PyTorch
        return value.tolist()
    if isinstance(value, Mapping):
        return {name: as_plain(key, item) for name, item in value.items()}
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, Sequence):
        return [as_plain(key, item) for item in value]
    if callable(value) and key in ("optimizer", "transform", "metrics", "callbacks"):
        raise ConfigError(f"Your own {key} cannot be a setting or part of a recipe. Give the call the argument {key}=.")
    raise ConfigError(f"{key} has the type {type(value).__name__}. Give a number, a text, a path or a list of these.")


def quoted_setting(key: str, value: object) -> str:
    """Return ``key=value`` as it must be typed, so that both the shell and medvid hand on exactly this value."""
    return quoted(f"{key}={format_value(value)}")


def format_value(value: object) -> str:
    """Return the value of a setting as medvid reads it from a ``key=value`` word."""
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


_SPECIAL_IN_YAML = re.compile(
    r"(?i)[][{},#?]|:$|: | $"  # YAML would split or shorten the text
    r"""|^(-( |$)|[ '"&*!|>%@`:])"""  # it would take the first sign for syntax
    r"|^(|~|null|[-+\d.]+(e[-+]\d+|inf|nan))$"  # it would read nothing, or a number
)
