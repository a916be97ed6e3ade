"""Synthetic training examples from which the temporal stage learns when to rely on neighbouring frames.

`sample_example` makes a pair from a clip that the network has segmented: the clean clip, which is the target, and a
copy in which a region of a few frames is darkened, blurred or covered, and whose masks are damaged in those frames.

The network is not run on the disturbed frames; its failure is imitated by warping and erasing the masks. So every step
gets a new disturbance, even if the network needs a second per frame. The loader's augmentation cannot make these
clips, because it is applied before the network. All numbers below are ranges of random draws.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.fitting.layers.temporal_stage.cues import IMAGE_SIDE, MASK_SIDE, resize

Random = np.random.Generator

_DISTURBANCE_PROBABILITY = 0.8
_DOUBLE_SPEED_PROBABILITY = 0.2
_CUT_PROBABILITY = 0.1
_REMOVAL_PROBABILITY = 0.25
"""The probabilities of a disturbance, of twice the speed, of a scene cut, and of structures that leave the image."""

_MASK_JITTER_PROBABILITY = 0.1
"""The probability of flickering masks. A network is steadier on its training videos than it will be on others."""

_MAX_DISTURBED_FRAMES = 5


class SegmentedClip(NamedTuple):
    """Consecutive frames with the network's per-frame logits.

    Attributes:
        images: grey, from 0 to 1, [T,1,96,96].
        logits: with a channel for the background, [T,K,48,48].
    """

    images: Tensor
    logits: Tensor


def sample_example(clips: Sequence[SegmentedClip], random: Random) -> tuple[SegmentedClip, SegmentedClip]:
    """Return a random training pair: the target clip, and the same clip as the stage's input, usually disturbed."""
    clean = _augment(clips[int(random.integers(len(clips)))], random)
    length = len(clean.images)
    chance = random.random()
    change_frame = int(random.integers(1, length))
    if chance < _CUT_PROBABILITY:
        other = _augment(clips[int(random.integers(len(clips)))], random)
        clean = SegmentedClip(*(torch.cat([a[:change_frame], b])[:length] for a, b in zip(clean, other, strict=True)))
    elif chance < _CUT_PROBABILITY + _REMOVAL_PROBABILITY:
        clean = _remove_structures(clean, change_frame, random)
    if random.random() < 0.5:
        clean = SegmentedClip(*(tensor.flip(0) for tensor in clean))
    stage_input = _jitter_masks(clean, random) if random.random() < _MASK_JITTER_PROBABILITY else clean
    if random.random() < _DISTURBANCE_PROBABILITY:
        stage_input = _disturb(stage_input, random)
    return clean, stage_input


def _augment(clip: SegmentedClip, random: Random) -> SegmentedClip:
    """Change the speed, the orientation and the exposure of a clip."""
    stride = 2 if random.random() < _DOUBLE_SPEED_PROBABILITY and len(clip.images) > 4 else 1
    quarter_turns = int(random.integers(4))
    flip_dims = [3] if random.integers(2) else []
    images, logits = (tensor[::stride].rot90(quarter_turns, (2, 3)).flip(flip_dims).contiguous() for tensor in clip)
    gamma, gain = np.exp(random.uniform((-0.4, -1.0), (0.4, 0.4))).tolist()
    return SegmentedClip((gain * images**gamma).clamp(max=1), logits)


def _remove_structures(clip: SegmentedClip, start_frame: int, random: Random) -> SegmentedClip:
    """From ``start_frame`` on, cover the structures with tissue from elsewhere in the frame."""
    # The region that holds a structure in any frame, dilated and then feathered.
    outline = F.max_pool2d(1 - clip.logits.softmax(1)[:, :1].amin(0, keepdim=True), 7, stride=1, padding=3)
    is_after_start = (torch.arange(len(clip.logits)) >= start_frame).view(-1, 1, 1, 1)
    cover = F.avg_pool2d(outline, 3, stride=1, padding=1) * is_after_start
    shift = random.integers(MASK_SIDE // 3, 2 * MASK_SIDE // 3, 2)

    def paste(maps: Tensor) -> Tensor:
        side = maps.shape[-1]
        return maps.lerp(maps.roll((shift * side // MASK_SIDE).tolist(), (2, 3)), resize(cover, side))

    return SegmentedClip(*map(paste, clip))


def _jitter_masks(clip: SegmentedClip, random: Random) -> SegmentedClip:
    """Add independent noise to the mask of each frame, and leave the images as they are."""
    frames, classes = clip.logits.shape[:2]
    num_cells = int(random.integers(3, 10))
    noise = _sample_noise_field(random, frames=frames, channels=classes, cells=num_cells, side=MASK_SIDE)
    return clip._replace(logits=random.uniform(0.5, 1) * (clip.logits + random.uniform(0.5, 3) * noise))


def _disturb(clip: SegmentedClip, random: Random) -> SegmentedClip:
    """Corrupt a blob-shaped region in a few consecutive frames, and damage their masks there or everywhere."""
    images = clip.images.clone()
    logits = clip.logits.clone()
    num_frames = int(random.integers(1, 1 + min(_MAX_DISTURBED_FRAMES, len(images) // 2)))
    start = int(random.integers(len(images) - num_frames + 1))
    segment = slice(start, start + num_frames)
    foreground = 1 - logits[segment].softmax(1)[:, 0].mean(0)
    opacity = _sample_occlusion(foreground, num_frames, random)
    images[segment] = images[segment].lerp(_corrupt_images(images[segment], random), opacity).clamp(0, 1)
    damaged = _damage_masks(logits[segment], float(foreground.mean()), random)
    is_local = random.random() < 0.4
    logits[segment] = logits[segment].lerp(damaged, resize(opacity, MASK_SIDE)) if is_local else damaged
    return SegmentedClip(images, logits)


def _sample_occlusion(foreground: Tensor, frames: int, random: Random) -> Tensor:
    """Return the opacity [T,1,96,96] of a blob of random size that may drift. It tends to lie on the foreground."""
    pixel_weights = foreground.double().flatten().numpy() + 0.002
    centre_pixel = random.choice(len(pixel_weights), p=pixel_weights / pixel_weights.sum())
    centre = np.array(divmod(centre_pixel, MASK_SIDE)) / MASK_SIDE
    radius, sharpness = np.exp(random.uniform((-2.6, 1.0), (0.0, 3.5))).tolist()
    drift = random.normal(0, 0.05, 2) * random.integers(2)
    centres = centre + random.normal(0, 0.03 + 0.4 * radius, 2) + np.arange(frames)[:, None] * drift
    rows, columns = (torch.linspace(0, 1, IMAGE_SIDE) - torch.from_numpy(centres).float()[..., None]).unbind(1)
    distance = torch.hypot(rows[:, None, :, None], columns[:, None, None]) / radius
    irregularity = (0.3 * _sample_noise_field(random, cells=5, side=IMAGE_SIDE)).exp()
    return torch.sigmoid(sharpness * (1 - distance * irregularity))


def _corrupt_images(images: Tensor, random: Random) -> Tensor:
    """Return the images made dark, bright, out of focus, covered or noisy."""
    match random.choice(["dark", "bright", "blurred", "covered", "noisy"], p=[0.2, 0.15, 0.3, 0.2, 0.15]):
        case "dark":
            return images * random.uniform(0, 0.35)
        case "bright":
            return images + random.uniform(0.2, 1)
        case "blurred":
            return resize(F.adaptive_avg_pool2d(images, int(random.integers(6, 32))), IMAGE_SIDE)
        case "covered":
            texture = _sample_noise_field(random, cells=int(random.integers(3, 30)), side=IMAGE_SIDE)
            return random.uniform(0, 0.8) + random.uniform(0, 0.2) * texture
        case _:
            num_cells = int(random.integers(20, IMAGE_SIDE))
            noise = _sample_noise_field(random, frames=len(images), cells=num_cells, side=IMAGE_SIDE)
            return images + random.uniform(0.3, 1.5) * images.std() * noise


def _damage_masks(logits: Tensor, area: float, random: Random) -> Tensor:
    """Warp, blur and erase masks, as a failing network does. ``area`` is the fraction of the frame that they cover."""
    # One random field for each frame, or one for all, since a network may repeat its mistake from frame to frame.
    num_fields = len(logits) if random.random() < 0.5 else 1
    amplitude = random.uniform(0, 0.7) * (math.sqrt(area) + 0.05)
    displacement = amplitude * _sample_noise_field(random, frames=num_fields, channels=2, cells=6, side=MASK_SIDE)
    grid = F.affine_grid(torch.eye(2, 3).expand(len(logits), 2, 3), list(logits.shape), align_corners=False)
    warped = F.grid_sample(logits, grid + displacement.permute(0, 2, 3, 1), padding_mode="border", align_corners=False)
    noise = _sample_noise_field(random, frames=num_fields, channels=logits.shape[1], cells=8, side=MASK_SIDE)
    damaged = random.uniform(0.5, 1) * warped + random.uniform(0, 3) * noise
    damaged[:, 0] += max(0, random.uniform(-10, 12))  # raising the background's logit shrinks or erases the masks
    return damaged


def _sample_noise_field(random: Random, *, frames: int = 1, channels: int = 1, cells: int, side: int) -> Tensor:
    """Return standard normal values on a grid of cells, enlarged to [frames,channels,side,side]."""
    return resize(torch.from_numpy(random.standard_normal((frames, channels, cells, cells), np.float32)), side)
