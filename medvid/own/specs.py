"""Temporary registration of custom objects (networks, losses, metrics and others), with their names and specs.

medvid selects components by name, in settings such as ``loss=dice``, and looks up each name's *spec* (its declaration)
in the plugin registry. This module lets a Python object take the same route. For ``medvid.train(loss=my_loss)``:

1. `choose_name` names the function ``own-my-loss``. Only this name goes into the settings and the stored files.
2. `register_temporarily` keeps the function under that name until the call ends, and makes a spec for it.
3. The registry finds no plugin with that name, and falls back to `find_spec`, through the hook ``medvid_unlisted``.
4. The spec's ``build`` is a text of the form ``module:attribute``, here ``medvid.own.specs:loss own-my-loss``. This
   module's ``__getattr__`` resolves it to the adapter for losses, which fetches the function by its name.

A model from `medvid.derive` is registered in the same way, but keeps the name that the user gave it.

Imports no torch.
"""

import functools
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from medvid.own.conventions import takes_batch, unwrap_partial
from medvid.own.derivation import NetworkChange, get_change
from medvid_core.errors import ConfigError, PluginError, shell_quote
from medvid_core.plugins import normalise_name, registry
from medvid_core.specs import Candidate, Card, ClipSpec, LossSpec, MetricSpec, ModelSpec, Spec, TaskSpec, resolve

PREFIX = "own-"
"""The prefix of the short name of every custom object, other than a derived model."""

DISTRIBUTION = "python/"
"""The prefix of the full name of every custom object."""

_SUFFIX = r"--\d+|-[0-9a-f]{6}"
"""The suffix that distinguishes objects with the same name: a number or, up to 0.9.0, a checksum."""

_ADAPTERS = {
    "model": "medvid.own.network.building:build_network",
    "loss": "medvid.own.functions.losses:FunctionLoss",
    "metric": "medvid.own.functions.metrics:build_metric",
}
"""For each kind that has a spec, what builds the component from a name. Optimisers and transforms have no spec."""

_ARGUMENTS = {
    "model": "model=build",
    "loss": "loss=my_loss",
    "metric": "metrics=[my_metric]",
    "optimizer": "optimizer=my_optimizer",
    "transform": "transform=my_transform",
}
"""For each kind, how the Python API takes such an object. Error messages quote this."""

# The default training settings of a custom network, and the configuration that the planner may choose for it.
_RECIPE = {"loss": "auto", "optimizer.lr": 2e-3, "schedule.name": "cosine", "schedule.unit": "step"}
_CANDIDATE = Candidate(
    summary="your own",
    settings={"schedule.warmup": 0.05},
    sides=(64, 96, 128, 160, 192, 224, 256),
    refine="medvid.own.cost:measure_candidate",
)

_objects: dict[tuple[str, str], Any] = {}
"""The objects that the current call has registered, by kind and name."""

_specs: dict[tuple[str, str], Spec] = {}
"""Their specs. These outlive the call, because a loaded model keeps looking up its spec."""


def is_custom_name(name: str) -> bool:
    """Return whether a short or full name belongs to a custom object, other than a derived model."""
    return name.startswith((PREFIX, DISTRIBUTION + PREFIX))


def choose_name(component: Any) -> str:
    """Return the registry name of a custom object, such as ``own-my-loss`` for the function ``my_loss``."""
    if isinstance(component, ModelSpec):
        return component.name if component.base else _make_name(component.name)
    return _make_name(getattr(component, "__name__", type(component).__name__))


def shorten_name(name: str) -> str:
    """Return a name for display, without its distribution, the prefix ``own-`` and any suffix."""
    return re.sub(rf"^{PREFIX}(.+?)({_SUFFIX})?$", r"\1", name.rpartition("/")[2])


def add_name_suffix(base_name: str, number: int) -> str:
    """Return the name of the ``number``-th object with this base name, counted from 1.

    The first gets a suffix only if `shorten_name` would otherwise cut its base name, as for ``unet_128128``. So
    whatever that function removes was added by medvid.
    """
    is_unambiguous = PREFIX + shorten_name(base_name) == base_name
    return base_name if number == 1 and is_unambiguous else f"{base_name}--{number}"


def name_with_options(component: Any) -> str:
    """Return the name of an object. That of a `functools.partial` includes its function and its short arguments."""
    if not isinstance(component, functools.partial) or hasattr(component, "__name__"):
        return choose_name(component)
    options = [*(("", value) for value in component.args), *component.keywords.items()]
    option_texts = [f"{key} {value}" for key, value in options if re.fullmatch(r"[\w.,\[\] -]{1,24}", str(value))]
    return _make_name(" ".join([choose_name(unwrap_partial(component)).removeprefix(PREFIX), *option_texts]))


def _make_name(label: str) -> str:
    return PREFIX + "-".join(re.findall(r"[^\W_]+", label.lower()))


@contextmanager
def register_temporarily(kind: str, name: str, component: Any) -> Iterator[str]:
    """Context manager that makes an object available in the registry, and yields its short name."""
    key = _make_key(kind, name)
    short_name = name.rpartition("/")[2]
    # Only a derived model lacks the prefix, so only its name can collide with a plugin's or another object's.
    if not is_custom_name(name) and _is_name_taken(key, component):
        raise ConfigError(
            f"Another {kind} is called {short_name!r}. Use that one by name, or give derive another name."
        )
    outer_objects = dict(_objects)
    if kind in _ADAPTERS:
        spec = _make_spec(kind, short_name, component)
        if _specs.get(key) != spec:  # an equal spec keeps its identity, by which the registry recognises it
            _specs[key] = spec
    _objects[key] = component
    try:
        yield short_name
    finally:
        _objects.clear()
        _objects.update(outer_objects)


class _Key(NamedTuple):
    """Identifies a custom object by its kind, such as ``loss``, and its normalised short name."""

    kind: str
    name: str


def _make_key(kind: str, name: str) -> _Key:
    return _Key(kind, normalise_name(name.rpartition("/")[2]))


def _is_name_taken(key: _Key, component: Any) -> bool:
    """Return whether a plugin, or a registered object other than ``component``, already has this name."""
    return key.name in registry().names(key.kind) or _objects.get(key, component) != component


def get_registered_object(kind: str, name: str) -> Any:
    """Return a registered custom object. Raises a `PluginError` if the current call has not registered it."""
    key = _make_key(kind, name)
    if key not in _objects:
        if not is_custom_name(name):
            raise PluginError(
                f"The model {name.rpartition('/')[2]!r} was made by medvid.derive, and medvid's files hold no code. "
                "Pass what derive returns again in Python, as model=ours; for other weights, use create_model(ours, "
                "weights=FILE). The commands need a plugin with the same name and change: medvid-run plugins new "
                f"{shell_quote(key.name)} --from MODEL writes one."
            )
        metric_hint = " An evaluation can do without it: set metrics=auto." if kind == "metric" else ""
        raise PluginError(
            f"The {kind} {key.name!r} is code of your own, and medvid's files hold no code. Pass it again in Python, "
            f"as {_ARGUMENTS[kind]}; the commands can use only what a plugin offers.{metric_hint}"
        )
    return _objects[key]


def get_registered_objects(kind: str) -> dict[str, Any]:
    """Return the objects of a kind that the current call has registered, by name."""
    return {name: component for (object_kind, name), component in _objects.items() if object_kind == kind}


def set_direction(name: str, higher_is_better: bool) -> None:
    """Record in a custom metric's spec whether higher is better. That is known only once the metric is built."""
    spec = _specs["metric", name]
    assert isinstance(spec, MetricSpec)
    _specs["metric", name] = replace(spec, higher_is_better=higher_is_better)


def find_spec(kind: str, name: str) -> Spec | None:
    """Return the spec of a custom object, or None.

    A loss or metric gets a spec even if it is not registered, so that a stored run can be read without it.
    """
    key = _make_key(kind, name)
    is_derived = kind == "model" and (key in _objects or name.startswith(DISTRIBUTION))
    if kind not in _ADAPTERS or not (is_custom_name(name) or is_derived):
        return None
    # If a script's derived model has since been moved into a plugin, the plugin's model takes its place.
    if is_derived and (successor := find_plugin_successor(name)):
        return successor
    if key not in _specs:
        component = get_registered_object(kind, name) if kind == "model" else None
        _specs[key] = _make_spec(kind, key.name, component)
    return _specs[key]


def find_plugin_successor(name: str) -> ModelSpec | None:
    """Return the derived model that a plugin provides under the same name as one derived in a script, if any."""
    short_name = _make_key("model", name).name
    spec = registry().get(ModelSpec, short_name) if short_name in registry().names("model") else None
    return spec if spec and spec.base else None


def _make_spec(kind: str, name: str, component: Any) -> Spec:
    """Return the spec of a custom object. ``component`` is None for a loss or metric that is not registered."""
    tasks = tuple(spec.name for spec in registry().specs(TaskSpec))
    build = f"{__name__}:{kind} {name}"  # resolved by this module's __getattr__
    card = Card(summary=f"A {kind} that a program has brought.")
    if isinstance(component, ModelSpec) and component.base:
        # A derived model keeps the `build` of its base model. Its change function is looked up by name when needed.
        change = component.change and NetworkChange(name, f"{__name__}:change {name}")
        return replace(component, name=name, change=change)
    if isinstance(component, ModelSpec):
        return replace(component, name=name, build=build)
    if kind == "loss":
        may_read_heads = component is None or takes_batch(component)
        return LossSpec(name=name, tasks=tasks, build=build, may_read_heads=may_read_heads, card=card)
    if kind == "metric":
        return MetricSpec(name=name, tasks=tasks, build=build, card=card)
    # A plain network declares nothing, so it is offered for all tasks, with a generic clip shape and recipe.
    return ModelSpec(
        name=name,
        tasks=tasks,
        build=build,
        card=card,
        clip=ClipSpec(frames=8, size=(128, 128), fixed_frames=True, fixed_size=True),
        recipe=_RECIPE,
        presets={"tiny": {"clip.frames": 2, "clip.size": (32, 32)}, "small": {"clip.frames": 4, "clip.size": (64, 64)}},
        candidates=(_CANDIDATE,),
        unused_parameters=("*",),  # which ones get no gradient is unknown
    )


def __getattr__(reference: str) -> Any:
    """Resolve the ``build`` or ``change`` of a spec from `_make_spec`."""
    kind, _, name = reference.partition(" ")
    if kind == "change" and name:
        return get_change(get_registered_object("model", name))
    if kind not in _ADAPTERS or not name:
        raise AttributeError(reference)
    return functools.partial(resolve(_ADAPTERS[kind]), name)
