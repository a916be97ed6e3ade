"""A common interface, `Encoder`, for the pretrained networks of transformers, timm and torchvision."""

import importlib
import re
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from medvid.system.packages import install_command
from medvid_core.config.settings import check_setting
from medvid_core.errors import ConfigError
from medvid_encoders.catalogue import Design

StateDict = dict[str, Tensor]


class EncoderOutput(NamedTuple):
    """An encoder's output for B windows of frames.

    Attributes:
        tokens: [B,T',N,D], for T' time steps and the N positions of `Encoder.grid`, row by row.
        pooled: [B,P], the vector that the encoder's authors use.
    """

    tokens: Tensor
    pooled: Tensor


class Encoder(nn.Module):
    """Maps normalised frames [B,window,3,H,W], with channels in the design's order, to `EncoderOutput`.

    Attributes:
        design: its entry in the catalogue.
        window: number of frames that it processes at once.
        size: height and width of a frame in pixels.
        network: the library's module.
        width: features D of a token.
        pooled_width: features P of the pooled vector.
        patch: pixels per token along each side; 0 if a token does not stand for a region of a frame, as in PanEcho.
        time_stride: frames per time step.
        weights_hash: a hash of the weights, which the feature cache stores here until other weights are loaded.
        unused: glob patterns of keys in published files that it does not need, with the reason.
    """

    network: Any
    width: int
    pooled_width: int
    patch = 32
    time_stride = 1
    weights_hash = ""
    unused: ClassVar[Mapping[str, str]] = {}

    def __init__(self, design: Design, window: int, size: tuple[int, int]) -> None:
        super().__init__()
        self.design = design
        self.window = window
        self.size = size
        self.build()
        is_divisible = not self.patch or not any(side % self.patch for side in size)
        check_setting(is_divisible, "clip.size", list(size), f"multiples of {self.patch} for this encoder")
        check_setting(window % self.time_stride == 0, "model.window", window, f"a multiple of {self.time_stride}")

    @property
    def grid(self) -> tuple[int, int]:
        """Rows and columns of tokens."""
        return (self.size[0] // self.patch, self.size[1] // self.patch) if self.patch else (1, 1)

    def build(self) -> None:
        """Make the network, and set the attributes that describe it."""
        raise NotImplementedError

    def convert(self, state: StateDict) -> StateDict:
        """Rename the keys of a published checkpoint to those of this module."""
        return add_key_prefix("network.", state)

    def split_time_steps(self, tokens: Tensor) -> Tensor:
        """Split a flat token sequence into time steps: [B,T'·N,D] -> [B,T',N,D]."""
        return tokens.reshape(tokens.shape[0], self.window // self.time_stride, -1, tokens.shape[-1])


def build_encoder(design: Design, window: int = 0, size: tuple[int, int] | None = None) -> Encoder:
    """Build an encoder with random weights, by default for the published window and size.

    Raises:
        ConfigError: it cannot take this window or size, or its library cannot be imported.
    """
    module, name = design.backbone.split(":")
    encoder_class = getattr(import_library(f"{__name__}.{module}"), name)
    window = window or design.window
    size = size or (design.size, design.size)
    encoder: Encoder = encoder_class(design, window, size)
    return encoder


def import_library(name: str) -> Any:
    """Import a module that needs transformers. That fails if any optional library of transformers is broken.

    Raises:
        ConfigError: the import failed; the message gives the root cause.
    """
    try:
        return importlib.import_module(name)
    except (ImportError, OSError, RuntimeError) as error:
        cause: BaseException = error
        while cause.__cause__ is not None:
            cause = cause.__cause__
        packages = ["torchaudio"] if "torchaudio" in str(cause).lower() else ["transformers", "peft", "timm"]
        raise ConfigError(
            f"The encoder's library cannot be imported ({cause}). Try: {install_command('-U', *packages)}"
        ) from error


def add_key_prefix(prefix: str, state: StateDict) -> StateDict:
    """Return tensors with a prefix before each name."""
    return {prefix + key: value for key, value in state.items()}


def rename_keys(state: StateDict, rules: Mapping[str, str]) -> StateDict:
    """Return tensors under new names; the rules are regular expressions with their replacements, applied in order."""
    for pattern, replacement in rules.items():
        state = {re.sub(pattern, replacement, key): value for key, value in state.items()}
    return state


def compute_sinusoidal_table(positions: int, width: int) -> Tensor:
    """Return the sinusoidal position encoding of Vaswani et al. (NeurIPS 2017, section 3.5), [positions,width]."""
    angles = torch.arange(positions)[:, None] * 10_000 ** (-torch.arange(0, width, 2) / width)
    return torch.stack([angles.sin(), angles.cos()], 2).flatten(1)[:, :width]
