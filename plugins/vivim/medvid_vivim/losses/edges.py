"""Edge maps of segmentation masks: by distance, as in the released code, or by Sobel filters, as in the paper."""

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.data.cases import UNLABELLED
from medvid_standard.layers import send_constant

RADIUS = 2
"""Largest distance, in pixels, of an edge pixel from the other side of the edge."""

_SOBEL = (1, 0, -1, 2, 0, -2, 1, 0, -1)


def find_edges_by_distance(mask: Tensor, num_classes: int) -> tuple[Tensor, Tensor]:
    """Return the edge map of masks [M,H,W], and the pixels at which it is known; both are bool [M,H,W].

    A pixel is on an edge if a pixel of another class (the background is one) lies at most `RADIUS` pixels away. The
    area outside the image belongs to no class, so a strip two pixels wide along the border is always edge, as in the
    released code. Near unlabelled pixels edges are unknown.
    """
    edges = torch.zeros_like(mask, dtype=torch.bool)
    for class_index in range(num_classes):
        inside = mask == class_index
        edges |= torch.where(inside, _dilate(~inside, pad_value=True), _dilate(inside, pad_value=False))
    return edges, ~_dilate(mask == UNLABELLED, pad_value=False)


def find_edges_by_sobel(mask: Tensor, num_classes: int) -> tuple[Tensor, Tensor]:
    """Return the edge map of masks [M,H,W], and the pixels at which it is known; both are bool [M,H,W].

    A pixel is on an edge if the Sobel filters respond to the area of some class; border pixels are repeated outside the
    image. Near unlabelled pixels edges are unknown.
    """
    kernel = send_constant(_SOBEL, mask.new_empty(0, dtype=torch.float32)).view(3, 3)
    filters = torch.stack([kernel, kernel.T])[:, None]
    edges = torch.zeros_like(mask, dtype=torch.bool)
    for class_index in range(num_classes):
        class_mask = F.pad((mask == class_index)[:, None].float(), (1, 1, 1, 1), mode="replicate")
        edges |= F.conv2d(class_mask, filters).ne(0).any(1)
    unknown = F.max_pool2d((mask == UNLABELLED)[:, None].float(), 3, stride=1, padding=1)[:, 0]
    return edges, unknown == 0


def _dilate(region: Tensor, pad_value: bool) -> Tensor:
    """Dilate a region [M,H,W] with a disc of `RADIUS`. ``pad_value`` is the region's value outside the image."""
    offsets = torch.arange(-RADIUS, RADIUS + 1, device=region.device)
    disc = (offsets[:, None] ** 2 + offsets**2 <= RADIUS**2).float()
    padded = F.pad(region.float(), (RADIUS,) * 4, value=float(pad_value))
    return F.conv2d(padded[:, None], disc[None, None])[:, 0] > 0
