"""SAM's prompt encoder (Kirillov et al., ICCV 2023): points, boxes and masks, under Meta's parameter names."""

import math
from typing import cast

import torch
from timm.layers import LayerNorm2d
from torch import Tensor, nn

from medvid_medivista_sam.network.layers import full_precision
from medvid_standard.layers import send_constant

MASK_CHANNELS = 16

NO_POINT = -1
"""Label of a padding point; real points have the labels 0 (outside the object) and 1 (inside)."""

UPPER_LEFT = 2
LOWER_RIGHT = 3
"""Indices of the embeddings of a box's corners; points use their label as index."""


class FourierPositions(nn.Module):
    """Random Fourier features of coordinates (Tancik et al., NeurIPS 2020): sin and cos of 2 pi (2x - 1) G."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.register_buffer("positional_encoding_gaussian_matrix", torch.randn(2, dim // 2))

    def forward(self, coordinates: Tensor) -> Tensor:
        """(x, y) in 0..1, [...,2] -> [...,D]; always in float32, even under autocast."""
        with full_precision(coordinates):
            matrix = self.get_buffer("positional_encoding_gaussian_matrix").float()
            angle = 2 * math.pi * ((2 * coordinates.float() - 1) @ matrix)
            return torch.cat([angle.sin(), angle.cos()], -1)


class PromptEncoder(nn.Module):
    """Points and boxes become sparse tokens, a mask a dense map that is added to the image embedding."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.dim = dim
        self.pe_layer = FourierPositions(dim)
        self.point_embeddings = nn.ModuleList(nn.Embedding(1, dim) for _ in range(4))
        self.not_a_point_embed = nn.Embedding(1, dim)
        self.mask_downscaling = nn.Sequential(
            nn.Conv2d(1, MASK_CHANNELS // 4, 2, stride=2),
            LayerNorm2d(MASK_CHANNELS // 4),
            nn.GELU(),
            nn.Conv2d(MASK_CHANNELS // 4, MASK_CHANNELS, 2, stride=2),
            LayerNorm2d(MASK_CHANNELS),
            nn.GELU(),
            nn.Conv2d(MASK_CHANNELS, dim, 1),
        )
        self.no_mask_embed = nn.Embedding(1, dim)

    def embed_grid(self, height: int, width: int) -> Tensor:
        """Return the position embedding of the centres of the image embedding's cells, [1,D,height,width]."""
        device = self.pe_layer.get_buffer("positional_encoding_gaussian_matrix").device
        y = (torch.arange(height, device=device) + 0.5) / height
        x = (torch.arange(width, device=device) + 0.5) / width
        coordinates = torch.stack([x.expand(height, width), y[:, None].expand(height, width)], -1)
        return cast(Tensor, self.pe_layer(coordinates)).permute(2, 0, 1)[None]

    def embed_sparse(
        self,
        size: tuple[int, int],
        points: Tensor | None = None,
        labels: Tensor | None = None,
        boxes: Tensor | None = None,
    ) -> Tensor:
        """Embed points and boxes as tokens.

        Args:
            size: height and width of the frame in pixels.
            points: [P,N,2], x and y in pixels.
            labels: of the points [P,N]: 1 inside, 0 outside, -1 no point.
            boxes: [P,4], x0, y0, x1, y1 in pixels.

        Returns:
            [P,N',D] for P prompts: one token per point, then two for the box's corners, or one padding token if there
                is no box. Without points and boxes, [1,0,D].
        """
        embeddings = []
        if points is not None and labels is not None:
            if boxes is None:  # SAM always expects one more token after the points, from a box or empty
                points = torch.cat([points, points.new_zeros(len(points), 1, 2)], 1)
                labels = torch.cat([labels, labels.new_full((len(labels), 1), NO_POINT)], 1)
            embeddings.append(self._embed_points(size, points, labels))
        if boxes is not None:
            corners = self._embed_coordinates(size, torch.unflatten(boxes, -1, (2, 2)))
            corner_labels = torch.cat([self._get_label_embedding(corner) for corner in (UPPER_LEFT, LOWER_RIGHT)])
            embeddings.append(corners + corner_labels)
        return torch.cat(embeddings, 1) if embeddings else self.no_mask_embed.weight.new_zeros(1, 0, self.dim)

    def embed_dense(self, grid: tuple[int, int], masks: Tensor | None = None) -> Tensor:
        """Embed mask logits [P,1,4h,4w] -> [P,D,h,w]; without masks, return the "no mask" embedding [1,D,h,w]."""
        if masks is not None:
            return cast(Tensor, self.mask_downscaling(masks))
        return self.no_mask_embed.weight[:, :, None, None].expand(1, self.dim, *grid)

    def _embed_points(self, size: tuple[int, int], points: Tensor, labels: Tensor) -> Tensor:
        label_table = torch.stack([self._get_label_embedding(0)[0], self._get_label_embedding(1)[0]])
        label_embeddings = label_table[labels.clamp(min=0)]
        embeddings = self._embed_coordinates(size, points) + label_embeddings
        return torch.where(labels[..., None] == NO_POINT, self.not_a_point_embed.weight, embeddings)

    def _get_label_embedding(self, label: int) -> Tensor:
        return cast(nn.Embedding, self.point_embeddings[label]).weight

    def _embed_coordinates(self, size: tuple[int, int], coordinates: Tensor) -> Tensor:
        """Return the position embedding of pixel centres, [...,2] -> [...,D]."""
        return cast(Tensor, self.pe_layer((coordinates + 0.5) / send_constant((size[1], size[0]), coordinates)))
