"""Decide which ``dataset.…`` settings of a run hold for the data that its model is given, and name them."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.index import index_data
from medvid.cohort.memory import Memory
from medvid.cohort.new_data import NewData
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.datasets import datasets_for, located
from medvid.settings.defaults import default_settings, read_defaults
from medvid.settings.layers import EXCEPTIONS
from medvid.settings.parsing import as_word, format_value, parse_overrides, quoted_setting, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

Compose = Callable[[Sequence[str]], ResolvedConfig]
"""Merges ``key=value`` words with the settings of the run."""
Read = Callable[[ResolvedConfig], Index]


class Inheritance:
    """The settings of a run, beside the data and the settings that the user gives now.

    Attributes:
        layout: the data set of the run; empty for a model without its run.
        is_elsewhere: whether the data are files in another place than those of the run.
    """

    def __init__(self, info: ModelInfo, data: str | None, settings: Sequence[str], config_file: Path | None) -> None:
        stored = read_config_file(config_file) if config_file else {}
        self._info, self._words, self._given = info, settings, parse_overrides(settings)
        self._exceptions = [as_word(key, stored[key]) for key in EXCEPTIONS if stored.get(key) is not None]
        self.layout = str(stored.get("dataset.name", ""))
        defaults = default_settings({"dataset.name": self.layout})
        self._of_run = {
            key.removeprefix("dataset."): tuple(value) if isinstance(value, list) else value
            for key, value in stored.items()
            if key.startswith("dataset.")
            and key not in (*self._given, *EXCEPTIONS)
            and value != defaults.get(key, value)
        }
        self._place, home = str(data or self._given.get("dataset.root") or ""), stored.get("dataset.root")
        self._is_home = bool(self._place and home) and os.path.realpath(self._place) == os.path.realpath(str(home))
        self.is_elsewhere = not self._is_home and (os.path.exists(self._place) or "://" in self._place)

    def list_words(self) -> Sequence[str]:
        """Return the user's settings, with the run's layout if that can read the data and the user names no other."""
        if "dataset.name" in self._given:
            return self._words
        able = datasets_for(registry(), located(self._place)) if self.is_elsewhere else []
        fits = self._is_home or self.layout in (registry().name_of("dataset", spec) for spec in able)
        return (f"dataset={self.layout}", *self._words) if fits else self._words

    def read_copy(self, compose: Compose, runs: Sequence[StoredRun]) -> tuple[ResolvedConfig, Index] | None:
        """Read data in another place as in training, if the runs know most of their recordings; else return None."""
        memories = [
            Memory.from_dict(read_identities(run)) for run in runs if self.is_elsewhere and read_identities(run)
        ]
        words = [*self._exceptions, *self.list_words()]
        with suppress(ConfigError, DataError):  # what cannot be read as the run's data were is no copy of them
            if memories and (composed := compose(words)).config.dataset.name == self.layout:
                index = index_data(composed)
                unlabelled = {name for run in runs for name in {*read_unlabelled(run)} - {*run.splits.get("train", ())}}
                pairs = (pair for memory in memories for pair in memory.same_recordings(index.cases).items())
                known = {case_id for case_id, name in pairs if name not in unlabelled}
                if 2 * len(known) > len(index.cases):
                    note = f"these are the run's videos, so they are read with its {_spell(self._of_run)}"
                    return composed, replace(index, notes=(*index.notes, note)) if self._of_run else index
        return None

    def read(self, compose: Compose, read: Read, scored: tuple[OutputSpec, ...] = ()) -> tuple[ResolvedConfig, Index]:
        """Read the run's own data as in training, and other data by their own evidence.

        Returns:
            The settings that were used; and the index, whose notes name those that the files did not determine.
        """
        if not self.is_elsewhere:
            composed = compose(self.list_words())
            return composed, read(composed)
        mapped = re.findall(r"[\w-]+", format_value(self._given.get("evaluate.map", "")).lower())
        new = NewData(scored, tuple(self._info.clip.streams), self.layout, self._of_run, frozenset(mapped))
        with NewData.read_as(new):
            composed = compose(self.list_words())
            if composed.config.dataset.name == self.layout:
                config = composed.config.dataset.config
                dropped = self._of_run.keys() & getattr(config, "OF_FOLDER", ())
                new.inherit(*(name for name in self._of_run if name not in dropped))
                defaults = read_defaults(type(config))
                composed = _replace_settings(composed, {name: defaults[name] for name in dropped & defaults.keys()})
            index = read(composed)
        if new.assumed:
            note = f"taken from the model or its run, since the files do not say: {_spell(new.assumed)}"
            index = replace(index, notes=(*index.notes, note))
        return _replace_settings(composed, new.assumed), index


def _replace_settings(composed: ResolvedConfig, values: Mapping[str, Any]) -> ResolvedConfig:
    dataset = composed.config.dataset
    dataset = replace(dataset, config=replace(dataset.config, **values))
    return replace(composed, config=replace(composed.config, dataset=dataset))


def _spell(values: Mapping[str, Any]) -> str:
    return " ".join(quoted_setting(f"dataset.{name}", value) for name, value in values.items())
