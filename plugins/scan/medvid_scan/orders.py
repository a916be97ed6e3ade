"""The orders in which the scans of a mixer visit the tokens."""

import enum

import torch
from torch import Tensor


class ScanOrder(enum.Enum):
    """A scan order: forward, reversed, or interleaved, which takes one token from each of equal chunks in turn."""

    FORWARD = enum.auto()
    REVERSED = enum.auto()
    INTERLEAVED = enum.auto()

    def list_positions(self, length: int, chunks: int, device: torch.device | str) -> Tensor:
        """Return the positions as they are visited, int32 [L]."""
        positions = torch.arange(length, dtype=torch.int32, device=device)
        if self is ScanOrder.REVERSED:
            return positions.flip(0)
        if self is ScanOrder.INTERLEAVED:
            return positions.view(chunks, -1).t().flatten()
        return positions
