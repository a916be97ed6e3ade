"""Resolve the settings of an evaluation, and read its data set with them.

An evaluation starts from the settings of the model's run. The user's ``key=value`` overrides may change how videos are
read, predicted and scored, but nothing that was fixed in training.
"""

import functools
from collections.abc import Sequence

from medvid.cohort.index import add_unannotated, index_data
from medvid.cohort.inheritance import InheritedDatasetSettings
from medvid.prediction.loading import LoadedModel
from medvid.prediction.videos import list_videos, resolve_config_for_model
from medvid.settings.inference_overrides import TEMPORAL_STAGE_KEY
from medvid.settings.parsing import parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid_core.caller import spell_option
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.build import get_model_info
from medvid_core.runs.stored import StoredRun

_CLIP_SETTINGS = ("clip.overlap", "clip.blend", "clip.adapt", TEMPORAL_STAGE_KEY)
OVERRIDABLE_SETTINGS = (*_CLIP_SETTINGS, "evaluate.", "metrics", "dataset.", "split.", "study.", "cache")
"""Settings, or their prefixes, that an evaluation accepts; all others belong to the trained model."""


def check_settings(settings: Sequence[str]) -> None:
    """Reject overrides of settings that were fixed in training, because they would be silently ignored."""
    for key in parse_overrides(settings):
        if not _is_overridable(key):
            kinds = ", ".join(f"{allowed}*" if allowed.endswith(".") else allowed for allowed in OVERRIDABLE_SETTINGS)
            raise ConfigError(f"{key} was fixed when the model was trained. evaluate takes {kinds}, not {key}.")


def _is_overridable(key: str) -> bool:
    """Return whether a key is one of `OVERRIDABLE_SETTINGS`, or lies in one of its sections, such as ``evaluate.``."""
    sections = tuple(allowed for allowed in OVERRIDABLE_SETTINGS if allowed.endswith("."))
    return key in OVERRIDABLE_SETTINGS or key.startswith(sections)


def read_config_and_index(
    loaded: LoadedModel, data: str | None, settings: Sequence[str], only_measures: bool
) -> tuple[ResolvedConfig, Index]:
    """Return the resolved settings and the cases of an evaluation; `plan_evaluation` describes the arguments."""
    info = get_model_info(loaded.model)
    own_run = StoredRun.of_model(loaded.file)
    resolve_config = functools.partial(_resolve_config, loaded, data)
    inherited_settings = InheritedDatasetSettings(info, data, settings, own_run.config_file)
    if only_measures:
        return inherited_settings.read(resolve_config, _index_all_videos)
    # If the data are a copy of the training data, they are read exactly as in training.
    runs = [StoredRun(folder) for folder in loaded.runs] or [own_run]  # an ensemble has one run per fold
    if config_and_index := inherited_settings.read_copy(resolve_config, runs):
        return config_and_index
    return inherited_settings.read(resolve_config, index_data, info.outputs)


def _resolve_config(loaded: LoadedModel, data: str | None, settings: Sequence[str]) -> ResolvedConfig:
    """Return the settings of the run, overridden by those given now."""
    info = get_model_info(loaded.model)
    config_file = StoredRun.of_model(loaded.file).config_file
    if config_file is None and data is None:
        raise ConfigError(
            f"{loaded.file} has no run beside it, so its data are unknown. Name them with {spell_option('data')}."
        )
    # The model's own clip length comes first, so that an overlap is validated against it and not against a preset's.
    overlap = (f"clip.overlap={info.overlap}",) if info.overlap else ()
    clip_overrides = (f"clip.frames={info.frames}", f"clip.blend={info.blend}", *overlap)
    # these two settings of the run describe its training data, so they are reset for other data
    data_overrides = ("evaluate.consecutive=false", "evaluate.model_labelled=false") if data else ()
    return resolve_config_for_model(info, data, (*clip_overrides, *data_overrides, *settings), config_file)


def _index_all_videos(resolved: ResolvedConfig) -> Index:
    """Return all videos, with whatever annotations they have."""
    try:
        index = index_data(resolved)
    except DataError:  # as when no video is annotated
        return list_videos(resolved)
    lacks_videos = bool(index.skipped or index.unlabelled)
    return add_unannotated(index, list_videos(resolved)) if lacks_videos else index
