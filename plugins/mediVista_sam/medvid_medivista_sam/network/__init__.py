"""The MediViSTA-SAM network. `build` creates it from its settings.

Shapes in this package: B clips of T frames, M = B*T frames in all, H x W pixels, an h x w grid of N tokens with D
channels, and K classes.
"""

from medvid_medivista_sam.network.assembly import build
from medvid_medivista_sam.network.model import MediViSTA

__all__ = ["MediViSTA", "build"]
