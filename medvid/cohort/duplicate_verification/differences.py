"""Find where two nearly equal videos differ by more than noise, compression and resizing explain.

All images are grey, [T,H,W], in grey levels. *Probes* are a few frames of one video. Each probe is compared with the
*nearest* (most similar) frame of the other video, since a copy may be trimmed or have another frame rate.
"""

from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array

_NOISE_QUANTILE = 0.95
_NOISE_FACTOR = 5
"""The noise level of two images is this multiple of the `_NOISE_QUANTILE` of their absolute differences."""
_EDGE_TOLERANCE = 0.5
"""Compression and resizing change an edge that both images have by up to this fraction of its contrast."""


class ComparisonScale(NamedTuple):
    """How images are compared: ``blur`` and ``edge_width`` are in pixels, ``min_contrast`` in grey levels."""

    blur: float
    edge_width: int
    min_contrast: float


FRAME_SCALE = ComparisonScale(blur=1.5, edge_width=7, min_contrast=12)
THUMBNAIL_SCALE = ComparisonScale(blur=0, edge_width=1, min_contrast=4)


class Differences(NamedTuple):
    """Where some probes differ from the frames nearest to them.

    Attributes:
        has_motion: whether something moves in only one of the two.
        brighter: where all probes are brighter, bool [H,W]; all False if the same thing moves in both.
        darker: the same for where all probes are darker.
    """

    has_motion: bool
    brighter: Array
    darker: Array


def find_differences(probes: Array, frames: Array, scale: ComparisonScale) -> Differences:
    """Return where probes [T,H,W] differ from the nearest frames by more than noise and compression explain."""
    from scipy import ndimage  # it loads slowly, and most data have no look-alikes

    # [2,T,H,W]: the blurred probes, and the blurred frames nearest to them
    pair = ndimage.gaussian_filter(np.stack(match_probes(probes, frames)), scale.blur, axes=(2, 3))
    difference = pair[0] - pair[1]

    # The tolerance, [T,H,W], is the noise level, and more along the edges that both images have.
    noise = max(scale.min_contrast, _NOISE_FACTOR * np.quantile(np.abs(difference), _NOISE_QUANTILE))
    shared_edges = ndimage.morphological_gradient(pair, (1, 1, scale.edge_width, scale.edge_width)).min(0)
    tolerance = noise + _EDGE_TOLERANCE * shared_edges

    # If the difference changes over time, something moves in only one of the videos.
    static_difference = np.median(difference, axis=0)
    has_motion = bool((np.abs(difference - static_difference) > tolerance).any())

    # Static differences count only if the videos have no motion in common.
    shared_change = np.ptp(pair, axis=1).min(0)  # [H,W]: how much a pixel changes over time in both videos
    is_still = shared_change.max() <= 2 * noise
    brighter = is_still & (difference > tolerance).all(0)
    darker = is_still & (difference < -tolerance).all(0)
    return Differences(has_motion, brighter, darker)


def match_probes(probes: Array, frames: Array) -> tuple[Array, Array]:
    """Return the probes as float32, and the frame nearest to each, rescaled to the probe's brightness and contrast."""
    probes = probes.astype(np.float32)
    nearest = []
    centred = frames - frames.mean((1, 2), np.float32, keepdims=True)
    standardised = centred / centred.std((1, 2), keepdims=True).clip(min=1)
    for probe in probes:
        rescaled = standardised * probe.std() + probe.mean()
        nearest.append(rescaled[np.square(rescaled - probe).sum((1, 2)).argmin()])
    return probes, np.stack(nearest)
