"""The PyTorch data set and loader of training.

The loader's sampler (`RankBatchSampler`) yields keys instead of integers. A `ClipKey` holds the epoch, the position in
that epoch, and the item: which of the epoch's clips to load. From a key, `TrainingClips` makes a sample as follows:

1. It seeds a random generator with the run's seed, the epoch and the position, so each epoch gets new random choices.
2. It chooses the clip's first frame and the seed of its augmentation.
3. It lets `medvid_core.data.loader.load_sample` read the frames.

A sample therefore depends only on the seed and the key, whichever process or worker loads it.

The features of a frozen encoder can be cached only if the same clip comes again, which fresh augmentation prevents.
Two settings combine augmentation with such a cache:

- ``augment.variants=N`` limits each clip to N fixed augmentations, besides its unchanged form.
- ``augment.skip_encoder=P`` gives a clip a fresh augmentation with the probability P. The encoder's features are then
  replaced by zeros, so that only the layers which read the frames directly see that clip.
"""

import math
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from medvid_core.arrays import Bools, Integers
from medvid_core.cases import Batch, Case, Sample
from medvid_core.data import PREFETCH, sampling
from medvid_core.data.batches import collate
from medvid_core.data.clip import Augmentation
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import (
    ChosenClip,
    ClipItem,
    ClipKey,
    RankBatchSampler,
    get_window_indices,
    make_sample_rng,
)
from medvid_core.errors import DataError, MedvidError, PluginError, UnavailableError, describe_system_error
from medvid_core.runtime.stopping import end_with_parent

_MAX_SUBSTITUTE_ATTEMPTS = 20
"""Number of other clips to try before concluding that the fault does not lie with a single case."""
_NUM_SEEDS = 2**31
"""The seed of an augmentation is sampled below this number."""


type _SeededAugmentation = tuple[Augmentation, int]
"""An augmentation with the seed of its random choices."""


class TrainingClips(Dataset[Sample]):
    """The data set of training: it maps a `ClipKey` to a sample.

    If a clip cannot be read, a clip of another case is substituted, so that the batch can still be stacked. That
    sample carries the id of the failed case, and the reason under ``problem``. The training step drops it. It also
    drops every later clip of that case, unless the failure may be temporary (``is_unavailable``).

    Args:
        cases: the training videos with their labels.
        items: the clips of one epoch.
        clips: the clip plan, which says how frames become the network's input.
        seed: the seed of the run.
        augmentation: the random changes of a clip; None for none.
        variants: the number of fixed augmentations of each clip whose features are cached; see ``augment.variants``.
        skip_encoder: the probability that a clip gets zeros for the frozen encoder's features, and a fresh
            augmentation; see ``augment.skip_encoder``.
        compact: whether to leave videos and masks as uint8. The caller must then apply `expand_batch` to each batch.
    """

    def __init__(
        self,
        cases: Sequence[Case],
        items: Sequence[ClipItem],
        clips: ClipPlan,
        seed: int,
        augmentation: Augmentation | None = None,
        variants: int = 0,
        skip_encoder: float = 0.0,
        compact: bool = False,
    ) -> None:
        self.cases = cases
        self.items = items
        self.clip_plan = clips
        self.seed = seed
        self.augmentation = augmentation
        self.variants = variants
        has_encoder_to_skip = bool(clips.augmented_features)
        self.skip_encoder = skip_encoder if has_encoder_to_skip else 0
        self.compact = compact
        self.blank_features: Sample = {}  # zeros in the shape of a sample's features; made when they are first needed

    def __getitem__(self, key: ClipKey) -> Sample:
        try:
            return self.load(key) | {"problem": "", "is_unavailable": False}
        except DataError as problem:
            substitute = self._load_substitute(key)
            if substitute is None:
                raise  # the cause is probably general, such as a setting or a missing drive
            failure = {"problem": str(problem), "is_unavailable": isinstance(problem, UnavailableError)}
            case = key.chosen.case if key.chosen else self.cases[self.items[key.item].case]
            return substitute | {"case_id": case.case_id, **failure}

    def load(self, key: ClipKey) -> Sample:
        """Return the sample of a key.

        Raises:
            DataError: the clip's files cannot be read.
        """
        rng = make_sample_rng(self.seed, key)
        if key.chosen is not None:
            return self._load_chosen(key.chosen, replace(key, chosen=None), rng)
        return self._load_regular(key.item, rng)

    def _load_regular(self, item_index: int, rng: np.random.Generator) -> Sample:
        """Load one of the epoch's clips."""
        item = self.items[item_index]
        case = self.cases[item.case]
        # These random choices come from one generator, so their order determines the sample.
        start = self._sample_start(item, rng)
        skips_encoder = self.skip_encoder > 0 and rng.random() < self.skip_encoder
        has_feature_cache = bool(self.variants or self.skip_encoder)
        if has_feature_cache and not skips_encoder:
            augment = self._draw_variant(item_index, rng)
        else:
            augment = _seed_augmentation(self.augmentation, rng)

        # A clip that skips the encoder loads the features of its unaugmented frames, only to get their shape.
        clip_plan = replace(self.clip_plan, augmented_features=None) if skips_encoder else self.clip_plan
        if item.is_balanced:
            sample = self._read_mirrored_window(case, start, clip_plan, augment)
        else:
            indices, real = get_window_indices(start, case.frames, clip_plan.config)
            sample = self._read(case, indices, real, clip_plan, augment)
        if skips_encoder:
            return sample | {"features": torch.zeros_like(sample["features"])}
        return sample

    def _sample_start(self, item: ClipItem, rng: np.random.Generator) -> int:
        """Return the first frame of an item's clip: its fixed start if it has one, and otherwise a random one."""
        case = self.cases[item.case]
        config = self.clip_plan.config
        rare_class_probability = config.rare_share
        # This is drawn even for a fixed start, and so affects the later random choices of every clip.
        oversamples_rare_class = bool(rare_class_probability) and rng.random() < rare_class_probability
        if item.start is not None:
            return item.start
        if oversamples_rare_class:
            return sampling.draw_rare_start(case, config, rng)
        if item.is_balanced:  # show the labelled frames at every position of the clip
            return sampling.draw_balanced_start(case, config, rng)
        return sampling.draw_random_start(case, config, rng)

    def _draw_variant(self, item_index: int, rng: np.random.Generator) -> _SeededAugmentation | None:
        """Pick one of a clip's ``variants`` fixed augmentations, or None for the unchanged clip, all equally likely."""
        variant = int(rng.integers(self.variants + 1))
        if variant == 0:
            return None
        # The epoch is not part of this seed, so the variant recurs and its cached features can be used again.
        variant_rng = np.random.default_rng((self.seed, item_index, variant))
        return _seed_augmentation(self.augmentation, variant_rng)

    def _read_mirrored_window(
        self, case: Case, start: int, clip_plan: ClipPlan, augment: _SeededAugmentation | None
    ) -> Sample:
        """Read a window with reflection padding in time. Frames beyond the video count as real, not as padding."""
        _, is_in_video = get_window_indices(start, case.frames, clip_plan.config)
        indices = sampling.mirror_window(start, case.frames, clip_plan.config)
        real = np.ones_like(is_in_video)
        sample = self._read(case, indices, real, clip_plan, augment)
        if not is_in_video.all():
            _unlabel_mirrored_frames(sample, torch.from_numpy(~is_in_video))
        return sample

    def _load_chosen(self, chosen: ChosenClip, replaced_key: ClipKey, rng: np.random.Generator) -> Sample:
        """Load a clip that a `TrainingMethod` has chosen in place of the regular one of ``replaced_key``.

        A training method is a plugin's way of choosing clips and changing batches.

        No features are cached for such a clip. If ``augment.skip_encoder`` is set, it gets zeros in their place.
        """
        requested = np.array(chosen.frames, np.int64)
        config = self.clip_plan.config
        if requested.shape != (config.frames,):
            raise PluginError(f"choose_clips gave a clip of {requested.size} frames, but clip.frames={config.frames}.")
        augmentation = self.augmentation
        if augmentation is not None and not chosen.is_augmented:
            augmentation = augmentation.keep_only_patch()
        augment = _seed_augmentation(augmentation, rng)

        clip_plan = self.clip_plan
        if self.skip_encoder:
            clip_plan = replace(clip_plan, features=None, augmented_features=None)
            if not self.blank_features:  # load a regular sample once, for the shape of its features
                regular_sample = self[replaced_key]
                self.blank_features = {"features": torch.zeros_like(regular_sample["features"])}
        indices = requested.clip(0, chosen.case.frames - 1)
        real = indices == requested
        return self._read(chosen.case, indices, real, clip_plan, augment) | self.blank_features

    def _read(
        self, case: Case, indices: Integers, real: Bools, clip_plan: ClipPlan, augment: _SeededAugmentation | None
    ) -> Sample:
        """Call `load_sample`, and add the case and the frames to the message of an unexpected error."""
        try:
            return load_sample(case, indices, real, clip_plan, augment, compact=self.compact)
        except MedvidError:
            raise
        except Exception as error:
            raise MedvidError(  # a bug ends the run; as a DataError, it would silently drop one case after another
                f"Case {case.case_id!r}, frames {indices[0]} to {indices[-1]}, could not be loaded: "
                + (describe_system_error(error) or f"{type(error).__name__}: {error}")
            ) from error

    def _load_substitute(self, key: ClipKey) -> Sample | None:
        """Return a readable clip of another case than the key's, or None if none is found."""
        failed_case = self.items[key.item].case
        evenly_spread_items = np.linspace(0, len(self.items) - 1, _MAX_SUBSTITUTE_ATTEMPTS, dtype=int).tolist()
        for item_index in evenly_spread_items:
            # If a chosen clip has failed, the key's own item was not read, so any regular clip will do.
            if key.chosen is None and self.items[item_index].case == failed_case:
                continue
            try:
                return self.load(replace(key, item=item_index, chosen=None))
            except DataError:
                continue
        return None


def _seed_augmentation(augmentation: Augmentation | None, rng: np.random.Generator) -> _SeededAugmentation | None:
    """Pair an augmentation with a random seed. Without an augmentation, nothing is drawn from ``rng``."""
    if augmentation is None:
        return None
    return augmentation, int(rng.integers(_NUM_SEEDS))


def _unlabel_mirrored_frames(sample: Sample, mirrored: torch.Tensor) -> None:
    """Drop the targets of the mirrored frames [T], since they may depend on the direction of time.

    The times are changed so that they keep rising: 2, 3, 2, 1 becomes 2, 3, 4, 5.
    """
    times = sample["time_s"]
    gaps = times.diff(prepend=times[:1]).abs()
    sample["time_s"] = times[0] + gaps.cumsum(0)
    present = sample["frame_targets_present"]
    sample["frame_targets_present"] = {
        name: present[name].index_put((mirrored,), torch.tensor(False)) for name in present
    }


def build_loader(dataset: TrainingClips, batches: RankBatchSampler, workers: int, pin: bool) -> DataLoader[Sample]:
    """Return one loader for all the micro-batches that a process has yet to train on, over all remaining epochs.

    Workers are spawned, not forked: decoders and CUDA do not survive a fork.
    """
    return DataLoader(
        dataset,
        batch_sampler=batches,
        collate_fn=collate,
        num_workers=workers,
        multiprocessing_context="spawn" if workers else None,
        # together, the workers stay at least one whole step ahead
        prefetch_factor=max(PREFETCH, math.ceil(batches.accumulate / workers)) if workers else None,
        persistent_workers=workers > 0,
        worker_init_fn=end_with_parent,
        pin_memory=pin,
        generator=torch.Generator(),  # its own, so that making an iterator leaves the global generator alone
    )


def start_loader(loader: DataLoader[Sample]) -> Iterator[Batch]:
    """Return ``iter(loader)``, without the signal handler through which PyTorch reports a killed worker.

    That handler raises an error anywhere, even in the middle of a step. Without it, the loss of a worker is noticed
    when the next batch is taken, where the run can still be saved.
    """
    sigchld = getattr(signal, "SIGCHLD", None)
    if sigchld is None or threading.current_thread() is not threading.main_thread():
        return iter(loader)  # PyTorch sets no handler on Windows, or outside the main thread
    handler = signal.getsignal(sigchld)
    iterator = iter(loader)
    signal.signal(sigchld, handler or signal.SIG_DFL)
    return iterator
