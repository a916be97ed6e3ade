"""Layers of settings, in which each value remembers where it came from."""

import dataclasses
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from medvid.media.augmenting.settings import AUGMENT_PRESETS, AugmentConfig
from medvid.settings.launcher import launcher_settings
from medvid.settings.origins import COMMAND_LINE, DEFAULT, FROM_LAUNCHER, Giver, Origin
from medvid.settings.parsing import parse_overrides, read_config_file
from medvid.settings.run import AUTO_PRESET, TOP_LEVEL
from medvid_core.config.settings import check_setting
from medvid_core.errors import ConfigError
from medvid_core.specs import ModelSpec, Settings

EXCEPTIONS = ("split.keep_shared", "split.keep_ids", "split.keep_folders", "split.same_ids", "dataset.accept_guesses")
"""A run makes these exceptions from safe defaults for its own data only. Runs up to 0.8.0 have all that are flags."""


class Layers:
    """Layers of settings; later ones win. OmegaConf's ``merge`` would lose origins, and mix two ``lr_scale``."""

    def __init__(self) -> None:
        self.values: dict[str, tuple[Any, Origin]] = {}

    def add(self, settings: Settings, origin: Origin) -> None:
        """Put settings on top; an ``augment.preset`` among them sets all of ``augment`` first."""
        preset = settings.get("augment.preset")
        if isinstance(preset, str) and preset in AUGMENT_PRESETS:
            keys = dataclasses.asdict(AugmentConfig(**{"preset": preset, **AUGMENT_PRESETS[preset]}))
            of_preset = Origin(Giver.AUGMENT_PRESET, (preset,))
            self.values.update({f"augment.{key}": (value, of_preset) for key, value in keys.items()})
        self.values.update({key: (value, origin) for key, value in settings.items()})

    def get(self, key: str) -> Any:
        """Return the value of a key; None if no layer sets it."""
        return self.values[key][0] if key in self.values else None

    def plain(self) -> dict[str, Any]:
        """Return all values without their origins."""
        return {key: value for key, (value, _) in self.values.items()}

    def origin(self, key: str) -> Origin:
        """Return where the value of a key came from."""
        return self.values[key][1] if key in self.values else DEFAULT

    def drop(self, section: str, origin: Origin | None = None) -> None:
        """Forget the settings of a section, or those of one origin."""
        self.values = {
            key: pair
            for key, pair in self.values.items()
            if not key.startswith(f"{section}.") or origin not in (None, pair[1])
        }

    def section(self, name: str) -> dict[str, tuple[Any, str]]:
        """Return each setting of a section, by its name there: its value, and its origin in words."""
        prefix = f"{name}."
        return {
            key.removeprefix(prefix): (value, str(origin))
            for key, (value, origin) in self.values.items()
            if key.startswith(prefix)
        }


class UserLayers(Layers):
    """The launcher's settings, overridden by a file, overridden by ``key=value`` words.

    Only training refuses to override the launcher's, or those that it cannot follow (`check_launcher`): a program
    with its own training loop may be launched in any way.

    Attributes:
        file: the origin of the file's settings.
        stored: these settings.
        of_derived_model: the origin of the settings of `add_derived_recipe`.
        derived_loss: the loss that this recipe names, if any.
        repeats_run: whether they are all settings, as a run stores them; else the file was written by hand.
    """

    def __init__(self, overrides: Sequence[str], config_file: Path | None) -> None:
        super().__init__()
        self.file = Origin(Giver.FILE, (str(config_file),))
        self.stored = read_config_file(config_file) if config_file else {}
        self.repeats_run = self.stored.keys() >= TOP_LEVEL.keys()
        self.of_derived_model: Origin | None = None
        self.derived_loss: str | None = None
        with suppress(ConfigError):
            self.add(launcher_settings(), FROM_LAUNCHER)
        self.add(self.stored, self.file)
        words = parse_overrides(overrides)
        if self._contradicts_file(words, "preprocess.name"):
            self.drop("preprocess", self.file)
        if self._contradicts_file(words, "preset"):
            raise ConfigError(
                f"preset={words['preset']} has no effect with {self.file}, which was made with preset "
                f"{self.stored['preset']!r}: the values in the file override every preset. Set the values you mean, or "
                "leave --config out."
            )
        self.add(words, COMMAND_LINE)
        root = self.get("dataset.root")
        check_setting(isinstance(root, str | None), "dataset.root", root, "a path")

    def add_derived_recipe(self, model: ModelSpec) -> None:
        """Put the recipe of a derived model below the user's settings, without what the user's choices rule out."""
        if self.repeats_run or not model.overrides:
            return
        self.of_derived_model = Origin(Giver.DERIVED_MODEL, (model.name,))
        recipe = Layers()
        recipe.add(model.overrides, self.of_derived_model)
        self.derived_loss = recipe.get("loss.name")
        if self.get("preset") not in (None, AUTO_PRESET):
            recipe.values.pop("train.method", None)
        if self.get("train.method"):
            recipe.values.pop("preset", None)
        if self.get("preprocess.name") not in (None, recipe.get("preprocess.name")):
            recipe.drop("preprocess")
        self.values = recipe.values | self.values

    def _contradicts_file(self, words: Settings, key: str) -> bool:
        return key in words and self.stored.get(key) not in (None, words[key])

    def drop_exceptions(self, root: str) -> None:
        """Forget the exceptions that come from a run's file, unless its data are those at ``root``."""
        own_root = str(self.stored.get("dataset.root") or "")
        if self.repeats_run and os.path.realpath(own_root) != os.path.realpath(root):
            for key in EXCEPTIONS:
                if self.origin(key) == self.file:
                    del self.values[key]
