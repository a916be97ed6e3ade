"""Call a loss in the conformance suite as training would, but deterministically."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.probing import copy_for_trial
from medvid.testing.batches import without_labels
from medvid_core.data.cases import Batch
from medvid_core.losses.base import Loss
from medvid_core.optional_methods import find_optional_methods

TOTAL_STEPS = 10_000
"""The length of the simulated training. Networks and losses that depend on the step are tested at its last step."""


class _MissingOutputError(KeyError):
    """A loss has read an output that it was not given."""


class _StrictOutputs(dict[str, Any]):
    def __missing__(self, name: str) -> Any:
        raise _MissingOutputError(name)


@dataclass(frozen=True)
class RepeatableLoss:
    """Calls a fresh copy of a loss with a fixed seed, since a loss may have state or draw random numbers.

    Attributes:
        loss: the plugin's loss.
        network: provides the auxiliary outputs that the loss reads; None if it reads none.
    """

    loss: Loss
    network: nn.Module | None = None

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts as tensors."""
        return {term: torch.as_tensor(count).squeeze() for term, count in self._copy().counts(batch).items()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of each loss term, for these outputs and the network's auxiliary ones."""
        auxiliary_outputs = self._run_network(batch)
        return self._copy()(_StrictOutputs({**auxiliary_outputs, **outputs}), batch)

    def _copy(self) -> Loss:
        loss = copy_for_trial(self.loss)
        find_optional_methods(loss).call_before_step(TOTAL_STEPS - 1, TOTAL_STEPS)
        torch.manual_seed(0)
        return loss

    def _run_network(self, batch: Batch) -> Mapping[str, Any]:
        """Return the training-mode outputs, without dropout or batch statistics, and with padding frames zeroed."""
        if self.network is None:
            return {}
        network = copy_for_trial(self.network).train()
        find_optional_methods(network).call_before_step(TOTAL_STEPS - 1, TOTAL_STEPS)
        for layer in network.modules():
            # Containers stay in training mode; leaves, such as dropout and batch norm, do not.
            layer.training = layer is network or any(True for _ in layer.children())
        torch.manual_seed(0)
        return dict(network({**batch, "video": batch["video"] * batch["frame_real"][..., None, None, None]}))


def select_supervised(loss: Loss, sums: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
    """Drop the unsupervised terms, such as a consistency term, unless all terms are unsupervised."""
    counts = loss.counts(without_labels(batch))
    return {term: value for term, value in sums.items() if not counts.get(term)} or dict(sums)


def make_repeatable(loss: Loss, outputs: Mapping[str, Tensor], batch: Batch, network: nn.Module | None) -> Loss | None:
    """Wrap a loss in `RepeatableLoss`, with the network only if the loss needs auxiliary outputs.

    Returns None if it needs them and there is no network.
    """
    try:
        RepeatableLoss(loss)(outputs, batch)
    except _MissingOutputError:
        return None if network is None else RepeatableLoss(loss, network)
    return RepeatableLoss(loss)
