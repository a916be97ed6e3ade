"""Find the videos for a trained model, and plan how it reads them.

`Predictor.open` calls `index_videos` to turn the user's paths into cases, then `plan_clips` to rebuild the
preprocessing of the model's training, and keeps both results in a `VideoListing`.

A path is read in one of two ways. If a data set plugin recognises the folder layout, it lists the videos. Otherwise
they are *loose videos*: every video that is found there is a case.

A `Case` is one video, or a study of several. An `Index` is a list of cases. ``info`` is the metadata from the model's
file, and ``settings`` are the user's overrides, such as ``["dataset=folder", "clip.size=224"]``.
"""

import functools
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import cast

from medvid.cohort.index import find_loose_videos, index_data
from medvid.cohort.inheritance import InheritedDatasetSettings
from medvid.cohort.new_data import NewData
from medvid.cohort.preparation import Preparation, plan_clip_steps, plan_preparation
from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.unread_files import describe_unread_files
from medvid.media.fan import find_crop
from medvid.prediction.windows import Windows
from medvid.runs.weights import describe_as_weights
from medvid.settings.composition import resolve_config
from medvid.settings.datasets import find_matching_datasets, parse_location, parse_loose_settings
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, ComponentConfig
from medvid_core.config.sections import build_section
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import normalise_name, registry
from medvid_core.specs import DatasetSpec, ModelSpec, NoSettings, PreprocessorSpec, resolve


@dataclass(frozen=True)
class VideoListing:
    """The videos that a model is to run on, with the plan for reading them.

    Attributes:
        cases: the videos, each with the name of its folder of results.
        errors: id of each video that cannot be read → the reason.
        windows: how they are cut and read.
        preparation: the preprocessing that this model's videos need first; None for none.
        paths: see `Index`.
        notes: what the user should know about how the videos were found.
    """

    cases: Sequence[tuple[Case, str]]
    errors: Mapping[str, str]
    windows: Windows
    preparation: Preparation | None
    paths: Mapping[str, str] = field(default_factory=dict)
    notes: Sequence[str] = ()

    def keep_rejected(self) -> VideoListing:
        """Return these videos with a preprocessor that passes on those it would reject. Studies always exclude them."""
        make_lenient = getattr(self.preparation, "keep_refused", None)  # not every `Preparation` has this method
        has_studies = any(case.clips for case, _ in self.cases)
        return replace(self, preparation=make_lenient()) if make_lenient and not has_studies else self


def index_videos(
    info: ModelInfo,
    path: os.PathLike[str] | str | Sequence[os.PathLike[str] | str] | Sequence[Case],
    settings: Sequence[str],
    config_file: Path | None,
) -> Index:
    """Return the videos at one path, as `find_videos` does; or those at several paths; or the given cases."""
    if isinstance(path, os.PathLike | str):
        return find_videos(info, os.fspath(path), settings, config_file)
    if isinstance(path, Sequence) and all(isinstance(case, Case) for case in path):
        return Index(cases=tuple(cast("Sequence[Case]", path)), outputs=())
    if isinstance(path, Sequence) and all(isinstance(item, os.PathLike | str) for item in path):
        paths = [Path(os.path.abspath(item)) for item in cast("Sequence[str]", path)]
        if parse_loose_settings(settings) is None:
            raise ConfigError(
                "Data set settings need a single input path. Give one path, or no dataset setting but dataset.stills."
            )
        common_folder = Path(os.path.commonpath([video_path.parent for video_path in paths]))
        return find_loose_videos(common_folder, settings, chosen=paths)
    raise DataError("That is not the path of a video or folder. For frames in memory: Predictor.load(run)(frames).")


def resolve_config_for_model(
    info: ModelInfo, data: str | None, settings: Sequence[str], config_file: Path | None
) -> ResolvedConfig:
    """Resolve a trained model's config: that of its run, or else of its model file, overridden by ``settings``."""
    spec = info.spec
    # ``spec.implies`` derives default settings, such as the clip size. Without a run's config, the model file is used.
    weights = describe_as_weights(info, spec) if config_file is None and spec.implies else None
    return resolve_config(registry(), info.name, data, settings, config_file, weights)


def find_videos(info: ModelInfo, location: Path | str, settings: Sequence[str], config_file: Path | None) -> Index:
    """Find the videos at a location, without their annotations.

    If a data set recognises the folder layout, it lists them. Otherwise all video files there are taken.

    Args:
        info: the model they are for.
        location: a folder, file or URL, or the name of a generated data set.
        settings: ``dataset=NAME`` if several data sets recognise the layout, and ``dataset.KEY=VALUE``.
        config_file: ``config.yaml`` of the model's run, whose settings apply where the files do not determine them.

    Raises:
        DataError: nothing is there, or nothing readable.
        ConfigError: several data sets recognise the layout, or a setting does not fit.
    """
    path = Path(location)
    is_generated = not path.exists() and normalise_name(path.as_posix()) in registry().names("dataset")
    data = path.as_posix() if is_generated else str(parse_location(location))
    inheritance = InheritedDatasetSettings(info, data, settings, config_file)
    # If no setting names a data set or configures one, the layout decides between a data set and loose videos.
    is_chosen_by_layout = not is_generated and parse_loose_settings(settings) is not None
    if is_chosen_by_layout:
        with _examine_as_new_data(inheritance):
            datasets = find_matching_datasets(registry(), parse_location(location))
            if not datasets:  # try again, and accept a known layout whose annotations are missing
                datasets = find_matching_datasets(registry(), parse_location(location), needs_labels=False)
                if datasets:
                    named_settings = [f"dataset={datasets[0].name}", *settings]
                    inheritance = InheritedDatasetSettings(info, data, named_settings, config_file)
        loose_videos = _find_loose_videos_instead(datasets, path, settings)
        if loose_videos is not None:
            return loose_videos

    # A data set lists the videos, with the settings that it inherits from the model's run.
    resolve_overrides = functools.partial(resolve_config_for_model, info, data, config_file=config_file)
    list_with_notes = functools.partial(list_videos, notes_unread_files=True)
    _, index = inheritance.read(resolve_overrides, list_with_notes)
    return index


def _examine_as_new_data(inheritance: InheritedDatasetSettings) -> AbstractContextManager[object]:
    """Return a context in which layouts that serve only for training are ignored, except in the run's own folder."""
    new_data = NewData(outputs=(), streams=("video",), layout="", run_settings={}, mapped_names=frozenset())
    return NewData.read_as(new_data if inheritance.is_elsewhere else None)


def _find_loose_videos_instead(datasets: Sequence[DatasetSpec], path: Path, settings: Sequence[str]) -> Index | None:
    """Return all videos at a path, or None if one of the data sets that recognise its layout should list them."""
    if not datasets:
        return find_loose_videos(path, settings)
    # Some layouts are only annotation files beside loose videos. Prediction needs no annotations, so it takes them all.
    if path.is_dir() and all(spec.sidecars for spec in datasets):
        with suppress(DataError):  # the data set may still find videos
            loose_videos = find_loose_videos(path, settings)
            if loose_videos.cases:
                return loose_videos
    return None


def list_videos(resolved: ResolvedConfig, notes_unread_files: bool = False) -> Index:
    """Return the videos of a data set, without its annotations, and with no notes but those on unread files."""
    spec = resolved.dataset
    settings = resolved.config.dataset.config
    root = parse_location(resolved.config.data_root) if resolved.config.data_root else None
    # ``spec.unlabelled`` is the data set's function for listing videos that need not have labels, if it has one.
    index: Index = resolve(spec.unlabelled)(root, settings) if spec.unlabelled else index_data(resolved)
    notes = []
    if notes_unread_files and isinstance(root, Path):
        notes = describe_unread_files(index, root, spec.name, resolved.given_data, counts_masks=False)
    cases = [replace(drop_masks(case), targets={}, frame_targets={}, points={}) for case in index.cases]
    index = replace(index, cases=tuple(cases), notes=tuple(notes))
    return pseudonymise_index(index, root) if spec.unlabelled else index


def _read_preprocessor(info: ModelInfo) -> ComponentConfig:
    """Return the preprocessor that was applied to a trained model's videos.

    Raises:
        PluginError: no installed plugin provides it.
        ConfigError: the installed one does not have one of the stored settings.
    """
    settings = dict(info.preprocess)
    name = settings.pop("name", NO_PREPROCESSOR)
    if name == NO_PREPROCESSOR:
        return ComponentConfig(NO_PREPROCESSOR, NoSettings())
    spec = registry().get(PreprocessorSpec, name)
    return ComponentConfig(name, build_section(spec.config, "preprocess", settings))


def plan_clips(
    info: ModelInfo, config: ClipConfig, cases: Iterable[Case], cache: str = ""
) -> tuple[ClipPlan, Preparation | None]:
    """Return the plan for a model's clips, and the preprocessing of whole videos before that, or None.

    Args:
        info: the model.
        config: settings of the clips, see `ModelInfo.clip_config`.
        cases: the videos.
        cache: the folder of cached results; empty: the user's cache folder.

    Raises:
        MedvidError: nothing provides a stream that the model reads; or as `plan_preparation`.
    """
    preparation = plan_preparation(registry(), _read_preprocessor(info), info.clip.streams)
    steps = plan_clip_steps(registry(), info.clip.streams, preparation, cases)
    spec = registry().get(ModelSpec, info.name)
    framing = resolve(spec.framing)(build_section(spec.config, "model", info.config)) if spec.framing else None
    return ClipPlan(config, info.clip, steps, framing, cache, find_crop=find_crop), preparation
