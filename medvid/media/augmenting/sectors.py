"""Move the anatomy within a fixed ultrasound sector, as another depth or another tilt of the probe does.

Three steps surround the movement. Each follows the protocol `changes.ClipAugmentation`:

1. `MarkRegion`, only for a GPU, passes on where the imaged area may lie.
2. `FindSector` stores the mask of the sector. The frames are then moved, by `movements.AffineWarp`.
3. `RefillSector` cuts the moved frames to the stored sector, and fills its empty parts with speckle.

A pixel is "lit" if it belongs to the imaged area, and not to the black screen around it.

Frames and masks have the axes [N,T,C,H,W]: clips, frames, channels, height and width. ``ops`` holds the image
operations of the CPU or the GPU, and ``ops.xp`` is its array library.
"""

from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.augmenting import on_host
from medvid.media.augmenting.changes import CLIP_AXES, ImageOperations, Pixels, Random, Values, sample_grid
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED


class MarkRegion(NamedTuple):
    """Carries the imaged area of a clip, its largest non-black connected component, from the CPU to the GPU.

    It changes no pixel. Connected components are slow to find on a GPU, so this is done beforehand.

    The region is transformed with the frames, and `ImageOperations.find_lit_pixels` looks only inside it.
    """

    region: Values

    @staticmethod
    def find(frames: Array) -> MarkRegion:
        """Return the region of frames [T,C,H,W], with a margin for what interpolation adds."""
        is_lit = on_host.find_lit_pixels(Pixels(frames[None]))[0, 0, 0]
        return MarkRegion(cv2.dilate(is_lit.view(np.uint8), np.ones((3, 3), np.uint8)))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the clips with the region."""
        return pixels._replace(region=self.region)


class FindSector(NamedTuple):
    """Stores the mask of the ultrasound sector before a movement, scaled horizontally by ``width_factor``."""

    width_factor: Values

    @staticmethod
    def sample(random: Random) -> FindSector:
        """Sample the width."""
        return FindSector(random.uniform(0.75, 1.15))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the clips with their sector."""
        is_lit = ops.find_lit_pixels(pixels).view(ops.xp.uint8)
        return pixels._replace(sector=ops.squeeze_columns(is_lit, self.width_factor))


class RefillSector(NamedTuple):
    """Masks the moved frames with the sector that `FindSector` has stored.

    This is what another depth or another tilt of the probe does: the anatomy moves, and the sector stays. Where the
    moved frames show nothing, the sector is filled with speckle, which the masks label as background.

    Attributes:
        coarse_grid: a grid of normal noise that is upsampled into the speckle's slow variation of brightness.
        fine_grid: the same for its grain, with one value for every two pixels.
    """

    coarse_grid: Values
    fine_grid: Values

    @staticmethod
    def sample(size: tuple[int, int], random: Random) -> RefillSector:
        """Sample the speckle."""
        return RefillSector(coarse_grid=sample_grid(9, random), fine_grid=sample_grid(max(size) // 2, random))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        has_content = ops.erode(ops.find_lit_pixels(pixels))
        speckle = self._synthesise_speckle(pixels, has_content, ops)
        frames = ops.xp.where(has_content, pixels.frames, speckle) * pixels.sector

        # In annotated frames, the empty areas that the movement has marked as unlabelled become background.
        is_unlabelled = pixels.masks == UNLABELLED
        has_labels = ~is_unlabelled.all(axis=(3, 4), keepdims=True)
        masks = ops.xp.where(has_labels & is_unlabelled & ~has_content, 0, pixels.masks)
        # Some data sets outline structures beyond the sector. What the sector now hides becomes unlabelled.
        is_hidden = (pixels.sector == 0) & (masks > 0)
        return pixels._replace(frames=frames, masks=ops.xp.where(is_hidden, UNLABELLED, masks))

    def _synthesise_speckle(self, pixels: Pixels, has_content: Values, ops: ImageOperations) -> Values:
        """Return log-normal speckle with the brightness of the nearby content, as uint8 [N,1,1,H,W]."""
        frames = pixels.frames
        weights = ops.to_float(has_content)
        sigma = 0.04 * max(pixels.size)
        radius = round(8 * sigma + 1) // 2  # four standard deviations
        kernel = ops.make_gaussian(sigma, radius, frames)
        clip_mean = ops.to_float(frames).mean(axis=CLIP_AXES, keepdims=True)
        # A normalised convolution of the first frame, which falls back to the clip's mean far from any content.
        fallback_weight = 0.01
        weighted_sum = ops.blur(frames[:, :1, :1] * weights, kernel) + fallback_weight * clip_mean
        local_mean = weighted_sum / (ops.blur(weights, kernel) + fallback_weight)
        texture = ops.enlarge(0.35 * self.coarse_grid, pixels.size) + ops.enlarge(0.15 * self.fine_grid, pixels.size)
        return ops.to_bytes(local_mean * ops.xp.exp(texture))
