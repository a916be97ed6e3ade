"""Check a network's input, so that a mistake in a custom training loop gets a clear error message."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.contract import wrap_user_batch
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo


class InputHook:
    """The forward pre-hook on every network. It checks the video, and wraps a bare tensor in a batch.

    It looks at types and shapes only, so it neither synchronises with a GPU nor adds to a compiled or exported graph.
    """

    def __init__(self, info: ModelInfo) -> None:
        self.name = info.name.rpartition("/")[2]
        self.channels = info.clip.channels
        # A network with the setting `model.in_channels` may take another number of channels than the loader gives it.
        self.in_channels = info.config.get("in_channels", self.channels)

    def __call__(self, network: nn.Module, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments for the network.

        Raises:
            ConfigError: they hold no video of the right type and layout.
        """
        batch = arguments[0] if arguments else None
        video = batch.get("video") if isinstance(batch, Mapping) else batch
        if problem := self._describe_problem(video, network):
            raise ConfigError(
                f"{problem} The model {self.name} takes a float video [B,T,{self.in_channels},H,W], or a batch that "
                "holds one under 'video', as medvid.clips makes them."
            )
        if isinstance(batch, Tensor):
            batch = {"video": batch, "frame_real": batch.new_ones(batch.shape[:2], dtype=torch.bool)}
        if not torch.compiler.is_compiling():
            batch = wrap_user_batch(batch)
        return batch, *arguments[1:]

    def _describe_problem(self, video: Any, network: nn.Module) -> str:
        """Return what is wrong with a video; an empty string if nothing is."""
        if video is None:
            return "No video was given: call model(batch), without a keyword."
        if not isinstance(video, Tensor):
            return f"The video is of the type {type(video).__name__}: make a tensor of it."
        if video.ndim != 5:
            remedy = ": add the batch axis with video[None]" if video.ndim == 4 else ""
            return f"The video is {list(video.shape)}, with {video.ndim} axes{remedy}."
        if (
            video.shape[2] != self.channels
            and video.shape[2] != self.in_channels
            and not _fits_first_convolution(network, video)
        ):
            # The channel axis has the wrong length. Look for the channels on another axis, to suggest a remedy.
            shape = list(video.shape)
            if shape[4] == self.in_channels:
                return f"The video is {shape}, with its channels last: use video.permute(0, 1, 4, 2, 3)."
            if shape[1] == self.in_channels and shape[2] not in (1, 3):
                return f"The video is {shape}, with its channels before its frames: use video.transpose(1, 2)."
            return f"The video is {shape}, with {shape[2]} channel(s)."
        if not video.is_floating_point():
            return f"The video is {video.dtype}: scale it to [0, 1], then apply mean and std of model.medvid.clip."
        if video.dtype == torch.float64 and next(network.parameters(), video).dtype != torch.float64:
            return "The video is torch.float64, unlike the weights: use video.float()."
        return ""


def _fits_first_convolution(network: nn.Module, video: Tensor) -> bool:
    """Whether the first convolution fits a video: a program may have replaced it after the network was built."""
    convolutions = (module for module in network.modules() if isinstance(module, nn.Conv2d | nn.Conv3d))
    return video.shape[2] == next((convolution.in_channels for convolution in convolutions), 0)
