"""`Clips`: the clips of one split as a PyTorch data set, for a custom training loop.

An *item* says which clip to cut: a case and a first frame. The training split shuffles its items in every epoch, so a
sample's *position* in the epoch differs from the index of its item.
"""

import math
import pickle
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from medvid.own.models import register_model_temporarily
from medvid.own.network import Network
from medvid.system.sharing import SharedList
from medvid.training.epoch import PatientClipLimiter
from medvid_core.arrays import Integers
from medvid_core.cases import HISTORY_LENGTH, Case, Sample
from medvid_core.data.sampling import ClipItem, ClipKey, shuffle_epoch
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import ConfigError
from medvid_core.models.build import build_model
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec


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
        self._order_by_epoch: dict[int, Integers] = {}  # holds only the last epoch that was shuffled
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
        if frame_cache is not None and (warning := frame_cache.remark()):  # such as that the cache is full
            warnings.warn(warning, stacklevel=2)
        for key, placeholders in self._target_placeholders.items():
            sample = sample | {key: placeholders | sample[key]}  # the sample's own targets take precedence
        return sample

    def _get_epoch_items(self, epoch: int) -> Integers:
        """Return the item indices of an epoch, in an order that does not depend on the batch size."""
        cached_order = self._order_by_epoch.get(epoch)
        if cached_order is not None:
            return cached_order
        seed = self._samples.seed
        order: Integers = shuffle_epoch(seed, epoch, len(self), len(self))[0]  # the whole epoch as a single batch
        if self._clip_limiter is not None:
            order = self._clip_limiter.items(seed, epoch)[order]
        self._order_by_epoch = {epoch: order}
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
    For example::

        {"targets": {"ef": tensor(0.)}, "targets_present": {"ef": tensor(False)}, "frame_targets": {}, …}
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
