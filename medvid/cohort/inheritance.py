"""Decide which of a run's ``dataset.…`` settings apply when its model is used on some data, and report them."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.index import index_data
from medvid.cohort.memory import CaseMemory
from medvid.cohort.new_data import NewData
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.datasets import find_matching_datasets, parse_location
from medvid.settings.defaults import list_default_settings, read_defaults
from medvid.settings.layers import SAFETY_OPT_OUTS
from medvid.settings.parsing import format_override, format_value, parse_overrides, quote_setting, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

ResolveConfig = Callable[[Sequence[str]], ResolvedConfig]
"""Merges ``key=value`` overrides with the settings of the run."""
ReadIndex = Callable[[ResolvedConfig], Index]


class InheritedDatasetSettings:
    """Combines a run's data set settings with the data and the overrides that the user gives now.

    Attributes:
        layout: the name of the run's data set; empty for a model without its run.
        is_elsewhere: whether the data are files at another path than the run's training data.
    """

    def __init__(self, info: ModelInfo, data: str | None, settings: Sequence[str], config_file: Path | None) -> None:
        stored = read_config_file(config_file) if config_file else {}
        self._info = info
        self._overrides = settings
        self._user_settings = parse_overrides(settings)
        self._exceptions = [format_override(key, stored[key]) for key in SAFETY_OPT_OUTS if stored.get(key) is not None]
        self.layout = str(stored.get("dataset.name", ""))
        defaults = list_default_settings({"dataset.name": self.layout})
        self._run_settings = {
            key.removeprefix("dataset."): tuple(value) if isinstance(value, list) else value
            for key, value in stored.items()
            if key.startswith("dataset.")
            and key not in (*self._user_settings, *SAFETY_OPT_OUTS)
            and value != defaults.get(key, value)
        }
        self._data_path = str(data or self._user_settings.get("dataset.root") or "")
        training_path = stored.get("dataset.root")
        has_both_paths = bool(self._data_path and training_path)
        self._is_training_path = has_both_paths and os.path.realpath(self._data_path) == os.path.realpath(
            str(training_path)
        )
        self.is_elsewhere = not self._is_training_path and (os.path.exists(self._data_path) or "://" in self._data_path)

    def list_overrides(self) -> Sequence[str]:
        """Return the user's overrides, plus the run's layout if it can read the data and the user chose no other."""
        if "dataset.name" in self._user_settings:
            return self._overrides
        matching_specs = (
            find_matching_datasets(registry(), parse_location(self._data_path)) if self.is_elsewhere else []
        )
        fits = self._is_training_path or self.layout in (registry().name_of("dataset", spec) for spec in matching_specs)
        return (f"dataset={self.layout}", *self._overrides) if fits else self._overrides

    def read_copy(self, compose: ResolveConfig, runs: Sequence[StoredRun]) -> tuple[ResolvedConfig, Index] | None:
        """Read a copy of the training data with the training settings; return None if the data are not a copy.

        Data at another path count as a copy if most of their recordings are among those of the runs.
        """
        memories = [
            CaseMemory.from_dict(read_identities(run)) for run in runs if self.is_elsewhere and read_identities(run)
        ]
        overrides = [*self._exceptions, *self.list_overrides()]
        with suppress(ConfigError, DataError):  # data that cannot be read with the run's settings are not a copy
            if memories and (resolved := compose(overrides)).config.dataset.name == self.layout:
                index = index_data(resolved)
                unlabelled = {name for run in runs for name in {*read_unlabelled(run)} - {*run.splits.get("train", ())}}
                pairs = (pair for memory in memories for pair in memory.match_recordings(index.cases).items())
                known = {case_id for case_id, name in pairs if name not in unlabelled}
                if 2 * len(known) > len(index.cases):
                    note = (
                        f"these are the run's videos, so they are read with its {_format_settings(self._run_settings)}"
                    )
                    return resolved, replace(index, notes=(*index.notes, note)) if self._run_settings else index
        return None

    def read(
        self, compose: ResolveConfig, read: ReadIndex, scored: tuple[OutputSpec, ...] = ()
    ) -> tuple[ResolvedConfig, Index]:
        """Read the run's own data as in training, and other data with the settings that their files indicate.

        Returns:
            The configuration that was used, and the index. Its notes list the settings that were taken from the run.
        """
        if not self.is_elsewhere:
            resolved = compose(self.list_overrides())
            return resolved, read(resolved)
        mapped = re.findall(r"[\w-]+", format_value(self._user_settings.get("evaluate.map", "")).lower())
        new_data = NewData(scored, tuple(self._info.clip.streams), self.layout, self._run_settings, frozenset(mapped))
        with NewData.read_as(new_data):
            resolved = compose(self.list_overrides())
            if resolved.config.dataset.name == self.layout:
                config = resolved.config.dataset.config
                dropped = self._run_settings.keys() & getattr(config, "OF_FOLDER", ())
                new_data.inherit(*(name for name in self._run_settings if name not in dropped))
                defaults = read_defaults(type(config))
                resolved = _replace_settings(resolved, {name: defaults[name] for name in dropped & defaults.keys()})
            index = read(resolved)
        if new_data.assumed:
            note = f"taken from the model or its run, since the files do not say: {_format_settings(new_data.assumed)}"
            index = replace(index, notes=(*index.notes, note))
        return _replace_settings(resolved, new_data.assumed), index


def _replace_settings(resolved: ResolvedConfig, values: Mapping[str, Any]) -> ResolvedConfig:
    dataset = resolved.config.dataset
    dataset = replace(dataset, config=replace(dataset.config, **values))
    return replace(resolved, config=replace(resolved.config, dataset=dataset))


def _format_settings(values: Mapping[str, Any]) -> str:
    return " ".join(quote_setting(f"dataset.{name}", value) for name, value in values.items())
