"""Temporal pooling that can run on a stream, and one linear prediction head per output."""

from collections.abc import Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class PoolState(NamedTuple):
    """The running state of a `Pool`: a softmax-weighted sum, shifted by the largest score for numerical stability.

    Attributes:
        largest: [B], largest score so far; -inf before the first frame.
        weight: [B], sum of exp(score - largest).
        total: [B,D], sum of exp(score - largest) times the features.
    """

    largest: Tensor
    weight: Tensor
    total: Tensor


class Pool(nn.Module):
    """Weighted mean over the frames so far: equal weights (``mean``), or softmax of a learned score (``attention``).

    It uses the online softmax (Milakov & Gimelshein, 2018, algorithm 3), so a stream needs neither future nor past
    frames, and gives the same result as the whole clip.
    """

    def __init__(self, width: int, kind: str = "mean") -> None:
        super().__init__()
        self.width = width
        self.score = nn.Linear(width, 1) if kind == "attention" else None

    def initial_state(self, batch: int, like: Tensor) -> PoolState:
        """Return the state before the first frame."""
        return PoolState(like.new_full((batch,), -torch.inf), like.new_zeros(batch), like.new_zeros(batch, self.width))

    def step(self, features: Tensor, real: Tensor, state: PoolState) -> tuple[Tensor, PoolState]:
        """Add frames [B,T,D], counting only ``real`` ones [B,T]; return the mean so far [B,D] and the new state."""
        scores = features.new_zeros(features.shape[:2]) if self.score is None else self.score(features)[..., 0]
        scores = scores.masked_fill(~real, -torch.inf)
        largest = torch.maximum(state.largest, scores.detach().amax(1))  # only for range: it cancels in the result
        shift = largest.masked_fill(largest.isinf(), 0)  # no frame yet: every weight is exp(-inf)
        weights = (scores - shift[:, None]).exp()
        rescale = (state.largest - shift).exp()
        weight = rescale * state.weight + weights.sum(1)
        total = rescale[:, None] * state.total + (weights[..., None] * features).sum(1)
        pooled = total / weight.clamp(min=torch.finfo(weight.dtype).tiny)[:, None]
        return pooled, PoolState(largest, weight, total)

    def forward(self, features: Tensor, real: Tensor) -> Tensor:
        """Frames [B,T,D] -> [B,D]."""
        return self.step(features, real, self.initial_state(features.shape[0], features))[0]


class OrdinalHead(nn.Module):
    """Logits of exceeding each grade but the last: one direction, one threshold per grade (CORAL, Cao et al., 2020)."""

    def __init__(self, width: int, grades: int) -> None:
        super().__init__()
        self.direction = nn.Linear(width, 1, bias=False)
        self.thresholds = nn.Parameter(torch.arange(grades - 1, 0, -1).float() - grades / 2)

    def forward(self, x: Tensor) -> Tensor:
        """[B,D] -> [B,K-1]."""
        return cast(Tensor, self.direction(x)) + self.thresholds


class RegressionHead(nn.Module):
    """One linear layer, in a separate module to match the model files of earlier versions."""

    def __init__(self, width: int, numbers: int) -> None:
        super().__init__()
        self.linear = nn.Linear(width, numbers)

    def forward(self, x: Tensor) -> Tensor:
        """[B,D] -> [B,numbers], in standard deviations from the mean."""
        return cast(Tensor, self.linear(x))


def _build_head(width: int, output: OutputSpec) -> nn.Module:
    if output.task == "regression":
        return RegressionHead(width, len(output.classes))
    if output.task == "ordinal":
        return OrdinalHead(width, len(output.classes))
    return nn.Linear(width, 1 if output.task == "anomaly" else len(output.classes))


class Heads(nn.Module):
    """One head for every output.

    Args:
        width: features D of a frame.
        outputs: the requested outputs, of any task but segmentation.
        dropout: probability in front of the heads.
    """

    def __init__(self, width: int, outputs: Sequence[OutputSpec], dropout: float = 0.0) -> None:
        super().__init__()
        self.outputs = tuple(outputs)
        self.dropout = nn.Dropout(dropout)
        # a list and not a dict, because not every output name is a valid module name
        self.heads = nn.ModuleList(_build_head(width, output) for output in outputs)
        self.frame_output_names = {output.name for output in outputs if task_of(output).belongs_to == "frame"}

    def forward(self, frames: Tensor | None, pooled: Tensor) -> dict[str, Tensor]:
        """Return every output.

        Args:
            frames: features [B,T,D]; None if the network has no features of single frames and no output needs them.
            pooled: features of the clip [B,D].
        """
        predictions = {}
        for output, head in zip(self.outputs, self.heads, strict=True):
            if output.name in self.frame_output_names:
                assert frames is not None
                value = head(self.dropout(frames))
                predictions[output.name] = value[..., 0] if output.task == "anomaly" else value
            else:
                predictions[output.name] = head(self.dropout(pooled))
        return predictions
