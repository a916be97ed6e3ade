"""Build the model for a network that a user passed as a module, a function or a `ModelSpec`.

A module, or the result of a function, is wrapped in `CustomNetwork`. A spec's network already has medvid's interface.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from medvid.own.copying import copy_module
from medvid.own.network.modes import set_to_evaluation
from medvid.own.network.padding import choose_padding, make_trial_batch
from medvid.own.network.wrapper import CustomNetwork, StagedNetwork
from medvid.own.specs import get_registered_object
from medvid_core.contract import OutputHook, require_type
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, read_signature, resolve

type Network = nn.Module | ModelSpec | Callable[..., nn.Module]
"""A network as a user passes it: a module, a `ModelSpec`, or a function that builds a module for ``outputs``."""


def build_network(name: str, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Build the registered custom network with this name; see `ModelSpec.build`. The user's module is copied."""
    user_model = get_registered_object("model", name)
    if isinstance(user_model, ModelSpec):
        build = user_model.build if callable(user_model.build) else resolve(user_model.build)
        return _call_builder(build, clip, arguments=(config, outputs))
    if isinstance(user_model, nn.Module):
        network = copy_module(user_model)
    else:
        network = _call_builder(user_model, clip, arguments=(outputs,))
    wrapper_class = StagedNetwork if find_optional_methods(network).has_step_hooks else CustomNetwork
    wrapped = wrapper_class(network, outputs)
    with set_to_evaluation(wrapped), torch.no_grad():
        # The trial runs of `choose_padding` also initialise lazy layers. It skips a network that takes the batch,
        # so such a network is run here.
        choose_padding(wrapped, OutputHook(name, outputs), clip)
        if wrapped.takes_batch and _list_lazy_weights(network):
            with suppress(KeyError):  # a blank batch may lack an entry that the network reads
                wrapped(make_trial_batch(wrapped, clip, clip.frames))
    reject_lazy_layers(network, "network")
    return wrapped


def _call_builder(build: Callable[..., Any], clip: ClipSpec, arguments: tuple[Any, ...]) -> nn.Module:
    """Call the user's function that builds a network.

    It gets the ``arguments`` unless it takes none at all, and ``clip`` only if it has an argument of that name.
    """
    signature = read_signature(build)
    keyword_arguments = {"clip": clip} if "clip" in signature.parameters else {}
    arguments = arguments if signature.parameters else ()
    try:
        signature.bind(*arguments, **keyword_arguments)
    except TypeError as error:
        expected_arguments = "outputs" if len(arguments) == 1 else "config, outputs"
        raise ConfigError(f"The function that builds your network must take ({expected_arguments}): {error}.") from None
    network: nn.Module = require_type(
        build(*arguments, **keyword_arguments), nn.Module, "Your function", "a torch.nn.Module"
    )
    # The function may have used an existing module, such as a global encoder. Without a copy, training would change
    # that module, and the next fold would start from the trained weights.
    return copy_module(network)


def reject_lazy_layers(module: nn.Module, kind: str) -> None:
    """Raise a `ConfigError` if a network or loss has lazy layers that are still uninitialised."""
    if lazy_names := _list_lazy_weights(module):
        raise ConfigError(
            f"medvid cannot find the size of the lazy {join_truncated(lazy_names)} in your {kind}. "
            f"Call the {kind} once before you pass it, or state the size, as in nn.Linear(64, 2)."
        )


def _list_lazy_weights(module: nn.Module) -> list[str]:
    return [name for name, weight in module.named_parameters() if nn.parameter.is_lazy(weight)]
