"""Settings: plain dataclasses whose every field has a default. Nothing here imports torch."""

from dataclasses import dataclass


@dataclass
class NetworkConfig:
    """The network.

    Attributes:
        width: feature maps of the hidden layers.
    """

    width: int = 16


@dataclass
class FocalConfig:
    """The focal loss.

    Attributes:
        gamma: how strongly well-classified pixels are down-weighted; 0 gives the cross-entropy.
    """

    gamma: float = 2.0


@dataclass
class DiscsConfig:
    """The drawn discs.

    Attributes:
        cases: number of clips.
        frames: frames per clip.
        size: height and width in pixels.
    """

    cases: int = 24
    frames: int = 8
    size: int = 64
