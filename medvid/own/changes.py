"""Apply a derived model's ``change`` function to a network, and record which layers it added or modified.

A *derived model* is an installed model (its *base*) with a user's modification: ``medvid.derive("unet", name=...,
change=f)``. The function ``f`` gets the base network, and edits it in place or returns another.

`apply_change` takes a snapshot of every layer before the change, and compares it afterwards. It stores the result on
the network: a flag on each layer (read by `is_changed`), and the `ParameterChanges` (read by `get_changes`). Training
uses the latter, for example, to keep new layers trainable among frozen ones.
"""

import dataclasses
import traceback
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

from medvid.own.conventions import unwrap_partial
from medvid_core.errors import ConfigError, did_you_mean, join_truncated
from medvid_core.specs import ModelSpec

_CHANGED_ATTRIBUTE = "medvid_is_changed"
"""The attribute that flags a layer of a derived model as added or modified by the change."""

_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)

type Snapshot = list[tuple[object, ...]]
"""The state of a layer: one tuple per attribute, with its name followed by a description of its value. For example:

    ("__class__", nn.Linear), ("in_features", "64"), ("weight", id, shape, requires_grad, checksum), ("norm", child)
"""


@dataclass(frozen=True)
class ParameterChanges:
    """The effect of a change on a network's parameters. The default values describe a network that is not derived.

    Attributes:
        new: the names of the parameters that the change added, including replacements of others.
        former_names: for each retained parameter, its name in the base network.
        original: the names of all parameters of the base network.
        requires_grad: that flag of the new parameters, and of those that the change froze or unfroze, by name.
    """

    new: frozenset[str] = frozenset()
    former_names: Mapping[str, str] = dataclasses.field(default_factory=dict)
    original: tuple[str, ...] = ()
    requires_grad: Mapping[str, bool] = dataclasses.field(default_factory=dict)


class _BaseParameter(NamedTuple):
    """A parameter as it was before the change."""

    name: str
    requires_grad: bool


def get_changes(network: nn.Module) -> ParameterChanges:
    """Return what `apply_change` has recorded in a network."""
    return getattr(network, "medvid_changes", ParameterChanges())


def is_changed(module: nn.Module) -> bool:
    """Return whether the change of a derived model added or modified this module or any of its submodules."""
    return any(getattr(layer, _CHANGED_ATTRIBUTE, False) for layer in module.modules())


def require_modified_network(network: nn.Module, spec: ModelSpec) -> None:
    """Raise a `ConfigError` if a derived model's change left the base network unmodified."""
    if spec.change and not is_changed(network):
        raise ConfigError(
            f"The change of {spec.name} changes nothing in this {type(network).__name__}, whose layers depend on the "
            "plan, the preset and train.method. Assign new layers to their parents, as in parent.layer = MyLayer()."
        )


def apply_change(network: nn.Module, change: Callable[[nn.Module], object], model_name: str) -> nn.Module:
    """Apply ``change`` and return the derived network. The random generator is left as the base model would leave it.

    Raises:
        ConfigError: the change fails, returns something other than a network, or adds lazy layers.
    """
    base_parameters = {
        weight: _BaseParameter(name, weight.requires_grad) for name, weight in network.named_parameters()
    }
    for layer in network.modules():
        setattr(layer, _CHANGED_ATTRIBUTE, False)  # copies inherit the attribute, which identifies them below
    snapshots = {layer: _take_snapshot(layer) for layer in network.modules()}

    change_name = getattr(unwrap_partial(change), "__name__", type(change).__name__)
    error_subject = f"The change of {model_name}, {change_name},"
    changed_network = _call_change(network, change, error_subject)
    _reject_lazy_layers(changed_network, error_subject)
    if changed_network is network:
        _reject_misspelt_layer(snapshots, error_subject)

    for layer in changed_network.modules():
        is_copy_of_base_layer = layer not in snapshots and hasattr(layer, _CHANGED_ATTRIBUTE)
        if is_copy_of_base_layer:
            _unfreeze_copy(layer, base_parameters.keys())
        is_new_or_modified = snapshots.get(layer) != _take_snapshot(layer)
        setattr(layer, _CHANGED_ATTRIBUTE, is_new_or_modified)
    _expose_temporal_stage(network, changed_network)
    parameter_changes = _compare_parameters(changed_network, base_parameters)
    changed_network.medvid_changes = parameter_changes  # type: ignore[assignment]  # plain data on a module
    return changed_network


def _call_change(network: nn.Module, change: Callable[[nn.Module], object], error_subject: str) -> nn.Module:
    try:
        with torch.random.fork_rng(devices=()):
            result = change(network)
    except Exception as error:
        user_frames = traceback.extract_tb(error.__traceback__)[1:]
        location = f" at line {user_frames[0].lineno} of {user_frames[0].filename}" if user_frames else ""
        raise ConfigError(
            f"{error_subject} fails{location}: {type(error).__name__}: {str(error).rstrip('.')}. It is called with the "
            f"network, here a {type(network).__name__}, whose layers depend on the plan, the preset and train.method."
        ) from error
    if not isinstance(result, nn.Module | None):
        raise ConfigError(f"{error_subject} returned a {type(result).__name__}. Return nothing, or the whole network.")
    return network if result is None else result


def _reject_lazy_layers(network: nn.Module, error_subject: str) -> None:
    lazy_names = [name for name, weight in network.named_parameters() if nn.parameter.is_lazy(weight)]
    if lazy_names:
        raise ConfigError(
            f"{error_subject} adds the lazy {join_truncated(lazy_names)}. State their sizes, as in nn.Linear(64, 2)."
        )


def _reject_misspelt_layer(snapshots: Mapping[nn.Module, Snapshot], error_subject: str) -> None:
    """Raise a `ConfigError` if a change only added layers under new attribute names, which no ``forward`` calls.

    An example is ``network.haed = nn.Linear(64, 2)``, which was meant to replace ``network.head``.
    """
    unused_layers = []
    for layer, snapshot in snapshots.items():
        added_names = _list_added_children(layer, snapshot)
        snapshot_without_added = [(key, *value) for key, *value in _take_snapshot(layer) if key not in added_names]
        if snapshot_without_added != snapshot:
            return  # the change also modified something that existed, which may call the added layers
        unused_layers += [(layer, name) for name in added_names]
    if unused_layers:
        layer, name = unused_layers[0]
        suggestion = did_you_mean(name, [child for child in layer._modules if child != name])
        raise ConfigError(
            f"{error_subject} gives a {type(layer).__name__} the new layer {name!r}, which nothing calls.{suggestion} "
            "Replace a block that the system's page names, or wrap one."
        )


def _list_added_children(layer: nn.Module, snapshot: Snapshot) -> list[str]:
    """Return the names of a layer's children that are not in its snapshot, and that its old code would not call."""
    if isinstance(layer, _CONTAINERS):  # a container or its owner iterates over all children
        return []
    known_names = {key for key, *_ in snapshot} | {"temporal_stage"}  # prediction looks up this child by its name
    return [name for name in layer._modules if name not in known_names]


def _unfreeze_copy(layer: nn.Module, base_weights: Container[nn.Parameter]) -> None:
    """Make a copied layer trainable, like any new layer. Weights that it shares with the base keep their flag."""
    for weight in layer.parameters(recurse=False):
        weight.requires_grad_(weight.requires_grad or weight not in base_weights)


def _compare_parameters(network: nn.Module, base_parameters: Mapping[nn.Parameter, _BaseParameter]) -> ParameterChanges:
    """Compare the parameters of a changed network with those of its base. They are matched by identity."""
    new_names = set()
    former_names = {}
    requires_grad = {}
    for name, weight in network.named_parameters():
        base = base_parameters.get(weight)
        if base is None:
            new_names.add(name)
        else:
            former_names[name] = base.name
        if base is None or base.requires_grad != weight.requires_grad:
            requires_grad[name] = weight.requires_grad
    original_names = tuple(base.name for base in base_parameters.values())
    return ParameterChanges(frozenset(new_names), former_names, original_names, requires_grad)


def _expose_temporal_stage(network: nn.Module, changed_network: nn.Module) -> None:
    """If the change wrapped the network, put its ``temporal_stage`` on the wrapper, where prediction looks for it."""
    temporal_stage = getattr(network, "temporal_stage", None)
    contains_stage = any(layer is temporal_stage for layer in changed_network.modules())
    if contains_stage and not hasattr(changed_network, "temporal_stage"):
        vars(changed_network)["temporal_stage"] = temporal_stage  # `setattr` would register the submodule again


def _take_snapshot(layer: nn.Module) -> Snapshot:
    """Record the class, attributes, hooks, children and weights of a layer, so that any modification is detected."""
    snapshot: Snapshot = [("__class__", type(layer))]
    for name, attribute in vars(layer).items():
        # PyTorch keeps parameters, buffers, children and hooks in dicts, which are recorded entry by entry.
        entries = attribute if isinstance(attribute, dict) else {name: attribute}
        for key, value in entries.items():
            if isinstance(value, Tensor):
                checksum = None if value.is_meta else repr(value.detach().sum(dtype=torch.float64).item())
                snapshot.append((key, id(value), value.shape, value.requires_grad, checksum))
            else:
                snapshot.append((key, value if isinstance(value, nn.Module) else repr(value)))
    return snapshot
