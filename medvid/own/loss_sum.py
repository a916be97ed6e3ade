"""A weighted sum of losses, which itself implements `Loss`."""

import inspect
from collections.abc import Mapping, Sequence

from torch import Tensor, nn

from medvid.own.functions import FunctionLoss
from medvid.own.probing import copy_for_trial
from medvid.settings.loss_terms import LossSumConfig, LossTerm, require_matching_outputs, select_active_terms
from medvid_core.cases import Batch, Case
from medvid_core.contract import require_mapping
from medvid_core.losses.base import ChecksTraining, Loss, build_loss
from medvid_core.optional_methods import find_optional_methods
from medvid_core.plugins import normalise_name
from medvid_core.specs import OutputSpec


class LossSum(nn.Module):
    """A weighted sum of loss terms, each of which may have several components.

    Every component keeps its own sum and count, so the total is exact however a batch is divided into micro-batches.
    A component is named ``LABEL/COMPONENT``, or ``LABEL`` if it is named after its loss. Terms that are modules become
    submodules.
    """

    def __init__(self, terms: Sequence[tuple[LossTerm, Loss]]) -> None:
        super().__init__()
        self.terms = tuple(terms)
        unwrapped_losses = [inspect.unwrap(loss) for _, loss in terms]
        self.term_modules = nn.ModuleList(loss for loss in unwrapped_losses if isinstance(loss, nn.Module))

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the count of each component of each term."""
        counts: dict[str, Tensor] = {}
        for term, loss in self.terms:
            term_counts = require_mapping(
                loss.counts(batch), f"counts(batch) of the loss {term.name!r}", "a count of each part"
            )
            counts |= {_name_component(term, component): count for component, count in term_counts.items()}
        return counts

    def forward(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum of each component, multiplied by the weight of its term."""
        sums: dict[str, Tensor] = {}
        for term, loss in self.terms:
            term_sums = require_mapping(loss(outputs, batch), f"The loss {term.name!r}", "the sum of each part")
            sums |= {_name_component(term, component): term.weight * value for component, value in term_sums.items()}
        return sums

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Let each term check the network and the cases, and return all warnings; see `ChecksTraining`."""
        checkable_losses = [loss for _, loss in self.terms if isinstance(loss, ChecksTraining)]
        return list(dict.fromkeys(note for loss in checkable_losses for note in loss.check_training(model, cases)))


class _StagedLossSum(LossSum):
    """A sum with a term that has ``before_step`` or ``after_step``. Only such a loss may freeze or unfreeze weights."""

    def before_step(self, finished: int, steps: int) -> None:
        for _, loss in self.terms:
            find_optional_methods(inspect.unwrap(loss)).call_before_step(finished, steps)

    def after_step(self, finished: int) -> None:
        for _, loss in self.terms:
            find_optional_methods(inspect.unwrap(loss)).call_after_step(finished)


def _name_component(term: LossTerm, component: str) -> str:
    return term.label if normalise_name(component) == normalise_name(term.spec.name) else f"{term.label}/{component}"


def build_loss_sum(config: LossSumConfig, outputs: tuple[OutputSpec, ...]) -> LossSum:
    """Build each term for the outputs of its tasks, unless its weight is 0.

    Raises:
        ConfigError: a term reads no output, or no term trains one.
    """
    require_matching_outputs(config.terms, outputs)
    active_terms = select_active_terms(config.terms)
    terms = [(term, build_loss(term.spec, term.config, term.select_outputs(outputs))) for term in active_terms]
    has_stages = any(find_optional_methods(inspect.unwrap(loss)).has_step_hooks for _, loss in terms)
    return _StagedLossSum(terms) if has_stages else LossSum(terms)


def split_loss(loss: Loss) -> list[Loss]:
    """Return the terms of a sum; any other loss is its only term."""
    return [term_loss for _, term_loss in loss.terms] if isinstance(loss, LossSum) else [loss]


def list_function_losses(loss: Loss) -> list[FunctionLoss]:
    """Return the terms of a loss that wrap a user's function."""
    return [term for term in split_loss(loss) if isinstance(term, FunctionLoss)]


def is_divisible(loss: Loss, batch: Batch, batch_size: int) -> bool:
    """Return whether micro-batches add up to the loss of the whole batch; see `FunctionLoss.is_divisible`."""
    return all(function.is_divisible(batch, batch_size) for function in list_function_losses(loss))


def copy_loss(loss: Loss) -> Loss:
    """Return a loss that shares no state with this one."""
    if isinstance(loss, LossSum):
        return type(loss)([(term, copy_loss(term_loss)) for term, term_loss in loss.terms])
    return loss.copy() if isinstance(loss, FunctionLoss) else copy_for_trial(loss)
