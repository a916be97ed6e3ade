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
    if transform is not None and (not clip_plan.pixels or (clip_plan.features and not clip_plan.augmented_features)):
        raise ConfigError(
            "With these settings, the network learns from cached features of the unchanged frames, which your "
            "transform cannot reach. Leave it out, or train the whole network."
        )
    augmentation = build_augmentation(augment, clip_plan.config.patch, transform)
    return TrainingClips(
        SharedList(cases), SharedList(items), clip_plan, seed, augmentation, augment.variants, augment.skip_encoder
    )


def plan_training_clips(clip_plan: ClipPlan, network: nn.Module, augment: AugmentConfig) -> ClipPlan:
    """Return the plan for loading training clips: the network's own, or else cached features if the clips repeat."""
    training_clips = find_optional_methods(network).training_clips
    custom_plan = None if training_clips is None else training_clips(clip_plan)
    if custom_plan or not has_augmentation(augment, clip_plan.config.patch):
        return custom_plan or clip_plan.adapt_to(network)
    cached = clip_plan.adapt_to(network) if augment.variants or augment.skip_encoder else clip_plan
    read_augmented = getattr(cached.features, "read_augmented", None)
    return replace(cached, pixels=True, augmented_features=read_augmented) if read_augmented else clip_plan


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
