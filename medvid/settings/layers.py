"""Layered settings, in which each value keeps a record of its origin. ``sources.py`` has the layers of a run.

For example::

    layers = Layers()
    layers.add({"train.epochs": 100, "seed": 0}, DEFAULT)
    layers.add({"train.epochs": 20}, COMMAND_LINE)
    layers.get("train.epochs")     # 20
    layers.origin("train.epochs")  # COMMAND_LINE

A *section* is the first component of a dotted key, here ``train``.
"""

import dataclasses
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from medvid.media.augmenting.settings import AUGMENT_PRESETS, AugmentConfig
from medvid.settings.config_file import read_config_file
from medvid.settings.launcher import read_launcher_settings
from medvid.settings.origins import COMMAND_LINE, DEFAULT, FROM_LAUNCHER, Origin, OriginKind
from medvid.settings.parsing import parse_overrides
from medvid.settings.run import AUTO_PRESET, TOP_LEVEL
from medvid_core.caller import spell_option
from medvid_core.config.settings import check_setting
from medvid_core.errors import ConfigError
from medvid_core.specs import ModelSpec, Settings

SAFETY_OPT_OUTS = (
    "split.keep_shared",
    "split.keep_ids",
    "split.keep_folders",
    "split.same_ids",
    "dataset.accept_guesses",
)
"""Settings that switch off a safety check, and so hold only for one run's data. Runs up to 0.8.0 have all flags on."""


class Layers:
    """Settings merged from several layers, of which later ones win. ``values`` holds each value with its origin.

    OmegaConf's ``merge`` would lose the origins, and would merge two ``lr_scale`` mappings instead of replacing one.
    """

    def __init__(self) -> None:
        self.values: dict[str, tuple[Any, Origin]] = {}

    def add(self, settings: Settings, origin: Origin) -> None:
        """Add a layer on top. An ``augment.preset`` in it first resets all ``augment`` settings to that preset."""
        preset = settings.get("augment.preset")
        if isinstance(preset, str) and preset in AUGMENT_PRESETS:
            keys = dataclasses.asdict(AugmentConfig(**{"preset": preset, **AUGMENT_PRESETS[preset]}))
            preset_origin = Origin(OriginKind.AUGMENT_PRESET, (preset,))
            self.values.update({f"augment.{key}": (value, preset_origin) for key, value in keys.items()})
        self.values.update({key: (value, origin) for key, value in settings.items()})

    def get(self, key: str) -> Any:
        """Return the value of a key; None if no layer sets it."""
        return self.values[key][0] if key in self.values else None

    def to_dict(self) -> dict[str, Any]:
        """Return all values without their origins."""
        return {key: value for key, (value, _) in self.values.items()}

    def origin(self, key: str) -> Origin:
        """Return where the value of a key came from."""
        return self.values[key][1] if key in self.values else DEFAULT

    def drop(self, section: str, origin: Origin | None = None) -> None:
        """Remove the settings of a section. If an ``origin`` is given, remove only those that come from it."""
        self.values = {
            key: (value, value_origin)
            for key, (value, value_origin) in self.values.items()
            if not key.startswith(f"{section}.") or origin not in (None, value_origin)
        }

    def section(self, name: str) -> dict[str, tuple[Any, str]]:
        """Return the value and the formatted origin of each setting of a section, by its name within the section."""
        prefix = f"{name}."
        return {
            key.removeprefix(prefix): (value, str(origin))
            for key, (value, origin) in self.values.items()
            if key.startswith(prefix)
        }


class UserLayers(Layers):
    """The user's settings: the launcher's, overridden by a config file, overridden by ``key=value`` arguments.

    Only training rejects a conflict with the launcher (see `check_launcher`), because a program with its own training
    loop may be launched in any way.

    Attributes:
        file_origin: the origin of the config file's settings.
        file_settings: the config file's settings.
        derived_model_origin: the origin of the settings that `add_derived_recipe` added.
        derived_loss: the loss that the derived model's recipe names, if any.
        has_stored_run_config: whether the file holds all settings, as a run stores them. Otherwise it was written by
            hand.
    """

    def __init__(self, overrides: Sequence[str], config_file: Path | None) -> None:
        super().__init__()
        self.file_origin = Origin(OriginKind.FILE, (str(config_file),))
        self.file_settings = read_config_file(config_file) if config_file else {}
        # A stored configuration has every top-level key, which a hand-written file hardly ever has.
        self.has_stored_run_config = self.file_settings.keys() >= TOP_LEVEL.keys()
        self.derived_model_origin: Origin | None = None
        self.derived_loss: str | None = None
        with suppress(ConfigError):
            self.add(read_launcher_settings(), FROM_LAUNCHER)
        self.add(self.file_settings, self.file_origin)
        override_values = parse_overrides(overrides)
        if self._contradicts_file(override_values, "preprocess.name"):
            # The file's `preprocess.…` settings belong to the preprocessor that the overrides replace.
            self.drop("preprocess", self.file_origin)
        if self._contradicts_file(override_values, "preset"):
            raise ConfigError(
                f"preset={override_values['preset']} has no effect with {self.file_origin}, which was made with preset "
                f"{self.file_settings['preset']!r}: the values in the file override every preset. "
                f"Set the values you mean, or leave {spell_option('config')} out."
            )
        self.add(override_values, COMMAND_LINE)
        root = self.get("dataset.root")
        check_setting(isinstance(root, str | None), "dataset.root", root, "a path")

    def add_derived_recipe(self, model: ModelSpec) -> None:
        """Add a derived model's recipe below the user's settings, omitting what conflicts with the user's choices."""
        if self.has_stored_run_config or not model.overrides:
            return
        self.derived_model_origin = Origin(OriginKind.DERIVED_MODEL, (model.name,))
        recipe = Layers()
        recipe.add(model.overrides, self.derived_model_origin)
        self.derived_loss = recipe.get("loss.name")
        # A method and a fixed preset exclude each other, so the user's choice of one removes the recipe's other.
        if self.get("preset") not in (None, AUTO_PRESET):
            recipe.values.pop("train.method", None)
        if self.get("train.method"):
            recipe.values.pop("preset", None)
        if self.get("preprocess.name") not in (None, recipe.get("preprocess.name")):
            recipe.drop("preprocess")
        self.values = recipe.values | self.values

    def _contradicts_file(self, override_values: Settings, key: str) -> bool:
        return key in override_values and self.file_settings.get(key) not in (None, override_values[key])

    def drop_safety_opt_outs(self, root: str) -> None:
        """Remove a stored run's `SAFETY_OPT_OUTS`, unless that run used the same data, at ``root``."""
        stored_root = str(self.file_settings.get("dataset.root") or "")
        if self.has_stored_run_config and os.path.realpath(stored_root) != os.path.realpath(root):
            for key in SAFETY_OPT_OUTS:
                if self.origin(key) == self.file_origin:
                    del self.values[key]
