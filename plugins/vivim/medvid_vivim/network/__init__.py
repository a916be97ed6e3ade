"""Vivim's networks: the published one on SegFormer, and medvid's variant on a timm encoder. `build` creates either."""

from medvid_vivim.network.vivim import Vivim, build

__all__ = ["Vivim", "build"]
