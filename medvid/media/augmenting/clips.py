"""Augment one clip on the CPU, as ``augment.…`` and ``clip.patch`` configure it.

OpenCV and NumPy work on uint8 pixels, and a grey video is reduced to a single channel meanwhile.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from medvid.media.augmenting import anatomy, colours, movements, sampling
from medvid.media.augmenting.changes import ClipAugmentation, Pixels, Random, Values
from medvid.media.augmenting.on_host import apply_change
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.clip import Clip
from medvid_core.errors import ConfigError

_FOREGROUND_PATCH_PROBABILITY = 1 / 3
"""The fraction of patches that are centred on a structure, as in nnU-Net (Isensee et al., Nature Methods 2021)."""

_PATCH_MARGIN = 0.25
"""The border that is augmented with a patch, as a fraction of its side, so that rotating leaves no empty corners."""


type SeededTransform = Callable[[Clip, int], None]
"""Changes a clip in place, and depends only on a seed."""


def has_augmentation(config: AugmentConfig, patch: tuple[int, ...] = ()) -> bool:
    """Whether ``augment.…`` or ``clip.patch`` changes clips."""
    return bool(config.changes_clips or config.pad or config.transform or patch)


def build_augmentation(
    config: AugmentConfig, patch: tuple[int, ...] = (), transform: SeededTransform | None = None
) -> RandomAugmentation | None:
    """Return the augmentation that ``augment.…`` and ``clip.patch`` configure, or None if there is none."""
    return RandomAugmentation(config, patch, transform) if has_augmentation(config, patch) else None


@dataclass(frozen=True)
class RandomAugmentation:
    """The built-in implementation of `medvid_core.data.clip.Augmentation`.

    Attributes:
        config: the settings ``augment.…``.
        patch: the height and width of the random patch that is cut from the frames; empty for whole frames.
        transform: the user's function that ``augment.transform`` names. It runs first, on whole uint8 frames.
    """

    config: AugmentConfig
    patch: tuple[int, ...] = ()
    transform: SeededTransform | None = None

    @property
    def pad(self) -> int:
        """The largest distance of `shift`, in pixels."""
        return self.config.pad

    @property
    def suits_batches(self) -> bool:
        """Whether a GPU can augment whole batches instead.

        It cannot run a user's transform, and it neither cuts patches, shifts by ``pad``, nor adds noise, whose result
        is no longer uint8.
        """
        return not (self.transform or self.patch or self.config.pad or self.config.noise)

    def change(self, clip: Clip, seed: int) -> None:
        """Apply the same random changes to the video, the mask, the other streams and the points."""
        if self.transform is not None:
            self.transform(clip, seed)
        random = sampling.make_generator(seed)
        if not self.patch:
            _augment(clip, self.config, random)
            return
        top, left, height, width = _sample_patch(clip.mask, self.patch, random)
        # Cut out the patch with a margin, augment only that, and then cut the margin off.
        margin_y, margin_x = (round(_PATCH_MARGIN * side) if self.config.changes_clips else 0 for side in self.patch)
        movements.crop_clip(clip, Box(top - margin_y, left - margin_x, height + 2 * margin_y, width + 2 * margin_x))
        _augment(clip, self.config, random)
        movements.crop_clip(clip, Box(margin_y, margin_x, height, width))

    def shift(self, clip: Clip, seed: int) -> None:
        """Move the clip by up to ``pad`` pixels, as EchoNet-Dynamic does by adding a border and cropping."""
        top, left = (np.random.default_rng(seed).integers(2 * self.pad, size=2) - self.pad).tolist()
        movements.crop_clip(clip, Box(top, left, *clip.size))

    def keep_only_patch(self) -> RandomAugmentation | None:
        """Return an augmentation that only cuts out a patch; None without ``clip.patch``."""
        return build_augmentation(AugmentConfig(), self.patch)


def _augment(clip: Clip, config: AugmentConfig, random: Random) -> None:
    """Sample the augmentations, and apply them in place. Other image streams get the photometric ones too."""
    if not config.changes_clips:
        return
    clip.video = sampling.drop_equal_channels(clip.video)
    image_names = [name for name, kind in clip.kinds.items() if kind == "image"]
    sector = None  # passed on from `sectors.FindSector` to `sectors.RefillSector`

    def list_labels() -> list[int]:
        return anatomy.list_labels(clip.mask.numpy())

    for change in sampling.sample_changes(clip.video.shape, list_labels, config, random):
        if isinstance(change, anatomy.Deformation | anatomy.Contraction) and (clip.streams or clip.points):
            raise ConfigError("augment.deform cannot move points or other streams with the video. Set it to 0.")
        if isinstance(change, movements.Mirroring | movements.ResizedCrop | movements.AffineWarp):
            # Geometric changes act on the whole clip, since its points and other streams must move too.
            change.move(clip)
            continue
        sector = _apply_to_video_and_mask(change, clip, sector)
        if isinstance(change, colours.COLOUR_CHANGES):
            for name in image_names:
                changed = apply_change(change, Pixels(clip.streams[name].numpy()[None]))
                clip.streams[name] = torch.from_numpy(changed.frames[0])

    noise_generator = torch.Generator().manual_seed(int(random.integers(2**31)))
    clip.video = _expand_and_add_noise(clip.video, config.noise, noise_generator)
    for name in image_names:
        clip.streams[name] = _expand_and_add_noise(clip.streams[name], config.noise, noise_generator)


def _apply_to_video_and_mask(change: ClipAugmentation, clip: Clip, sector: Values) -> Values:
    """Augment a clip in place, as a batch of one. Take and return `Pixels.sector`, which is None until it is found."""
    batch = Pixels(frames=clip.video.numpy()[None], masks=clip.mask.numpy()[None, :, None], sector=sector)
    batch = apply_change(change, batch)
    clip.video = torch.from_numpy(batch.frames[0])
    clip.mask = torch.from_numpy(batch.masks[0, :, 0])
    return batch.sector


def _expand_and_add_noise(images: Tensor, noise_std: float, generator: torch.Generator) -> Tensor:
    """Give frames [T,1 or 3,H,W] three channels again, and add Gaussian noise if that is configured."""
    images = images.expand(-1, 3, -1, -1).contiguous()
    return colours.add_noise(images, noise_std, generator) if noise_std else images


def _sample_patch(mask: Tensor, size: tuple[int, ...], random: Random) -> Box:
    """Return a random patch inside the frames. Some are centred on a class; small and large ones are equally likely."""
    max_corner = np.subtract(mask.shape[-2:], size)
    corner = random.integers(max_corner + 1)
    if random.random() < _FOREGROUND_PATCH_PROBABILITY:
        classes = 1 + np.flatnonzero(mask.flatten().bincount()[1:UNLABELLED].numpy())
        if len(classes):
            pixels = (mask == int(random.choice(classes))).nonzero().numpy()
            corner = random.choice(pixels)[1:] - np.floor_divide(size, 2)  # a pixel is (frame, row, column)
    return Box(*corner.clip(0, max_corner).tolist(), *size)
