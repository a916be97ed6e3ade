"""The plugin registry: discovers plugins, loads each in isolation, and looks components up by name.

A *plugin* is a module that an installed package (a *distribution*) names in the entry point group ``medvid.plugins``.
It implements pluggy hooks (`medvid_core.hookspecs`), which are of two main sorts:

- A *provider* hook, such as ``medvid_models``, returns *specs*: descriptions of models, losses and other *components*.
  `load_registry` calls each of these once, and keeps the specs in a `Registry`.
- An *observer* hook, such as ``medvid_step_ended``, is notified of events while a command runs; see `Observers`.

The rest of medvid finds a component by its name, to which the distribution can be added if the name is ambiguous::

    registry().get(ModelSpec, "my-model")
    registry().get(ModelSpec, "my-plugin/my-model")

Loading has five stages: ``import`` the module, check its ``api`` version, check the names of its ``hooks``,
``register`` it with pluggy, and call its provider hooks. A plugin that fails affects only itself: any error but Ctrl-C
becomes a `PluginProblem` that names the distribution, the stage and the cause.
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
from typing import Any, NamedTuple, cast

import pluggy

from medvid_core import hookspecs, specs
from medvid_core.errors import ConfigError, MedvidError, PluginError, ReportError, did_you_mean, find_remedy
from medvid_core.remedies import MAX_LISTED_NAMES
from medvid_core.specs import PLUGIN_API, Card, ModelSpec, Spec, resolve

ENTRY_POINT_GROUP = "medvid.plugins"


class ComponentKind(NamedTuple):
    """The hook that provides one kind of component, and the type of spec that this hook must return."""

    hook: str
    spec_type: type[Spec]


KINDS: Mapping[str, ComponentKind] = {
    "model": ComponentKind("medvid_models", specs.ModelSpec),
    "dataset": ComponentKind("medvid_datasets", specs.DatasetSpec),
    "loss": ComponentKind("medvid_losses", specs.LossSpec),
    "metric": ComponentKind("medvid_metrics", specs.MetricSpec),
    "preprocessor": ComponentKind("medvid_preprocessors", specs.PreprocessorSpec),
    "task": ComponentKind("medvid_tasks", specs.TaskSpec),
    "reader": ComponentKind("medvid_readers", specs.ReaderSpec),
    "writer": ComponentKind("medvid_writers", specs.WriterSpec),
    "command": ComponentKind("medvid_commands", specs.CommandSpec),
    "tracker": ComponentKind("medvid_trackers", specs.TrackerSpec),
    "pooling": ComponentKind("medvid_poolings", specs.PoolingSpec),
    "baseline": ComponentKind("medvid_baselines", specs.BaselineSpec),
}
"""Every kind of component that a plugin can offer, by name."""

REPORT_HOOKS = ("medvid_scored", "medvid_predicted")
"""The observer hooks that write reports. Unlike those of other observers, their errors end the command."""

_HOOK_NAMES = [name for name in vars(hookspecs) if name.startswith("medvid_")]

_HOOKIMPL_ATTRIBUTE = f"{hookspecs.PROJECT}_impl"
"""Where ``@hookimpl`` leaves its options on a function."""

UPGRADE_ADVICE = "Upgrade the plugin; its author finds what changed in medvid's changelog."

is_loading = ContextVar("is_loading", default=False)
"""Whether plugins are being loaded, in which case the registry cannot be queried yet."""


# -- Looking up components ---------------------------------------------------------------------------------------------


@functools.cache
def registry() -> Registry:
    """Return the registry of installed plugins, loaded once in each process."""
    return load_registry()


@dataclass
class Registry:
    """Everything the installed plugins offer, and what went wrong with the rest.

    Attributes:
        manager: pluggy's manager, with which the plugins are registered.
        provided: the components that the provider hooks have returned, for each kind in `KINDS`.
        problems: the failures of plugins so far.
        distributions: the version of each distribution whose plugin was loaded.
        tasks: a cache of the tasks that were requested so far; see `medvid_core.tasks.get_task`.
    """

    manager: pluggy.PluginManager
    provided: dict[str, list[RegistryEntry]] = field(default_factory=lambda: {kind: [] for kind in KINDS})
    problems: list[PluginProblem] = field(default_factory=list)
    distributions: dict[str, str] = field(default_factory=dict)
    tasks: dict[str, Any] = field(default_factory=dict)

    def find(self, kind: str, name: str) -> RegistryEntry:
        """Return the component of this kind that ``name`` (short or ``distribution/name``) refers to.

        Raises:
            PluginError: no plugin offers the name, or several do.
        """
        if not isinstance(name, str):
            raise PluginError(f"A {type(name).__name__} is not a name. Give the {kind} by its name.")
        normalised_name = normalise_name(name)
        candidates = [entry for entry in self.provided[kind] if normalised_name in entry.names]
        if len(candidates) == 1:
            return candidates[0]
        if candidates:
            names = " or ".join(sorted(entry.full_name for entry in candidates))
            raise PluginError(f"The {kind} {name!r} is offered by several plugins. Say which: {names}.")
        # No plugin lists the name, but one may still resolve it, such as that of a network passed to the Python API.
        if (unlisted := self.manager.hook.medvid_unlisted(kind=kind, name=normalised_name)) is not None:
            return RegistryEntry("python", "", unlisted)
        raise PluginError(self._describe_unknown_name(kind, name))

    def _describe_unknown_name(self, kind: str, name: str) -> str:
        """Return the error message for a name that no plugin offers, with the names that the user may have meant."""
        known_names = sorted({entry.spec.name for entry in self.provided[kind]})
        suggestion = did_you_mean(normalise_name(name), known_names)
        lists_all_names = kind == "model" or len(known_names) <= MAX_LISTED_NAMES
        if lists_all_names:
            advice = f"{suggestion} Known: {', '.join(known_names) or 'none'}."
        else:
            advice = suggestion or " See the names in: medvid-run plugins."
        failures = [str(problem) for problem in self.problems]  # a plugin that failed to load may offer the name
        return "\n".join([f"No {kind} is called '{name}'.{advice}", *failures])

    def get[S: Spec](self, spec_type: type[S], name: str) -> S:
        """Return the spec of this type that ``name`` refers to. Errors: as in `find`."""
        kind = next(kind for kind in KINDS if KINDS[kind].spec_type is spec_type)
        return cast(S, self.find(kind, name).spec)

    def names(self, kind: str) -> set[str]:
        """Return every name that `find` accepts, normalised."""
        return {name for entry in self.provided[kind] for name in entry.names}

    def name_of(self, kind: str, spec: Spec) -> str:
        """Return the name that refers to this spec and no other: short if unique, else ``distribution/name``."""
        short_name = normalise_name(spec.name)
        namesakes = [entry for entry in self.provided[kind] if normalise_name(entry.spec.name) == short_name]
        if len(namesakes) <= 1:
            return spec.name
        return next(entry.full_name for entry in namesakes if entry.spec is spec)

    def record_problem(self, distribution: str, stage: str, error: BaseException) -> PluginProblem:
        """Record what went wrong with a plugin, once, and return it."""
        problem = PluginProblem(distribution, stage, _summarise_error(error))
        if problem not in self.problems:
            self.problems.append(problem)
        return problem

    def probe_path[S: Spec](
        self, spec_type: type[S], field_name: str, path: Path, failures: list[PluginProblem]
    ) -> Iterator[tuple[S, object]]:
        """Call the function that each spec names in ``field_name`` on a path, and yield the spec with the result.

        This asks every reader or data set, for example, whether it recognises a user's file. A function that raises
        affects only its own plugin: the problem is recorded, and added to ``failures``.
        """
        for entry in itertools.chain(*self.provided.values()):
            if not isinstance(entry.spec, spec_type):
                continue
            reference = getattr(entry.spec, field_name)
            if not reference:
                continue
            try:
                result = resolve(reference)(path)
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                failures.append(self.record_problem(entry.distribution, field_name, error))
            else:
                yield entry.spec, result

    def specs[S: Spec](self, spec_type: type[S]) -> Iterator[S]:
        """Yield every spec of one type, in the order of distributions."""
        for entries in self.provided.values():
            for entry in entries:
                if isinstance(entry.spec, spec_type):
                    yield entry.spec


@dataclass(frozen=True)
class RegistryEntry:
    """A spec and the distribution it comes from.

    Attributes:
        distribution: the name of the distribution.
        version: the version of the distribution.
        spec: the component.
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
        distributions = (self.distribution, *self.formerly)
        full_names = [f"{distribution}/{self.spec.name}" for distribution in distributions]
        return {normalise_name(name) for name in (self.spec.name, *full_names)}


def normalise_name(name: str) -> str:
    """Return the form in which names are compared: lower case, with ``-`` for ``_``."""
    return name.lower().replace("_", "-")


@dataclass(frozen=True)
class PluginProblem:
    """What went wrong with one plugin.

    Attributes:
        distribution: the installed distribution the plugin belongs to.
        stage: the step that failed. In loading, it is ``import``, ``api``, ``hooks``, ``register`` or the name of a
            provider hook. Later, it is the spec's field that `Registry.probe_path` has called: ``can_read``, ``hint``
            or ``recognises``.
        cause: the error in one line.
    """

    distribution: str
    stage: str
    cause: str

    def __str__(self) -> str:
        return f"Plugin {self.distribution} failed at stage '{self.stage}': {self.cause}"


def _summarise_error(error: BaseException) -> str:
    text = str(error).strip().splitlines()
    return f"{type(error).__name__}: {text[0]}" if text else type(error).__name__


# -- Loading plugins ---------------------------------------------------------------------------------------------------


def load_registry(entry_points: Sequence[importlib.metadata.EntryPoint] | None = None) -> Registry:
    """Load the given entry points, or all installed ones of the group ``medvid.plugins``."""
    if entry_points is None:
        entry_points = list(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP))
    registry = Registry(_create_manager())
    with is_loading.set(True):
        for entry_point in sorted(entry_points, key=lambda ep: (ep.dist.name if ep.dist else "", ep.name)):
            _load_plugin(registry, entry_point)
    _complete_derived_models(registry)
    _record_unknown_tasks(registry)
    return registry


def _create_manager() -> pluggy.PluginManager:
    manager = pluggy.PluginManager(hookspecs.PROJECT)
    manager.add_hookspecs(hookspecs)
    return manager


def _load_plugin(registry: Registry, entry_point: importlib.metadata.EntryPoint) -> None:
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
        problem = registry.record_problem(distribution, stage, error)
        # Warn, since results may change silently without the plugin's hooks. Worker processes do not repeat this.
        has_lost_hooks = stage in ("hooks", "register")
        is_main_process = multiprocessing.parent_process() is None
        if has_lost_hooks and is_main_process:
            warnings.warn(f"{problem} Until then, medvid works without this plugin.", stacklevel=2)
        return
    registry.distributions[distribution] = version
    _collect_specs(registry, module, distribution, version)


def _collect_specs(registry: Registry, module: ModuleType, distribution: str, version: str) -> None:
    """Call each provider hook of one plugin, and register its specs. One faulty spec rejects all those of its hook."""
    for kind, (hook, spec_type) in KINDS.items():
        hook_caller = getattr(registry.manager.hook, hook)
        implementations = [impl for impl in hook_caller.get_hookimpls() if impl.plugin is module]
        if not implementations:
            continue
        try:
            if any(impl.wrapper or impl.hookwrapper for impl in implementations):
                raise PluginError("wraps what others offer; only observers can be wrapped")
            offered = [spec for impl in implementations for spec in _require_list(impl.function(), spec_type)]
            _check_offered_specs(registry, kind, offered, distribution)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            registry.record_problem(distribution, hook, error)
        else:
            formerly = tuple(getattr(module, "MEDVID_FORMERLY", ()))
            registry.provided[kind] += [RegistryEntry(distribution, version, spec, formerly) for spec in offered]


def _complete_derived_models(registry: Registry) -> None:
    """Complete the specs of derived models. This comes last, since a base model may belong to any other plugin."""
    models = []
    for entry in registry.provided["model"]:
        spec = cast(ModelSpec, entry.spec)
        is_draft = bool(spec.base) and not spec.build  # a derived model that has not inherited from its base yet
        try:
            models.append(replace(entry, spec=inherit_from_base(registry, spec)) if is_draft else entry)
        except MedvidError as error:
            registry.record_problem(entry.distribution, KINDS["model"].hook, error)
    registry.provided["model"] = models


def inherit_from_base(registry: Registry, draft: ModelSpec) -> ModelSpec:
    """Complete the spec of a derived model (see ``medvid.derive``) with the fields of its base model.

    The ``draft`` is the spec as the user's plugin offers it, with only the name and the changes. The base model's
    published results and citation do not apply to the changed model. So the result has no ``tables``, and its card
    keeps only what concerns the pretrained weights.
    """
    base_entry = registry.find("model", draft.base)
    base = cast(ModelSpec, base_entry.spec)
    require_underived_base(base)
    difference = "a changed network" if draft.change else "another recipe"
    summary = f"{base.name} with {difference}. What was published about {base.name} does not hold for it."
    card = Card(summary=summary, weights=base.card.weights, weights_license=base.card.weights_license)
    derived_fields = {name: getattr(draft, name) for name in ("name", "change", "overrides", "added_settings")}
    config = draft.config if draft.added_settings else base.config
    return replace(base, base=base_entry.full_name, config=config, card=card, tables={}, **derived_fields)


def require_underived_base(base: ModelSpec) -> None:
    """Raise a `ConfigError` if the model to derive from is derived itself."""
    if base.base:
        raise ConfigError(f"{base.name} is derived itself. Derive from {base.base}, and make both changes in one.")


# -- Checking a plugin and its specs -----------------------------------------------------------------------------------


def _check_api(module: ModuleType) -> None:
    """Require the plugin's API version (major, minor) to have this core's major number, and no later minor one."""
    api: Any = getattr(module, "MEDVID_PLUGIN_API", None)
    is_pair_of_integers = isinstance(api, tuple) and len(api) == 2 and all(isinstance(number, int) for number in api)
    if not is_pair_of_integers:
        raise PluginError(f"MEDVID_PLUGIN_API is {api!r}; it must be a pair of integers such as {PLUGIN_API!r}.")
    if api > PLUGIN_API:
        raise PluginError(f"it needs plugin API {api}, but this core has {PLUGIN_API}. Upgrade medvid-core.")
    plugin_major, _ = api
    core_major, _ = PLUGIN_API
    if plugin_major < core_major:
        raise PluginError(f"it was written for plugin API {api}, but this core has {PLUGIN_API}. {UPGRADE_ADVICE}")


def _check_hooks(module: ModuleType) -> None:
    """Reject a plugin with an unknown hook, or with a function that is named like a hook but lacks ``@hookimpl``."""
    check_hook_names(module)
    for name, value in vars(module).items():
        is_undecorated_function = inspect.isroutine(value) and not hasattr(value, _HOOKIMPL_ATTRIBUTE)
        if not is_undecorated_function:
            continue
        if name in _HOOK_NAMES:
            raise PluginError(f"{name!r} is not called: write @hookimpl above it.")
        if name.startswith("medvid_") and (suggestion := did_you_mean(name, _HOOK_NAMES)):
            raise PluginError(f"{name!r} is no hook.{suggestion} Write @hookimpl above it, too.")


def check_hook_names(plugin: object) -> None:
    """Raise `PluginError` if a plugin, tracker or callback implements a hook that does not exist."""
    for _, function, hook in _list_hooks(plugin):
        is_unknown_hook = hook not in _HOOK_NAMES
        if is_unknown_hook and not getattr(function, _HOOKIMPL_ATTRIBUTE)["optionalhook"]:
            raise PluginError(f"there is no hook {hook!r}.{did_you_mean(hook, _HOOK_NAMES)}")


def _list_hooks(plugin: object) -> Iterator[tuple[str, Callable[..., Any], str]]:
    """Yield the name of each ``@hookimpl`` function of a module or object, the function, and its hook's name.

    The two names differ only if the function is decorated with ``@hookimpl(specname=...)``.
    """

    def is_hook_implementation(value: object) -> bool:
        return inspect.isroutine(value) and hasattr(value, _HOOKIMPL_ATTRIBUTE)

    for name, function in inspect.getmembers(plugin, is_hook_implementation):
        options = getattr(function, _HOOKIMPL_ATTRIBUTE)
        yield name, function, options["specname"] or name


def _require_list(returned: Any, spec_type: type[Spec]) -> list[Any]:
    if not isinstance(returned, Iterable):
        description = "None" if returned is None else f"a {type(returned).__name__}"
        raise TypeError(f"returned {description}, expected a list of {spec_type.__name__}")
    return list(returned)


def _check_offered_specs(registry: Registry, kind: str, offered: Sequence[Any], distribution: str) -> None:
    """Reject specs of the wrong type, and a name that a distribution offers twice."""
    spec_type = KINDS[kind].spec_type
    registered = [entry.spec for entry in registry.provided[kind] if entry.distribution == distribution]
    taken_names = {normalise_name(spec.name) for spec in registered}
    for spec in offered:
        if not isinstance(spec, spec_type):
            raise TypeError(f"returned a {type(spec).__name__}, expected {spec_type.__name__}")
        _check_spec_fields(spec)
        if normalise_name(spec.name) in taken_names:
            raise PluginError(f"offers the {kind} {spec.name!r} twice")
        taken_names.add(normalise_name(spec.name))


def _check_spec_fields(spec: Spec) -> None:
    """Reject fields of the wrong type, which would break listing or look-up for all plugins."""
    if not isinstance(spec.name, str) or not spec.name:
        raise TypeError(f"name={spec.name!r} of a {type(spec).__name__}; it must be text")
    if not isinstance(spec.card, Card):
        raise TypeError(f"card={spec.card!r} of {spec.name!r}; it must be a Card")
    tasks = getattr(spec, "tasks", ())
    if not isinstance(tasks, tuple | list) or not all(isinstance(task, str) for task in tasks):
        raise TypeError(f"tasks={tasks!r} of {spec.name!r}; it must be a tuple of names")


def _record_unknown_tasks(registry: Registry) -> None:
    """Record a problem for each component whose tasks no plugin offers, since no data could ever fit it."""
    known_tasks = [entry.spec.name for entry in registry.provided["task"]]
    if not known_tasks:
        return
    for kind in ("model", "dataset", "loss", "metric"):
        for entry in registry.provided[kind]:
            spec_tasks = getattr(entry.spec, "tasks", ())
            if spec_tasks and set(spec_tasks).isdisjoint(known_tasks):
                error = PluginError(
                    f"the {kind} {entry.spec.name!r} is for the task {spec_tasks[0]!r}, which no plugin offers."
                    f"{did_you_mean(spec_tasks[0], known_tasks)} Known: {', '.join(known_tasks)}."
                )
                registry.record_problem(entry.distribution, KINDS[kind].hook, error)


# -- Notifying observers -----------------------------------------------------------------------------------------------

type _Handler = Callable[[BaseException], None]
"""Is called with the exception that an observer has raised."""


class Observers:
    """Notifies the observers of a run or a result, and isolates their errors.

    An error in an observer has one of three effects:

    - If the observer has an entry in ``handlers``, that function gets the error, and the observer stays active.
    - Otherwise, in one of the `REPORT_HOOKS`, it is raised as a `ReportError`.
    - In any other hook, it gives a warning, and this hook of the observer is not called again.

    pluggy calls the hooks, so ``tryfirst``, ``wrapper`` and the like work as its documentation says.

    Args:
        installed_plugins: the registry; None to call only ``run_observers``.
        run_observers: additional observers of this run only, by name.
        enabled: false on all but the main process.
        handlers: exception handlers, by the name of an observer.
    """

    def __init__(
        self,
        installed_plugins: Registry | None,
        run_observers: Mapping[str, object] | None = None,
        enabled: bool = True,
        handlers: Mapping[str, _Handler] | None = None,
    ) -> None:
        self._manager = _create_manager()
        run_observers = run_observers or {}
        handlers = handlers or {}
        for observer in run_observers.values():
            check_hook_names(observer)
        if not enabled:
            return
        installed = installed_plugins.manager.list_name_plugin() if installed_plugins else ()
        for name, plugin in (*installed, *run_observers.items()):
            self._manager.register(_guard_hooks(plugin, name, handlers.get(name)), name)

    def notify(self, hook: str, **arguments: Any) -> None:
        """Call every implementation of ``hook`` that has not failed before.

        Raises:
            ReportError: one of `REPORT_HOOKS` failed.
        """
        getattr(self._manager.hook, hook)(**arguments)


def _guard_hooks(plugin: object, name: str, handler: _Handler | None) -> ModuleType:
    """Return a substitute for the plugin that pluggy can register: its hooks, with errors handled as in `Observers`."""
    guarded = ModuleType(name)
    for function_name, function, hook_name in _list_hooks(plugin):
        is_fatal_on_error = not handler and hook_name in REPORT_HOOKS
        if not is_fatal_on_error:
            function = _guard_observer(function, name, function_name, handler)
        elif not inspect.isgeneratorfunction(function):  # a hook wrapper must stay a generator function
            function = guard_report(f"Plugin {name}")(function)
        setattr(guarded, function_name, function)
    return guarded


def _guard_observer(
    function: Callable[..., Any], plugin: str, hook: str, handler: _Handler | None
) -> Callable[..., Any]:
    """Wrap an observer in an `_ObserverGuard`.

    An observer that is a generator is one of pluggy's hook wrappers: it runs up to its ``yield`` before the other
    observers, and to its end after them. Both halves are guarded.
    """
    guard = _ObserverGuard(plugin, hook, handler)

    @functools.wraps(function)
    def observer(*arguments: Any, **keywords: Any) -> Any:
        return guard.call(function, *arguments, **keywords)

    @functools.wraps(function)
    def wrapper(*arguments: Any, **keywords: Any) -> Generator[None, Any, Any]:
        generator = function(*arguments, **keywords)
        guard.call(next, generator, None)  # run it up to its `yield`
        result = yield
        guard.call(_finish_wrapper, generator, result)
        return result

    return wrapper if inspect.isgeneratorfunction(function) else observer


@dataclass
class _ObserverGuard:
    """Catches the errors of one observer. The first gives a warning, and later calls then do nothing.

    With a ``handler``, every error is passed to that function instead, and the observer stays active.
    """

    plugin: str
    hook: str
    handler: _Handler | None
    has_failed: bool = False

    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Return the result of the function; None if it raises, or if an earlier call has failed."""
        if self.has_failed:
            return None
        try:
            return function(*arguments, **keywords)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # panics in Rust code are not subclasses of Exception
            if self.handler:
                return self.handler(error)
            self.has_failed = True
            problem = f"the observer {self.hook} raised {_summarise_error(error)}"
            warnings.warn(f"Plugin {self.plugin}: {problem}; it is not called again.", stacklevel=2)
            return None


def _finish_wrapper(wrapper: Generator[None, Any, Any], result: Any) -> None:
    """Run the code after the ``yield`` of a hook wrapper, and discard what it returns."""
    with contextlib.suppress(StopIteration):
        wrapper.send(result)


@contextlib.contextmanager
def guard_report(author: str) -> Iterator[None]:
    """Turn an unexpected error of a report into a `ReportError`, which says that the result itself is safe."""
    try:
        yield
    except BaseException as error:
        if isinstance(error, MedvidError | KeyboardInterrupt | SystemExit) or find_remedy(error):
            raise  # these explain themselves; and after a full disk, it would be wrong to say that the result is safe
        raise ReportError(
            f"{author} cannot show the result: {_summarise_error(error)}. Tables, masks and model are written."
        ) from error
