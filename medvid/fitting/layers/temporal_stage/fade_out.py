"""Switch the temporal stage off where the masks move too much for blending to be safe.

Movement is measured by the *overlap*: the Dice of consecutive masks around a frame.

    above 0.88     every frame is corrected
    0.8 to 0.88    only *disturbed* frames, such as blurred or covered ones
    below 0.8      no frame

Axes are N frames, K classes, and D neighbours. Neighbour 0 is the frame itself, and neighbour 1 is the previous frame.
"""

from torch import Tensor

from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.neighbours import Neighbours

MIN_OVERLAP = 0.8
"""If the masks of neighbouring frames have a lower Dice, they are too different to replace each other."""

STEADY_OVERLAP = 0.88
"""The threshold for undisturbed frames, which have less to gain, while blending would flatten a fast movement."""

_FADE_RANGE = 0.04
"""The stage fades out over this range of Dice around the threshold, so that rounding cannot switch it on or off."""


def compute_fade_out(
    neighbours: Neighbours, masks: Tensor, exists: Tensor, distrust: Tensor, steady_overlap: float
) -> Tensor:
    """Return how far each frame's correction is switched off, [N] from 0 (fully on) to 1 (off).

    Args:
        neighbours: those of the N frames.
        masks: the class probabilities of each neighbour, [N,D,K,24,24].
        exists: 0 for a neighbour that is padding or lies outside the video, else 1, [N,D,1,1,1].
        distrust: how disturbed each neighbour is, from 0 (not at all) upwards, [N,D,12,12].
        steady_overlap: the overlap that an undisturbed frame needs. A fully disturbed one needs only `MIN_OVERLAP`.
    """
    # Pair each frame with the previous one. A pair with a disturbed frame hardly counts.
    mean_distrust = distrust.detach()[:, :2].mean((2, 3))
    reliability, previous_reliability = (-mean_distrust).exp().unbind(1)  # 1 for an undisturbed frame
    pair_exists = (exists[:, 0] * exists[:, 1]).flatten()
    pair_weights = (reliability * previous_reliability + 1e-3) * pair_exists
    mask_changes = cues.measure_mask_changes(masks[:, 0], previous=masks[:, 1])

    # Pool the pairs of all neighbours, and compare their overlap with the threshold.
    overlap = cues.pool_overlap(neighbours.stack(pair_weights[:, None] * mask_changes, state_key="steps"))
    required_overlap = MIN_OVERLAP + (steady_overlap - MIN_OVERLAP) * reliability
    return (0.5 + (required_overlap - overlap) / _FADE_RANGE).clamp(0, 1)
