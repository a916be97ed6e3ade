"""Wrappers that apply 2D and 3D networks to medvid's video tensors, [B,T,C,H,W]."""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

MAIN_KEYS = ("out", "logits")
"""The keys under which the networks of torchvision and transformers return their main output."""


class FrameByFrame(nn.Module):
    """Apply a 2D network, which takes [N,C,H,W], to every frame. A clip-level prediction is the mean over frames."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, video: Tensor) -> Any:
        """Return the network's output, or its dict of outputs, with the axes [B,T,…]."""
        frame_outputs = self.network(video.flatten(0, 1))
        return _map_tensors(lambda output: output.reshape(*video.shape[:2], *output.shape[1:]), frame_outputs)


class AsVolume(nn.Module):
    """Apply a 3D network, which takes [B,C,T,H,W] and returns [B,K], [B,K,T] or [B,K,T,H,W], to a video."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, video: Tensor) -> Any:
        """Return the network's output, or its dict of outputs, with frames before classes."""
        return _map_tensors(_put_frames_first, self.network(video.transpose(1, 2)))


def _put_frames_first(output: Tensor) -> Tensor:
    if output.ndim == 6:  # the heads of deep supervision, stacked as [B,heads,K,T,H,W]
        return output.movedim(3, 1)
    return output.transpose(1, 2) if output.ndim > 2 else output


def unpack_result(result: Any) -> Any:
    """Convert a named tuple or other object with ``out`` or ``logits`` to a dict. Return anything else unchanged."""
    if isinstance(result, Tensor | Mapping) or not any(hasattr(result, key) for key in MAIN_KEYS):
        return result
    return result._asdict() if hasattr(result, "_asdict") else vars(result)


def _map_tensors(function: Callable[[Tensor], Tensor], result: Any) -> Any:
    """Apply a function to every non-scalar tensor in a network's result."""

    def visit(value: Any) -> Any:
        if isinstance(value, Mapping):
            return {name: visit(item) for name, item in value.items()}
        return function(value) if isinstance(value, Tensor) and value.ndim else value

    result = unpack_result(result)
    if isinstance(result, list | tuple):
        return [visit(item) for item in result]
    return visit(result)
