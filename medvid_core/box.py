"""A rectangle in a picture. Imports no torch, so that readers of files can use it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from medvid_core.arrays import Array

if TYPE_CHECKING:
    from torch import Tensor


class Box(NamedTuple):
    """A rectangle of whole source pixels."""

    top: int
    left: int
    height: int
    width: int

    def cut[X: (Tensor, Array)](self, x: X) -> X:
        """Return this part of pictures [...,H,W], a tensor or an array."""
        return x[..., self.top : self.top + self.height, self.left : self.left + self.width]

    def cut_image(self, image: Array) -> Array:
        """Return a view of this part of an image [H,W,3]."""
        return image[self.top : self.top + self.height, self.left : self.left + self.width]
