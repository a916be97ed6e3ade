"""Split a model of long recordings in two graphs, so that its encoder can take a few frames at a time.

The encoder is a network's module ``frames``, as in CNN-Mamba: it maps a batch to tensors [B,T,D], and its result for a
frame depends only on that frame and the previous one.

The metadata then set ``split``. ``encoder.onnx`` turns ``video`` into ``encoded``. Give it each chunk with the frame
before it, and drop that frame's result. ``model.onnx`` then takes ``encoded`` for the whole recording.
"""

import copy
from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid_deploy.export.graph import ExportModule
from medvid_deploy.export.predict import ENCODED


class EncoderGraph(ExportModule):
    """Maps frames to the concatenated features [B,T,D] of the encoders of all ensemble members."""

    def __init__(self, predictor: Predictor) -> None:
        super().__init__(predictor)
        self.names = [ENCODED]

    def forward(self, batch: dict[str, Tensor]) -> list[Tensor]:
        """Return the features as the graph's only output."""
        features = [feature for member in self.members for feature in cast(Any, member).frames(batch)]
        return [torch.cat([feature for feature in features if feature.shape[2]], 2)]


class TemporalGraph(ExportModule):
    """Maps the output of `EncoderGraph` to predictions. The example ``batch`` determines the feature widths."""

    def __init__(self, predictor: Predictor, batch: dict[str, Tensor]) -> None:
        super().__init__(predictor)
        start = 0
        for index, original in enumerate(list(self.members)):
            member: Any = copy.copy(original)
            member._modules = dict(member._modules)  # the caller's model keeps its encoder
            widths = [feature.shape[2] for feature in member.frames(batch)]
            member.frames = _PrecomputedFeatures(start, widths)
            self.members[index] = member
            start += sum(widths)

    def _run_members(self, batch: dict[str, Tensor]) -> list[dict[str, Tensor]]:
        return [member.forward(batch) for member in self.members]  # bypasses their hooks, which require a video


class _PrecomputedFeatures(nn.Module):
    """Replaces one member's encoder: returns that member's slice of the features from `EncoderGraph`."""

    def __init__(self, start: int, widths: list[int]) -> None:
        super().__init__()
        self.start = start
        self.widths = widths

    def forward(self, batch: dict[str, Tensor]) -> tuple[Tensor, ...]:
        return torch.split(batch[ENCODED].narrow(2, self.start, sum(self.widths)), self.widths, 2)
