"""A linear probe of a frozen encoder's features, solved in closed form and blended with the trained network."""

from collections.abc import Mapping, Sequence
from typing import cast

import torch
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

TASKS = ("classification", "multilabel", "regression", "ordinal")
"""The tasks that a linear probe predicts. Other outputs come from the network alone."""


class OutputBlend(nn.Module):
    """The blend of one output: ``share * network + weight @ summary + bias``. Unfitted, it returns ``network``."""

    weight: Tensor
    bias: Tensor
    share: Tensor

    def __init__(self, width: int, values: int) -> None:
        super().__init__()
        self.register_buffer("weight", torch.zeros(values, width))
        self.register_buffer("bias", torch.zeros(values))
        self.register_buffer("share", torch.ones(()))

    def forward(self, network: Tensor, summary: Tensor) -> Tensor:
        """Blend the network's output [B,K] with the linear prediction from a summary of the clip [B,D]."""
        return self.share * network + nn.functional.linear(summary, self.weight, self.bias)


class LinearProbe(FittedLayer):
    """Predicts clip-level outputs from three statistics of each feature over time: its mean, spread and trend.

    It has no effect while the network is trained. It is fitted afterwards; see `medvid.fitting.probe`.

    Args:
        width: the number D of features per frame, from an encoder that has not seen the training labels.
        outputs: the model's outputs.
        is_rival: whether the network predicts through a separate path, so that either may replace the other. If not,
            the network can only add to the probe.
        fits_trend: whether a fit may use the trend, which is the only summary that depends on the order of frames.
    """

    def __init__(
        self, width: int, outputs: Sequence[OutputSpec], is_rival: bool = False, fits_trend: bool = True
    ) -> None:
        super().__init__()
        self.fits_trend = fits_trend
        self.width = width
        self.is_rival = is_rival
        self.outputs = tuple(output for output in outputs if output.task in TASKS)
        self.lines = nn.ModuleList(
            OutputBlend(3 * width, len(task_of(output).labels(output))) for output in self.outputs
        )

    def sums(self, features: Tensor, real: Tensor, before: Tensor | None = None) -> Tensor:
        """Return the sums of 1, x, x² and t·x [B,4,D] over the ``real`` [B,T] frames [B,T,D] and those ``before``."""
        x = features.float()
        is_real = real.float()[..., None]
        time = is_real.cumsum(1) + (0 if before is None else before[:, :1, :1])
        totals = torch.stack([(is_real * term).sum(1) for term in (torch.ones_like(x), x, x * x, time * x)], 1)
        return totals if before is None else before + totals

    def summary(self, sums: Tensor) -> Tensor:
        """Return mean, standard deviation, and covariance with standardised time, [B,3D]."""
        count, sum_x, sum_x2, sum_tx = sums.unbind(1)
        count = count.clamp(min=1)
        mean = sum_x / count
        spread = ((sum_x2 / count - mean * mean).clamp(min=0) + 1e-4).sqrt()  # the root is steep near 0
        time_std = ((count * count - 1) / 12).clamp(min=0.25).sqrt()  # of the times 1, 2, ..., count
        trend = (sum_tx / count - mean * (count + 1) / 2) / time_std
        return torch.cat([mean, spread, trend], 1)

    def forward(self, predictions: Mapping[str, Tensor], sums: Tensor) -> dict[str, Tensor]:
        """Return the network's predictions, blended with those of the probe from the `sums` of a clip."""
        blended = dict(predictions)
        if self.training:
            return blended
        summary = self.summary(sums)
        for output, line in zip(self.outputs, self.lines, strict=True):
            blended[output.name] = line(predictions[output.name], summary)
        return blended

    @property
    def fitted(self) -> bool:
        """Whether it has been fitted."""
        return any(bool(cast(OutputBlend, line).weight.any()) for line in self.lines)

    @property
    def uses_network(self) -> bool:
        """Whether the network contributes to any output."""
        return not self.outputs or any(bool(cast(OutputBlend, line).share) for line in self.lines)

    def reset(self) -> None:
        """Discard the fit. A network calls this from ``after_step``, since the fit is for its earlier weights."""
        for line in cast("Sequence[OutputBlend]", self.lines):
            line.weight.zero_()
            line.bias.zero_()
            line.share.fill_(1)
