"""What the judge needs of predicted masks: their classes, and a few numbers for each frame and class.

The maps of probabilities are arrays, or tensors that stay on their GPU.
"""

from typing import Any, NamedTuple

import cv2
import numpy as np

from medvid_core.arrays import Array
from medvid_core.metrics import likeliest

_SIDE = 24
"""To find flicker, masks are shrunk to this size and blurred, so that a thin one that moves does not jump."""


class FrameSummary(NamedTuple):
    """The mask of one frame, in the pixels of the network.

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
        """Whether a class falls into pieces."""
        return any(fragments for *_, fragments in self.symptoms)


def is_on_gpu(maps: Any) -> bool:
    """Whether maps are a tensor on a CUDA GPU."""
    return bool(getattr(maps, "is_cuda", False))


def reduce_maps(maps: Array) -> tuple[Array, Array]:
    """Return the classes [h,w] of probabilities [K,h,w], and three numbers for each class but the background.

    These are the sum of its probabilities within its mask, their sum over the frame, and the highest of them.
    """
    maps = maps if np.isfinite(maps).all() else np.full_like(maps, 0.5)  # empty, and as unsure as can be
    classes = likeliest(maps)
    foreground = enumerate(maps[1:] if len(maps) > 1 else maps, 1)
    return classes, np.array([(own[classes == label].sum(), own.sum(), own.max()) for label, own in foreground])


def summarise_frame(reduced: tuple[Array, Array]) -> FrameSummary:
    """Measure a frame, given the result of `reduce_maps`."""
    classes, sums = reduced
    symptoms = [_measure_mask(classes == label, *own) for label, own in enumerate(sums.tolist(), 1)]
    return FrameSummary(classes, symptoms, shrink_classes(classes, len(sums)))


def _measure_mask(mask: Array, inside: float, total: float, peak: float) -> tuple[float, float, float]:
    if not (area := int(np.count_nonzero(mask))):
        return 0.0, peak, 0.0
    count, pieces = cv2.connectedComponents(mask.view(np.uint8))
    largest = area if count == 2 else np.bincount(pieces[mask].astype(int)).max()
    return area / mask.size, 1 - 2 * inside / (total + area), 1 - largest / area


def shrink_classes(mask: Array, classes: int) -> Array:
    """Return a mask [H,W] with so many classes besides the background as `Flicker` remembers it, [K,h,w]."""
    return np.stack([_shrink(mask == label) for label in range(1, classes + 1)])


def _shrink(mask: Array) -> Array:
    """Return about how many pixels of a binary mask lie in each cell of a small grid."""
    shares = cv2.resize(mask.astype(np.float32), (_SIDE, _SIDE), interpolation=cv2.INTER_AREA)
    return cv2.GaussianBlur(shares * (mask.size / _SIDE**2), (5, 5), 1)
