"""Measure how much the consecutive images of a folder resemble each other, to tell videos from unrelated images.

- The *similarity* is the correlation of consecutive images. It is near 1 for a video.
- The *jump* is the difference between consecutive images, relative to that between any two. It is near 0 for a video,
  and near 1 for unrelated images.

Both are computed on grey thumbnails of a sample of ``pairs`` [N,2,H,W]: N times an image and the one after it.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.media import frames as frame_files
from medvid_core.arrays import Array
from medvid_core.errors import DataError

MAX_SAMPLES = 24
"""The largest number of images, or of pairs of consecutive images, that are sampled from a folder."""
_THUMBNAIL_SIDE = 32
"""The side of a thumbnail in pixels."""
_VISIBLE_CHANGE = 8
"""Unrelated images differ by at least this many grey levels in a quarter of their area."""


def measure_similarity(paths: Sequence[Path]) -> float:
    """Return the median correlation of consecutive images, in brightness and in detail; 1 if they hardly differ.

    Each pair is compared at the small shift at which it fits best.
    """
    from scipy import ndimage  # listing most data does not need it

    pairs = _read_pairs(paths, max_pairs=5)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE / 2):
        return 1.0
    details = pairs - ndimage.uniform_filter(pairs, size=(1, 1, 3, 3))  # each image minus its 3 x 3 mean
    best_correlations = [
        np.mean([_correlate_at_shifts(pair), _correlate_at_shifts(detail_pair)], axis=0).max()
        for pair, detail_pair in zip(pairs, details, strict=True)
    ]
    return float(np.median(best_correlations))


def _correlate_at_shifts(pair: Array) -> Array:
    """Return the correlation of two images [2,H,W] at each shift of up to 2 pixels in any direction, [5,5]."""
    import cv2  # listing most data does not need it

    first, second = pair.astype(np.float32)
    search_area = first[2:-2, 2:-2]
    template = second[4:-4, 4:-4]
    correlations: Array = cv2.matchTemplate(search_area, template, cv2.TM_CCOEFF_NORMED)
    return correlations


def measure_jump(paths: Sequence[Path]) -> float:
    """Return the difference of consecutive images relative to that of any two; 0 if it is slight or only noise."""
    pairs = _read_pairs(paths, MAX_SAMPLES)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE):
        return 0.0
    first_images = pairs[:, 0]
    second_images = pairs[:, 1]
    neighbour_change = _measure_change(second_images - first_images)

    # Each pair is compared with every later one. A single pair is compared with itself.
    min_distance = 1 if len(pairs) > 1 else 0
    earlier_pairs, later_pairs = np.triu_indices(len(pairs), k=min_distance)
    distant_change = _measure_change(second_images[later_pairs] - first_images[earlier_pairs])
    return neighbour_change / max(1.0, distant_change)


def _read_pairs(paths: Sequence[Path], max_pairs: int) -> Array:
    """Return zero-mean thumbnails of pairs of consecutive images, sampled evenly over the folder, [N,2,32,32]."""
    readable = []
    for start in range(0, len(paths) - 1, 1 + len(paths) // max_pairs):
        with suppress(DataError):
            readable.append(
                [make_grey_thumbnail(frame_files.read_image(str(path))) for path in paths[start : start + 2]]
            )
    pairs = np.array(readable, float).reshape(-1, 2, _THUMBNAIL_SIDE, _THUMBNAIL_SIDE)
    centred: Array = pairs - pairs.mean((2, 3), keepdims=True)
    return centred


def make_grey_thumbnail(image: Array) -> Array:
    """Return a greyscale thumbnail, uint8 [32,32], of an image uint8 [H,W,3]."""
    return np.asarray(
        Image.fromarray(image).convert("L").resize((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE), Image.Resampling.BOX)
    )


def _differ_visibly(pairs: Array, min_change: float) -> bool:
    """Return whether consecutive images differ by ``min_change`` in a quarter of their area, and not only by noise."""
    steps = pairs[:, 1] - pairs[:, 0]
    if len(steps) == 0:
        return False
    noise = _measure_change(np.diff(steps))  # between adjacent pixels
    return _measure_change(steps) >= max(min_change, noise)


def _measure_change(differences: Array) -> float:
    """Return the median, over difference images [N,H,W], of the upper quartile of the absolute values."""
    return float(np.median(np.quantile(np.abs(differences), 0.75, axis=(1, 2))))
