"""Vivim's edge branch."""

from torch import nn

from medvid_vivim.config import VivimConfig

EDGE_OUTPUT = "edge"


def count_edge_channels(config: VivimConfig) -> int:
    """Return the channels of the edge output; 0 without one."""
    if not config.edge:
        return 0
    return 2 if config.edge_head == "paper" else 1


def build_edge_head(config: VivimConfig, width: int) -> nn.Module:
    """Build the head that maps features [M,C,h,w] to edge logits [M,1,h,w], or to [M,2,h,w] for no edge and edge."""
    if config.edge_head == "released":
        return nn.Conv2d(width, 1, 1)
    # the paper specifies only three convolutional layers; the sizes are ours
    return nn.Sequential(
        nn.Conv2d(width, width, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(width, width, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(width, 2, 1),
    )
