"""The names and specs of the objects that a program brings. Imports no torch."""

import functools
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from medvid.own.conventions import takes_batch, unwrap_partial
from medvid.own.derivation import Change, get_change
from medvid_core.errors import ConfigError, PluginError, quoted
from medvid_core.plugins import normalise, registry
from medvid_core.specs import Candidate, Card, ClipSpec, LossSpec, MetricSpec, ModelSpec, Spec, TaskSpec, resolve

PREFIX = "own-"

DISTRIBUTION = "python/"
"""What the full name of every brought object begins with."""

_SUFFIX = r"--\d+|-[0-9a-f]{6}"
"""What tells a network or loss from its namesakes: a number or, up to 0.9.0, a checksum."""

_ADAPTERS = {
    "model": "medvid.own.network:build_network",
    "loss": "medvid.own.functions:FunctionLoss",
    "metric": "medvid.own.functions:build_metric",
}
"""The kinds that have a spec. The settings name an optimiser or a transform without the registry."""

_ARGUMENTS = {
    "model": "model=build",
    "loss": "loss=my_loss",
    "metric": "metrics=[my_metric]",
    "optimizer": "optimizer=my_optimizer",
    "transform": "transform=my_transform",
}

_RECIPE = {"loss": "auto", "optimizer.lr": 2e-3, "schedule.name": "cosine", "schedule.unit": "step"}
_CANDIDATE = Candidate(
    summary="your own",
    settings={"schedule.warmup": 0.05},
    sides=(64, 96, 128, 160, 192, 224, 256),
    refine="medvid.own.cost:measure_candidate",
)

_objects: dict[tuple[str, str], Any] = {}
"""What the running call has brought, by kind and name."""

_specs: dict[tuple[str, str], Spec] = {}
"""Specs outlive the call, because a loaded model goes on asking for its own."""


def is_own(name: str) -> bool:
    """Whether a short or full name is that of a brought object, other than a derived model."""
    return name.startswith((PREFIX, DISTRIBUTION + PREFIX))


def choose_name(thing: Any) -> str:
    """Return the name of an object."""
    if isinstance(thing, ModelSpec) and thing.base:
        return thing.name
    return _make_name(thing.name if isinstance(thing, ModelSpec) else getattr(thing, "__name__", type(thing).__name__))


def shorten_name(name: str) -> str:
    """Return a name for a table: without its distribution, and without what tells it from namesakes."""
    return re.sub(rf"^{PREFIX}(.+?)({_SUFFIX})?$", r"\1", name.rpartition("/")[2])


def number_name(plain: str, number: int) -> str:
    """Return the name of one of several namesakes, counted from 1.

    The first gets its number only if `shorten_name` would otherwise not give the plain name back, as for
    ``unet_128128``. So whatever that function takes off has been added by medvid.
    """
    is_unambiguous = PREFIX + shorten_name(plain) == plain
    return plain if number == 1 and is_unambiguous else f"{plain}--{number}"


def name_with_options(thing: Any) -> str:
    """Return the name of an object; that of a `functools.partial` holds its function and its plain arguments."""
    if not isinstance(thing, functools.partial) or hasattr(thing, "__name__"):
        return choose_name(thing)
    options = [*(("", value) for value in thing.args), *thing.keywords.items()]
    words = [f"{key} {value}" for key, value in options if re.fullmatch(r"[\w.,\[\] -]{1,24}", str(value))]
    return _make_name(" ".join([choose_name(unwrap_partial(thing)).removeprefix(PREFIX), *words]))


def _make_name(label: str) -> str:
    return PREFIX + "-".join(re.findall(r"[^\W_]+", label.lower()))


@contextmanager
def bring(kind: str, name: str, thing: Any) -> Iterator[str]:
    """Let the registry find an object until the block ends, and yield its short name."""
    key = _make_key(kind, name)
    short = name.rpartition("/")[2]
    if not is_own(name) and (key[1] in registry().names(kind) or _objects.get(key, thing) != thing):
        raise ConfigError(f"Another {kind} is called {short!r}. Use that one by name, or give derive another name.")
    outer = dict(_objects)
    if kind in _ADAPTERS and _specs.get(key) != (spec := _make_spec(kind, short, thing)):
        _specs[key] = spec
    _objects[key] = thing
    try:
        yield short
    finally:
        _objects.clear()
        _objects.update(outer)


def _make_key(kind: str, name: str) -> tuple[str, str]:
    return kind, normalise(name.rpartition("/")[2])


def get_object(kind: str, name: str) -> Any:
    """Return a brought object. PluginError: the running call has not brought it."""
    if (key := _make_key(kind, name)) not in _objects:
        if not is_own(name):
            raise PluginError(
                f"The model {name.rpartition('/')[2]!r} was made by medvid.derive, and medvid's files hold no code. "
                "Pass what derive returns again in Python, as model=ours; for other weights, use create_model(ours, "
                "weights=FILE). The commands need a plugin with the same name and change: medvid-run plugins new "
                f"{quoted(key[1])} --from MODEL writes one."
            )
        instead = " An evaluation can do without it: set metrics=auto." if kind == "metric" else ""
        raise PluginError(
            f"The {kind} {key[1]!r} is code of your own, and medvid's files hold no code. Pass it again in Python, "
            f"as {_ARGUMENTS[kind]}; the commands can use only what a plugin offers.{instead}"
        )
    return _objects[key]


def get_brought_names(kind: str) -> dict[str, Any]:
    """Return the objects of a kind that the running call has brought, by name."""
    return {name: thing for (its_kind, name), thing in _objects.items() if its_kind == kind}


def set_direction(name: str, higher_is_better: bool) -> None:
    """Record in a brought metric's spec which way it points. That is known only once it is built for its outputs."""
    spec = _specs["metric", name]
    assert isinstance(spec, MetricSpec)
    _specs["metric", name] = replace(spec, higher_is_better=higher_is_better)


def find_spec(kind: str, name: str) -> Spec | None:
    """Return the spec of a brought object. A loss or metric has one even if it is absent: a run can be read without."""
    key = _make_key(kind, name)
    is_derived = kind == "model" and (key in _objects or name.startswith(DISTRIBUTION))
    if kind not in _ADAPTERS or not (is_own(name) or is_derived):
        return None
    if is_derived and (successor := find_successor(name)):
        return successor
    if key not in _specs:
        _specs[key] = _make_spec(*key, get_object(kind, name) if kind == "model" else None)
    return _specs[key]


def find_successor(name: str) -> ModelSpec | None:
    """Return the derived model that a plugin offers under the name that a program has given to its own, if any."""
    short = _make_key("model", name)[1]
    spec = registry().get(ModelSpec, short) if short in registry().names("model") else None
    return spec if spec and spec.base else None


def _make_spec(kind: str, name: str, thing: Any) -> Spec:
    tasks = tuple(spec.name for spec in registry().specs(TaskSpec))
    build, card = f"{__name__}:{kind} {name}", Card(summary=f"A {kind} that a program has brought.")
    if isinstance(thing, ModelSpec) and thing.base:
        return replace(thing, name=name, change=thing.change and Change(name, f"{__name__}:change {name}"))
    if isinstance(thing, ModelSpec):
        return replace(thing, name=name, build=build)
    if kind == "loss":
        may_read_heads = thing is None or takes_batch(thing)
        return LossSpec(name=name, tasks=tasks, build=build, may_read_heads=may_read_heads, card=card)
    if kind == "metric":
        return MetricSpec(name=name, tasks=tasks, build=build, card=card)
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
        return get_change(get_object("model", name))
    if kind not in _ADAPTERS or not name:
        raise AttributeError(reference)
    return functools.partial(resolve(_ADAPTERS[kind]), name)
