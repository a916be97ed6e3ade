"""Checks of a plugin while it is loaded: its API version, the names of its hooks, and the specs that it offers.

A plugin is a module whose functions implement the pluggy hooks in `medvid_core.hookspecs`::

    MEDVID_PLUGIN_API = (major, minor)

    @hookimpl
    def medvid_models():
        return [ModelSpec(name="my-model", ...)]

`medvid_core.plugins` catches the errors raised here, and shows each message after the name of the plugin.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import ModuleType
from typing import Any

import pluggy

from medvid_core import hookspecs
from medvid_core.errors import PluginError, did_you_mean
from medvid_core.specs import PLUGIN_API, Card, Spec

_HOOK_NAMES = [name for name in vars(hookspecs) if name.startswith("medvid_")]

_HOOKIMPL_ATTRIBUTE = f"{hookspecs.PROJECT}_impl"
"""Where ``@hookimpl`` leaves its options on a function."""

UPGRADE_ADVICE = "Upgrade the plugin; its author finds what changed in medvid's changelog."


def check_api(module: ModuleType) -> None:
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


def check_hooks(module: ModuleType) -> None:
    """Reject a plugin with an unknown hook, or with a function that is named like a hook but lacks ``@hookimpl``."""
    check_hook_names(module)
    for name, value in vars(module).items():
        is_undecorated_function = inspect.isroutine(value) and not hasattr(value, _HOOKIMPL_ATTRIBUTE)
        if not is_undecorated_function:
            continue
        if name in _HOOK_NAMES:
            raise PluginError(f"{name!r} is not called: write @hookimpl above it.")
        suggestion = did_you_mean(name, _HOOK_NAMES) if name.startswith("medvid_") else ""
        if suggestion:
            raise PluginError(f"{name!r} is no hook.{suggestion} Write @hookimpl above it, too.")


def check_hook_names(plugin: object) -> None:
    """Raise `PluginError` if a plugin, tracker or callback implements a hook that does not exist."""
    for _, function, hook in list_hooks(plugin):
        is_unknown_hook = hook not in _HOOK_NAMES
        if is_unknown_hook and not getattr(function, _HOOKIMPL_ATTRIBUTE)["optionalhook"]:
            raise PluginError(f"there is no hook {hook!r}.{did_you_mean(hook, _HOOK_NAMES)}")


def list_hooks(plugin: object) -> Iterator[tuple[str, Callable[..., Any], str]]:
    """Yield the name of each ``@hookimpl`` function of a module or object, the function, and its hook's name.

    The two names differ only if the function is decorated with ``@hookimpl(specname=...)``.
    """

    def is_hook_implementation(value: object) -> bool:
        return inspect.isroutine(value) and hasattr(value, _HOOKIMPL_ATTRIBUTE)

    for name, function in inspect.getmembers(plugin, is_hook_implementation):
        options = getattr(function, _HOOKIMPL_ATTRIBUTE)
        yield name, function, options["specname"] or name


def call_providers(implementations: Sequence[pluggy.HookImpl], spec_type: type[Spec]) -> list[Any]:
    """Call one plugin's implementations of a provider hook, such as ``medvid_models``, and join their lists."""
    if any(implementation.wrapper or implementation.hookwrapper for implementation in implementations):
        raise PluginError("wraps what others offer; only observers can be wrapped")
    offered: list[Any] = []
    for implementation in implementations:
        returned = implementation.function()
        if not isinstance(returned, Iterable):
            description = "None" if returned is None else f"a {type(returned).__name__}"
            raise TypeError(f"returned {description}, expected a list of {spec_type.__name__}")
        offered.extend(returned)
    return offered


def check_spec_fields(spec: Spec) -> None:
    """Reject fields of the wrong type, which would break listing or look-up for all plugins."""
    if not isinstance(spec.name, str) or not spec.name:
        raise TypeError(f"name={spec.name!r} of a {type(spec).__name__}; it must be text")
    if not isinstance(spec.card, Card):
        raise TypeError(f"card={spec.card!r} of {spec.name!r}; it must be a Card")
    tasks = getattr(spec, "tasks", ())
    if not isinstance(tasks, tuple | list) or not all(isinstance(task, str) for task in tasks):
        raise TypeError(f"tasks={tasks!r} of {spec.name!r}; it must be a tuple of names")
