"""Training clips whose augmentation is sampled by the data loader, but applied later by the GPU.

A sample of `DeferredClips` holds the unaugmented frames, and a list of the augmentations to apply, each with its random
parameters. `medvid.training.feeding.cuda` uses this data set if `can_defer` allows it. As the frames of a clip are then
the same each time, every loader process also keeps some in memory.
"""

import functools
import math
import time
from dataclasses import dataclass

from medvid.media.augmenting import anatomy, sampling
from medvid.media.augmenting.changes import Change
from medvid.media.augmenting.clips import RandomChanges
from medvid.media.augmenting.packing import MAX_GROUP_PIXELS
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding.cache import is_stored
from medvid_core.arrays import Bools, Integers
from medvid_core.cases import Case, Sample
from medvid_core.data.loader import Augmentation, ClipPlan
from medvid_core.data.training_clips import TrainingClips

CHANGES = "drawn_changes"
"""The key of a sample that lists its augmentations, as `Change` objects."""

MEMORY_CACHE_BYTES = 2**28
"""The bytes of unaugmented clips that each loader process caches in its memory."""

LIFETIME_S = 60.0
"""After this time the memory cache is cleared, so that a changed or deleted file is noticed."""

_MAX_CLIP_PIXELS = 2 * MAX_GROUP_PIXELS
"""The pixels of the largest clip that a GPU augments. More would take too much of its memory from the network."""

_ENTRY_BYTES = 2**13
"""The approximate size of the small tensors of a sample."""


def can_defer(dataset: TrainingClips) -> bool:
    """Return whether the clips are only videos with their masks, and a GPU can apply all their augmentations."""
    plan = dataset.clips
    augmentation = dataset.augmentation
    # The GPU augments uint8 frames (`compact`) of a three-channel model. That excludes a plan which reads no frames
    # (`pixels` is false), and one which computes a frozen encoder's features while it loads the clip.
    if not (dataset.compact and plan.pixels and plan.spec.channels == 3) or plan.features or plan.augmented_features:
        return False
    if plan.config.frames * math.prod(plan.config.size) > _MAX_CLIP_PIXELS:
        return False
    if augmentation is not None and not (isinstance(augmentation, RandomChanges) and augmentation.suits_batches):
        return False
    # Points, and any further streams except plain numbers, would have to be transformed along with the frames.
    other_streams = set(plan.spec.streams) - {"video", "mask"}
    return not any(
        case.points or any(case.streams[name].kind != "numbers" for name in other_streams & case.streams.keys())
        for case in dataset.cases
    )


@dataclass
class _UnaugmentedClip:
    """A sample before augmentation, with the properties of its pixels that sampling an augmentation needs."""

    case: Case
    sample: Sample

    @functools.cached_property
    def labels(self) -> list[int]:
        return anatomy.list_labels(self.sample["mask"].numpy())

    @functools.cached_property
    def region(self) -> anatomy.MarkRegion:
        return anatomy.MarkRegion.find(self.sample["video"].numpy())

    def sample_augmentations(self, config: AugmentConfig, seed: int) -> list[Change]:
        rng = sampling.make_generator(seed)
        changes = list(sampling.sample_changes(self.sample["video"].shape, lambda: self.labels, config, rng))
        return [self.region, *changes] if anatomy.FindSector in map(type, changes) else changes


class DeferredClips(TrainingClips):
    """Wraps a data set that passes `can_defer`. Samples are not augmented, but list their augmentations in `CHANGES`.

    A grey video has a single channel. Samples of the same clip share their tensors, which must not be modified.
    """

    def __init__(self, dataset: TrainingClips) -> None:
        vars(self).update(vars(dataset))
        self._clear_cache()

    def _clear_cache(self) -> None:
        # The key is the case id, the frame indices, and the flags that say which frames are not padding.
        self._plain_clips: dict[tuple[str, bytes, bytes], _UnaugmentedClip] = {}
        # A run that caches no frames on disk caches none in memory either.
        self._free_bytes = 0 if self.clips.frame_cache is None else MEMORY_CACHE_BYTES
        self._expires_at = time.monotonic() + LIFETIME_S

    def _read(
        self, case: Case, indices: Integers, real: Bools, clips: ClipPlan, augment: tuple[Augmentation, int] | None
    ) -> Sample:
        if time.monotonic() > self._expires_at:
            self._clear_cache()
        key = case.case_id, indices.tobytes(), real.tobytes()
        plain = self._plain_clips.get(key)
        # A training method may supply a different video with the same id.
        if plain is None or not (plain.case is case or _is_same_case(plain.case, case)):
            sample = super()._read(case, indices, real, clips, None)
            sample["video"] = sampling.drop_equal_channels(sample["video"]).clone()
            plain = _UnaugmentedClip(case, sample)
            if self._free_bytes > 0 and is_stored(case):
                self._plain_clips[key] = plain
                self._free_bytes -= sample["video"].nbytes + sample["mask"].nbytes + sample["mask"][0].nbytes
                self._free_bytes -= _ENTRY_BYTES
        if augment is None:
            return plain.sample | {CHANGES: []}
        augmentation, seed = augment
        assert isinstance(augmentation, RandomChanges)
        return plain.sample | {CHANGES: plain.sample_augmentations(augmentation.config, seed)}


def _is_same_case(case: Case, other: Case) -> bool:
    try:
        return case == other
    except ValueError, RuntimeError:  # a reader's options hold arrays or tensors
        return False
