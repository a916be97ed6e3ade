"""Blend a frame's logits with those of its neighbouring frames. Nothing here has learnt parameters.

At each position, a parabola over time is fitted to the neighbours' logits, and its value at the frame's own time is the
new logit. That value is a weighted sum of the logits: `fit_parabolas` gives the weights, and `blend_logits` the sum.

Axes are N frames, K classes, and D neighbours, of which the first is the frame itself.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.fitting.layers.temporal_stage import cues

_LOGIT_LIMIT = 10.0
"""A neighbour's logits are clamped to this distance from its likeliest class, so that others can outvote it."""

_RIDGE = 0.02
"""The penalty on the slope and the curvature in `fit_parabolas`, which limits how far they are extrapolated."""

_CONFIDENT_LESION = 0.7
"""A pixel whose lesion probability is at least this is not changed."""


def fit_parabolas(weights: Tensor, times: Tensor, overshoot: Tensor | float = 0.0) -> Tensor:
    """Return each neighbour's coefficient in the value at time 0 of a parabola fitted by weighted least squares.

    Args:
        weights: of the D neighbours, [N,D,h,w]. They sum to 1, as do the coefficients, some of which are negative.
        times: the neighbours' offsets in frames, [D,1,1].
        overshoot: the fraction by which a peak is raised further above the weighted mean. It has no effect unless
            there are neighbours on both sides.
    """
    # The regressors are t and t². Their weighted moments give the normal equations, which Cramer's rule solves.
    mean_t, mean_t2, mean_t3, mean_t4 = ((weights * times**power).sum(1, keepdim=True) for power in (1, 2, 3, 4))
    variance_t = (1 + _RIDGE) * mean_t2 - mean_t**2 + 0.01
    variance_t2 = (1 + _RIDGE) * mean_t4 - mean_t2**2 + 0.01
    covariance = mean_t3 - mean_t * mean_t2
    determinant = variance_t * variance_t2 - covariance**2

    # Time 0 lies `mean_t2` below the mean of t². The overshoot evaluates the parabola further from that mean.
    past_t2 = (weights * (-times).relu() ** 2).sum(1, keepdim=True)
    future_t2 = (weights * times.relu() ** 2).sum(1, keepdim=True)
    target_t2 = mean_t2 + 2 * overshoot * torch.minimum(past_t2, future_t2)
    slope = (variance_t2 * mean_t - covariance * target_t2) / determinant
    curvature = (variance_t * target_t2 - covariance * mean_t) / determinant
    return weights * (1 - slope * (times - mean_t) - curvature * (times**2 - mean_t2))


def blend_logits(logits: Tensor, neighbour_logits: list[Tensor], weights: Tensor, is_lesion: Tensor | None) -> Tensor:
    """Return the weighted sum [N,K,H,W] of each frame's logits and those of its neighbours.

    Args:
        logits: of the frames, [N,K,H,W].
        neighbour_logits: for each of the D neighbours, its `clamp_logits` [N,K,H,W].
        weights: of the neighbours, [N,D,12,12]. The first is ignored: the frame itself gets what the others leave of 1.
        is_lesion: 1 for the mask values that are lesions, else 0; None if lesions need no protection. Confident lesion
            pixels are kept: a briefly visible lesion looks like a disturbance, and is left to the lesion threshold.
    """
    weights = F.interpolate(weights[:, 1:].contiguous(), logits.shape[2:], mode="bilinear", align_corners=False)
    if is_lesion is not None:
        probabilities = cues.add_background(logits).softmax(1)
        lesion_probability = (probabilities * is_lesion.view(-1, 1, 1)).sum(1, keepdim=True)
        # The weights are unchanged up to a probability of 0.5, and then fall linearly to 0.
        weights = weights * ((_CONFIDENT_LESION - lesion_probability) / (_CONFIDENT_LESION - 0.5)).clamp(0, 1)
    logits = logits - weights.sum(1, keepdim=True) * _subtract_maximum(logits)
    for weight, neighbour in zip(weights.unbind(1), neighbour_logits[1:], strict=True):
        logits = torch.addcmul(logits, weight[:, None], neighbour)
    return logits


def clamp_logits(logits: Tensor) -> Tensor:
    """Return logits [N,K,H,W] relative to the likeliest class, and limited to `_LOGIT_LIMIT`."""
    return _subtract_maximum(logits).clamp(-_LOGIT_LIMIT, _LOGIT_LIMIT)


def _subtract_maximum(logits: Tensor) -> Tensor:
    """Shift logits [N,K,H,W] so that the likeliest class has zero. Those of a single class cannot be shifted."""
    return logits if logits.shape[1] == 1 else logits - logits.amax(1, keepdim=True)
