"""Split a model of long recordings in two graphs, so that its encoder can take a few frames at a time.

The encoder is a network's module ``frames``, as CNN-Mamba has it: it maps a batch to tensors [B,T,D], and remembers
only the previous frame.

The metadata then say ``split``. ``encoder.onnx`` turns ``video`` into ``encoded``. Give it each chunk with the frame
before it, and drop that frame's result. ``model.onnx`` then takes ``encoded`` for the whole recording.
"""

import copy
from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid_deploy.export.graph import Graph
from medvid_deploy.export.predict import ENCODED


class EncoderGraph(Graph):
    """From frames to the results of every member's encoder, side by side: [B,T,D]."""

    def __init__(self, predictor: Predictor) -> None:
        super().__init__(predictor)
        self.names = [ENCODED]

    def forward(self, batch: dict[str, Tensor]) -> list[Tensor]:
        """Return the one output."""
        parts = [part for member in self.members for part in cast(Any, member).frames(batch)]
        return [torch.cat([part for part in parts if part.shape[2]], 2)]


class TemporalGraph(Graph):
    """From the output of `EncoderGraph` to the answers. The example ``batch`` of frames gives the widths."""

    def __init__(self, predictor: Predictor, batch: dict[str, Tensor]) -> None:
        super().__init__(predictor)
        start = 0
        for number, original in enumerate(list(self.members)):
            member: Any = copy.copy(original)
            member._modules = dict(member._modules)  # the caller's model keeps its encoder
            widths = [part.shape[2] for part in member.frames(batch)]
            member.frames = _Columns(start, widths)
            self.members[number] = member
            start += sum(widths)

    def _run_members(self, batch: dict[str, Tensor]) -> list[dict[str, Tensor]]:
        return [member.forward(batch) for member in self.members]  # their hooks would ask for a video


class _Columns(nn.Module):
    """Stands in for one member's encoder."""

    def __init__(self, start: int, widths: list[int]) -> None:
        super().__init__()
        self.start, self.widths = start, widths

    def forward(self, batch: dict[str, Tensor]) -> tuple[Tensor, ...]:
        return torch.split(batch[ENCODED].narrow(2, self.start, sum(self.widths)), self.widths, 2)
