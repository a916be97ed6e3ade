"""Settings, which users change with words such as ``model.width=32``. Every field needs a default. Import no torch."""

from dataclasses import dataclass


@dataclass
class NetworkConfig:
    """The settings ``model.…``.

    Attributes:
        width: feature maps of the hidden layers.
    """

    width: int = 16


@dataclass
class FocalConfig:
    """The settings ``loss.…``.

    Attributes:
        gamma: how strongly well-classified pixels are down-weighted; 0 gives the cross-entropy.
    """

    gamma: float = 2.0


@dataclass
class DiscsConfig:
    """The settings ``dataset.…``.

    Attributes:
        cases: number of videos.
        frames: frames per video.
        size: height and width in pixels.
    """

    cases: int = 24
    frames: int = 8
    size: int = 64
