"""Let networks for pictures and for volumes take medvid's videos, [B,T,C,H,W]."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn


class FrameByFrame(nn.Module):
    """Apply a network for pictures [N,C,H,W] to every frame. An answer for a whole clip is the mean over its frames."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, video: Tensor) -> Any:
        """Return the network's output, or its dict of outputs, with the axes [B,T,…]."""
        return _map_tensors(lambda x: x.reshape(*video.shape[:2], *x.shape[1:]), self.network(video.flatten(0, 1)))


class AsVolume(nn.Module):
    """Apply a 3D network, which takes [B,C,T,H,W] and returns [B,K], [B,K,T] or [B,K,T,H,W], to a video."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, video: Tensor) -> Any:
        """Return the network's output, or its dict of outputs, with frames before classes."""
        return _map_tensors(lambda x: x.transpose(1, 2) if x.ndim > 2 else x, self.network(video.transpose(1, 2)))


def _map_tensors(change: Callable[[Tensor], Tensor], returned: Any) -> Any:
    if isinstance(returned, Mapping):
        return {name: _map_tensors(change, value) for name, value in returned.items()}
    return change(returned) if isinstance(returned, Tensor) else returned
