"""Resolve the arguments of ``medvid.clips`` to settings and an index of the cases.

An *override* is a setting that is given as text, such as ``clip.frames=16``. A model's *description* is its
`ModelInfo`: its name, settings and outputs, and the format of its clips.
"""

from collections.abc import Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from medvid.cohort.index import index_data
from medvid.cohort.inheritance import InheritedDatasetSettings
from medvid.evaluation.mapping.match import match
from medvid.hub.published import choose_model_file
from medvid.runs.weights import describe_as_weights
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR
from medvid_core import plugins
from medvid_core.cases import Index
from medvid_core.errors import CheckpointError
from medvid_core.io import checkpoint
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun

ModelArgument = str | PathLike[str] | nn.Module
"""A model's name, a model file, a run's folder, or a network that medvid has built."""


class ClipSources(NamedTuple):
    """What the arguments of `open_clips` resolve to.

    Attributes:
        resolved: the settings.
        index_of_cases: all cases of the data set.
        model_info: the description of an existing model; None if the model was given by name.
        run: the run that has trained this model, if its settings apply.
        notes: messages on how the classes of the data were mapped to those of that run.
    """

    resolved: ResolvedConfig
    index_of_cases: Index
    model_info: ModelInfo | None = None
    run: StoredRun | None = None
    notes: Sequence[str] = ()


def resolve_sources(data: str | None, model: ModelArgument, overrides: list[str]) -> ClipSources:
    """Resolve the settings, and index the cases. The source of the settings depends on ``model``.

    - A name: the model's defaults.
    - A run, or a model file in a run: the run's settings.
    - A network, or any other file: the description that the model stores.
    """
    if not isinstance(model, str | PathLike):
        return _resolve_from_model_info(data, get_model_info(model), overrides)
    if isinstance(model, str) and _is_model_name(model):
        resolved = resolve_config(plugins.registry(), model, data, overrides, command="train")
        return ClipSources(resolved, index_data(resolved))
    file = choose_model_file(model)
    header = checkpoint.read_header(file)
    if not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{file} is not a model file.")
    info = ModelInfo.from_header(header)
    run = StoredRun.of_model(file)
    if run.config_file is None:  # the file was copied out of its run's folder
        return _resolve_from_model_info(data, info, overrides)
    sources = _resolve_from_run(data, info, run, overrides)
    return sources._replace(resolved=replace(sources.resolved, weights_file=file))


def _is_model_name(text: str) -> bool:
    """Return whether a string is a model's name. An unknown name that is no path counts, and is reported later."""
    return plugins.normalise_name(text) in plugins.registry().names("model") or not Path(text).exists()


def _resolve_from_model_info(data: str | None, info: ModelInfo, overrides: list[str]) -> ClipSources:
    """Rebuild the settings from a model's own description, for a model without a run."""
    model_settings: dict[str, Any] = {"outputs": [output.name for output in info.outputs]}
    overrides_preprocessor = any(override.startswith(("preprocess=", "preprocess.name=")) for override in overrides)
    if not overrides_preprocessor:
        preprocessing = {"name": NO_PREPROCESSOR, **info.preprocess}
        model_settings |= {f"preprocess.{key}": value for key, value in preprocessing.items()}
    overrides = [*(format_override(key, value) for key, value in model_settings.items()), *overrides]
    weights = describe_as_weights(info, info.spec)
    resolved = resolve_config(plugins.registry(), info.name, data, overrides, weights=weights)
    return ClipSources(resolved, index_data(resolved), info)


def _resolve_from_run(data: str | None, info: ModelInfo, run: StoredRun, overrides: list[str]) -> ClipSources:
    """Take a run's settings, and index ``data`` as ``medvid-run evaluate`` would.

    If the data are neither the run's training data nor a copy of them, their classes are mapped to the model's.
    """
    registry = plugins.registry()
    dataset_settings = InheritedDatasetSettings(info, data, overrides, run.config_file)

    def resolve_overrides(all_overrides: Sequence[str]) -> ResolvedConfig:
        return resolve_config(registry, data=data, overrides=all_overrides, config_file=run.config_file)

    copy_of_run_data = dataset_settings.read_copy(resolve_overrides, [run])
    if copy_of_run_data is not None:
        resolved, index = copy_of_run_data
        return ClipSources(resolved, index, info, run)
    resolved, index = dataset_settings.read(resolve_overrides, index_data, info.outputs)
    if not dataset_settings.is_elsewhere:  # the run's own data
        return ClipSources(resolved, index, info, run)
    notes = [str(note) for note in index.notes]
    if class_mapping := match(info.outputs, index, resolved):
        index = replace(index, cases=tuple(class_mapping.cases), outputs=class_mapping.outputs)
        notes += class_mapping.record()["said"]  # the mapping's messages
    return ClipSources(resolved, index, info, run, notes)
