"""A further head, and a loss that adds its error to one of medvid's own, with a rising weight."""

import torch.nn.functional as F
from torch import nn

import medvid


class EdgeNetwork(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.name = outputs[0].name
        self.body = nn.Sequential(nn.Conv3d(3, 16, 3, padding=1), nn.GELU())
        self.masks, self.edges = nn.Conv3d(16, len(outputs[0].classes), 1), nn.Conv3d(16, 1, 3, padding=1)

    def forward(self, batch):
        features = self.body(batch["video"].transpose(1, 2))
        return {self.name: self.masks(features).transpose(1, 2), "edges": self.edges(features)[:, 0]}


class EdgeLoss(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.from_masks, self.weight = medvid.create_loss("dice-ce", outputs), 0.0

    def before_step(self, step, steps):
        self.weight = min(1.0, 4 * step / steps)

    def find_edges(self, batch):
        """Return where the mask changes, and where that is known; both are [B,T,H,W]."""
        mask, has_mask = batch["mask"].float(), batch["mask_labelled"] & batch["frame_real"]
        highest, lowest = F.max_pool2d(mask, 3, 1, 1), -F.max_pool2d(-mask, 3, 1, 1)
        return (highest != lowest).float(), (highest != 255) & has_mask[..., None, None]

    def counts(self, batch):
        return {**self.from_masks.counts(batch), "edges": self.find_edges(batch)[1].sum()}

    def forward(self, outputs, batch):
        edges, is_known = self.find_edges(batch)
        errors = F.binary_cross_entropy_with_logits(outputs["edges"], edges, reduction="none")
        return {**self.from_masks(outputs, batch), "edges": self.weight * (errors * is_known).sum()}
