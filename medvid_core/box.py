"""A crop rectangle in an image. This module does not import torch, so that file readers can use it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from medvid_core.arrays import Array

if TYPE_CHECKING:
    from torch import Tensor


class Box(NamedTuple):
    """A rectangle in the source image, in integer pixels."""

    top: int
    left: int
    height: int
    width: int

    def cut[X: (Tensor, Array)](self, x: X) -> X:
        """Crop images [...,H,W], given as a tensor or an array, to this rectangle."""
        return x[..., self.top : self.top + self.height, self.left : self.left + self.width]

    def cut_image(self, image: Array) -> Array:
        """Crop one channels-last image [H,W,3] to this rectangle. The result is a view."""
        return image[self.top : self.top + self.height, self.left : self.left + self.width]
