"""Call a loss in the conformance suite as training would, but with the same answer every time."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.probing import copy_for_trial
from medvid.testing.samples import without_labels
from medvid_core.data.cases import Batch
from medvid_core.losses.base import Loss
from medvid_core.optional_methods import find_methods

STEPS = 10_000
"""Networks and losses that ask for the step are tried in the last of so many."""


class _MissingOutputError(KeyError):
    """A loss has asked for an output that it was not given."""


class _Outputs(dict[str, Any]):
    def __missing__(self, name: str) -> Any:
        raise _MissingOutputError(name)


@dataclass(frozen=True)
class RepeatableLoss:
    """Calls a fresh copy of a loss with the same seed, since a loss may keep a memory or draw random numbers.

    Attributes:
        loss: the plugin's loss.
        network: gives the further outputs that the loss reads; None if it reads none.
    """

    loss: Loss
    network: nn.Module | None = None

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts as tensors."""
        return {part: torch.as_tensor(count).squeeze() for part, count in self._copy().counts(batch).items()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums for these outputs and the network's further ones."""
        further = self._run_network(batch)
        return self._copy()(_Outputs({**further, **outputs}), batch)

    def _copy(self) -> Loss:
        loss = copy_for_trial(self.loss)
        find_methods(loss).announce_step(STEPS - 1, STEPS)
        torch.manual_seed(0)
        return loss

    def _run_network(self, batch: Batch) -> Mapping[str, Any]:
        """Return the outputs of training, without dropout or batch statistics, and whatever the padding shows."""
        if self.network is None:
            return {}
        network = copy_for_trial(self.network).train()
        find_methods(network).announce_step(STEPS - 1, STEPS)
        for layer in network.modules():
            layer.training = layer is network or any(True for _ in layer.children())
        torch.manual_seed(0)
        return dict(network({**batch, "video": batch["video"] * batch["frame_real"][..., None, None, None]}))


def select_supervised(loss: Loss, sums: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
    """Leave out parts that count something without annotation, such as a consistency, unless all parts do."""
    counts = loss.counts(without_labels(batch))
    return {part: value for part, value in sums.items() if not counts.get(part)} or dict(sums)


def make_repeatable(loss: Loss, outputs: Mapping[str, Tensor], batch: Batch, network: nn.Module | None) -> Loss | None:
    """Return the loss with the network only if it asks for more than these outputs; None if there is none to ask."""
    try:
        RepeatableLoss(loss)(outputs, batch)
    except _MissingOutputError:
        return None if network is None else RepeatableLoss(loss, network)
    return RepeatableLoss(loss)
