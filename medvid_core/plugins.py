"""Find plugins, load each in isolation, and look names up.

A plugin that fails to load affects only itself: every step (import, API check, registration, each provider call) is
guarded against everything but Ctrl-C, and a failure becomes a `Problem` that names the distribution, the stage and the
cause.
"""

import contextlib
import functools
import importlib.metadata
import inspect
import itertools
import multiprocessing
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import pluggy

from medvid_core import hookspecs, specs
from medvid_core.errors import ConfigError, MedvidError, PluginError, ReportError, did_you_mean, find_remedy
from medvid_core.remedies import MOST_NAMES
from medvid_core.specs import PLUGIN_API, Card, ModelSpec, Spec, resolve

GROUP = "medvid.plugins"

KINDS: Mapping[str, tuple[str, type[Spec]]] = {
    "model": ("medvid_models", specs.ModelSpec),
    "dataset": ("medvid_datasets", specs.DatasetSpec),
    "loss": ("medvid_losses", specs.LossSpec),
    "metric": ("medvid_metrics", specs.MetricSpec),
    "preprocessor": ("medvid_preprocessors", specs.PreprocessorSpec),
    "task": ("medvid_tasks", specs.TaskSpec),
    "reader": ("medvid_readers", specs.ReaderSpec),
    "writer": ("medvid_writers", specs.WriterSpec),
    "command": ("medvid_commands", specs.CommandSpec),
    "tracker": ("medvid_trackers", specs.TrackerSpec),
    "pooling": ("medvid_poolings", specs.PoolingSpec),
    "baseline": ("medvid_baselines", specs.BaselineSpec),
}
"""Kind of thing → the hook that provides it and the type it must return."""

REPORTS = ("medvid_scored", "medvid_predicted")
"""Hooks whose errors end the command."""

_HOOKS = [name for name in vars(hookspecs) if name.startswith("medvid_")]

_MARK = f"{hookspecs.PROJECT}_impl"
"""Where ``@hookimpl`` leaves its options on a function."""

UPGRADE = "Upgrade the plugin; its author finds what changed in medvid's changelog."

is_loading = ContextVar("is_loading", default=False)
"""Whether plugins are being loaded, so that the registry cannot be asked yet."""


@dataclass(frozen=True)
class Problem:
    """What went wrong with one plugin.

    Attributes:
        distribution: the installed distribution the plugin belongs to.
        stage: ``import``, ``api``, ``register``, ``hooks``, the name of a provider hook, ``can_read``, ``hint``
            or ``recognises``.
        cause: the error in one line.
    """

    distribution: str
    stage: str
    cause: str

    def __str__(self) -> str:
        return f"Plugin {self.distribution} failed at stage '{self.stage}': {self.cause}"


@dataclass(frozen=True)
class Provided:
    """A spec and the distribution it comes from.

    Attributes:
        distribution: its name.
        version: its version.
        spec: what it offers.
        formerly: distributions that offered it before; their names occur in model files and configurations.
    """

    distribution: str
    version: str
    spec: Spec
    formerly: tuple[str, ...] = ()

    @property
    def full_name(self) -> str:
        """``distribution/name``: unique whatever else is installed."""
        return f"{self.distribution}/{self.spec.name}"

    @functools.cached_property
    def names(self) -> set[str]:
        """Every name that refers to it, normalised."""
        homes = (self.distribution, *self.formerly)
        return {normalise(name) for name in (self.spec.name, *(f"{home}/{self.spec.name}" for home in homes))}


def normalise(name: str) -> str:
    """Lower case, with ``_`` as ``-``: how names are compared."""
    return name.lower().replace("_", "-")


@dataclass
class Registry:
    """Everything the installed plugins offer, and what went wrong with the rest.

    ``tasks`` holds the tasks requested so far, see `medvid_core.tasks.task_named`.
    """

    manager: pluggy.PluginManager
    provided: dict[str, list[Provided]] = field(default_factory=lambda: {kind: [] for kind in KINDS})
    problems: list[Problem] = field(default_factory=list)
    distributions: dict[str, str] = field(default_factory=dict)
    tasks: dict[str, Any] = field(default_factory=dict)

    def find(self, kind: str, name: str) -> Provided:
        """Return the one thing of this kind that ``name`` (short or ``distribution/name``) refers to.

        Raises:
            PluginError: no plugin offers the name, or several do.
        """
        if not isinstance(name, str):
            raise PluginError(f"A {type(name).__name__} is not a name. Give the {kind} by its name.")
        wanted = normalise(name)
        candidates = [p for p in self.provided[kind] if wanted in p.names]
        if len(candidates) == 1:
            return candidates[0]
        if candidates:
            names = " or ".join(sorted(p.full_name for p in candidates))
            raise PluginError(f"The {kind} {name!r} is offered by several plugins. Say which: {names}.")
        if (unlisted := self.manager.hook.medvid_unlisted(kind=kind, name=wanted)) is not None:
            return Provided("python", "", unlisted)
        known = sorted({p.spec.name for p in self.provided[kind]})
        lines = [f"No {kind} is called '{name}'.{did_you_mean(wanted, known)} Known: {', '.join(known) or 'none'}."]
        if kind != "model" and len(known) > MOST_NAMES:
            remedy = did_you_mean(wanted, known).strip() or "See the names in: medvid-run plugins."
            lines = [f"No {kind} is called '{name}'. {remedy}"]
        lines += [str(problem) for problem in self.problems]
        raise PluginError("\n".join(lines))

    def get[S: Spec](self, spec_type: type[S], name: str) -> S:
        """Return the spec of this type that ``name`` refers to. Errors: as in `find`."""
        kind = next(kind for kind, (_, offered) in KINDS.items() if offered is spec_type)
        return cast(S, self.find(kind, name).spec)

    def names(self, kind: str) -> set[str]:
        """Return every name that `find` accepts, normalised."""
        return {name for p in self.provided[kind] for name in p.names}

    def name_of(self, kind: str, spec: Spec) -> str:
        """Return the name that refers to this spec and no other: short if unique, else ``distribution/name``."""
        same = [p for p in self.provided[kind] if normalise(p.spec.name) == normalise(spec.name)]
        return spec.name if len(same) <= 1 else next(p.full_name for p in same if p.spec is spec)

    def note_problem(self, distribution: str, stage: str, error: BaseException) -> Problem:
        """Record what went wrong with a plugin, once, and return it."""
        problem = Problem(distribution, stage, _first_line(error))
        if problem not in self.problems:
            self.problems.append(problem)
        return problem

    def asked[S: Spec](
        self, spec_type: type[S], what: str, path: Path, failed: list[Problem]
    ) -> Iterator[tuple[S, object]]:
        """Yield each spec that names a function in its field ``what``, with that function's answer for a path.

        A function that raises affects only its own plugin: the problem is recorded, and added to ``failed``.
        """
        for entry in itertools.chain(*self.provided.values()):
            if not isinstance(entry.spec, spec_type) or not (reference := getattr(entry.spec, what)):
                continue
            try:
                answer = resolve(reference)(path)
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                failed.append(self.note_problem(entry.distribution, what, error))
            else:
                yield entry.spec, answer

    def specs[S: Spec](self, spec_type: type[S]) -> Iterator[S]:
        """Yield every spec of one type, in the order of distributions."""
        for entries in self.provided.values():
            for entry in entries:
                if isinstance(entry.spec, spec_type):
                    yield entry.spec


def _first_line(error: BaseException) -> str:
    text = str(error).strip().splitlines()
    return f"{type(error).__name__}: {text[0]}" if text else type(error).__name__


def _check_api(module: ModuleType) -> None:
    api = getattr(module, "MEDVID_PLUGIN_API", None)
    if not (isinstance(api, tuple) and len(api) == 2 and all(isinstance(number, int) for number in api)):
        raise PluginError(f"MEDVID_PLUGIN_API is {api!r}; it must be a pair of integers such as {PLUGIN_API!r}.")
    if api[0] > PLUGIN_API[0] or (api[0] == PLUGIN_API[0] and api[1] > PLUGIN_API[1]):
        raise PluginError(f"it needs plugin API {api}, this core speaks {PLUGIN_API}. Upgrade medvid-core.")
    if api[0] < PLUGIN_API[0]:
        raise PluginError(f"it was written for plugin API {api}, this core speaks {PLUGIN_API}. {UPGRADE}")


def _list_hooks(plugin: object) -> Iterator[tuple[str, Callable[..., Any], str]]:
    """Yield the name of each marked function of a module or an object, the function, and the hook that it answers."""
    for name, function in inspect.getmembers(plugin, lambda value: inspect.isroutine(value) and hasattr(value, _MARK)):
        yield name, function, getattr(function, _MARK)["specname"] or name


def check_hook_names(plugin: object) -> None:
    """Raise `PluginError` for a plugin, tracker or callback that would wait in vain for a call."""
    for _, function, hook in _list_hooks(plugin):
        if hook not in _HOOKS and not getattr(function, _MARK)["optionalhook"]:
            raise PluginError(f"there is no hook {hook!r}.{did_you_mean(hook, _HOOKS)}")


def _check_hooks(module: ModuleType) -> None:
    check_hook_names(module)
    for name, value in vars(module).items():
        if inspect.isroutine(value) and not hasattr(value, _MARK):
            if name in _HOOKS:
                raise PluginError(f"{name!r} is not called: write @hookimpl above it.")
            if name.startswith("medvid_") and did_you_mean(name, _HOOKS):
                raise PluginError(f"{name!r} is no hook.{did_you_mean(name, _HOOKS)} Write @hookimpl above it, too.")


def _listed(returned: Any, spec_type: type[Spec]) -> list[Any]:
    if not isinstance(returned, Iterable):
        what = "None" if returned is None else f"a {type(returned).__name__}"
        raise TypeError(f"returned {what}, expected a list of {spec_type.__name__}")
    return list(returned)


def _check_fields(spec: Spec) -> None:
    """Refuse fields of the wrong type that would break a listing, or a look-up, for everyone."""
    if not isinstance(spec.name, str) or not spec.name:
        raise TypeError(f"name={spec.name!r} of a {type(spec).__name__}; it must be text")
    if not isinstance(spec.card, Card):
        raise TypeError(f"card={spec.card!r} of {spec.name!r}; it must be a Card")
    tasks = getattr(spec, "tasks", ())
    if not isinstance(tasks, tuple | list) or not all(isinstance(task, str) for task in tasks):
        raise TypeError(f"tasks={tasks!r} of {spec.name!r}; it must be a tuple of names")


def _provide(registry: Registry, module: ModuleType, distribution: str, version: str) -> None:
    """Call each provider hook of one plugin and keep what it returns."""
    for kind, (hook, spec_type) in KINDS.items():
        found = [each for each in getattr(registry.manager.hook, hook).get_hookimpls() if each.plugin is module]
        if not found:
            continue
        try:
            if any(each.wrapper or each.hookwrapper for each in found):
                raise PluginError("wraps what others offer; only observers can be wrapped")
            offered = [spec for each in found for spec in _listed(each.function(), spec_type)]
            seen = {normalise(p.spec.name) for p in registry.provided[kind] if p.distribution == distribution}
            for spec in offered:
                if not isinstance(spec, spec_type):
                    raise TypeError(f"returned a {type(spec).__name__}, expected {spec_type.__name__}")
                _check_fields(spec)
                if normalise(spec.name) in seen:
                    raise PluginError(f"offers the {kind} {spec.name!r} twice")
                seen.add(normalise(spec.name))
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            registry.note_problem(distribution, hook, error)
        else:
            formerly = tuple(getattr(module, "MEDVID_FORMERLY", ()))
            registry.provided[kind] += [Provided(distribution, version, spec, formerly) for spec in offered]


def _load_one(registry: Registry, entry_point: importlib.metadata.EntryPoint) -> None:
    """Import, check and register one plugin; a failure becomes a problem."""
    metadata = entry_point.dist
    distribution = metadata.name if metadata else entry_point.value
    version = metadata.version if metadata else "unknown"
    stage = "import"
    try:
        module = entry_point.load()
        stage = "api"
        _check_api(module)
        stage = "hooks"
        _check_hooks(module)
        stage = "register"
        registry.manager.register(module, name=f"{distribution}:{entry_point.name}")
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        problem = registry.note_problem(distribution, stage, error)
        # Results may change without its hooks, though no name goes missing. Workers need not repeat this.
        if stage in ("hooks", "register") and multiprocessing.parent_process() is None:
            warnings.warn(f"{problem} Until then, medvid works without this plugin.", stacklevel=2)
        return
    registry.distributions[distribution] = version
    _provide(registry, module, distribution, version)


def _create_manager() -> pluggy.PluginManager:
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    return manager


def load_registry(entry_points: Sequence[importlib.metadata.EntryPoint] | None = None) -> Registry:
    """Load the given entry points, or all installed ones of the group ``medvid.plugins``."""
    if entry_points is None:
        entry_points = list(importlib.metadata.entry_points(group=GROUP))
    registry = Registry(_create_manager())
    with is_loading.set(True):
        for entry_point in sorted(entry_points, key=lambda ep: (ep.dist.name if ep.dist else "", ep.name)):
            _load_one(registry, entry_point)
    _complete_derived_models(registry)
    _check_tasks(registry)
    return registry


def refuse_derived_base(base: ModelSpec) -> None:
    """Raise a `ConfigError` if the model to derive from is derived itself."""
    if base.base:
        raise ConfigError(f"{base.name} is derived itself. Derive from {base.base}, and make both changes in one.")


def inherit(registry: Registry, draft: ModelSpec) -> ModelSpec:
    """Return a derived model with all that its base model has, except for what is true only of the papers' network."""
    provided = registry.find("model", draft.base)
    base = cast(ModelSpec, provided.spec)
    refuse_derived_base(base)
    difference = "a changed network" if draft.change else "another recipe"
    summary = f"{base.name} with {difference}. What was published about {base.name} does not hold for it."
    card = Card(summary=summary, weights=base.card.weights, weights_license=base.card.weights_license)
    own = {name: getattr(draft, name) for name in ("name", "change", "overrides", "added_settings")}
    config = draft.config if draft.added_settings else base.config
    return replace(base, base=provided.full_name, config=config, card=card, tables={}, **own)


def _complete_derived_models(registry: Registry) -> None:
    """Let derived models inherit, now that all plugins are loaded."""
    models = []
    for entry in registry.provided["model"]:
        spec = cast(ModelSpec, entry.spec)
        try:
            models.append(replace(entry, spec=inherit(registry, spec)) if spec.base and not spec.build else entry)
        except MedvidError as error:
            registry.note_problem(entry.distribution, KINDS["model"][0], error)
    registry.provided["model"] = models


def _check_tasks(registry: Registry) -> None:
    """Record components for tasks that no plugin offers: no data would ever fit them."""
    tasks = [entry.spec.name for entry in registry.provided["task"]]
    for kind in ("model", "dataset", "loss", "metric"):
        for entry in registry.provided[kind]:
            named = getattr(entry.spec, "tasks", ())
            if tasks and named and not {*named} & {*tasks}:
                registry.note_problem(
                    entry.distribution,
                    KINDS[kind][0],
                    PluginError(
                        f"the {kind} {entry.spec.name!r} is for the task {named[0]!r}, which no plugin offers."
                        f"{did_you_mean(named[0], tasks)} Known: {', '.join(tasks)}."
                    ),
                )


@functools.cache
def registry() -> Registry:
    """Return the registry of installed plugins, loaded once in each process."""
    return load_registry()


type _Handler = Callable[[BaseException], None]


class Observers:
    """Calls the hooks that observe runs or show results; an observer that raises is reported once and not called again.

    pluggy calls them, so ``tryfirst``, ``wrapper`` and the like work as its documentation says.

    Args:
        loaded: the installed plugins; None if only ``own`` observe.
        own: observers of this run only, by name.
        enabled: false on all but the main process.
        handlers: by the name of an observer, what takes its exceptions instead. Such an observer is called again.
    """

    def __init__(
        self,
        loaded: Registry | None,
        own: Mapping[str, object] | None = None,
        enabled: bool = True,
        handlers: Mapping[str, _Handler] | None = None,
    ) -> None:
        self._manager = _create_manager()
        for observer in (own or {}).values():
            check_hook_names(observer)
        installed = loaded.manager.list_name_plugin() if loaded else ()
        for name, plugin in (*installed, *(own or {}).items()) if enabled else ():
            self._manager.register(_guarded(plugin, name, (handlers or {}).get(name)), name)

    def notify(self, hook: str, **arguments: Any) -> None:
        """Call every implementation of ``hook`` that has not failed before.

        Raises:
            ReportError: one of `REPORTS` failed.
        """
        getattr(self._manager.hook, hook)(**arguments)


def _guarded(plugin: object, name: str, handle: _Handler | None) -> ModuleType:
    """Return the hooks of a plugin, each guarded."""
    guarded = ModuleType(name)
    for hook, function, called in _list_hooks(plugin):
        if handle or called not in REPORTS:
            function = _guard(function, name, hook, handle)
        elif not inspect.isgeneratorfunction(function):
            function = guard_report(f"Plugin {name}")(function)
        setattr(guarded, hook, function)
    return guarded


def _end(wrapper: Generator[None, Any, Any], result: Any) -> None:
    with contextlib.suppress(StopIteration):
        wrapper.send(result)


@contextlib.contextmanager
def guard_report(author: str) -> Iterator[None]:
    """Turn an unexpected error of a report into a `ReportError`, which says that the result itself is safe."""
    try:
        yield
    except BaseException as error:
        if isinstance(error, MedvidError | KeyboardInterrupt | SystemExit) or find_remedy(error):
            raise  # after a full disk, the result is unfinished
        raise ReportError(
            f"{author} cannot show the result: {_first_line(error)}. Tables, masks and model are written."
        ) from error


def _guard(function: Callable[..., Any], plugin: str, hook: str, handle: _Handler | None) -> Callable[..., Any]:
    """Return an observer, or a wrapper of observers, that does nothing once it has raised."""
    failed = False

    def attempt(call: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        nonlocal failed
        if failed:
            return None
        try:
            return call(*arguments, **named)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # panics in Rust code are not subclasses of Exception
            if handle:
                return handle(error)
            failed = True
            told = f"Plugin {plugin}: the observer {hook} raised {_first_line(error)}; it is not called again."
            warnings.warn(told, stacklevel=2)
            return None

    @functools.wraps(function)
    def observer(*arguments: Any, **named: Any) -> Any:
        return attempt(function, *arguments, **named)

    @functools.wraps(function)
    def wrapper(*arguments: Any, **named: Any) -> Generator[None, Any, Any]:
        inner = function(*arguments, **named)
        attempt(next, inner, None)
        result = yield
        attempt(_end, inner, result)
        return result

    return wrapper if inspect.isgeneratorfunction(function) else observer
