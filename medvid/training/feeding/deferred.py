"""Training clips whose augmentation is sampled by the data loader, but applied later by the GPU.

Augmenting on the CPU can keep a GPU waiting. So a sample of `DeferredClips` holds the unaugmented frames, and a list of
the augmentations to apply, each with its random parameters::

    {"video": uint8 [T,C,H,W], "mask": [T,H,W], ..., CHANGES: [a flip, a gain of 1.1, ...]}

`medvid.training.feeding.cuda` uses this data set if `can_defer` allows it, and applies the lists to whole batches. As
the unaugmented frames of a clip are the same in every epoch, each loader process also keeps some in memory.
"""

import functools
import math
import time
from dataclasses import dataclass
from typing import NamedTuple

from medvid.media.augmenting import anatomy, sampling, sectors
from medvid.media.augmenting.changes import ClipAugmentation
from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.packing import MAX_GROUP_PIXELS
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding.cache import is_stored
from medvid_core.arrays import Bools, Integers
from medvid_core.cases import Case, Sample
from medvid_core.data.clip import Augmentation
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips

CHANGES = "drawn_changes"
"""The key of a sample that lists its augmentations, as `ClipAugmentation` objects."""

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
    clip_plan = dataset.clip_plan
    augmentation = dataset.augmentation
    yields_uint8_frames = dataset.compact and clip_plan.pixels and clip_plan.spec.channels == 3
    uses_encoder_features = clip_plan.features or clip_plan.augmented_features  # these are computed while loading
    if not yields_uint8_frames or uses_encoder_features:
        return False
    if clip_plan.config.frames * math.prod(clip_plan.config.size) > _MAX_CLIP_PIXELS:
        return False
    has_gpu_implementation = isinstance(augmentation, RandomAugmentation) and augmentation.suits_batches
    if augmentation is not None and not has_gpu_implementation:
        return False
    extra_streams = set(clip_plan.spec.streams) - {"video", "mask"}
    return not any(_has_other_spatial_data(case, extra_streams) for case in dataset.cases)


def _has_other_spatial_data(case: Case, extra_streams: set[str]) -> bool:
    """Return whether a case has points or further input streams that would have to be transformed with its frames."""
    if case.points:
        return True
    return any(case.streams[name].kind != "numbers" for name in extra_streams & case.streams.keys())


class _ClipId(NamedTuple):
    """The key of a clip in the memory cache. Its arrays are converted to bytes, which can be hashed."""

    case_id: str
    frame_indices: bytes
    is_real_frame: bytes  # false for padding


@dataclass
class _UnaugmentedClip:
    """A sample before augmentation, with the properties of its pixels that sampling an augmentation needs."""

    case: Case
    sample: Sample

    @functools.cached_property
    def labels(self) -> list[int]:
        """The foreground classes that occur in the mask."""
        return anatomy.list_labels(self.sample["mask"].numpy())

    @functools.cached_property
    def region(self) -> sectors.MarkRegion:
        """The imaged area of the frames, such as an ultrasound sector, which is slow to find on a GPU."""
        return sectors.MarkRegion.find(self.sample["video"].numpy())

    @property
    def num_bytes(self) -> int:
        """The approximate memory of this object: the video, the masks, one more mask frame, and the small tensors."""
        mask = self.sample["mask"]
        return int(self.sample["video"].nbytes + mask.nbytes + mask[0].nbytes + _ENTRY_BYTES)

    def sample_augmentations(self, config: AugmentConfig, seed: int) -> list[ClipAugmentation]:
        """Return random augmentations for this clip, in the order in which they are to be applied."""
        rng = sampling.make_generator(seed)
        changes = list(sampling.sample_changes(self.sample["video"].shape, lambda: self.labels, config, rng))
        needs_region = any(type(change) is sectors.FindSector for change in changes)
        return [self.region, *changes] if needs_region else changes


class DeferredClips(TrainingClips):
    """Wraps a data set that passes `can_defer`. Samples are not augmented, but list their augmentations in `CHANGES`.

    A grey video has a single channel. Samples of the same clip share their tensors, which must not be modified.
    """

    def __init__(self, dataset: TrainingClips) -> None:
        vars(self).update(vars(dataset))  # a shallow copy of `dataset`, in which only `_read` differs
        self._clear_cache()

    def _clear_cache(self) -> None:
        self._cache: dict[_ClipId, _UnaugmentedClip] = {}
        # A run that caches no frames on disk caches none in memory either.
        self._free_bytes = 0 if self.clip_plan.frame_cache is None else MEMORY_CACHE_BYTES
        self._expires_at = time.monotonic() + LIFETIME_S

    def _read(
        self, case: Case, indices: Integers, real: Bools, clips: ClipPlan, augment: tuple[Augmentation, int] | None
    ) -> Sample:
        """Return the frames ``indices`` of a case unaugmented. ``augment`` is the augmentation and its seed, if any."""
        clip = self._load_unaugmented(case, indices, real, clips)
        if augment is None:
            return clip.sample | {CHANGES: []}
        augmentation, seed = augment
        assert isinstance(augmentation, RandomAugmentation)
        return clip.sample | {CHANGES: clip.sample_augmentations(augmentation.config, seed)}

    def _load_unaugmented(self, case: Case, indices: Integers, real: Bools, clip_plan: ClipPlan) -> _UnaugmentedClip:
        """Return a clip from the memory cache, or read it and cache it while there is room."""
        if time.monotonic() > self._expires_at:
            self._clear_cache()
        key = _ClipId(case.case_id, indices.tobytes(), real.tobytes())
        cached = self._cache.get(key)
        # The id alone does not suffice: a training method may supply a different video with the same id.
        if cached is not None and _is_same_case(cached.case, case):
            return cached
        sample = super()._read(case, indices, real, clip_plan, augment=None)
        sample["video"] = sampling.drop_equal_channels(sample["video"]).clone()
        clip = _UnaugmentedClip(case, sample)
        if self._free_bytes > 0 and is_stored(case):
            self._cache[key] = clip
            self._free_bytes -= clip.num_bytes
        return clip


def _is_same_case(case: Case, other: Case) -> bool:
    if case is other:
        return True
    try:
        return case == other
    except ValueError, RuntimeError:  # a reader's options hold arrays or tensors
        return False
