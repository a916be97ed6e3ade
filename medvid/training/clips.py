"""The clips of training as a data set for one's own loop: ``medvid.clips``."""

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
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import index_data, open_data
from medvid.cohort.inheritance import Inheritance
from medvid.cohort.omitted import choose_omitted
from medvid.cohort.preparation import prepare_index
from medvid.cohort.training_clips import build_training_clips, restrict_mirroring
from medvid.evaluation.mapping.match import match
from medvid.hub.published import choose_model_file
from medvid.media.augmenting.settings import AugmentConfig
from medvid.media.thinning import thin_videos
from medvid.own.models import CLIPS_INFO, bring_model
from medvid.own.network import Network
from medvid.own.transforms import build_transform, check_transform
from medvid.prediction.adapting.reading import harmonise_all
from medvid.runs.weights import as_weights
from medvid.settings.composition import compose
from medvid.settings.parsing import as_word
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, RunConfig
from medvid.system import devices
from medvid.system.progress import Progress
from medvid.system.sharing import SharedList
from medvid.training.epoch import Numerosity
from medvid.training.feeding.folder import frame_caches
from medvid.training.inputs import epoch_items, plan_model, plan_reading
from medvid.training.transfer import match_classes
from medvid_core import plugins
from medvid_core.arrays import Integers
from medvid_core.cases import LATEST, Case, Index, Sample
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, ClipKey, epoch_order
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, describe
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

_Model = str | PathLike[str] | nn.Module


class Clips(Dataset[Sample]):
    """The clips of one part of the data, for a plain ``DataLoader``. `medvid.clips` makes it.

    A sample is a `Batch` without its first axis. It depends only on the seed, the epoch and its index, so it is the
    same for any number of workers. A clip that cannot be read raises a `DataError` that names the file. Decoded frames
    are kept on disk for as long as this object lives; see ``train.cache_gb``.

    Attributes:
        info: the model that the clips are made for.
        split: ``train``, ``val`` or ``test``.
        cases: the videos that they are cut from.
    """

    _network: Network | None = None
    _notes: Sequence[str] = ()

    def __init__(self, info: ModelInfo, split: str, samples: TrainingClips) -> None:
        self.info, self.split, self.cases, self._samples = info, split, samples.cases, samples
        clip = samples.clips.config
        self._limit = Numerosity(samples.items, self.cases, clip) if clip.max_numerosity and split == "train" else None
        self._unknown = _unknown_targets(self.cases, clip.frames)
        self._epoch: Tensor = torch.zeros((), dtype=torch.long).share_memory_()  # type: ignore[no-untyped-call]
        self._order: tuple[int, Integers] | None = None
        with suppress(pickle.PicklingError, AttributeError, TypeError):  # only spawned workers need cases that pickle
            cast(SharedList[Case], samples.cases).pack()  # the user's loader may fork
        cast(SharedList[ClipItem], samples.items).pack()

    @property
    def outputs(self) -> tuple[OutputSpec, ...]:
        """What there is to predict, as `create_model`, `create_loss` and `create_metric` take it."""
        return self.info.outputs

    def create_model(self) -> nn.Module:
        """Build the model, freshly initialised. It remembers how these clips are made, and predicts from such clips."""
        with bring_model(self._network, self.info.name):
            return build_model(self.info)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_network": None}  # a loader's worker could not import what a notebook defines

    def set_epoch(self, epoch: int) -> None:
        """Draw the clips, their order and their augmentation for an epoch. It reaches persistent workers, too."""
        if not hasattr(epoch, "__index__") or epoch < 0:
            raise ConfigError(f"There is no epoch {epoch!r}. Give a whole number from 0.")
        self._epoch.fill_(epoch)

    def __len__(self) -> int:
        return len(self._samples.items if self._limit is None else self._limit)

    def __getitem__(self, index: int) -> Sample:
        if not hasattr(index, "__index__"):
            raise ConfigError(f"There is no clip {index!r}. Take one clip at a time, or use torch.utils.data.Subset.")
        if not -len(self) <= index < len(self):
            raise IndexError(f"There is no clip {index}: there are {len(self)}.")
        epoch, position = int(self._epoch), int(index) % len(self)
        item = self._items_of(epoch)[position] if self.split == "train" else position
        sample = self._samples.load(ClipKey(epoch, position, int(item)))
        if (cache := self._samples.clips.frame_cache) is not None and (remark := cache.remark()):
            warnings.warn(remark, stacklevel=2)
        return sample | {key: unknown | sample[key] for key, unknown in self._unknown.items()}

    def _items_of(self, epoch: int) -> Integers:
        """Return the item numbers of an epoch, in an order that does not depend on the size of its batches."""
        if self._order is None or self._order[0] != epoch:
            seed = self._samples.seed
            order = epoch_order(seed, epoch, len(self), len(self))[0]
            self._order = epoch, order if self._limit is None else self._limit.items(seed, epoch)[order]
        return self._order[1]

    def __repr__(self) -> str:
        clip, patients = self.info.trained_clip, len({case.group_id for case in self.cases})
        return (
            f"<{len(self)} {self.split} clips of {clip.frames} frames, {clip.size[0]}x{clip.size[1]}, from "
            f"{len(self.cases)} case(s) of {patients} patient(s); outputs: {', '.join(o.name for o in self.outputs)}>"
        )


def _unknown_targets(cases: Sequence[Case], frames: int) -> dict[str, dict[str, Tensor]]:
    """Return what stands for the targets that a case lacks: PyTorch's collation needs the same keys in all samples."""
    targets = {name: value for case in cases for name, value in case.targets.items()}
    of_frames = {name: torch.zeros(frames) for case in cases for name in case.frame_targets}
    pointed = {name: case for case in cases for name in case.points}
    of_frames |= {name: torch.zeros(frames, *case.positions(name).shape[1:]) for name, case in pointed.items()}
    return {
        "targets": {name: torch.zeros_like(torch.as_tensor(value)) for name, value in targets.items()},
        "targets_present": dict.fromkeys(targets, torch.tensor(False)),
        "frame_targets": of_frames,
        "frame_targets_present": {name: zeros.bool() for name, zeros in of_frames.items()},
        "history": {name: torch.full((LATEST, 2), math.nan) for case in cases for name in case.history},
    }


def open_clips(data: str | None, model: _Model | Network, split: str, words: list[str], augment: bool) -> Clips:
    """Open, divide and prepare the data as training does; see `medvid.clips`."""
    if isinstance(model, str | PathLike) or (isinstance(model, nn.Module) and hasattr(model, "medvid")):
        return _open_clips(data, model, split, words, augment)
    with bring_model(model) as name:
        clips = _open_clips(data, str(name), split, words, augment)
    clips._network = model
    if isinstance(model, nn.Module) and (split == "train" or CLIPS_INFO not in vars(model)):
        vars(model)[CLIPS_INFO] = clips.info
    return clips


def _open_clips(data: str | None, model: _Model, split: str, words: list[str], augment: bool) -> Clips:
    notes: list[str] = []
    composed, index, own, run = _read(data, model, words, notes)
    parts = None if run is None else _parts_of(run, index, words, own_data=data is None)
    opened = open_data(composed, index, recorded=parts)
    info = _for_model(plan_model(composed, opened), own)
    plan, preparation = plan_reading(composed, info, opened)
    if preparation is not None:
        index, found = prepare_index(opened.index, composed, preparation, devices.create_accelerator(), Progress())
        opened = open_data(composed, index, found.cases, parts)
        info = _for_model(plan_model(composed, opened), own)
    if not opened.splits[split]:
        raise ConfigError(f"The data have no {split} cases. Set split.{split}, or ask for another split.")
    omitted = choose_omitted({split: opened.splits[split]}, composed.config, info.outputs) if split == "train" else ()
    cases = [case for case in opened.splits[split] if case.case_id not in omitted]
    clips = Clips(info, split, _samples(composed, info, plan, cases, split, augment))
    clips._notes = notes
    return clips


def _samples(
    composed: ResolvedConfig, info: ModelInfo, plan: ClipPlan, cases: Sequence[Case], split: str, augment: bool
) -> TrainingClips:
    """Return what loads the clips of a part; held-out videos are covered from end to end."""
    config = composed.config
    if split != "train":
        whole = replace(config, clip=replace(config.clip, sampling="all"))
        composed = replace(composed, config=replace(whole, train=replace(config.train, max_clips_per_case=0)))
        plan = replace(plan, config=replace(plan.config, patch=()))
    items = epoch_items(composed, cases, info, {})
    cases = harmonise_all(info, cases)
    changes = restrict_mirroring(config.augment, info.outputs) if augment else AugmentConfig()
    check_transform(changes.transform, info)
    transform = build_transform(changes.transform, info)
    samples = build_training_clips(thin_videos(info, cases), items, plan, changes, config.seed, transform)
    _keep_frames(samples, composed.config)
    return samples


def _keep_frames(samples: TrainingClips, config: RunConfig) -> None:
    """Keep decoded frames until the samples are dropped or Python ends."""
    context = frame_caches(config, samples.cases, (), config.train.epochs, accelerator=None, display=Progress())
    held, owner = ExitStack(), os.getpid()
    if (caches := held.enter_context(context)) is not None:
        samples.clips = replace(samples.clips, frame_cache=caches[0])
    weakref.finalize(samples, lambda: held.close() if os.getpid() == owner else None)  # not in a forked worker


def _read(
    data: str | None, model: _Model, words: list[str], notes: list[str]
) -> tuple[ResolvedConfig, Index, ModelInfo | None, StoredRun | None]:
    """Return the settings and cases for a name, a module, a model file or a run; and the model and run, if any."""
    registry = plugins.registry()
    if isinstance(model, str) and (plugins.normalise(model) in registry.names("model") or not Path(model).exists()):
        composed = compose(registry, model, data, words, command="train")
        return composed, index_data(composed), None, None
    if not isinstance(model, str | PathLike):
        info = describe(model)
    else:
        file = choose_model_file(model)
        if not isinstance((header := checkpoint.peek(file)).get("model"), dict):
            raise CheckpointError(f"{file} is not a model file.")
        info, run = ModelInfo.from_header(header), StoredRun.of_model(file)
        if run.config_file is not None:
            composed, index = _read_for_run(data, info, run, words, notes)
            return replace(composed, weights_file=file), index, info, run
    kept: dict[str, Any] = {"outputs": [output.name for output in info.outputs]}
    if not any(word.startswith(("preprocess=", "preprocess.name=")) for word in words):
        kept |= {f"preprocess.{key}": value for key, value in {"name": NO_PREPROCESSOR, **info.preprocess}.items()}
    words = [*(as_word(key, value) for key, value in kept.items()), *words]
    composed = compose(registry, info.name, data, words, weights=as_weights(info, info.spec))
    return composed, index_data(composed), info, None


def _read_for_run(
    data: str | None, info: ModelInfo, run: StoredRun, words: list[str], notes: list[str]
) -> tuple[ResolvedConfig, Index]:
    """Read data as ``evaluate`` does. Others than the run's own get its class numbers, and add to ``notes``."""
    registry, inheritance = plugins.registry(), Inheritance(info, data, words, run.config_file)
    compose_words = functools.partial(compose, registry, None, data, config_file=run.config_file)
    copy = inheritance.read_copy(compose_words, [run])
    composed, index = copy or inheritance.read(compose_words, index_data, info.outputs)
    if copy or not inheritance.is_elsewhere:
        return composed, index
    notes += map(str, index.notes)
    if matching := match(info.outputs, index, composed):
        index = replace(index, cases=tuple(matching.cases), outputs=matching.outputs)
        notes += matching.record()["said"]
    return composed, index


def _parts_of(run: StoredRun, index: Index, words: Sequence[str], own_data: bool) -> dict[str, list[str]] | None:
    """Return the parts that a run recorded; None if the data are others, or the settings divide them anew."""
    if any(word.startswith(("split.", "dataset.")) and not word.startswith("dataset.root=") for word in words):
        return None
    same = own_data or run.training_record.get("dataset", {}).get("fingerprint") == fingerprint(index)
    return run.splits if same and run.splits else None


def _for_model(planned: ModelInfo, own: ModelInfo | None) -> ModelInfo:
    """Return the description for the clips. A model that exists keeps its network and outputs.

    Raises:
        ConfigError: the data have other classes, or the same in another order.
    """
    if own is None:
        return planned
    for ours, theirs in ((a, b) for a in own.outputs for b in planned.outputs if a.name == b.name):
        if ours.task != theirs.task or list(map(match_classes(theirs, ours).get, theirs.classes)) != list(ours.classes):
            raise ConfigError(
                f"The model predicts {ours.name} as [{','.join(ours.classes)}], but the data have "
                f"[{','.join(theirs.classes)}]. Give the model by name, and build it with clips.create_model()."
            )
    clip = replace(planned.clip, streams=own.clip.streams)
    return replace(planned, config=own.config, outputs=own.outputs, clip=clip, weights={}, form=own.form)
