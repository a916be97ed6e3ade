"""Check, before training, that the loss sends a gradient to every head of the network.

A *head* is an entry of the network's output in training mode, together with the trainable parameters that only this
entry depends on. Frozen layers, and layers that a batch does not run, belong to no head.
"""

import fnmatch
import inspect
from collections.abc import Collection, Mapping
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
from medvid_core.specs import Head, OutputSpec, Settings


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
    former_names = get_changes(network).former_names  # for a derived model, each weight's name in its base model
    for key, names in find_untrained_heads(network, loss, resolved.loss.streams).items():
        random_names = [
            name for name in names if name not in loaded_names and former_names.get(name) not in loaded_names
        ]
        if random_names:
            raise ConfigError(_describe_untrained_head(resolved, outputs, key, random_names))


def needs_head_check(resolved: ResolvedConfig, outputs: tuple[OutputSpec, ...]) -> bool:
    """Return whether a test run is needed to see that the loss trains every head.

    A model's spec may declare its auxiliary heads, and the losses that train each. medvid trusts this declaration only
    for built-in code.
    """
    if resolved.config.train.max_steps == 0:
        return False
    if resolved.joins_earlier_runs:  # it must be trained like the earlier runs of its cross-validation or comparison
        return False
    is_third_party_model = is_editable("model", resolved.config.model.name)
    if is_third_party_model:
        return True
    declared_heads = [head for head in resolved.model.heads if not _is_removed(head, resolved.settings)]
    terms = select_active_terms(resolved.loss_terms)
    if not all(is_trained_as_declared(registry(), head, terms) for head in declared_heads):
        return True
    # A third-party loss may skip one of several outputs.
    return len(outputs) > 1 and any(is_editable("loss", term.name) for term in terms)


def _is_removed(head: Head, settings: Mapping[str, Any]) -> bool:
    """Return whether a run has all the settings that build the network without this head."""
    return bool(head.without) and head.without.items() <= settings.items()


def find_untrained_heads(network: nn.Module, loss: Loss, streams: tuple[str, ...] = ()) -> dict[str, list[str]]:
    """Return the names of the parameters that get no gradient from the loss at any step, by the key of their output.

    Copies of the network and the loss are run on synthetic clips in which every output has labels. If that fails, the
    result is empty.
    """
    # The test never calls `after_step`, in which a loss may start to read any head, so such a loss cannot be judged.
    if any(find_optional_methods(inspect.unwrap(term)).after_step for term in split_loss(loss)):
        return {}
    with isolate_computation(), torch.enable_grad():
        try:
            names_by_output, trained_names = _trace_parameters(network, loss, streams)
        except Exception:  # a real fault shows in the first step
            return {}
    if not trained_names:  # a loss without any gradient is rejected elsewhere
        return {}
    if isinstance(network, CustomNetwork):  # library networks often have auxiliary heads, which may go unused
        trained_names |= names_by_output.get(AUXILIARY, set())
    untrained_by_output = {key: sorted(names - trained_names) for key, names in names_by_output.items()}
    return {key: names for key, names in untrained_by_output.items() if names}


def _trace_parameters(network: nn.Module, loss: Loss, streams: tuple[str, ...]) -> tuple[dict[str, set[str]], set[str]]:
    """Return the names of the parameters that each output depends on, and of those that the loss depends on."""
    user_network = network.network if isinstance(network, CustomNetwork) else network
    # A network may start to use its extra heads in `after_step`, which is never called here. Those are then skipped.
    checks_extra_heads = find_optional_methods(user_network).after_step is None
    predicted_keys = [output.name for output in get_model_info(network).outputs]
    trial_loss = copy_loss(loss)
    names_by_output: dict[str, set[str]] = {}
    trained_names: set[str] = set()
    for network_copy, outputs, batch in run_training_steps(network, trial_loss, streams):
        name_of: dict[Tensor, str] = {weight: name for name, weight in network_copy.named_parameters()}
        trained_names |= _find_parameter_names(trial_loss(outputs, cast(Batch, batch)), name_of)
        for key, value in outputs.items():
            if key in predicted_keys or checks_extra_heads:
                names_by_output.setdefault(key, set()).update(_find_parameter_names(value, name_of))
    return names_by_output, trained_names


def _find_parameter_names(result: Any, names: Mapping[Tensor, str]) -> set[str]:
    """Return the names of the trainable parameters that the tensors in a result depend on."""
    tensors = [leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)]
    return {names[leaf] for tensor in tensors for leaf in find_leaves(tensor) if leaf in names}


def _describe_untrained_head(
    resolved: ResolvedConfig, outputs: tuple[OutputSpec, ...], key: str, names: list[str]
) -> str:
    declared_head = next((head for head in resolved.model.heads if fnmatch.fnmatchcase(key, head.output)), None)
    other_outputs = [output.name for output in outputs if output.name != key]
    is_one_of_several_outputs = 0 < len(other_outputs) < len(outputs)
    if declared_head:
        # Offer the settings that remove the head, if there are any, and the first way to train it.
        remedies = [settings for settings in (declared_head.without, *declared_head.trained_by[:1]) if settings]
        advice = f"Set {', or '.join(map(_format_settings, remedies))}."
    elif is_one_of_several_outputs:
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
