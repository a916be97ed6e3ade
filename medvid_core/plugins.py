"""The plugin registry: discovers plugins, loads each in isolation, and looks components up by name.

A *plugin* is a module that an installed package (a *distribution*) names in the entry point group ``medvid.plugins``.
It implements pluggy hooks (`medvid_core.hookspecs`), which are of two main sorts:

- A *provider* hook, such as ``medvid_models``, returns *specs*: descriptions of models, losses and other *components*.
  `load_registry` calls each of these once, and keeps the specs in a `Registry`.
- An *observer* hook, such as ``medvid_step_ended``, is notified of events; see `medvid_core.observers`.

The rest of medvid finds a component by its name, to which the distribution can be added if the name is ambiguous::

    registry().get(ModelSpec, "my-model")
    registry().get(ModelSpec, "my-plugin/my-model")

Loading has five stages: ``import`` the module, check its ``api`` version, check the names of its ``hooks``,
``register`` it with pluggy, and call its provider hooks. The checks are in `medvid_core.plugin_checks`. A plugin that
fails affects only itself: any error but Ctrl-C becomes a `PluginProblem` that names the distribution, stage and cause.
"""

import functools
import importlib.metadata
import itertools
import multiprocessing
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, cast

import pluggy

from medvid_core import hookspecs, plugin_checks, specs
from medvid_core.errors import ConfigError, MedvidError, PluginError, did_you_mean
from medvid_core.remedies import MAX_LISTED_NAMES
from medvid_core.specs import Card, ModelSpec, Spec, resolve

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
        unlisted_spec = self.manager.hook.medvid_unlisted(kind=kind, name=normalised_name)
        if unlisted_spec is not None:
            return RegistryEntry(distribution="python", version="", spec=unlisted_spec)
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
        problem = PluginProblem(distribution, stage, summarise_error(error))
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


def summarise_error(error: BaseException) -> str:
    """Return an error's type and the first line of its message, as in ``ValueError: bad size``."""
    text = str(error).strip().splitlines()
    return f"{type(error).__name__}: {text[0]}" if text else type(error).__name__


# -- Loading plugins ---------------------------------------------------------------------------------------------------


def load_registry(entry_points: Sequence[importlib.metadata.EntryPoint] | None = None) -> Registry:
    """Load the given entry points, or all installed ones of the group ``medvid.plugins``."""
    if entry_points is None:
        entry_points = list(importlib.metadata.entry_points(group=ENTRY_POINT_GROUP))
    registry = Registry(create_manager())
    with is_loading.set(True):
        for entry_point in sorted(entry_points, key=lambda ep: (ep.dist.name if ep.dist else "", ep.name)):
            _load_plugin(registry, entry_point)
    _complete_derived_models(registry)
    _record_unknown_tasks(registry)
    return registry


def create_manager() -> pluggy.PluginManager:
    """Return a pluggy manager that knows medvid's hooks, and has no plugins yet."""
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
        plugin_checks.check_api(module)
        stage = "hooks"
        plugin_checks.check_hooks(module)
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
            offered = plugin_checks.call_providers(implementations, spec_type)
            _check_offered_specs(registry, kind, offered, distribution)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            registry.record_problem(distribution, hook, error)
        else:
            formerly = tuple(getattr(module, "MEDVID_FORMERLY", ()))
            registry.provided[kind] += [RegistryEntry(distribution, version, spec, formerly) for spec in offered]


def _check_offered_specs(registry: Registry, kind: str, offered: Sequence[Any], distribution: str) -> None:
    """Reject specs of the wrong type, and a name that a distribution offers twice."""
    spec_type = KINDS[kind].spec_type
    registered = [entry.spec for entry in registry.provided[kind] if entry.distribution == distribution]
    taken_names = {normalise_name(spec.name) for spec in registered}
    for spec in offered:
        if not isinstance(spec, spec_type):
            raise TypeError(f"returned a {type(spec).__name__}, expected {spec_type.__name__}")
        plugin_checks.check_spec_fields(spec)
        if normalise_name(spec.name) in taken_names:
            raise PluginError(f"offers the {kind} {spec.name!r} twice")
        taken_names.add(normalise_name(spec.name))


def _complete_derived_models(registry: Registry) -> None:
    """Complete the specs of derived models. Drop those whose base model is unknown or unusable.

    This runs after all plugins are loaded, since a base model may belong to any of them.
    """
    usable_models = []
    for entry in registry.provided["model"]:
        spec = cast(ModelSpec, entry.spec)
        is_draft = bool(spec.base) and not spec.build  # a derived model that has not inherited from its base yet
        if not is_draft:
            usable_models.append(entry)
            continue
        try:
            usable_models.append(replace(entry, spec=inherit_from_base(registry, spec)))
        except MedvidError as error:
            registry.record_problem(entry.distribution, KINDS["model"].hook, error)
    registry.provided["model"] = usable_models


def inherit_from_base(registry: Registry, draft: ModelSpec) -> ModelSpec:
    """Complete the spec of a derived model (see ``medvid.derive``) with the fields of its base model.

    A *derived* model is another model, its *base*, with a changed network or other default settings. The ``draft`` is
    the spec as the user's plugin offers it, with only the name and the changes.

    The base model's published results and citation do not apply to the changed model. So the result has no ``tables``,
    and its ``card`` (the description for users) keeps only what concerns the pretrained weights.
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
