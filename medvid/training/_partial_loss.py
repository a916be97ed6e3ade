"""The loss for classes that only some videos outline (``train.partial_classes``)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from medvid_core.data.cases import Batch
from medvid_core.losses.base import Loss

_IMPOSSIBLE = -1e4
"""The logit of a class that is ruled out. An infinite one would make some losses NaN."""


@dataclass(frozen=True)
class MarginalLoss:
    """Wraps a loss so that, where a class was not outlined, it costs the same to predict it as to predict background.

    The probabilities of both are added up before the loss sees them (Shi et al., Medical Image Analysis 2021).

    Attributes:
        loss: the run's own loss.
        output: the name of the masks.
        unknown: the id of a case → the classes that its masks leave out.
    """

    loss: Loss
    output: str
    unknown: Mapping[str, tuple[int, ...]]

    @property
    def __wrapped__(self) -> Loss:
        return self.loss

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of the wrapped loss."""
        return self.loss.counts(batch)

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return its sums for the merged logits."""
        clips = zip(outputs[self.output], batch["case_id"], strict=True)
        merged = torch.stack([_merge(logits, self.unknown.get(case_id, ())) for logits, case_id in clips])
        return self.loss({**outputs, self.output: merged}, batch)


def _merge(logits: Tensor, classes: tuple[int, ...]) -> Tensor:
    """Add some classes of logits [T,K,H,W] to the background."""
    if not classes:
        return logits
    merged = logits.clone()
    merged[:, 0] = logits[:, [0, *classes]].logsumexp(1)
    merged[:, list(classes)] = _IMPOSSIBLE
    return merged
