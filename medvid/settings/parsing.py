"""Parse ``key=value`` overrides, and format settings as such overrides. For files, see ``config_file.py``.

Overrides become one flat dict with dotted keys. Values are read as YAML (see ``yaml.py``):

    train.epochs=20          {"train.epochs": 20}
    clip.size=[64,96]        the key "clip.size", with both numbers
    loss=dice                {"loss.name": "dice"}
    loss=[dice,0.5*focal]    {"loss.name": "dice + 0.5*focal"}

There are two formats for writing a setting:

    loss.name="dice"    `format_override` is exact, and passes values on within the program
    loss.name=dice      `format_value` and `quote_setting` write what a person would type, for messages and comparisons
"""

import json
import os
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import yaml

from medvid.settings.loss_terms import format_loss, parse_loss
from medvid.settings.run import SECTIONS
from medvid.settings.typing_mistakes import SMART_QUOTES, check_text, describe_yaml_error, reject_interpolation
from medvid.settings.yaml import parse_yaml
from medvid_core.config.settings import COMPONENT_SECTIONS
from medvid_core.config.values import convert_settings, flatten
from medvid_core.errors import ConfigError, shell_quote
from medvid_core.specs import Settings

type GivenSettings = Mapping[str, Any] | Sequence[str] | None
"""Settings as the Python API takes them: a dict with dotted or nested keys, or a list of ``key=value`` overrides."""

_SPECIAL_IN_YAML = re.compile(
    r"(?i)[][{},#?]|:$|: | $"  # YAML would split or shorten the text: "a,b", "Patient #1", "a: b"
    r"""|^(-( |$)|[ '"&*!|>%@`:])"""  # YAML would take the first character for syntax: "- a", "*.bias"
    r"|^(|~|null|[-+\d.]+(e[-+]\d+|inf|nan))$"  # YAML would read None or a number: "", "null", "1e-3", ".inf"
)
"""Matches a text that YAML reads back unchanged only if it is quoted."""

_HOW_TO_TYPE = "Write key=value without spaces, as in train.epochs=20, and put a path with spaces in quotes."


def to_overrides(settings: GivenSettings) -> list[str]:
    """Return settings as a list of ``key=value`` overrides."""
    if isinstance(settings, Mapping):
        return [format_override(key, to_plain_value(key, value)) for key, value in flatten(settings).items()]
    if settings is None:
        return []
    is_list = isinstance(settings, Collection) and not isinstance(settings, str)
    if is_list and all(isinstance(override, str) for override in settings):
        return list(settings or ())
    raise ConfigError(f"settings={settings!r} cannot be used. Give {{'train.epochs': 20}} or ['train.epochs=20'].")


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
        text = _single_quote(text)
    return key, text


def _parse_override_value(override: str, key: str, text: str) -> dict[str, Any]:
    """Return the dotted settings of one override. There are several if its value is a mapping."""
    try:
        parsed, literal_texts = parse_yaml(f"value: {text}")
    except yaml.YAMLError as error:
        reject_interpolation({key: text}, "command line")  # the likelier mistake, if the text has one
        excerpt = override if len(override) < 200 else f"{override[:200]}…"
        raise ConfigError(
            f"{excerpt!r} cannot be read as YAML ({describe_yaml_error(error)}). Check brackets and quotes."
        ) from error
    settings = flatten({key: parsed["value"]})
    reject_interpolation(settings, "command line", literal_texts)
    return settings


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
    """Quote a text for YAML. Single quotes are preferred, as they leave the double ones to the shell."""
    tag = "!!str " if "${" in text else ""
    if text.isprintable():
        return tag + _single_quote(text)
    escaped = text.encode("unicode_escape").decode().replace('"', r"\"")
    return f'{tag}"{escaped}"'


def _single_quote(text: str) -> str:
    """Put a text in YAML's single quotes, inside which a quote is doubled."""
    return "'" + text.replace("'", "''") + "'"
