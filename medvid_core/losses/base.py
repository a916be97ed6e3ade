"""The `Loss` protocol, and helpers for building losses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from medvid_core.contract import call_reference
from medvid_core.errors import ConfigError, PluginError
from medvid_core.specs import LossSpec, OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor, nn

    from medvid_core.cases import Batch, Case


class Loss(Protocol):
    """A loss that returns sums and counts, so that its mean is exact under gradient accumulation and on several GPUs.

    A loss has one or more named terms. Training minimises the total of ``sum / count`` over the terms; a term with the
    count 0 is zero. The counts are summed over all processes and micro-batches before the backward pass, so they must
    depend only on the batch.

    Outputs are matched with their labels by name: ``outputs[name]`` is compared with ``batch["targets"][name]`` (of a
    clip) or ``batch["frame_targets"][name]`` (of every frame), masks with ``batch["mask"]``. The names are those of the
    `OutputSpec` objects that the loss is built with; `Batch` lists all that a batch holds.
    """

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return how many pixels, frames or clips each term is averaged over, as scalar tensors on any device."""
        ...

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of each term, multiplied by the term's weight, as differentiable scalar tensors."""
        ...


def build_loss(spec: LossSpec, config: Any, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Build a loss.

    Raises:
        PluginError: ``LossSpec.build`` returns something else.
    """
    loss: Loss = call_reference(spec.build, "config, outputs", config, outputs)
    if not callable(loss) or not callable(getattr(loss, "counts", None)):
        raise PluginError(
            f"{spec.build} returned a {type(loss).__name__} without a method counts(batch). A loss returns the sum of "
            "each term when it is called with (outputs, batch), and counts(batch) what each is averaged over, such as "
            "the number of annotated pixels."
        )
    return loss


@runtime_checkable
class ChecksTraining(Protocol):
    """An optional method of a loss, called once before training begins."""

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> Sequence[str]:
        """Refuse a network or cases that the loss cannot work with, instead of letting a run learn nothing.

        Args:
            model: the network as built.
            cases: the training cases.

        Returns:
            What the user should know, one line each: shown, and kept in the run's record.

        Raises:
            ConfigError: the network's outputs do not fit the loss.
            DataError: the cases hold nothing to learn from.
        """
        ...


def segmentation_output(outputs: tuple[OutputSpec, ...]) -> OutputSpec:
    """Return the one segmentation output.

    Raises:
        ConfigError: there is none, or more than one.
    """
    mask_outputs = [output for output in outputs if task_of(output).belongs_to == "pixel"]
    if len(mask_outputs) != 1:
        raise ConfigError(f"This loss needs one segmentation output; the data set has {len(mask_outputs)}.")
    return mask_outputs[0]
