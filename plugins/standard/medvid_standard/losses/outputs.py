"""The losses that train outputs of several tasks, masks among them: ``cross-entropy``, ``focal`` and ``auto``."""

from collections.abc import Callable, Mapping, Sequence

from torch import Tensor, nn

from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError
from medvid_core.losses import Loss
from medvid_core.losses.base import ChecksTraining
from medvid_core.specs import OutputSpec
from medvid_standard.losses.classes import ClassLoss, Criterion, check_class_weights
from medvid_standard.losses.config import ByTaskConfig, CrossEntropyConfig, DiceCEConfig, FocalConfig
from medvid_standard.losses.imbalanced import Focal
from medvid_standard.losses.segmentation import CrossEntropy, build_dice_ce
from medvid_standard.losses.tasks import ByTask


class PerOutput:
    """The sum of one loss per output. The name of every loss term begins with that of its output.

    Args:
        losses: pairs of a prefix for the names of the terms, and a loss. The prefix is empty if the loss adds it.
    """

    def __init__(self, losses: Sequence[tuple[str, Loss]]) -> None:
        self.losses = losses

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Let each loss check the network and the cases, and return the notes."""
        checking_losses = (loss for _, loss in self.losses if isinstance(loss, ChecksTraining))
        return [note for loss in checking_losses for note in loss.check_training(model, cases)]

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the counts of every loss term."""
        return {prefix + term: count for prefix, loss in self.losses for term, count in loss.counts(batch).items()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums of every loss term."""
        return {prefix + term: total for prefix, loss in self.losses for term, total in loss(outputs, batch).items()}


def _build_per_output(build: Callable[[OutputSpec], Loss], outputs: Sequence[OutputSpec]) -> Loss:
    if len(outputs) == 1:
        return build(outputs[0])
    return PerOutput([(f"{output.name}/" if _is_mask(output) else "", build(output)) for output in outputs])


def _is_mask(output: OutputSpec) -> bool:
    return output.task == "segmentation"


def build_cross_entropy(config: CrossEntropyConfig, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Build the cross-entropy of every output. ConfigError: the class weights do not fit one of them."""

    def build(output: OutputSpec) -> Loss:
        if _is_mask(output):
            return CrossEntropy(config, output)
        check_class_weights("loss.class_weights", config.class_weights, output)
        return ClassLoss(Criterion(class_weights=config.class_weights), output, "cross_entropy")

    return _build_per_output(build, outputs)


def build_focal(config: FocalConfig, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Build the focal loss of every output. ConfigError: the class weights do not fit one of them."""

    def build(output: OutputSpec) -> Loss:
        if _is_mask(output):
            return Focal(config, output)
        if config.balance == "frequency":
            raise ConfigError(
                f"loss.balance=frequency counts pixels, and {output.name!r} is no mask. Set loss.balance=alpha, and "
                "give the weights of the classes with loss.alpha."
            )
        check_class_weights("loss.alpha", config.alpha, output)
        return ClassLoss(Criterion(gamma=config.gamma, class_weights=config.alpha), output, "focal")

    return _build_per_output(build, outputs)


def build_auto(config: object, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Build the usual loss of every output: ``dice-ce`` for masks, and ``by-task`` for all else."""

    def build(output: OutputSpec) -> Loss:
        return build_dice_ce(DiceCEConfig(), (output,)) if _is_mask(output) else ByTask(ByTaskConfig(), (output,))

    return _build_per_output(build, outputs)
