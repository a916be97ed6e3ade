"""Diagnose a non-finite loss or gradient: is the loss function faulty, or has the training diverged?"""

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from medvid.runs.weights import suggest_weights_option
from medvid.settings.run import RunConfig
from medvid_core.cases import Batch
from medvid_core.losses.base import Loss
from medvid_core.training.trainer import RunContext

_DIVERGED_MAGNITUDE = 1e9
"""Outputs of this size come from a training that has diverged, and may overflow in any loss."""

_HISTORY_STEPS = 8
"""How many steps are remembered. This exceeds the delay between computing a loss on a GPU and reading its value."""


def advise_on_divergence(config: RunConfig, directory: Path) -> str:
    """Suggest settings that may keep a new run from diverging."""
    in_float32 = "" if config.train.precision == "no" else ", in float32 (train.precision=no)"
    clipping = "" if 0 < config.optimizer.clip_norm <= 1 else " or with optimizer.clip_norm=1"
    remedy = f"Start a new run with a lower optimizer.lr (here {config.optimizer.lr:g}){in_float32}{clipping}"
    return remedy + _format_weights_hint(directory)


def _format_weights_hint(directory: Path) -> str:
    weights_option = suggest_weights_option(directory)
    return f"; {weights_option} takes over what was learnt." if weights_option else "."


class LossMonitor:
    """Wraps a loss, and records the extreme values of its inputs, results and gradients in the last steps.

    The records stay on the device and are read only after a failure, so no step waits for a GPU.
    """

    def __init__(self, loss: Loss, context: RunContext, config: RunConfig) -> None:
        self.loss = loss
        self._context = context
        self._config = config
        self._magnitudes: dict[int, defaultdict[str, list[Tensor]]] = {}

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of the wrapped loss."""
        return self.loss.counts(batch)

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums of the wrapped loss."""
        step = self._context.state.step + 1
        self._magnitudes.pop(step - _HISTORY_STEPS, None)
        magnitudes = self._magnitudes.setdefault(step, defaultdict(list))

        def record_gradient(gradient: Tensor | None) -> None:
            magnitudes["gradient"] += _measure_extremes(gradient)

        for output in tree_leaves(outputs):
            if isinstance(output, Tensor) and output.grad_fn is not None:
                output.register_hook(record_gradient)  # type: ignore[no-untyped-call]
        magnitudes["outputs"] += _measure_extremes(outputs)
        sums = self.loss(outputs, batch)
        magnitudes["value"] += _measure_extremes(sums)
        return sums

    def explain_divergence(self, step: int) -> str:
        """Explain a non-finite step. All processes must call this.

        If the network's outputs were reasonable, the message blames the loss. Otherwise it is the usual advice.
        """
        context = self._context
        magnitudes: Mapping[str, list[Tensor]] = self._magnitudes.get(step, {})
        records = [{kind: [float(value) for value in values] for kind, values in magnitudes.items()}]
        if not context.stop.interrupted:  # after an interrupt, the other processes may have ended
            records = context.accelerator.gather_objects(records[0])

        def find_max_magnitude(kind: str) -> Tensor:
            extremes = [extreme for record in records for extreme in record.get(kind, ())]
            return torch.tensor([0.0, *extremes]).abs().max()

        max_output = find_max_magnitude("outputs")
        max_loss = find_max_magnitude("value")
        max_gradient = find_max_magnitude("gradient")
        has_diverged = not max_output < _DIVERGED_MAGNITUDE  # also true for NaN
        if has_diverged or (max_loss.isfinite() and max_gradient.isfinite()):
            return advise_on_divergence(self._config, context.run.directory)
        if max_loss.isfinite():
            symptom = "has a finite value, but no finite gradient"
            remedy = "Add 1e-6 under a root, a power or a logarithm, also in the branch that torch.where discards"
        else:
            symptom = "has no finite value"
            remedy = (
                "Look for a divisor or a selection that can be empty, as for an empty mask or a missing class, and for "
                "a logarithm of 0: write `F.logsigmoid(logits)` or `logits.log_softmax(1)`"
            )
        return (
            f"The network's outputs were finite (up to ±{max_output:.3g}), and your loss {self._config.loss.name!r} "
            f"{symptom} for them. {remedy}. Then start a new run{_format_weights_hint(context.run.directory)}"
        )


def _measure_extremes(values: object) -> list[Tensor]:
    """Return the least and the greatest value of each tensor in a nested structure; NaN if it holds one."""
    tensors = (leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor))
    floats = (tensor.detach() for tensor in tensors if tensor.is_floating_point() and tensor.numel())
    return [extreme for tensor in floats for extreme in tensor.aminmax()]
