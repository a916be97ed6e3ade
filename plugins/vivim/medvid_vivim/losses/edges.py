"""Finds the edges in a mask: by distance, as in the released code, or by Sobel filters, as in the paper."""

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.data.cases import UNLABELLED
from medvid_standard.layers import send_constant

RADIUS = 2
"""Largest distance, in pixels, of an edge pixel from the other side of the edge."""

_SOBEL = (1, 0, -1, 2, 0, -2, 1, 0, -1)


def edges_by_distance(mask: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Return edges [M,H,W] and where they are known [M,H,W], both bool, of masks [M,H,W].

    A pixel is on an edge if a pixel of another class (the background is one) lies at most `RADIUS` pixels away. The
    area outside the image belongs to no class, so a strip two pixels wide along the border is always edge, as in the
    released code. Near unlabelled pixels edges are unknown.
    """
    edges = torch.zeros_like(mask, dtype=torch.bool)
    for number in range(classes):
        inside = mask == number
        edges |= torch.where(inside, _near(~inside, outside=True), _near(inside, outside=False))
    return edges, ~_near(mask == UNLABELLED, outside=False)


def edges_by_sobel(mask: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Return edges [M,H,W] and where they are known [M,H,W], both bool, of masks [M,H,W].

    A pixel is on an edge if the Sobel filters respond to the area of some class; border pixels are repeated outside the
    image. Near unlabelled pixels edges are unknown.
    """
    kernel = send_constant(_SOBEL, mask.new_empty(0, dtype=torch.float32)).view(3, 3)
    filters = torch.stack([kernel, kernel.T])[:, None]
    edges = torch.zeros_like(mask, dtype=torch.bool)
    for number in range(classes):
        area = F.pad((mask == number)[:, None].float(), (1, 1, 1, 1), mode="replicate")
        edges |= F.conv2d(area, filters).ne(0).any(1)
    unknown = F.max_pool2d((mask == UNLABELLED)[:, None].float(), 3, stride=1, padding=1)[:, 0]
    return edges, unknown == 0


def _near(area: Tensor, outside: bool) -> Tensor:
    """Where the area [M,H,W] is at most `RADIUS` pixels away; ``outside``: whether it continues beyond the border."""
    offsets = torch.arange(-RADIUS, RADIUS + 1, device=area.device)
    disc = (offsets[:, None] ** 2 + offsets**2 <= RADIUS**2).float()
    padded = F.pad(area.float(), (RADIUS,) * 4, value=float(outside))
    return F.conv2d(padded[:, None], disc[None, None])[:, 0] > 0
