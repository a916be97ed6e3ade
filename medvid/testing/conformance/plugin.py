"""Conformance tests of every plugin: fast imports, valid names, resolvable references and filled-in cards."""

import dataclasses
import importlib
import importlib.metadata
import re

import pytest

from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.testing.subject import (
    PluginUnderTest,
    find_heavy_imports,
    get_plugin_under_test,
    iterate_references,
    list_required_references,
)
from medvid_core.config.settings import PRESETS
from medvid_core.plan import Choice
from medvid_core.plugins import RegistryEntry, registry
from medvid_core.specs import PLUGIN_API, CommandSpec, ModelSpec, TaskSpec, resolve

_NAME_PATTERN = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on all that the distribution offers."""
    subject = get_plugin_under_test(metafunc)
    components = subject.provided
    ids = [f"{kind}-{entry.spec.name}" for kind, entry in components]
    if "subject" in metafunc.fixturenames:
        metafunc.parametrize("subject", [subject], ids=[subject.distribution])
    if "module_name" in metafunc.fixturenames:
        metafunc.parametrize("module_name", subject.modules)
    if "provided" in metafunc.fixturenames:
        metafunc.parametrize("provided", [entry for _, entry in components], ids=ids)
    if "configured" in metafunc.fixturenames:
        with_config = {
            test_id: entry for test_id, (_, entry) in zip(ids, components, strict=True) if hasattr(entry.spec, "config")
        }
        metafunc.parametrize("configured", list(with_config.values()), ids=list(with_config))
    if "preset" in metafunc.fixturenames:
        pairs = [(entry, preset) for entry in subject.of_kind("model") for preset in PRESETS]
        ids = [f"{entry.spec.name}-{preset}" for entry, preset in pairs]
        metafunc.parametrize(("model", "preset"), pairs, ids=ids)


def test_import_is_light(module_name: str) -> None:
    """Importing the plugin module imports no torch, nor anything else that takes seconds."""
    heavy = find_heavy_imports((module_name,))
    assert not heavy, f"importing {module_name} imports {', '.join(heavy)}: name heavy parts as 'module:attribute'"


def test_speaks_the_plugin_api(module_name: str) -> None:
    """The plugin module declares the plugin API that it was written for, and this core supports it."""
    api = getattr(importlib.import_module(module_name), "MEDVID_PLUGIN_API", None)
    assert api is not None, f"{module_name} has no MEDVID_PLUGIN_API"
    assert api[0] == PLUGIN_API[0], f"{module_name} is written for plugin API {api}, this core speaks {PLUGIN_API}"
    assert api <= PLUGIN_API, f"{module_name} is written for plugin API {api}, this core speaks {PLUGIN_API}"


def test_loads_without_problems(subject: PluginUnderTest) -> None:
    """Every hook returns what it should."""
    assert not subject.problems, "\n".join(str(problem) for problem in subject.problems)


def test_offers_something(subject: PluginUnderTest) -> None:
    """The plugin offers a model, a data set, a loss, a metric or a preprocessor."""
    assert subject.provided, f"{subject.distribution} offers nothing"


def test_name_is_legal(provided: RegistryEntry) -> None:
    """Names hold lower-case letters, digits and single dashes between them."""
    name = provided.spec.name
    if isinstance(provided.spec, TaskSpec):  # core's own are older than this rule
        name = name.replace("_", "-")
    if isinstance(provided.spec, CommandSpec):  # may be two words
        name = name.replace(" ", "-", 1)
    assert _NAME_PATTERN.fullmatch(name), f"{name!r} must be lower case: letters and digits, joined by '-'"


def test_tasks_are_known(provided: RegistryEntry) -> None:
    """Tasks are those that medvid knows, and at least one if this kind of component has tasks."""
    tasks = getattr(provided.spec, "tasks", None)
    if tasks is None:
        pytest.skip("this kind of thing has no tasks")
    assert tasks, f"{provided.spec.name} names no task"
    known_tasks = sorted(entry.spec.name for entry in registry().provided["task"])
    assert set(tasks) <= set(known_tasks), (
        f"{sorted(set(tasks) - set(known_tasks))} are no tasks; those are {', '.join(known_tasks)}"
    )


def test_references_resolve(provided: RegistryEntry) -> None:
    """Every 'module:attribute' of the spec can be imported, and is callable."""
    reference_by_field = dict(iterate_references(provided.spec))
    missing = [name for name in list_required_references(provided.spec) if name not in reference_by_field]
    assert not missing, f"{provided.spec.name} leaves {', '.join(missing)} empty"
    for name, reference in reference_by_field.items():
        assert callable(resolve(reference)), f"{name}: {reference} is not callable"


def test_config_has_defaults(configured: RegistryEntry) -> None:
    """The configuration is a described dataclass whose every field has a default."""
    config = resolve(dict(iterate_references(configured.spec))["config"])
    assert isinstance(config, type), f"{config} is not a class"
    assert dataclasses.is_dataclass(config), f"{config.__name__} is not a dataclass"
    assert config.__doc__, f"{config.__name__} has no docstring"
    assert not config.__doc__.startswith(f"{config.__name__}("), f"{config.__name__} has no docstring of its own"
    for field in dataclasses.fields(config):
        missing = field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
        assert not missing, f"{config.__name__}.{field.name} has no default"
    config()


def test_config_is_torch_free(configured: RegistryEntry) -> None:
    """Importing the configuration (and what judges a folder by its file names) imports no torch."""
    modules = _list_torch_free_modules(configured)
    heavy = [name for name in find_heavy_imports(modules) if name not in ("av", "cv2")]
    assert not heavy, f"importing {', '.join(modules)} imports {', '.join(heavy)}"


def _list_torch_free_modules(entry: RegistryEntry) -> tuple[str, ...]:
    torch_free_references = {
        name: text for name, text in iterate_references(entry.spec) if name in ("config", "can_read")
    }
    return tuple(sorted({reference.partition(":")[0] for reference in torch_free_references.values()}))


def test_card_is_filled(provided: RegistryEntry) -> None:
    """The card has a one-line summary; the card or the distribution names the licence of the code."""
    card = provided.spec.card
    metadata = importlib.metadata.metadata(provided.distribution)
    assert card.summary, f"the card of {provided.spec.name} has no summary"
    has_licence = card.code_license or any(name in metadata for name in ("License-Expression", "License"))
    assert has_licence, (
        f"give {provided.distribution} a licence (license in pyproject.toml), or {provided.spec.name} one"
    )


def test_preset_composes(model: RegistryEntry, preset: str) -> None:
    """The presets tiny, small and full make a valid configuration."""
    assert isinstance(model.spec, ModelSpec)
    composed = resolve_config(registry(), model.full_name, overrides=[f"preset={preset}"])
    multiple = model.spec.clip.multiple
    size = composed.config.clip.size
    assert not any(side % multiple for side in size), f"clip.size={size} is not a multiple of {multiple}"


def test_candidates_compose(subject: PluginUnderTest) -> None:
    """Each candidate (a configuration that the planner may choose) is valid, and one of them needs no download."""
    tasks = {task.name for task in registry().specs(TaskSpec)}
    for model in subject.of_kind("model"):
        spec = model.spec
        assert isinstance(spec, ModelSpec)
        weights_by_name = {weights.name: weights for weights in spec.card.weights}
        for candidate in spec.candidates:
            label = f"the candidate {candidate.summary!r} of {spec.name}"
            assert candidate.weights in ("", *weights_by_name), (
                f"{label} needs the weights {candidate.weights!r}: list them in the card"
            )
            assert set(candidate.tasks) <= tasks, f"{label} names an unknown task: {candidate.tasks}"
            assert min(candidate.cost, candidate.frames) > 0, f"{label} needs a cost and a number of frames above 0"
            for sides in (candidate.sides, candidate.patches):
                assert list(sides) == sorted(sides), f"{label} must list {sides} in rising order"
            plan = Plan((Choice(label, candidate.summary, {**candidate.settings, **candidate.if_still}),))
            resolve_config(subject.registry, model.full_name, weights=weights_by_name.get(candidate.weights), plan=plan)
        if spec.candidates and not spec.needs_weights:
            assert not all(candidate.weights for candidate in spec.candidates), (
                f"give {spec.name} a candidate without weights"
            )
