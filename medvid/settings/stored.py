"""Write a run's ``config.yaml``, and bring one of an earlier release up to date."""

import enum
import re
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

import yaml

from medvid.settings.removed import drop_removed_settings
from medvid.settings.run import TOP_LEVEL, RunConfig
from medvid_core import plugins
from medvid_core.config.earlier import FORMAT, list_missing_settings
from medvid_core.config.settings import FULL_PRESET
from medvid_core.errors import ConfigError, PluginError
from medvid_core.io.versions import upgraded
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec

_BEFORE_IN_RUNS = {"clip.blend": "mean", "clip.black_out": False, "clip.adapt": False, "study.pool": "none"}
"""What a run did before these settings existed. A copy of its file outside its folder starts a new run without them."""

_TAG = "tag:yaml.org,2002:"


def format_config(config: RunConfig) -> str:
    """Return the text of a run's ``config.yaml``."""
    return to_yaml({"format": FORMAT, **config.to_dict()})


def upgrade_config(settings: dict[str, Any], path: Path) -> dict[str, Any]:
    """Return the dotted settings of a file without its ``format``, and with what an earlier release left unsaid.

    Raises:
        ConfigError: a later release has written the file.
    """
    if settings.keys() >= TOP_LEVEL.keys():
        settings = _drop_name_of_method(drop_removed_settings(settings))
        settings.setdefault("split.keep_folders", True)  # up to 0.9.0
    if "format" in settings:
        current = upgraded("settings", settings, FORMAT, path, ConfigError)
        del current["format"]
        return current
    if StoredRun(path.parent).is_run:
        settings = settings | {key: value for key, value in _BEFORE_IN_RUNS.items() if key not in settings}
    if not settings.keys() >= TOP_LEVEL.keys():  # written by hand
        return settings
    return settings | list_missing_settings(settings) | _list_earlier_readings(settings)


def is_method(model: ModelSpec, preset: object) -> bool:
    """Whether the name of a preset is only that of one of the model's published methods."""
    return any(method.name == preset and preset not in model.presets for method in model.methods)


def _drop_name_of_method(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a run's settings without a preset that is named like a method.

    The file holds all values that it has chosen. It does not become ``train.method``, which is another recipe.
    """
    current = dict(stored)
    with suppress(PluginError):  # the tables of a run can be read without its plugins
        if is_method(plugins.registry().get(ModelSpec, str(stored.get("model.name"))), stored["preset"]):
            current["preset"] = FULL_PRESET
    return current


def _list_earlier_readings(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with which the data are read as by a release before 0.8.0, which its keys reveal."""
    layout = stored.get("dataset.name")
    readings: dict[str, Any] = {}
    if layout == "manifest" and stored.get("dataset.mask_sparse") is True and "dataset.mask_empty" not in stored:
        readings["dataset.mask_empty"] = "absent_in_images"  # 0.1.0
    if stored.keys() & {"dataset.frame_classes", "dataset.untagged"} and "dataset.unmarked" not in stored:
        readings["dataset.unmarked"] = "unknown"  # up to 0.5.0
    if "train.lesions" not in stored:  # up to 0.6.0
        readings["train.lesions"] = []
        if layout in ("annotations", "class-folders") and "dataset.stills" not in stored:
            readings["dataset.stills"] = False
    if "train.method" not in stored and stored.get("dataset.stills", False) is None:  # 0.7.0
        readings["dataset.stills"] = "by-name"
    return readings


class _Dumper(yaml.SafeDumper):  # type: ignore[misc]
    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, text: str) -> Any:
        number = re.fullmatch(r"[-+]?([_.]*\d[\d_.]*(e[-+]?\d+)?|inf(inity)?|nan)|[yn]", text, re.IGNORECASE)
        style = '"' if not text.isprintable() else "'" if number or "${" in text else None
        return self.represent_scalar(f"{_TAG}str", text, style)

    def process_tag(self) -> None:
        if isinstance(self.event, yaml.ScalarEvent) and "${" in self.event.value:
            self.event.implicit = (False, False)  # written with !!str
        super().process_tag()


_Dumper.add_representer(str, _Dumper.represent_text)

_Dumper.add_multi_representer(PurePath, lambda dumper, path: dumper.represent_text(str(path)))

_Dumper.add_multi_representer(enum.Enum, lambda dumper, member: dumper.represent_text(member.name))


def to_yaml(data: Any) -> str:
    """Return plain data as YAML that the program reads back; a text that looks like an expression is marked."""
    return str(yaml.dump(data, Dumper=_Dumper, allow_unicode=True, sort_keys=False))
