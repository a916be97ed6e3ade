"""``medvid.clips``: the training clips as a PyTorch data set, for a custom training loop.

`open_clips` takes the same steps as a training run, so that it yields the same samples:

1. Resolve the settings and index the data. A trained model or a run brings its own clip settings and outputs.
2. Split the cases. A run's recorded splits are reused if the data are the same.
3. Preprocess the videos, if the settings name a preprocessor.
4. List the clips of the requested split, and wrap them in `Clips`.
"""

import functools
import math
import os
import pickle
import warnings
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import index_data
from medvid.cohort.inheritance import InheritedDatasetSettings
from medvid.cohort.omitted import choose_omitted
from medvid.cohort.preparation import prepare_index
from medvid.cohort.splits.opening import open_data
from medvid.cohort.training_clips import build_training_clips, restrict_mirroring
from medvid.evaluation.mapping.match import match
from medvid.hub.published import choose_model_file
from medvid.media.augmenting.settings import AugmentConfig
from medvid.media.subsampling import subsample_videos
from medvid.own.models import CLIPS_INFO, register_model_temporarily
from medvid.own.network import Network
from medvid.own.transforms import build_transform, check_transform
from medvid.prediction.adapting.reading import harmonise_all
from medvid.runs.weights import describe_as_weights
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, RunConfig
from medvid.system import devices
from medvid.system.progress import Progress
from medvid.system.sharing import SharedList
from medvid.training.epoch import PatientClipLimiter
from medvid.training.feeding.folder import open_frame_caches
from medvid.training.inputs import list_epoch_items, plan_model, plan_reading
from medvid.training.transfer import match_classes
from medvid_core import plugins
from medvid_core.arrays import Integers
from medvid_core.cases import HISTORY_LENGTH, Case, Index, Sample
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, ClipKey, shuffle_epoch
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

_Model = str | PathLike[str] | nn.Module
"""A model's name, a model file, a run's folder, or a network that medvid has built."""


class _Inputs(NamedTuple):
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


class Clips(Dataset[Sample]):
    """The clips of one split, for a plain ``DataLoader``. `medvid.clips` creates it.

    A sample is a `Batch` without its first axis. It depends only on the seed, the epoch and its index, so it is the
    same for any number of workers. A clip that cannot be read raises a `DataError` that names the file. Decoded frames
    are kept on disk for as long as this object lives; see ``train.cache_gb``.

    Attributes:
        info: the model that the clips are made for.
        split: ``train``, ``val`` or ``test``.
        cases: the videos that they are cut from.
    """

    # Set by `open_clips` after construction: the user's network, if one was given, and notes on how the data were read.
    _network: Network | None = None
    _notes: Sequence[str] = ()

    def __init__(self, info: ModelInfo, split: str, samples: TrainingClips) -> None:
        self.info = info
        self.split = split
        self.cases = samples.cases
        self._samples = samples
        clip = samples.clip_plan.config
        # With `clip.max_numerosity`, an epoch takes only some of each patient's clips.
        limits_clips = clip.max_numerosity and split == "train"
        self._clip_limiter = PatientClipLimiter(samples.items, self.cases, clip) if limits_clips else None
        self._target_placeholders = _build_target_placeholders(self.cases, clip.frames)
        # The epoch is a tensor in shared memory, so that `set_epoch` also reaches workers that are already running.
        self._epoch: Tensor = torch.zeros((), dtype=torch.long).share_memory_()  # type: ignore[no-untyped-call]
        self._order: tuple[int, Integers] | None = None  # the last epoch that was shuffled, and its item indices
        # Pack the lists now, before the user's loader starts its workers, so that these share one copy. Cases that
        # cannot be pickled stay unpacked: only spawned workers would need to pickle them, and forked ones do not.
        with suppress(pickle.PicklingError, AttributeError, TypeError):
            cast(SharedList[Case], samples.cases).pack()
        cast(SharedList[ClipItem], samples.items).pack()

    @property
    def outputs(self) -> tuple[OutputSpec, ...]:
        """What there is to predict, as `create_model`, `create_loss` and `create_metric` take it."""
        return self.info.outputs

    def create_model(self) -> nn.Module:
        """Build the model, freshly initialised. It stores how these clips are made, and predicts from such clips."""
        with register_model_temporarily(self._network, self.info.name):
            return build_model(self.info)

    def __getstate__(self) -> dict[str, Any]:
        # Do not pickle the network: a loader's worker could not import a class that is defined in a notebook.
        return {**vars(self), "_network": None}

    def set_epoch(self, epoch: int) -> None:
        """Sample the clips, their order and their augmentation for an epoch. This also affects persistent workers."""
        if not hasattr(epoch, "__index__") or epoch < 0:
            raise ConfigError(f"There is no epoch {epoch!r}. Give a whole number from 0.")
        self._epoch.fill_(epoch)

    def __len__(self) -> int:
        return len(self._samples.items if self._clip_limiter is None else self._clip_limiter)

    def __getitem__(self, index: int) -> Sample:
        if not hasattr(index, "__index__"):
            raise ConfigError(f"There is no clip {index!r}. Take one clip at a time, or use torch.utils.data.Subset.")
        if not -len(self) <= index < len(self):
            raise IndexError(f"There is no clip {index}: there are {len(self)}.")
        epoch = int(self._epoch)
        position = int(index) % len(self)
        item = self._get_epoch_items(epoch)[position] if self.split == "train" else position
        sample = self._samples.load(ClipKey(epoch, position, int(item)))
        frame_cache = self._samples.clip_plan.frame_cache
        if frame_cache is not None and (warning := frame_cache.remark()):
            warnings.warn(warning, stacklevel=2)
        for key, placeholders in self._target_placeholders.items():
            sample = sample | {key: placeholders | sample[key]}  # the sample's own targets take precedence
        return sample

    def _get_epoch_items(self, epoch: int) -> Integers:
        """Return the item indices of an epoch, in an order that does not depend on the batch size."""
        if self._order is not None:
            shuffled_epoch, cached_order = self._order
            if shuffled_epoch == epoch:
                return cached_order
        seed = self._samples.seed
        order: Integers = shuffle_epoch(seed, epoch, len(self), len(self))[0]  # the whole epoch as a single batch
        if self._clip_limiter is not None:
            order = self._clip_limiter.items(seed, epoch)[order]
        self._order = (epoch, order)
        return order

    def __repr__(self) -> str:
        clip = self.info.trained_clip
        num_patients = len({case.group_id for case in self.cases})
        output_names = ", ".join(output.name for output in self.outputs)
        return (
            f"<{len(self)} {self.split} clips of {clip.frames} frames, {clip.size[0]}x{clip.size[1]}, from "
            f"{len(self.cases)} case(s) of {num_patients} patient(s); outputs: {output_names}>"
        )


def _build_target_placeholders(cases: Sequence[Case], frames: int) -> dict[str, dict[str, Tensor]]:
    """Return placeholders for targets that a case lacks, since collation needs the same keys in all samples.

    The result maps a key of a sample, and then a target's name, to zeros that are marked as not present.
    """
    targets = {name: value for case in cases for name, value in case.targets.items()}
    frame_targets = {name: torch.zeros(frames) for case in cases for name in case.frame_targets}
    case_by_point_output = {name: case for case in cases for name in case.points}
    frame_targets |= {
        name: torch.zeros(frames, *case.positions(name).shape[1:]) for name, case in case_by_point_output.items()
    }
    return {
        "targets": {name: torch.zeros_like(torch.as_tensor(value)) for name, value in targets.items()},
        "targets_present": dict.fromkeys(targets, torch.tensor(False)),
        "frame_targets": frame_targets,
        "frame_targets_present": {name: zeros.bool() for name, zeros in frame_targets.items()},
        "history": {name: torch.full((HISTORY_LENGTH, 2), math.nan) for case in cases for name in case.history},
    }


def open_clips(data: str | None, model: _Model | Network, split: str, overrides: list[str], augment: bool) -> Clips:
    """Index, split and preprocess the data as training does; see `medvid.clips`."""
    is_built_by_medvid = isinstance(model, nn.Module) and hasattr(model, "medvid")
    if isinstance(model, str | PathLike) or is_built_by_medvid:
        return _open_clips(data, cast(_Model, model), split, overrides, augment)
    # Otherwise it is the user's own network, which needs a registered name while the settings are resolved.
    with register_model_temporarily(model) as name:
        clips = _open_clips(data, str(name), split, overrides, augment)
    clips._network = model
    # Store on the user's module how its clips are made. The training split's description takes precedence.
    if isinstance(model, nn.Module) and (split == "train" or CLIPS_INFO not in vars(model)):
        vars(model)[CLIPS_INFO] = clips.info
    return clips


def _open_clips(data: str | None, model: _Model, split: str, overrides: list[str], augment: bool) -> Clips:
    inputs = _resolve_settings_and_index(data, model, overrides)
    resolved = inputs.resolved
    recorded_splits = None
    if inputs.run is not None:
        recorded_splits = _find_recorded_splits(inputs.run, inputs.index_of_cases, overrides, is_run_data=data is None)
    split_data = open_data(resolved, inputs.index_of_cases, recorded_splits=recorded_splits)
    info = _merge_with_model(plan_model(resolved, split_data), inputs.model_info)

    clip_plan, preparation = plan_reading(resolved, info, split_data)
    if preparation is not None:  # preprocessing may drop cases, so the splits and the description are made again
        accelerator = devices.create_accelerator()
        index, prepared = prepare_index(split_data.index, resolved, preparation, accelerator, Progress())
        split_data = open_data(resolved, index, prepared.cases, recorded_splits)
        info = _merge_with_model(plan_model(resolved, split_data), inputs.model_info)

    cases = split_data.splits[split]
    if not cases:
        raise ConfigError(f"The data have no {split} cases. Set split.{split}, or ask for another split.")
    if split == "train":  # as in a run, `train.max_train_cases` may omit some
        omitted_ids = choose_omitted({split: cases}, resolved.config, info.outputs)
        cases = [case for case in cases if case.case_id not in omitted_ids]
    clips = Clips(info, split, _build_samples(resolved, info, clip_plan, cases, split, augment))
    clips._notes = list(inputs.notes)
    return clips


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
    items = list_epoch_items(resolved, cases, info, {})
    cases = harmonise_all(info, cases)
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
    context = open_frame_caches(config, samples.cases, (), config.train.epochs, accelerator=None, display=Progress())
    exit_stack = ExitStack()
    owner_pid = os.getpid()
    caches = exit_stack.enter_context(context)
    if caches is not None:
        training_cache = caches[0]  # the second cache is for a run's validation
        samples.clip_plan = replace(samples.clip_plan, frame_cache=training_cache)

    def close_in_owner() -> None:
        if os.getpid() == owner_pid:  # a forked worker must not delete the cache
            exit_stack.close()

    weakref.finalize(samples, close_in_owner)


def _resolve_settings_and_index(data: str | None, model: _Model, overrides: list[str]) -> _Inputs:
    """Resolve the settings, and index the cases. The source of the settings depends on ``model``.

    - A name: the model's defaults.
    - A run, or a model file in a run: the run's settings.
    - A network, or any other file: the description that the model stores.
    """
    if not isinstance(model, str | PathLike):
        return _resolve_from_model_info(data, get_model_info(model), overrides)
    if isinstance(model, str) and _is_model_name(model):
        resolved = resolve_config(plugins.registry(), model, data, overrides, command="train")
        return _Inputs(resolved, index_data(resolved))
    file = choose_model_file(model)
    header = checkpoint.read_header(file)
    if not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{file} is not a model file.")
    info = ModelInfo.from_header(header)
    run = StoredRun.of_model(file)
    if run.config_file is None:  # the file was copied out of its run's folder
        return _resolve_from_model_info(data, info, overrides)
    inputs = _resolve_from_run(data, info, run, overrides)
    return inputs._replace(resolved=replace(inputs.resolved, weights_file=file))


def _is_model_name(text: str) -> bool:
    """Return whether a string is a model's name. An unknown name that is no path counts, and is reported later."""
    return plugins.normalise_name(text) in plugins.registry().names("model") or not Path(text).exists()


def _resolve_from_model_info(data: str | None, info: ModelInfo, overrides: list[str]) -> _Inputs:
    """Rebuild the settings from a model's own description, for a model without a run."""
    model_settings: dict[str, Any] = {"outputs": [output.name for output in info.outputs]}
    overrides_preprocessor = any(override.startswith(("preprocess=", "preprocess.name=")) for override in overrides)
    if not overrides_preprocessor:
        preprocessing = {"name": NO_PREPROCESSOR, **info.preprocess}
        model_settings |= {f"preprocess.{key}": value for key, value in preprocessing.items()}
    overrides = [*(format_override(key, value) for key, value in model_settings.items()), *overrides]
    weights = describe_as_weights(info, info.spec)
    resolved = resolve_config(plugins.registry(), info.name, data, overrides, weights=weights)
    return _Inputs(resolved, index_data(resolved), info)


def _resolve_from_run(data: str | None, info: ModelInfo, run: StoredRun, overrides: list[str]) -> _Inputs:
    """Take a run's settings, and index ``data`` as ``medvid-run evaluate`` would.

    If the data are neither the run's training data nor a copy of them, their classes are mapped to the model's.
    """
    registry = plugins.registry()
    dataset_settings = InheritedDatasetSettings(info, data, overrides, run.config_file)
    resolve_overrides = functools.partial(resolve_config, registry, None, data, config_file=run.config_file)
    copy_of_run_data = dataset_settings.read_copy(resolve_overrides, [run])
    resolved, index = copy_of_run_data or dataset_settings.read(resolve_overrides, index_data, info.outputs)
    is_external_data = not copy_of_run_data and dataset_settings.is_elsewhere
    if not is_external_data:
        return _Inputs(resolved, index, info, run)
    notes = [str(note) for note in index.notes]
    if class_mapping := match(info.outputs, index, resolved):
        index = replace(index, cases=tuple(class_mapping.cases), outputs=class_mapping.outputs)
        notes += class_mapping.record()["said"]  # the mapping's messages
    return _Inputs(resolved, index, info, run, notes)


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


def _merge_with_model(planned: ModelInfo, model_info: ModelInfo | None) -> ModelInfo:
    """Return the model description for the clips. An existing model keeps its network and outputs.

    Raises:
        ConfigError: the data have other classes, or the same in another order.
    """
    if model_info is None:
        return planned
    for model_output in model_info.outputs:
        for data_output in planned.outputs:
            if model_output.name == data_output.name and not _has_same_classes(model_output, data_output):
                raise ConfigError(
                    f"The model predicts {model_output.name} as [{','.join(model_output.classes)}], but the data have "
                    f"[{','.join(data_output.classes)}]. Give the model by name, and build it with "
                    "clips.create_model()."
                )
    clip = replace(planned.clip, streams=model_info.clip.streams)
    return replace(
        planned, config=model_info.config, outputs=model_info.outputs, clip=clip, weights={}, form=model_info.form
    )


def _has_same_classes(model_output: OutputSpec, data_output: OutputSpec) -> bool:
    """Return whether two outputs have the same task, and matching classes in the same order."""
    if model_output.task != data_output.task:
        return False
    model_class_by_data_class = match_classes(data_output, model_output)
    return [model_class_by_data_class.get(name) for name in data_output.classes] == list(model_output.classes)
