"""Helpers for networks with replaceable blocks: aliases for submodules, and conversion of a video to a batch."""

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from medvid_core.models.inputs import InputHook

type Video = Tensor | Mapping[str, Any]
"""A video [B,T,C,H,W], or a batch that holds one."""


class AliasedModule(nn.Module):
    """A module whose blocks can be read and replaced under second names, while stored weights keep the first.

    Attributes:
        ALIASES: the name of the submodule that each alias stands for.
    """

    ALIASES: ClassVar[Mapping[str, str]] = {}

    def __init_subclass__(cls) -> None:
        """Make each alias a property."""
        for alias, name in cls.ALIASES.items():
            setattr(cls, alias, property(attrgetter(name)))

    def __setattr__(self, name: str, value: Tensor | nn.Module) -> None:
        """Resolve an alias. PyTorch would bypass the setter of a property."""
        super().__setattr__(self.ALIASES.get(name, name), value)


def as_batch(network: nn.Module, video: Video) -> Mapping[str, Any]:
    """Return the batch that ``forward`` would get. ConfigError: the video does not fit the network."""
    info = getattr(network, "medvid", None)
    if info is not None:  # a submodule of another network has no model info
        (video,) = InputHook(info)(network, (video,))
    if isinstance(video, Tensor):
        return {"video": video, "frame_real": video.new_ones(video.shape[:2], dtype=torch.bool)}
    return video
