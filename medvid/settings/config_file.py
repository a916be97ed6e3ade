"""Read a configuration file as one flat dict with dotted keys, such as ``{"train.epochs": 20}``.

A file holds YAML, or ``key=value`` overrides as ``--print-config`` writes them. Overrides are rewritten to YAML first:

    in the file                 as it is parsed
    train.epochs=20             train.epochs: 20
    seed=1  optimizer.lr=0.1    seed: 1
                                optimizer.lr: 0.1
"""

import codecs
import re
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from medvid.settings.parsing import expand_short_keys
from medvid.settings.run import SECTIONS
from medvid.settings.stored import upgrade_config
from medvid.settings.typing_mistakes import check_text, describe_yaml_error, reject_interpolation
from medvid.settings.yaml import MAX_YAML_BYTES, parse_yaml
from medvid_core import remedies
from medvid_core.config.legacy_defaults import FORMAT
from medvid_core.config.values import convert_settings, flatten
from medvid_core.errors import ConfigError, raise_if_unavailable
from medvid_core.runs.stored import StoredRun

SETTING_SEPARATOR = "  "
"""What separates ``key=value`` settings that share a line of a file. Such a line has no comment."""

_KEY = r"\w[\w.-]*"  # train.epochs
_OVERRIDE_AT_LINE_START = re.compile(rf"^({_KEY})=", re.MULTILINE)
_UNCOMMENTED_OVERRIDE_LINE = re.compile(rf"^{_KEY}=[^#\n]*$", re.MULTILINE)
_SEPARATOR_BEFORE_KEY = re.compile(rf"{SETTING_SEPARATOR}(?={_KEY}=)")


class _ParsedFile(NamedTuple):
    """The content of a configuration file.

    Attributes:
        sections: the top-level keys with their values, which may be nested.
        literal_texts: the texts that are tagged ``!!str``. They may contain ``${``.
        has_override_lines: whether any line has the form ``key=value``.
    """

    sections: dict[Any, Any]
    literal_texts: set[str]
    has_override_lines: bool


def read_config_file(path: Path) -> dict[str, Any]:
    """Read a YAML file, or a file of ``key=value`` lines, as dotted settings.

    A file that an earlier release stored is completed with the defaults of that release.

    Raises:
        ConfigError: the file is absent, not YAML, not a mapping, of a later release, or holds an interpolation.
    """
    parsed = _parse_file(path)
    settings = _flatten_sections(parsed, path)
    reject_interpolation(settings, str(path), parsed.literal_texts)
    # Only a file outside a run's folder is checked for typing accidents. medvid wrote those inside.
    if not StoredRun(path.parent).is_run:
        for key, value in settings.items():
            check_text(key, value, str(path))
    return convert_settings(upgrade_config(settings, path), SECTIONS)


def _flatten_sections(parsed: _ParsedFile, path: Path) -> dict[str, Any]:
    """Return the settings by dotted key. A key may occur twice (``loss``, ``loss.name``) if the values agree."""
    settings: dict[str, Any] = {}
    if parsed.has_override_lines:
        # No earlier release could read such lines, so the file is marked as current, and gets no legacy defaults.
        settings["format"] = FORMAT
    for section, content in parsed.sections.items():
        section_settings = expand_short_keys(flatten({str(section): content}))
        for key, value in section_settings.items():
            first_value = settings.setdefault(key, value)
            if first_value is not value and first_value != value:  # `is`, since NaN does not equal itself
                raise ConfigError(f"{path} sets {key} twice, to {first_value!r} and to {value!r}. Remove one.")
    return settings


def _parse_file(path: Path) -> _ParsedFile:
    """Read and parse a file. Any failure becomes a ConfigError with advice."""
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
        raise ConfigError(
            f"{_locate_error(error, path)} cannot be read as YAML ({describe_yaml_error(error)})."
        ) from error
    if not isinstance(loaded, dict | None):
        raise ConfigError(f"The configuration file {path} must hold keys and values.")
    return _ParsedFile(loaded or {}, literal_texts, has_override_lines=num_override_lines > 0)


def _split_shared_lines(text: str) -> str:
    """Give each ``key=value`` setting its own line: ``a=1  b=2`` becomes two lines. See `SETTING_SEPARATOR`."""
    return _UNCOMMENTED_OVERRIDE_LINE.sub(lambda line: _SEPARATOR_BEFORE_KEY.sub("\n", line[0]), text)


def _locate_error(error: Exception, path: Path) -> str:
    """Return ``Line 3 of PATH``, or only the path if the error has no position."""
    mark = getattr(error, "context_mark", None) or getattr(error, "problem_mark", None)
    if not mark:
        return str(path)
    return f"Line {_find_source_line(path, mark.line)} of {path}"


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
