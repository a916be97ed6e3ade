"""Write a run's ``config.yaml``, and bring one of an earlier release up to date.

An old run must behave as it did, although settings have been added and defaults have changed since. `upgrade_config`
therefore fills in the values that the old release implied. It distinguishes three kinds of file:

    has the key ``format``                  its version is known, and it is upgraded from that
    has all top-level keys, no ``format``   stored by an early release, which is inferred from the keys that it has
    lacks top-level keys                    written by hand, so that the current defaults apply
"""

import enum
import re
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

import yaml

from medvid.settings.removed import drop_removed_settings
from medvid.settings.run import TOP_LEVEL, RunConfig
from medvid_core import plugins
from medvid_core.config.legacy_defaults import FORMAT, list_missing_settings
from medvid_core.config.settings import FULL_PRESET
from medvid_core.errors import ConfigError, PluginError
from medvid_core.io.versions import upgrade_header
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec

_LEGACY_RUN_SETTINGS = {"clip.blend": "mean", "clip.black_out": False, "clip.adapt": False, "study.pool": "none"}
"""The behaviour of runs that are older than these settings. It does not apply to a file copied out of its run."""

_TAG = "tag:yaml.org,2002:"
_LOOKS_LIKE_NUMBER_OR_BOOLEAN = re.compile(r"[-+]?([_.]*\d[\d_.]*(e[-+]?\d+)?|inf(inity)?|nan)|[yn]", re.IGNORECASE)
"""Matches texts such as ``1.10``, ``2_1``, ``1e3``, ``inf`` and ``n``."""


def format_config(config: RunConfig) -> str:
    """Return the text of a run's ``config.yaml``."""
    return to_yaml({"format": FORMAT, **config.to_dict()})


def upgrade_config(settings: dict[str, Any], path: Path) -> dict[str, Any]:
    """Return a file's dotted settings without ``format``, completed with the values that an earlier release implied.

    Raises:
        ConfigError: a later release has written the file.
    """
    if _was_stored_by_medvid(settings):
        settings = _replace_method_preset(drop_removed_settings(settings))
        settings.setdefault("split.keep_folders", True)  # up to 0.9.0
    if "format" in settings:
        current = upgrade_header("settings", settings, FORMAT, path, ConfigError)
        del current["format"]
        return current
    if StoredRun(path.parent).is_run:
        settings = settings | {key: value for key, value in _LEGACY_RUN_SETTINGS.items() if key not in settings}
    if not _was_stored_by_medvid(settings):
        return settings
    return settings | list_missing_settings(settings) | _infer_legacy_data_settings(settings)


def _was_stored_by_medvid(settings: dict[str, Any]) -> bool:
    """Return whether a file has every top-level key (``preset``, ``seed``, …). One written by hand lacks some."""
    return settings.keys() >= TOP_LEVEL.keys()


def is_method_name(model: ModelSpec, preset: object) -> bool:
    """Return whether a name belongs to one of the model's published methods, and not to one of its presets."""
    return any(method.name == preset and preset not in model.presets for method in model.methods)


def _replace_method_preset(stored: dict[str, Any]) -> dict[str, Any]:
    """Replace a stored preset that is named like a method by the full preset.

    The file already holds all values that the old preset chose. ``train.method`` is not set, since its recipe differs.
    """
    current = dict(stored)
    with suppress(PluginError):  # the tables of a run can be read without its plugins
        if is_method_name(plugins.registry().get(ModelSpec, str(stored.get("model.name"))), stored["preset"]):
            current["preset"] = FULL_PRESET
    return current


def _infer_legacy_data_settings(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that read the data as a release before 0.8.0 did. The stored keys reveal the release."""
    layout = stored.get("dataset.name")
    legacy_settings: dict[str, Any] = {}
    if layout == "manifest" and stored.get("dataset.mask_sparse") is True and "dataset.mask_empty" not in stored:
        legacy_settings["dataset.mask_empty"] = "absent_in_images"  # 0.1.0
    if stored.keys() & {"dataset.frame_classes", "dataset.untagged"} and "dataset.unmarked" not in stored:
        legacy_settings["dataset.unmarked"] = "unknown"  # up to 0.5.0
    if "train.lesions" not in stored:  # up to 0.6.0
        legacy_settings["train.lesions"] = []
        if layout in ("annotations", "class-folders") and "dataset.stills" not in stored:
            legacy_settings["dataset.stills"] = False
    if "train.method" not in stored and stored.get("dataset.stills", False) is None:  # 0.7.0
        legacy_settings["dataset.stills"] = "by-name"
    return legacy_settings


class _Dumper(yaml.SafeDumper):  # type: ignore[misc]
    """Writes YAML without anchors, and quotes every text that could be read back as something else."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, text: str) -> Any:
        is_ambiguous = _LOOKS_LIKE_NUMBER_OR_BOOLEAN.fullmatch(text)
        style = None
        if not text.isprintable():
            style = '"'
        elif is_ambiguous or "${" in text:  # unquoted, it may be read as a number, a boolean or an interpolation
            style = "'"
        return self.represent_scalar(f"{_TAG}str", text, style)

    def process_tag(self) -> None:
        """Write the tag ``!!str``, which PyYAML would omit as implicit, before a text that contains ``${``."""
        if isinstance(self.event, yaml.ScalarEvent) and "${" in self.event.value:
            self.event.implicit = (False, False)  # whether the tag is implicit without quotes, and with them
        super().process_tag()


_Dumper.add_representer(str, _Dumper.represent_text)

_Dumper.add_multi_representer(PurePath, lambda dumper, path: dumper.represent_text(str(path)))

_Dumper.add_multi_representer(enum.Enum, lambda dumper, member: dumper.represent_text(member.name))


def to_yaml(data: Any) -> str:
    """Return plain data as YAML that `parse_yaml` reads back. A text that contains ``${`` is tagged ``!!str``."""
    return str(yaml.dump(data, Dumper=_Dumper, allow_unicode=True, sort_keys=False))
