"""Random affine and gamma augmentation inside the network, for cached features that cannot be recomputed.

Frames and features get the same transform. The logits get its inverse, so that they match the unchanged annotation.
"""

import math
from typing import NamedTuple, Self

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_medivista_sam.network.layers import full_precision

MAX_ROTATION = math.radians(15)
MAX_LOG_ZOOM = 0.2
"""Largest logarithm of the zoom; each axis is stretched by up to half of that besides."""
MAX_SHIFT = 0.08
"""Largest shift, as a fraction of the frame."""
MAX_LOG_GAMMA = 0.4
"""Largest logarithm of the gamma."""
DROPOUT = 0.1
"""Probability of dropping a feature channel."""


class Jitter(NamedTuple):
    """Random transforms of M frames.

    Attributes:
        matrix: [M,3,3], maps coordinates in the transformed frame to those in the original, both from -1 to 1.
        gamma: exponent of the intensities [M,1,1,1].
    """

    matrix: Tensor
    gamma: Tensor

    @classmethod
    def sample(cls, strength: Tensor, num_frames: int, aspect: float) -> Self:
        """Sample one transform for each clip, with PyTorch's global random generator.

        Args:
            strength: magnitude of each clip's transform [B]; 0 gives the identity.
            num_frames: frames per clip.
            aspect: width of a frame over its height.
        """
        uniform = (2 * torch.rand(7, len(strength), device=strength.device) - 1) * strength
        angle, zoom, stretch_x, stretch_y, shift_x, shift_y, gamma = uniform.repeat_interleave(num_frames, 1)
        cos = (MAX_ROTATION * angle).cos()
        sin = (MAX_ROTATION * angle).sin()
        scale_x = (MAX_LOG_ZOOM * (zoom + stretch_x / 2)).exp()
        scale_y = (MAX_LOG_ZOOM * (zoom + stretch_y / 2)).exp()
        zero = torch.zeros_like(scale_x)
        # Scale, rotate, then shift. A frame spans 2 units, and the aspect ratio makes the rotation one of pixels.
        rows = (
            (scale_x * cos, -scale_y * sin / aspect, 2 * MAX_SHIFT * shift_x),
            (scale_x * sin * aspect, scale_y * cos, 2 * MAX_SHIFT * shift_y),
            (zero, zero, zero + 1),
        )
        matrix = torch.stack([torch.stack(row, 1) for row in rows], 1)
        return cls(matrix, (MAX_LOG_GAMMA * gamma).exp()[:, None, None, None])

    def warp_frames(self, frames: Tensor) -> Tensor:
        """Warp frames [M,C,H,W] in 0..1, and apply the gamma."""
        grid = _make_sampling_grid(self.matrix, frames.shape[2:])
        return _resample(frames, grid).clamp(min=0) ** self.gamma

    def warp_features(self, features: Tensor) -> Tensor:
        """Warp features [M,D,h,w], and apply channel dropout."""
        grid = _make_sampling_grid(self.matrix, features.shape[2:])
        return F.dropout2d(_resample(features, grid), DROPOUT)

    def unwarp_logits(self, logits: Tensor, size: torch.Size) -> Tensor:
        """Warp logits [M,K,h,w] back, to [M,K,*size]. Pixels that had left the frame give no gradient."""
        inverse = torch.linalg.inv_ex(self.matrix).inverse  # unlike inv, inv_ex does not wait for a GPU
        grid = _make_sampling_grid(inverse, size)
        restored = _resample(logits, grid)
        stayed_in_frame = (grid.abs() <= 1).all(-1)[:, None]
        return torch.where(stayed_in_frame, restored, restored.detach())


def _make_sampling_grid(matrix: Tensor, size: torch.Size) -> Tensor:
    with full_precision(matrix):
        return F.affine_grid(matrix[:, :2], [len(matrix), 1, *size], align_corners=False)


def _resample(x: Tensor, grid: Tensor) -> Tensor:
    # on Apple's GPU, older versions of PyTorch have neither this padding nor the gradient
    device = torch.device("cpu") if x.device.type == "mps" else x.device
    return F.grid_sample(x.to(device).float(), grid.to(device), padding_mode="border", align_corners=False).to(x.device)
