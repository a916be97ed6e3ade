"""Decide which of a training run's ``dataset.…`` settings apply when its model is scored or predicts on some data.

| the data are | they are read | by |
| --- | --- | --- |
| at the path of the training data | with the run's settings | `InheritedDatasetSettings.read` |
| a copy of those, at another path | with the run's settings | `InheritedDatasetSettings.read_copy` |
| any other files | as `medvid.cohort.new_data` describes | `InheritedDatasetSettings.read` |

In the last two cases, a note in the index lists the settings that were taken from the run.

A *layout* is a kind of data set, named by ``dataset.name``. An *override* is a ``key=value`` text, as on the command
line. A run's *memory* (`CaseMemory`) holds hashes by which the run recognises its own videos.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.cohort.index import index_data
from medvid.cohort.memory import CaseMemory
from medvid.cohort.new_data import NewData
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.config_file import read_config_file
from medvid.settings.datasets import find_matching_datasets, parse_location
from medvid.settings.defaults import list_default_settings, read_defaults
from medvid.settings.layers import SAFETY_OPT_OUTS
from medvid.settings.parsing import format_override, format_value, parse_overrides, quote_setting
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
        run_config = read_config_file(config_file) if config_file else {}
        self._info = info
        self._overrides = settings
        self._user_settings = parse_overrides(settings)
        self._safety_overrides = [
            format_override(key, run_config[key]) for key in SAFETY_OPT_OUTS if run_config.get(key) is not None
        ]
        self.layout = str(run_config.get("dataset.name", ""))
        self._run_settings = self._select_inheritable_settings(run_config)
        self._data_path = str(data or self._user_settings.get("dataset.root") or "")
        self._is_training_path = _is_same_path(self._data_path, run_config.get("dataset.root"))
        self.is_elsewhere = not self._is_training_path and (os.path.exists(self._data_path) or "://" in self._data_path)

    def _select_inheritable_settings(self, run_config: Mapping[str, Any]) -> dict[str, Any]:
        """Return the run's non-default ``dataset.…`` settings that the user has not set now, without the prefix."""
        defaults = list_default_settings({"dataset.name": self.layout})
        excluded_keys = (*self._user_settings, *SAFETY_OPT_OUTS)
        return {
            key.removeprefix("dataset."): tuple(value) if isinstance(value, list) else value
            for key, value in run_config.items()
            if key.startswith("dataset.") and key not in excluded_keys and value != defaults.get(key, value)
        }

    def list_overrides(self) -> Sequence[str]:
        """Return the user's overrides, plus the run's layout if it can read the data and the user chose no other."""
        if "dataset.name" in self._user_settings:
            return self._overrides
        if self._is_training_path or self._matches_run_layout():
            return (f"dataset={self.layout}", *self._overrides)
        return self._overrides

    def _matches_run_layout(self) -> bool:
        """Whether the data are at another path, and the run's kind of data set recognises them."""
        if not self.is_elsewhere:
            return False
        matching_specs = find_matching_datasets(registry(), parse_location(self._data_path))
        return any(registry().name_of("dataset", spec) == self.layout for spec in matching_specs)

    def read_copy(
        self, resolve_config: ResolveConfig, runs: Sequence[StoredRun]
    ) -> tuple[ResolvedConfig, Index] | None:
        """Read a copy of the training data with the training settings; return None if the data are not a copy.

        Data at another path count as a copy if most of their recordings are among those of the runs.
        """
        memories = [
            CaseMemory.from_dict(read_identities(run)) for run in runs if self.is_elsewhere and read_identities(run)
        ]
        overrides = [*self._safety_overrides, *self.list_overrides()]
        if not memories:
            return None
        try:
            resolved = resolve_config(overrides)
            if resolved.config.dataset.name != self.layout:
                return None
            index = index_data(resolved)
            is_copy = 2 * _count_known_cases(index, runs, memories) > len(index.cases)
        except ConfigError, DataError:  # data that cannot be read with the run's settings are not a copy
            return None
        if not is_copy:
            return None
        if self._run_settings:
            note = f"These are the run's videos, so they are read with its {_format_settings(self._run_settings)}."
            index = replace(index, notes=(*index.notes, note))
        return resolved, index

    def read(
        self, resolve_config: ResolveConfig, read_index: ReadIndex, scored_outputs: tuple[OutputSpec, ...] = ()
    ) -> tuple[ResolvedConfig, Index]:
        """Read the run's own data as in training, and other data with the settings that their files indicate.

        Args:
            resolve_config: builds the configuration from overrides.
            read_index: indexes the data of a configuration.
            scored_outputs: the model's outputs that are scored; empty for prediction.

        Returns:
            The configuration that was used, and the index. Its notes list the settings that were taken from the run.
        """
        if not self.is_elsewhere:
            resolved = resolve_config(self.list_overrides())
            return resolved, read_index(resolved)
        class_map = format_value(self._user_settings.get("evaluate.map", ""))
        context = NewData(
            outputs=scored_outputs,
            streams=tuple(self._info.clip.streams),
            layout=self.layout,
            run_settings=self._run_settings,
            mapped_names=frozenset(re.findall(r"[\w-]+", class_map.lower())),  # the words of that setting
        )
        with NewData.read_as(context):
            resolved = resolve_config(self.list_overrides())
            if resolved.config.dataset.name == self.layout:
                resolved = self._reset_folder_settings(resolved, context)
            index = read_index(resolved)  # this adds to the context whatever else it takes from the run or the model
        inherited_settings = context.inherited_settings
        if inherited_settings:
            note = (
                "These settings are taken from the model or its run, since the files do not determine them: "
                f"{_format_settings(inherited_settings)}."
            )
            index = replace(index, notes=(*index.notes, note))
        return _replace_settings(resolved, inherited_settings), index

    def _reset_folder_settings(self, resolved: ResolvedConfig, context: NewData) -> ResolvedConfig:
        """Reset the settings that describe only the training folder, and record the run's others in ``context``."""
        config = resolved.config.dataset.config
        folder_settings = self._run_settings.keys() & getattr(config, "OF_FOLDER", ())
        context.inherit(*(name for name in self._run_settings if name not in folder_settings))
        defaults = read_defaults(type(config))
        return _replace_settings(resolved, {name: defaults[name] for name in folder_settings & defaults.keys()})


def _is_same_path(path: str, other_path: object) -> bool:
    """Whether both paths are given, and lead to the same file or folder."""
    return bool(path and other_path and os.path.realpath(path) == os.path.realpath(str(other_path)))


def _count_known_cases(index: Index, runs: Sequence[StoredRun], memories: Sequence[CaseMemory]) -> int:
    """Count the cases whose recordings some run has, except as unlabelled videos outside its training split."""
    unused_ids: set[str] = set()
    for run in runs:
        unused_ids |= set(read_unlabelled(run)) - set(run.splits.get("train", ()))
    known_ids: set[str] = set()
    for memory in memories:
        matches = memory.match_recordings(index.cases)
        known_ids.update(case_id for case_id, id_in_run in matches.items() if id_in_run not in unused_ids)
    return len(known_ids)


def _replace_settings(resolved: ResolvedConfig, values: Mapping[str, Any]) -> ResolvedConfig:
    dataset = resolved.config.dataset
    dataset = replace(dataset, config=replace(dataset.config, **values))
    return replace(resolved, config=replace(resolved.config, dataset=dataset))


def _format_settings(values: Mapping[str, Any]) -> str:
    return " ".join(quote_setting(f"dataset.{name}", value) for name, value in values.items())
