"""Per-frame statistics of predicted masks, from which their quality is estimated (see ``adapting/quality.py``).

The probability maps are NumPy arrays, or tensors that stay on their GPU.
"""

from typing import Any, NamedTuple

import cv2
import numpy as np

from medvid_core.arrays import Array
from medvid_core.metrics.pixels import argmax_classes

_FLICKER_GRID_SIDE = 24
"""To find flicker, masks are shrunk to this size and blurred, so that a thin one that moves does not jump."""


class FrameSummary(NamedTuple):
    """The mask of one frame and its statistics, at the network's resolution.

    Attributes:
        classes: uint8 [h,w].
        symptoms: for each class but the background: its fraction of the frame, its uncertainty and its fragments. An
            empty mask has its highest probability in place of the uncertainty.
        shrunk: see `shrink_classes`.
    """

    classes: Array
    symptoms: list[tuple[float, float, float]]
    shrunk: Array

    @property
    def has_fragments(self) -> bool:
        """Whether any class has more than one connected component."""
        return any(fragments for *_, fragments in self.symptoms)


def is_on_gpu(maps: Any) -> bool:
    """Return whether maps are a tensor on a CUDA GPU."""
    return bool(getattr(maps, "is_cuda", False))


def reduce_maps(maps: Array) -> tuple[Array, Array]:
    """Return the classes [h,w] of probabilities [K,h,w], and three numbers for each class but the background.

    These are the sum of its probabilities within its mask, their sum over the frame, and the highest of them.
    """
    maps = maps if np.isfinite(maps).all() else np.full_like(maps, 0.5)  # an empty mask with the highest uncertainty
    classes = argmax_classes(maps)
    foreground = enumerate(maps[1:] if len(maps) > 1 else maps, 1)
    return classes, np.array([(plane[classes == label].sum(), plane.sum(), plane.max()) for label, plane in foreground])


def summarise_frame(reduced: tuple[Array, Array]) -> FrameSummary:
    """Measure a frame, given the result of `reduce_maps`."""
    classes, sums = reduced
    symptoms = [_measure_mask(classes == label, *class_sums) for label, class_sums in enumerate(sums.tolist(), 1)]
    return FrameSummary(classes, symptoms, shrink_classes(classes, len(sums)))


def _measure_mask(mask: Array, inside: float, total: float, peak: float) -> tuple[float, float, float]:
    """Return one class's entry of `FrameSummary.symptoms`, given its three numbers from `reduce_maps`."""
    area = int(np.count_nonzero(mask))
    if not area:
        return 0.0, peak, 0.0
    count, components = cv2.connectedComponents(mask.view(np.uint8))  # the count includes the background
    largest_area = area if count == 2 else np.bincount(components[mask].astype(int)).max()
    soft_dice = 2 * inside / (total + area)
    return area / mask.size, 1 - soft_dice, 1 - largest_area / area


def shrink_classes(mask: Array, classes: int) -> Array:
    """Return a small, blurred one-hot version [K,h,w] of a mask [H,W] with K foreground classes, to measure flicker."""
    return np.stack([_shrink(mask == label) for label in range(1, classes + 1)])


def _shrink(mask: Array) -> Array:
    """Return about how many pixels of a binary mask lie in each cell of a small grid."""
    fractions = cv2.resize(
        mask.astype(np.float32), (_FLICKER_GRID_SIDE, _FLICKER_GRID_SIDE), interpolation=cv2.INTER_AREA
    )
    return cv2.GaussianBlur(fractions * (mask.size / _FLICKER_GRID_SIDE**2), (5, 5), 1)
