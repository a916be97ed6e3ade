"""Landmark heatmaps: their conversion to coordinates (soft-argmax), their loss and their confidence."""

import torch
from torch import Tensor


def soft_argmax(maps: Tensor) -> Tensor:
    """Return the soft-argmax of each heatmap [...,K,H,W]: x and y [...,K,2] as fractions of width and height.

    It is the mean position under the softmax of the map over all pixels (Sun et al., Integral Human Pose Regression,
    ECCV 2018), so that positions between pixels are possible and gradients reach every pixel.
    """
    height, width = maps.shape[-2:]
    probabilities = maps.flatten(-2).softmax(-1).view(maps.shape)
    y = (torch.arange(height, device=maps.device) + 0.5) / height
    x = (torch.arange(width, device=maps.device) + 0.5) / width
    return torch.stack([(probabilities.sum(-2) * x).sum(-1), (probabilities.sum(-1) * y).sum(-1)], -1)


def locate_peaks(maps: Tensor) -> Tensor:
    """Return the soft-argmax of only the region around each heatmap's peak, so that a second peak cannot shift it."""
    height, width = maps.shape[-2:]
    x = (maps.amax(-2).argmax(-1) + 0.5) / width
    y = (maps.amax(-1).argmax(-1) + 0.5) / height
    is_near_peak = _mark_neighbourhood(maps, torch.stack([x, y], -1))
    return soft_argmax(maps.masked_fill(~is_near_peak, -1e9))


def compute_heatmap_loss(maps: Tensor, positions: Tensor) -> Tensor:
    """Return the loss of each heatmap [...,K,H,W] for a true position [...,K,2], in nats [...,K].

    It is the cross-entropy of the map's softmax over all pixels (He et al., Mask R-CNN, ICCV 2017) with a Gaussian
    whose standard deviation is one pixel of the map (Tompson et al., NeurIPS 2014). The distance of `soft_argmax`
    alone is a poor loss: a uniform map, which indicates the centre of the image, hardly learns from it.
    """
    height, width = maps.shape[-2:]
    exponent_x, exponent_y = (
        (torch.arange(size, device=maps.device) + 0.5 - size * position[..., None]).square() / 2
        for size, position in ((width, positions[..., 0]), (height, positions[..., 1]))
    )
    gaussian_target = (-(exponent_y[..., None] + exponent_x[..., None, :])).flatten(-2).softmax(-1)
    return -(gaussian_target * maps.flatten(-2).log_softmax(-1)).sum(-1)


def measure_concentration(maps: Tensor, positions: Tensor | None = None) -> Tensor:
    """Return the fraction of each heatmap's softmax [...,K,H,W] that lies near its point, [...,K,1].

    Near is a tenth of the frame, and at least three pixels of the map. If the point is out of view, or two locations
    compete for it, much of the map lies elsewhere. By default, the points are the `soft_argmax`.
    """
    is_near = _mark_neighbourhood(maps, soft_argmax(maps) if positions is None else positions)
    return (maps.flatten(-2).softmax(-1) * is_near.flatten(-2)).sum(-1, keepdim=True)


def _mark_neighbourhood(maps: Tensor, positions: Tensor) -> Tensor:
    """Return which pixels of each map [...,K,H,W] lie near a position [...,K,2]."""
    height, width = maps.shape[-2:]
    is_near_x, is_near_y = (
        (torch.arange(size, device=maps.device) + 0.5 - size * position[..., None]).abs() <= max(3, size / 10)
        for size, position in zip((width, height), positions.unbind(-1), strict=True)
    )
    return is_near_y[..., None] & is_near_x[..., None, :]
