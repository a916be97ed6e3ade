"""The input features ("cues") of the temporal stage. Their sizes are fixed, so cost hardly depends on resolution."""

import torch
import torch.nn.functional as F
from torch import Tensor

IMAGE_SIDE = 96
MASK_SIDE = 48
CUE_SIDE = 24
GRID_SIDE = 12
"""The side lengths at which images are read, masks are read, frames are compared, and blending weights are computed."""

NUM_IMAGE_CUES = 2
"""The channels of `compute_image_cues`: brightness and texture."""

NUM_DIFFERENCES = 6
NUM_IMAGE_DIFFERENCES = 4
"""The channels of `compare_frames`: two each for brightness, texture and mask. The first four concern the image."""

_FLOOR = 0.02
"""This is added before a logarithm, so that the noise of black or flat regions is not amplified."""


def resize(maps: Tensor, side: int) -> Tensor:
    """Return maps [N,C,H,W] as squares [N,C,side,side]."""
    return F.interpolate(maps, (side, side), mode="bilinear", align_corners=False)


def add_background(logits: Tensor) -> Tensor:
    """Give the logits [N,K,H,W] of a single class a channel for the background, which several classes already have."""
    return torch.cat([torch.zeros_like(logits), logits], 1) if logits.shape[1] == 1 else logits


def compute_image_cues(images: Tensor) -> Tensor:
    """Return brightness and texture [N,2,24,24] of grey images [N,1,96,96] from 0 to 1.

    Both are logarithms, so their changes from frame to frame do not depend on the exposure of the video.
    """
    log_intensity = (images + _FLOOR).log()
    vertical = log_intensity[:, :, 1:] - log_intensity[:, :, :-1]
    horizontal = log_intensity[..., 1:] - log_intensity[..., :-1]
    edges = F.pad(vertical.abs(), (0, 0, 0, 1)) + F.pad(horizontal.abs(), (0, 1))
    brightness, texture = (F.avg_pool2d(maps, IMAGE_SIDE // CUE_SIDE) for maps in (log_intensity, edges))
    return torch.cat([brightness, (texture + _FLOOR).log()], 1) + 1.5  # usual values then lie around zero


def compute_mask_cues(logits: Tensor) -> Tensor:
    """Return the probabilities [N,K,24,24] for logits [N,K,H,W], with the background even if K is 1."""
    return F.avg_pool2d(add_background(resize(logits, MASK_SIDE)).softmax(1), MASK_SIDE // CUE_SIDE)


def average_over(maps: Tensor, foreground: Tensor) -> Tensor:
    """Return the mean [...,1,1] of maps [...,h,w] over the structures, or over the whole frame if there are none."""
    weights = foreground + 0.01
    return (maps * weights).sum((-2, -1), keepdim=True) / weights.sum((-2, -1), keepdim=True)


def compare_frames(cues: Tensor) -> tuple[Tensor, Tensor]:
    """Compare each of N frames with its D neighbours, the first of which is the frame itself.

    Args:
        cues: the neighbours' `compute_image_cues` followed by their `compute_mask_cues`, [N,D,2+K,24,24].

    Returns:
        The log differences [N,D,6,12,12] in brightness, texture and mask, each per position and as a mean over the
        structures; and where any of the neighbours shows a structure, [N,1,12,12].
    """
    num_neighbours = cues.shape[1]
    cue_changes = (cues - cues[:, :1]).abs()
    mask_change = cue_changes[:, :, NUM_IMAGE_CUES:].sum(2, keepdim=True)
    changes = torch.cat([cue_changes[:, :, :NUM_IMAGE_CUES], mask_change], 2)  # [N,D,3,24,24]
    changes = F.avg_pool2d(changes.flatten(1, 2), CUE_SIDE // GRID_SIDE)  # [N,D*3,12,12]

    structure_probabilities = cues[:, :, NUM_IMAGE_CUES + 1 :]  # all classes but the background
    foreground = structure_probabilities.sum(2).amax(1, keepdim=True)
    foreground = F.avg_pool2d(foreground, CUE_SIDE // GRID_SIDE)

    mean_changes = average_over(changes, foreground).expand_as(changes)
    local_and_mean = torch.stack([changes, mean_changes], 2)  # [N,D*3,2,12,12]
    differences = local_and_mean.reshape(-1, num_neighbours, NUM_DIFFERENCES, GRID_SIDE, GRID_SIDE)
    return (differences + _FLOOR).log() + 2, foreground


def measure_mask_changes(masks: Tensor, previous: Tensor) -> Tensor:
    """Return the area in which two `compute_mask_cues` [N,K,24,24] differ, and the sum of their areas, [N,2]."""
    # The masks are sharpened, because the diffuse probabilities of an uncertain network would hide any movement.
    masks, previous = ((8 * probabilities).softmax(1)[:, 1:] for probabilities in (masks, previous))
    differing_area = (masks - previous).abs().sum((1, 2, 3))
    total_area = (masks + previous).sum((1, 2, 3)) + 1
    return torch.stack([differing_area, total_area], 1)


def pool_overlap(mask_changes: Tensor) -> Tensor:
    """Return the soft Dice [...] of consecutive masks, over several `measure_mask_changes` [...,D,2]."""
    differing_area, total_area = mask_changes.sum(-2).unbind(-1)
    return 1 - differing_area / total_area.clamp(min=1e-4)
