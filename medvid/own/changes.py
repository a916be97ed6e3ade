"""Apply the change of a derived model to a network, and record which layers it has added or altered."""

import dataclasses
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from medvid.own.conventions import unwrap_partial
from medvid_core.errors import ConfigError, did_you_mean, few
from medvid_core.specs import ModelSpec

_MARK = "medvid_is_changed"
"""The attribute by which a layer of a derived model says whether the change has added or altered it."""

_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)

type Snapshot = list[tuple[object, ...]]
"""The name of each attribute of a layer, followed by what describes its value."""


@dataclass(frozen=True)
class Changes:
    """What a change has done to the parameters of a network. The default describes a network that is not derived.

    Attributes:
        new: the names of the parameters that the change has added, also in the place of others.
        former_names: for each parameter that it has kept, the name in the unchanged network.
        original: the names of all parameters of the unchanged network.
        learning: whether a parameter learns, for the new ones and for those that the change has frozen or unfrozen.
    """

    new: frozenset[str] = frozenset()
    former_names: Mapping[str, str] = dataclasses.field(default_factory=dict)
    original: tuple[str, ...] = ()
    learning: Mapping[str, bool] = dataclasses.field(default_factory=dict)


def get_changes(network: nn.Module) -> Changes:
    """Return what `apply_change` has recorded in a network."""
    return getattr(network, "medvid_changes", Changes())


def is_changed(part: nn.Module) -> bool:
    """Whether the change of a derived model has added or altered any layer of a network, or of a part of it."""
    return any(getattr(layer, _MARK, False) for layer in part.modules())


def apply_change(network: nn.Module, change: Callable[[nn.Module], object], model: str) -> nn.Module:
    """Return the network as the derived ``model`` has it. Later random numbers are those that the base model would get.

    Raises:
        ConfigError: the change fails, returns something else than a network, or adds layers without a size.
    """
    names = {weight: name for name, weight in network.named_parameters()}
    learnt = {weight: weight.requires_grad for weight in names}
    for layer in network.modules():
        setattr(layer, _MARK, False)  # a copy of the layer will carry this too
    before = {layer: _take_snapshot(layer) for layer in network.modules()}
    whose = f"The change of {model}, {getattr(unwrap_partial(change), '__name__', type(change).__name__)},"
    changed = _call_change(network, change, whose)
    if lazy := [name for name, weight in changed.named_parameters() if nn.parameter.is_lazy(weight)]:
        raise ConfigError(f"{whose} adds the lazy {few(lazy)}. State their sizes, as in nn.Linear(64, 2).")
    if changed is network:
        _refuse_misspelt_layer(before, whose)
    for layer in changed.modules():
        if layer not in before and hasattr(layer, _MARK):  # the copy of a frozen layer is a new layer, and learns
            for weight in layer.parameters(recurse=False):
                weight.requires_grad_(weight.requires_grad or weight not in names)
        setattr(layer, _MARK, before.get(layer) != _take_snapshot(layer))
    stage = getattr(network, "temporal_stage", None)
    if any(layer is stage for layer in changed.modules()) and not hasattr(changed, "temporal_stage"):
        vars(changed)["temporal_stage"] = stage  # prediction looks for it here, and not inside a wrapper
    weights = dict(changed.named_parameters())
    changed.medvid_changes = Changes(  # type: ignore[assignment]  # plain data on a module
        new=frozenset(name for name, weight in weights.items() if weight not in names),
        former_names={name: names[weight] for name, weight in weights.items() if weight in names},
        original=tuple(names.values()),
        learning={name: each.requires_grad for name, each in weights.items() if learnt.get(each) != each.requires_grad},
    )
    return changed


def refuse_idle_change(network: nn.Module, spec: ModelSpec) -> None:
    """Raise a `ConfigError` if a derived model has just the network of its base model."""
    if spec.change and not is_changed(network):
        raise ConfigError(
            f"The change of {spec.name} changes nothing in this {type(network).__name__}, whose layers depend on the "
            "plan, the preset and train.method. Assign new layers to their parents, as in parent.layer = MyLayer()."
        )


def _refuse_misspelt_layer(before: Mapping[nn.Module, Snapshot], whose: str) -> None:
    """Raise a `ConfigError` if a change has only added layers under new names, which no ``forward`` can know."""
    strays = []
    for layer, earlier in before.items():
        known = {key for key, *_ in earlier} | {"temporal_stage"}
        added = [] if isinstance(layer, _CONTAINERS) else [name for name in layer._modules if name not in known]
        if [entry for entry in _take_snapshot(layer) if entry[0] not in added] != earlier:
            return
        strays += [(layer, name) for name in added]
    if strays:
        layer, name = strays[0]
        meant = did_you_mean(name, [child for child in layer._modules if child != name])
        raise ConfigError(
            f"{whose} gives a {type(layer).__name__} the new layer {name!r}, which nothing calls.{meant} Replace a "
            "block that the system's page names, or wrap one."
        )


def _call_change(network: nn.Module, change: Callable[[nn.Module], object], whose: str) -> nn.Module:
    try:
        with torch.random.fork_rng(devices=()):
            returned = change(network)
    except Exception as error:
        called = traceback.extract_tb(error.__traceback__)[1:]
        place = f" at line {called[0].lineno} of {called[0].filename}" if called else ""
        raise ConfigError(
            f"{whose} fails{place}: {type(error).__name__}: {str(error).rstrip('.')}. It is called with the network, "
            f"here a {type(network).__name__}, whose layers depend on the plan, the preset and train.method."
        ) from error
    if not isinstance(returned, nn.Module | None):
        raise ConfigError(f"{whose} returned a {type(returned).__name__}. Return nothing, or the whole network.")
    return network if returned is None else returned


def _take_snapshot(layer: nn.Module) -> Snapshot:
    """Describe the class, attributes, hooks, children and weights of a layer, so that any edit of them shows."""
    snapshot: Snapshot = [("__class__", type(layer))]
    for name, attribute in vars(layer).items():
        for key, value in attribute.items() if isinstance(attribute, dict) else [(name, attribute)]:
            if isinstance(value, Tensor):
                total = None if value.is_meta else repr(value.detach().sum(dtype=torch.float64).item())
                snapshot.append((key, id(value), value.shape, value.requires_grad, total))
            else:
                snapshot.append((key, value if isinstance(value, nn.Module) else repr(value)))
    return snapshot
