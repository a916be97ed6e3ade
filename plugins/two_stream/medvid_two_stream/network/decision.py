"""Pooling of predictions over frames and streams into one prediction per clip."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_two_stream.network.inputs import mark_real_steps


def require_single_output(outputs: Sequence[OutputSpec]) -> OutputSpec:
    """Return the single output of these networks.

    Raises:
        ConfigError: there are several outputs.
    """
    if len(outputs) != 1:
        names = ", ".join(output.name for output in outputs) or "none"
        raise ConfigError(
            f"This network has one output, but several are requested: {names}. Choose one with outputs=[…]."
        )
    return outputs[0]


def pool_log_probabilities(logits: Tensor, frame_real: Tensor) -> Tensor:
    """Return the logarithm of the mean probability over the real frames.

    Args:
        logits: of clips [B,K], or of their steps [B,T',K], see `mark_real_steps`.
        frame_real: bool [B,T].

    Returns:
        [B,K]; its softmax is that mean.
    """
    log_probabilities = logits.log_softmax(-1)
    if log_probabilities.dim() == 2:
        return log_probabilities
    is_real = mark_real_steps(frame_real, log_probabilities.shape[1])
    return (
        log_probabilities.masked_fill(~is_real[..., None], -torch.inf).logsumexp(1) - is_real.sum(1, keepdim=True).log()
    )


def pool_features(features: Tensor, frame_real: Tensor) -> Tensor:
    """Return the features [B,D] of clips, or for steps [B,T',D] the mean over real ones."""
    if features.dim() == 2:
        return features
    is_real = mark_real_steps(frame_real, features.shape[1])
    return (features * is_real[..., None]).sum(1) / is_real.sum(1, keepdim=True)


def average_log_probabilities(log_probabilities: Sequence[Tensor]) -> Tensor:
    """Return the log of the mean probability, from log probabilities [B,K]."""
    return torch.stack(list(log_probabilities)).logsumexp(0) - math.log(len(log_probabilities))
