"""Build the training data set: augmented clips, with the cases in memory that the loader's workers share."""

import math
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import nn

from medvid.media.augmenting.clips import SeededTransform, build_augmentation, has_augmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid.system.sharing import SharedList
from medvid.system.workers import HostResources
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import ConfigError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def build_training_clips(
    cases: Sequence[Case],
    items: Sequence[ClipItem],
    clip_plan: ClipPlan,
    augment: AugmentConfig,
    seed: int,
    transform: SeededTransform | None = None,
) -> TrainingClips:
    """Return the data set that loads the clips ``items`` of some cases, augmented as the settings say.

    Raises:
        ConfigError: the ``transform`` would not reach the network.
    """
    reads_unaugmented_features = clip_plan.features and not clip_plan.augmented_features
    can_transform_reach_network = clip_plan.pixels and not reads_unaugmented_features
    if transform is not None and not can_transform_reach_network:
        raise ConfigError(
            "With these settings, the network learns from cached features of the unchanged frames, which your "
            "transform cannot reach. Leave it out, or train the whole network."
        )
    augmentation = build_augmentation(augment, clip_plan.config.patch, transform)
    return TrainingClips(
        SharedList(cases), SharedList(items), clip_plan, seed, augmentation, augment.variants, augment.skip_encoder
    )


def plan_training_clips(clip_plan: ClipPlan, network: nn.Module, augment: AugmentConfig) -> ClipPlan:
    """Return the plan for loading training clips, with a frozen encoder's cached features where they can be used.

    The first rule that applies decides:

    1. A network with a method ``training_clips`` makes its own plan.
    2. Without augmentation, the clips repeat, so their features are cached.
    3. With ``augment.variants`` or ``augment.skip_encoder``, features are cached if the cache supports augmented clips.
    4. Otherwise, the plan stays as it is.
    """
    make_custom_plan = find_optional_methods(network).training_clips
    custom_plan = None if make_custom_plan is None else make_custom_plan(clip_plan)
    if custom_plan:
        return custom_plan
    if not has_augmentation(augment, clip_plan.config.patch):
        return clip_plan.adapt_to(network)
    do_clips_repeat = augment.variants or augment.skip_encoder
    cached_plan = clip_plan.adapt_to(network) if do_clips_repeat else clip_plan
    read_augmented = getattr(cached_plan.features, "read_augmented", None)
    if not read_augmented:
        return clip_plan
    return replace(cached_plan, pixels=True, augmented_features=read_augmented)


def restrict_mirroring(augment: AugmentConfig, outputs: Sequence[OutputSpec]) -> AugmentConfig:
    """Return the settings without mirroring if that would make a label wrong."""
    may_mirror = all(task_of(output).may_mirror(output) for output in outputs)
    return augment if may_mirror else replace(augment, horizontal_flip=0.0, vertical_flip=0.0)


def choose_worker_count(device: torch.device, batch_pixels: int = 0, batches: float = math.inf) -> int:
    """Return how many loader workers to start. On a CPU there are none, because training needs all the cores.

    Args:
        device: where the network runs.
        batch_pixels: the number of pixels in a micro-batch, which tells how much memory a worker needs.
        batches: the number of micro-batches that are still to be loaded.
    """
    if device.type == "cpu":
        return 0
    return HostResources.detect().choose_num_workers(HostResources.BYTES_PER_PIXEL * batch_pixels, batches)
