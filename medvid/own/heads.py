"""Check, before training, that the loss sends a gradient to every head of the network.

A *head* is an entry of the network's output in training mode, together with the trainable parameters that only this
entry depends on. Frozen layers, and layers that a batch does not run, belong to no head.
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
from medvid.own.fingerprints.single import is_editable
from medvid.own.loss_sum import copy_loss, split_loss
from medvid.own.network import AUXILIARY, CustomNetwork
from medvid.own.probes import run_training_steps
from medvid.own.probing import find_leaves
from medvid.own.sketches import isolate_computation
from medvid.settings.heads import is_trained_as_declared
from medvid.settings.loss_terms import select_active_terms
from medvid.settings.parsing import quote_setting
from medvid.settings.resolved import ResolvedConfig
from medvid_core.cases import Batch
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.losses.base import Loss
from medvid_core.models.build import get_model_info
from medvid_core.optional_methods import find_optional_methods
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec, Settings


def require_trained_heads(
    resolved: ResolvedConfig, network: nn.Module, loss: Loss, loaded_names: Collection[str]
) -> None:
    """Reject a new run that would leave a head at its initial weights.

    Args:
        resolved: the settings of the run.
        network: the network, with its layers already frozen.
        loss: the loss, as built for the run.
        loaded_names: the names of the weights loaded from a file. A pretrained head can predict without training.

    Raises:
        ConfigError: a head is not trained. The message names it, and settings that work.
    """
    outputs = get_model_info(network).outputs
    if not needs_head_check(resolved, outputs):
        return
    former_names = get_changes(network).former_names
    for key, names in find_untrained_heads(network, loss, resolved.loss.streams).items():
        random_names = [
            name for name in names if name not in loaded_names and former_names.get(name) not in loaded_names
        ]
        if random_names:
            raise ConfigError(_describe_untrained_head(resolved, outputs, key, random_names))


def needs_head_check(resolved: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> bool:
    """Return whether a test run is needed to see that the loss trains every head.

    It is not needed for a built-in model whose declared heads are all trained by the loss's terms, unless it has
    several outputs and a term is third-party code, which may skip one. Nor is it needed if nothing is trained, or if
    the run must be trained like earlier runs of its cross-validation or comparison.
    """
    if resolved.config.train.max_steps == 0 or resolved.joins_earlier_runs:
        return False
    if is_editable("model", resolved.config.model.name):
        return True
    settings = resolved.settings.items()
    # `head.without` holds the settings that remove a head. If the run has all of them, the network lacks that head.
    heads = [head for head in resolved.model.heads if not (head.without and head.without.items() <= settings)]
    terms = select_active_terms(resolved.loss_terms)
    if not all(is_trained_as_declared(registry(), head, terms) for head in heads):
        return True
    return len(outputs) > 1 and any(is_editable("loss", term.name) for term in terms)


def find_untrained_heads(network: nn.Module, loss: Loss, streams: tuple[str, ...] = ()) -> dict[str, list[str]]:
    """Return the names of the parameters that get no gradient from the loss at any step, by the key of their output.

    Copies of the network and the loss are run on synthetic clips in which every output has labels. If that fails, the
    result is empty.
    """
    # The test never calls `after_step`, in which a loss may start to read any head, so such a loss cannot be judged.
    if any(find_optional_methods(inspect.unwrap(term)).after_step for term in split_loss(loss)):
        return {}
    user_network = network.network if isinstance(network, CustomNetwork) else network
    # Likewise, a network may start to use its extra heads in `after_step`. Only its predicted outputs are then checked.
    may_rewire = find_optional_methods(user_network).after_step is not None
    predicted_names = [output.name for output in get_model_info(network).outputs]
    with isolate_computation(), torch.enable_grad(), suppress(Exception):  # a real fault shows in the first step
        trial_loss = copy_loss(loss)
        parameters_by_output: dict[str, set[str]] = {}
        trained_names: set[str] = set()
        for network_copy, outputs, batch in run_training_steps(network, trial_loss, streams):
            names: dict[Tensor, str] = {weight: name for name, weight in network_copy.named_parameters()}
            trained_names |= _find_parameter_names(trial_loss(outputs, cast(Batch, batch)), names)
            for key, value in outputs.items():
                if key in predicted_names or not may_rewire:
                    parameters_by_output.setdefault(key, set()).update(_find_parameter_names(value, names))
        if not trained_names:  # a loss without any gradient is rejected elsewhere
            return {}
        if isinstance(network, CustomNetwork):  # library networks often have auxiliary heads, which may go unused
            trained_names |= parameters_by_output.get(AUXILIARY, set())
        return {
            key: sorted(head_names - trained_names)
            for key, head_names in parameters_by_output.items()
            if head_names - trained_names
        }
    return {}


def _find_parameter_names(result: Any, names: Mapping[Tensor, str]) -> set[str]:
    """Return the names of the trainable parameters that the tensors in a result depend on."""
    tensors = [leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)]
    return {names[leaf] for tensor in tensors for leaf in find_leaves(tensor) if leaf in names}


def _describe_untrained_head(
    resolved: ResolvedConfig, outputs: tuple[OutputSpec, ...], key: str, names: list[str]
) -> str:
    declared_head = next((head for head in resolved.model.heads if fnmatch.fnmatchcase(key, head.output)), None)
    other_outputs = [output.name for output in outputs if output.name != key]
    if declared_head:
        choices = filter(None, (declared_head.without, *declared_head.trained_by[:1]))
        advice = f"Set {', or '.join(map(_format_settings, choices))}."
    elif 0 < len(other_outputs) < len(outputs):
        advice = f"Set {quote_setting('outputs', other_outputs)}, or add the term auto to the loss."
    else:
        advice = (
            f"Read outputs[{key!r}] in a loss of (outputs, batch), or build the network without that head. To keep it "
            "as it is, call .requires_grad_(False) on it."
        )
    subject = f"the {declared_head.name}" if declared_head else f"the head {key!r}"
    return (
        f"The loss {resolved.config.loss.name} does not train {subject} of {resolved.model.name}, so it would keep its "
        f"initial weights ({join_truncated(names)}). {advice}"
    )


def _format_settings(settings: Settings) -> str:
    return " ".join(quote_setting(key, value) for key, value in settings.items())
