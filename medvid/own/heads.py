"""Refuse a network with a head that its loss does not train.

A *head* is an entry of what the network returns in training, with those learning parameters behind it that the loss
does not reach by another way. So frozen layers, and layers that a batch does not run, belong to no head.
"""

import fnmatch
import inspect
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from medvid.own.changes import get_changes
from medvid.own.fingerprints import is_editable
from medvid.own.loss_sum import copy_loss, split_loss
from medvid.own.network import AUXILIARY, OwnNetwork
from medvid.own.probes import run_training_steps
from medvid.own.probing import find_leaves
from medvid.own.sketches import isolate
from medvid.settings.heads import is_trained_as_declared
from medvid.settings.loss_terms import select_active_terms
from medvid.settings.parsing import quoted_setting
from medvid.settings.resolved import ResolvedConfig
from medvid_core.cases import Batch
from medvid_core.errors import ConfigError, few
from medvid_core.losses.base import Loss
from medvid_core.models.build import describe
from medvid_core.optional_methods import find_methods
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec, Settings


def require_trained_heads(composed: ResolvedConfig, network: nn.Module, loss: Loss, loaded: Collection[str]) -> None:
    """Refuse a new run that would leave a head as it was initialised.

    Args:
        composed: the settings of the run.
        network: with its frozen layers.
        loss: as built for the run.
        loaded: the names of the weights that come from a file. A head of these can predict without being trained.

    Raises:
        ConfigError: it names the head, and settings that work.
    """
    outputs = describe(network).outputs
    if not needs_trial(composed, outputs):
        return
    former_names = get_changes(network).former_names
    for key, names in find_untrained_heads(network, loss, composed.loss.streams).items():
        if fresh := [name for name in names if name not in loaded and former_names.get(name) not in loaded]:
            raise ConfigError(_describe_refusal(composed, outputs, key, fresh))


def needs_trial(composed: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> bool:
    """Whether a head may go untrained. medvid's own networks declare their heads, and its losses read all outputs."""
    if composed.config.train.max_steps == 0 or composed.joins_earlier_runs:
        return False
    if is_editable("model", composed.config.model.name):
        return True
    values = composed.settings.items()
    heads = [head for head in composed.model.heads if not (head.without and head.without.items() <= values)]
    terms = select_active_terms(composed.loss_terms)
    if not all(is_trained_as_declared(registry(), head, terms) for head in heads):
        return True
    return len(outputs) > 1 and any(is_editable("loss", term.name) for term in terms)


def find_untrained_heads(network: nn.Module, loss: Loss, streams: tuple[str, ...] = ()) -> dict[str, list[str]]:
    """Return the names of the parameters of each head that the loss reaches at no step, by the key of its output.

    Copies are tried on made-up clips, in which every output has labels. If they cannot be, there is no such evidence.
    """
    # No trial calls after_step. With it, a loss may begin to read any head, and a network to use its further ones.
    if any(find_methods(inspect.unwrap(term)).after_step for term in split_loss(loss)):
        return {}
    may_rewire = find_methods(network.network if isinstance(network, OwnNetwork) else network).after_step is not None
    predicted = [output.name for output in describe(network).outputs]
    with isolate(), torch.enable_grad(), suppress(Exception):  # a real fault shows in the first step
        trial_loss = copy_loss(loss)
        behind: dict[str, set[str]] = {}
        reached: set[str] = set()
        for copied, outputs, batch in run_training_steps(network, trial_loss, streams):
            names: dict[Tensor, str] = {weight: name for name, weight in copied.named_parameters()}
            reached |= _name_parameters(trial_loss(outputs, cast(Batch, batch)), names)
            for key, value in outputs.items():
                if key in predicted or not may_rewire:
                    behind.setdefault(key, set()).update(_name_parameters(value, names))
        if not reached:  # such a loss has a refusal of its own
            return {}
        if isinstance(network, OwnNetwork):  # further forms of the answer come with a library's network, and go unused
            reached |= behind.get(AUXILIARY, set())
        return {key: sorted(own - reached) for key, own in behind.items() if own - reached}
    return {}


def _name_parameters(result: Any, names: Mapping[Tensor, str]) -> set[str]:
    """Return the names of the learning parameters from which the tensors in a result were computed."""
    tensors = [leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)]
    return {names[leaf] for tensor in tensors for leaf in find_leaves(tensor) if leaf in names}


def _describe_refusal(composed: ResolvedConfig, outputs: tuple[OutputSpec, ...], key: str, names: list[str]) -> str:
    declared = next((head for head in composed.model.heads if fnmatch.fnmatchcase(key, head.output)), None)
    others = [output.name for output in outputs if output.name != key]
    if declared:
        choices = filter(None, (declared.without, *declared.trained_by[:1]))
        advice = f"Set {', or '.join(map(_spell, choices))}."
    elif 0 < len(others) < len(outputs):
        advice = f"Set {quoted_setting('outputs', others)}, or add the term auto to the loss."
    else:
        advice = (
            f"Read outputs[{key!r}] in a loss of (outputs, batch), or build the network without that head. To keep it "
            "as it is, call .requires_grad_(False) on it."
        )
    subject = f"the {declared.name}" if declared else f"the head {key!r}"
    return (
        f"The loss {composed.config.loss.name} does not train {subject} of {composed.model.name}, so it would keep its "
        f"initial weights ({few(names)}). {advice}"
    )


def _spell(settings: Settings) -> str:
    return " ".join(quoted_setting(key, value) for key, value in settings.items())
