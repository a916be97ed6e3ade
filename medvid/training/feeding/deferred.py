"""Training clips whose random changes are drawn by the loader, but applied later by the GPU."""

import functools
import math
import time
from dataclasses import dataclass

from medvid.media.augmenting import anatomy, drawing
from medvid.media.augmenting.changes import Change
from medvid.media.augmenting.clips import RandomChanges
from medvid.media.augmenting.packing import GROUP_PIXELS
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding.cache import is_stored
from medvid_core.arrays import Bools, Integers
from medvid_core.cases import Case, Sample
from medvid_core.data.loader import Augmentation, ClipPlan
from medvid_core.data.training_clips import TrainingClips

CHANGES = "drawn_changes"
"""The entry of a sample that lists its changes."""

BUDGET = 2**28
"""The bytes of clips that each loading process keeps in its memory."""

LIFETIME_S = 60.0
"""After this time it reads them again, so that it notices a file that has changed or gone."""

_LARGEST_CLIP = 2 * GROUP_PIXELS
"""The pixels of the largest clip that a GPU augments. More would take too much of its memory from the network."""

_ENTRY_BYTES = 2**13
"""About what the small tensors of a sample take."""


def can_defer(dataset: TrainingClips) -> bool:
    """Whether the clips are only videos with their masks, and a GPU can apply all their changes."""
    plan, augmentation = dataset.clips, dataset.augmentation
    if not (dataset.compact and plan.pixels and plan.spec.channels == 3) or plan.features or plan.augmented_features:
        return False
    if plan.config.frames * math.prod(plan.config.size) > _LARGEST_CLIP:
        return False
    if augmentation is not None and not (isinstance(augmentation, RandomChanges) and augmentation.suits_batches):
        return False
    other_streams = set(plan.spec.streams) - {"video", "mask"}
    return not any(
        case.points or any(case.streams[name].kind != "numbers" for name in other_streams & case.streams.keys())
        for case in dataset.cases
    )


@dataclass
class _PlainClip:
    """The sample of a clip before it is changed, and what the draws need to know of its pixels."""

    case: Case
    sample: Sample

    @functools.cached_property
    def labels(self) -> list[int]:
        return anatomy.list_labels(self.sample["mask"].numpy())

    @functools.cached_property
    def region(self) -> anatomy.MarkRegion:
        return anatomy.MarkRegion.find(self.sample["video"].numpy())

    def draw_changes(self, config: AugmentConfig, seed: int) -> list[Change]:
        random = drawing.make_generator(seed)
        changes = list(drawing.draw_changes(self.sample["video"].shape, lambda: self.labels, config, random))
        return [self.region, *changes] if anatomy.FindSector in map(type, changes) else changes


class DeferredClips(TrainingClips):
    """The samples of a data set that passes `can_defer`, unchanged and with their changes under `CHANGES`.

    A grey video has a single channel. Samples of the same clip share their tensors, which must not be changed.
    """

    def __init__(self, dataset: TrainingClips) -> None:
        vars(self).update(vars(dataset))
        self._forget()

    def _forget(self) -> None:
        self._plain_clips: dict[tuple[str, bytes, bytes], _PlainClip] = {}
        self._free_bytes = 0 if self.clips.frame_cache is None else BUDGET
        self._expires_at = time.monotonic() + LIFETIME_S

    def _read(
        self, case: Case, indices: Integers, real: Bools, clips: ClipPlan, augment: tuple[Augmentation, int] | None
    ) -> Sample:
        if time.monotonic() > self._expires_at:
            self._forget()
        key = case.case_id, indices.tobytes(), real.tobytes()
        plain = self._plain_clips.get(key)
        # A training method may bring another video with the same id.
        if plain is None or not (plain.case is case or _is_same_case(plain.case, case)):
            sample = super()._read(case, indices, real, clips, None)
            sample["video"] = drawing.drop_equal_channels(sample["video"]).clone()
            plain = _PlainClip(case, sample)
            if self._free_bytes > 0 and is_stored(case):
                self._plain_clips[key] = plain
                self._free_bytes -= sample["video"].nbytes + sample["mask"].nbytes + sample["mask"][0].nbytes
                self._free_bytes -= _ENTRY_BYTES
        if augment is None:
            return plain.sample | {CHANGES: []}
        augmentation, seed = augment
        assert isinstance(augmentation, RandomChanges)
        return plain.sample | {CHANGES: plain.draw_changes(augmentation.config, seed)}


def _is_same_case(one: Case, other: Case) -> bool:
    try:
        return one == other
    except ValueError, RuntimeError:  # a reader's options hold arrays or tensors
        return False
