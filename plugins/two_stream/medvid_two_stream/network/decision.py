"""From the answers of streams and frames to one decision."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_two_stream.network.inputs import real_steps


def only_output(outputs: Sequence[OutputSpec]) -> OutputSpec:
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


def log_probability(logits: Tensor, frame_real: Tensor) -> Tensor:
    """Return the logarithm of the mean probability over the real frames.

    Args:
        logits: of clips [B,K], or of their steps [B,T',K], see `real_steps`.
        frame_real: bool [B,T].

    Returns:
        [B,K]; its softmax is that mean.
    """
    logs = logits.log_softmax(-1)
    if logs.dim() == 2:
        return logs
    real = real_steps(frame_real, logs.shape[1])
    return logs.masked_fill(~real[..., None], -torch.inf).logsumexp(1) - real.sum(1, keepdim=True).log()


def mean_features(features: Tensor, frame_real: Tensor) -> Tensor:
    """Return the features [B,D] of clips, or for steps [B,T',D] the mean over real ones."""
    if features.dim() == 2:
        return features
    real = real_steps(frame_real, features.shape[1])
    return (features * real[..., None]).sum(1) / real.sum(1, keepdim=True)


def log_mean_probability(logs: Sequence[Tensor]) -> Tensor:
    """Return the log of the mean probability, from log probabilities [B,K]."""
    return torch.stack(list(logs)).logsumexp(0) - math.log(len(logs))
