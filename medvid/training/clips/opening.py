"""Index, split and preprocess the data as a training run does, and return one split as `Clips`.

A model's *description* is its `ModelInfo`: its name, settings and outputs, and the format of its clips.
"""

import os
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from os import PathLike
from typing import cast

from torch import nn

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.omitted import choose_omitted
from medvid.cohort.preparation import prepare_index
from medvid.cohort.split_data import SplitData
from medvid.cohort.splits.opening import open_data
from medvid.cohort.training_clips import build_training_clips, restrict_mirroring
from medvid.media.augmenting.settings import AugmentConfig
from medvid.media.subsampling import subsample_videos
from medvid.own.models import CLIPS_INFO, register_model_temporarily
from medvid.own.network import Network
from medvid.own.transforms import build_transform, check_transform
from medvid.prediction.adapting.reading import harmonise_all
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.system.progress import Progress
from medvid.training.clips.dataset import Clips
from medvid.training.clips.sources import ClipSources, ModelArgument, resolve_sources
from medvid.training.feeding.folder import open_frame_caches
from medvid.training.inputs import list_epoch_items, plan_model, plan_reading
from medvid.training.transfer import match_classes
from medvid_core.cases import Case, Index
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec


def open_clips(
    data: str | None, model: ModelArgument | Network, split: str, overrides: list[str], augment: bool
) -> Clips:
    """Index, split and preprocess the data as training does; see `medvid.clips`."""
    is_built_by_medvid = isinstance(model, nn.Module) and hasattr(model, "medvid")
    if isinstance(model, str | PathLike) or is_built_by_medvid:
        return _open_clips(data, cast(ModelArgument, model), split, overrides, augment)
    # Otherwise it is the user's own network, which needs a registered name while the settings are resolved.
    with register_model_temporarily(model) as name:
        clips = _open_clips(data, str(name), split, overrides, augment)
    clips._network = model
    # Store on the user's module how its clips are made. The training split's description takes precedence.
    if isinstance(model, nn.Module) and (split == "train" or CLIPS_INFO not in vars(model)):
        vars(model)[CLIPS_INFO] = clips.info
    return clips


def _open_clips(data: str | None, model: ModelArgument, split: str, overrides: list[str], augment: bool) -> Clips:
    sources = resolve_sources(data, model, overrides)
    resolved = sources.resolved
    recorded_splits = None
    if sources.run is not None:
        recorded_splits = _find_recorded_splits(
            sources.run, sources.index_of_cases, overrides, is_run_data=data is None
        )
    split_data = open_data(resolved, sources.index_of_cases, recorded_splits=recorded_splits)
    info = _describe_model(sources, split_data)

    clip_plan, preparation = plan_reading(resolved, info, split_data)
    if preparation is not None:  # preprocessing may drop cases, so the splits and the description are made again
        accelerator = devices.create_accelerator()
        index, prepared = prepare_index(split_data.index, resolved, preparation, accelerator, Progress())
        split_data = open_data(resolved, index, prepared.cases, recorded_splits)
        info = _describe_model(sources, split_data)

    cases = split_data.splits[split]
    if not cases:
        raise ConfigError(f"The data have no {split} cases. Set split.{split}, or ask for another split.")
    if split == "train":  # as in a run, `train.max_train_cases` may omit some
        omitted_ids = choose_omitted({split: cases}, resolved.config, info.outputs)
        cases = [case for case in cases if case.case_id not in omitted_ids]
    clips = Clips(info, split, _build_samples(resolved, info, clip_plan, cases, split, augment))
    clips._notes = list(sources.notes)
    return clips


def _find_recorded_splits(
    run: StoredRun, index: Index, overrides: Sequence[str], is_run_data: bool
) -> dict[str, list[str]] | None:
    """Return the case ids of a run's splits; None if the data are different, or the overrides split them anew."""
    changes_splits = any(
        override.startswith(("split.", "dataset.")) and not override.startswith("dataset.root=")
        for override in overrides
    )
    if changes_splits:
        return None
    is_same_data = is_run_data or run.training_record.get("dataset", {}).get("fingerprint") == fingerprint(index)
    return run.splits if is_same_data and run.splits else None


def _describe_model(sources: ClipSources, split_data: SplitData) -> ModelInfo:
    """Return the model's description for these data. An existing model keeps its network and outputs."""
    planned = plan_model(sources.resolved, split_data)
    existing = sources.model_info
    if existing is None:
        return planned
    _require_same_classes(existing.outputs, planned.outputs)
    return replace(
        planned,
        config=existing.config,
        outputs=existing.outputs,
        clip=replace(planned.clip, streams=existing.clip.streams),
        weights={},
        form=existing.form,  # the appearance statistics of its training videos
    )


def _require_same_classes(model_outputs: Sequence[OutputSpec], data_outputs: Sequence[OutputSpec]) -> None:
    """Raise a ConfigError if the data have other classes than the model, or the same in another order."""
    for model_output in model_outputs:
        for data_output in data_outputs:
            if model_output.name == data_output.name and not _has_same_classes(model_output, data_output):
                raise ConfigError(
                    f"The model predicts {model_output.name} as [{','.join(model_output.classes)}], but the data have "
                    f"[{','.join(data_output.classes)}]. Give the model by name, and build it with "
                    "clips.create_model()."
                )


def _has_same_classes(model_output: OutputSpec, data_output: OutputSpec) -> bool:
    """Return whether two outputs have the same task, and matching classes in the same order."""
    if model_output.task != data_output.task:
        return False
    model_class_by_data_class = match_classes(data_output, model_output)
    return [model_class_by_data_class.get(name) for name in data_output.classes] == list(model_output.classes)


def _build_samples(
    resolved: ResolvedConfig, info: ModelInfo, clip_plan: ClipPlan, cases: Sequence[Case], split: str, augment: bool
) -> TrainingClips:
    """Return the data set that loads the clips of a split. Held-out videos are covered from end to end."""
    config = resolved.config
    if split != "train":
        clip = replace(config.clip, sampling="all")
        train = replace(config.train, max_clips_per_case=0)
        resolved = replace(resolved, config=replace(config, clip=clip, train=train))
        clip_plan = replace(clip_plan, config=replace(clip_plan.config, patch=()))
    items = list_epoch_items(resolved, cases, info, missing_clip_counts={})
    cases = harmonise_all(info, cases)  # adapts their appearance to that of the model's training videos
    augment_config = restrict_mirroring(config.augment, info.outputs) if augment else AugmentConfig()
    check_transform(augment_config.transform, info)
    transform = build_transform(augment_config.transform, info)
    samples = build_training_clips(
        subsample_videos(info, cases), items, clip_plan, augment_config, config.seed, transform
    )
    _cache_frames(samples, resolved.config)
    return samples


def _cache_frames(samples: TrainingClips, config: RunConfig) -> None:
    """Cache decoded frames until ``samples`` is garbage collected or Python exits."""
    validation_cases = ()
    context = open_frame_caches(
        config, samples.cases, validation_cases, config.train.epochs, accelerator=None, display=Progress()
    )
    exit_stack = ExitStack()
    owner_pid = os.getpid()
    caches = exit_stack.enter_context(context)
    if caches is not None:
        training_cache, _validation_cache = caches
        samples.clip_plan = replace(samples.clip_plan, frame_cache=training_cache)

    def close_in_owner() -> None:
        if os.getpid() == owner_pid:  # a forked worker must not delete the cache
            exit_stack.close()

    weakref.finalize(samples, close_in_owner)
