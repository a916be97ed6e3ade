"""Describe what the installed medvid offers to programs, and tell what an earlier description had that is lost.

    python tests/compat/surface.py tests/compat/stored/VERSION.json.xz

A description maps each section to its entries: name → plain data. `RULES` says how an entry of each section may change.
"""

import argparse
import ast
import dataclasses
import importlib
import inspect
import json
import lzma
import pkgutil
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from unittest import mock

from medvid.cli import main
from medvid_core import hookspecs, plugins, specs
from medvid_core.config import settings as config

ROOT = Path(main.__file__).parents[2]
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
NAMED = ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")
REQUIRED, OPAQUE = "<required>", "<object>"


def plain(value):
    """Return a value as JSON holds it; `OPAQUE` for what it cannot hold, or what depends on the machine."""
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, float) and value != value:
        return "nan"
    return value if isinstance(value, bool | int | float | str | None) else OPAQUE


def signature(thing):
    """Return name, kind and default of each parameter; None for what is not called, or has no signature of ours."""
    if inspect.isclass(thing):
        if not dataclasses.is_dataclass(thing) and not _ours(thing.__init__):
            return None
    elif not callable(thing) or not inspect.isroutine(inspect.unwrap(thing)):
        return None
    return [
        [each.name, each.kind.name, REQUIRED if each.default is each.empty else plain(each.default)]
        for each in inspect.signature(thing).parameters.values()
    ]


def _ours(thing):
    return _is_our_module(str(getattr(thing, "__module__", "")))


def _is_our_module(name):
    return name.partition(".")[0].partition("_")[0] == "medvid"


def is_public_module(name: str) -> bool:
    """Return whether a module is meant for users: no part of its path begins with an underscore or is the template."""
    return not any(part.startswith("_") for part in name.split(".")) and not f"{name}.".startswith("medvid.template.")


def _constants(module):
    """Return the names that the source of a module assigns to at its top level."""
    statements = ast.parse(inspect.getsource(module)).body
    assignments = [each for each in statements if isinstance(each, ast.Assign | ast.AnnAssign)]
    names = [node for each in assignments for node in ast.walk(each) if isinstance(node, ast.Name)]
    return [node.id for node in names if isinstance(node.ctx, ast.Store) and node.id in vars(module)]


def list_shown_words():
    """Return the identifiers and dotted paths that the manual sets as code."""
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("plugins/*/README.md")]
    code = " ".join(re.findall(r"```.*?```|`[^`\n]+`", "\n".join(page.read_text("utf-8") for page in pages), re.S))
    return {*re.findall(r"\w+", code), *re.findall(r"\w+(?:\.\w+)+", code)}


def python_names():
    """Yield ``module:name`` and ``module:Class.member`` of what the manual shows.

    That is a name which a package exports, or a module that the manual names, if the manual has the name too.
    """
    shown = list_shown_words()
    packages = sorted(
        {name.partition(".")[0] for name in sys.modules if _is_our_module(name)} | {"medvid", "medvid_scan"}
    )
    for package in map(importlib.import_module, packages):
        below = pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
        for name in (package.__name__, *(each.name for each in below if each.ispkg or each.name in shown)):
            if not is_public_module(name):
                continue
            try:
                module = importlib.import_module(name)
            except ImportError:  # it needs an optional library
                continue
            defined = [key for key, item in vars(module).items() if getattr(item, "__module__", "") == name]
            for key in shown & {*defined, *_constants(module), *vars(module).get("__all__", ())}:
                if not key.startswith("_"):
                    yield f"{name}:{key}"
                    if inspect.isclass(cls := getattr(module, key, None)) and _ours(cls):
                        yield from (f"{name}:{key}.{member}" for member in shown & {*vars(cls)} if member[0] != "_")


def python(names):
    """Return the signature of each name that exists; one that needs an absent library keeps that in ``names``."""
    found = {}
    for name in names:
        try:
            thing = pkgutil.resolve_name(name)
        except AttributeError:
            continue
        except ModuleNotFoundError as error:
            if not _is_our_module(error.name):
                found[name] = names[name]
            continue
        found[name] = None if hasattr(thing, "medvid_spec") or not _ours(thing) else signature(thing)
    return found


def _settings(prefix, cls):
    for field in dataclasses.fields(cls):
        default = field.default_factory() if callable(field.default_factory) else field.default
        types = field.type.__name__ if type(field.type) is type else str(field.type)
        yield f"{prefix}.{field.name}", [plain(default), sorted(types.split(" | "))]


def offered():
    """Return the sections that the core and its plugins declare."""
    settings = {key: [plain(value), []] for key, value in config.TOP_LEVEL.items()}
    for section, cls in config.SECTIONS.items():
        settings.update(_settings(section, cls))
    presets = {f"augment {name}": plain(values) for name, values in config.AUGMENT_PRESETS.items()}
    names = {"plugin API": [f"{specs.PLUGIN_API[0]}.{minor}" for minor in range(specs.PLUGIN_API[1] + 1)]}
    for name, hook in vars(hookspecs).items():
        if hasattr(hook, "medvid_spec"):
            names[f"hook {name}"] = list(inspect.signature(hook).parameters)
    for kind, entries in plugins.registry().provided.items():
        for entry in entries:
            spec, label = entry.spec, f"{kind} {entry.full_name}"
            for what in ("tasks", "importers", "trainable", "suffixes"):
                names[f"{label}: {what}"] = sorted(getattr(spec, what, ()))
            if getattr(spec, "config", ""):
                settings.update(_settings(label, specs.resolve(spec.config)))
            if kind == "model":
                names[f"{label}: weights"] = sorted(each.name for each in spec.card.weights)
                usual = {"clip.frames": spec.clip.frames, "clip.size": spec.clip.size, **spec.recipe}
                presets[f"{label}: on its phantom"] = plain(spec.embedded)
                for name in {*config.PRESETS, *spec.presets}:
                    presets[f"{label}: {name}"] = plain({**usual, **spec.presets.get(name, {})})
    return {"names": {key: value for key, value in names.items() if value or key.endswith("tasks")}} | {
        "settings": settings,
        "presets": presets,
    }


def commands():
    """Return command → flag or position → whether it is required, how many values it takes, and their choices."""
    parser = main.build_parser(*main.commands())
    (parsers,) = [each.choices for each in parser._actions if isinstance(each, argparse._SubParsersAction)]
    found = {}
    for command, sub in parsers.items():
        positions = [each for each in sub._actions if not each.option_strings]
        found[command] = {
            flag: [each.required and each.nargs not in ("*", "?"), each.nargs, each.choices and list(each.choices)]
            for each in sub._actions
            for flag in each.option_strings or [f"argument {positions.index(each) + 1}"]
        }
    return found


def api_routes():
    """Return the parameters of each route of the HTTP API of ``serve``, and the fields of each JSON object."""
    from medvid_deploy.serve.api import openapi

    document = openapi.description(mock.Mock(), password=False)
    routes = {
        f"{method.upper()} {path}": [parameter["name"] for parameter in operation.get("parameters", ())]
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }
    return routes | {name: list(schema["properties"]) for name, schema in document["components"]["schemas"].items()}


def annotate_routes():
    """Return the methods of each route of the page of ``annotate``."""
    from medvid_annotate.page.routes import application

    (mount,) = application(mock.Mock(), "token").app.routes
    found = {}
    for route in mount.routes:
        found.setdefault(route.path, []).extend(sorted(route.methods))
    return found


def _of_signature(then, now):
    if then is None:
        return
    if now is None:
        yield "can no longer be called"
        return
    kinds = {kind for _, kind, _ in now}
    by_name = {name: (place, kind, default) for place, (name, kind, default) in enumerate(now)}
    for place, (name, kind, default) in enumerate(then):
        if kind.startswith("VAR_"):
            if kind not in kinds:
                yield f"no longer takes *{name}"
        elif name not in by_name:
            yield f"{name} is gone"
        else:
            new_place, new_kind, new_default = by_name[name]
            if kind in POSITIONAL and (new_place != place or new_kind not in POSITIONAL):
                yield f"{name} has left position {place}"
            if kind in NAMED and new_kind not in NAMED:
                yield f"{name} can no longer be named"
            if default not in (REQUIRED, new_default):
                yield f"the default of {name} was {default!r}, and is {new_default!r}"
    known = {name for name, _, _ in then}
    for name, kind, default in now:
        if name not in known and default == REQUIRED and not kind.startswith("VAR_"):
            yield f"{name} is new and required"


def _of_names(then, now):
    yield from (f"{name} is gone" for name in then if name not in now)


def _of_setting(then, now):
    if then[0] != now[0]:
        yield f"the default was {then[0]!r}, and is {now[0]!r}"
    yield from (f"no longer takes {kind}" for kind in then[1] if kind not in now[1])


def _of_preset(then, now):
    for key in sorted(then.keys() | now.keys()):
        if then.get(key, "not set") != now.get(key, "not set"):
            yield f"{key} was {then.get(key, 'not set')}, and is {now.get(key, 'not set')}"


def _of_command(then, now):
    yield from _of_names(then, now)
    for flag, (required, count, choices) in now.items():
        was_required, old_count, old_choices = then.get(flag, (False, count, choices))
        if required and not was_required:
            yield f"{flag} has become required"
        if count != old_count and (old_count, count) not in ((None, "?"), (None, "+"), (None, "*"), ("+", "*")):
            yield f"{flag} takes another number of values"
        if choices and not (old_choices and set(old_choices) <= set(choices)):
            yield f"{flag} has fewer choices"


RULES = {
    "python": _of_signature,
    "names": _of_names,
    "settings": _of_setting,
    "presets": _of_preset,
    "commands": _of_command,
    "api routes": _of_names,
    "annotate routes": _of_names,
}


def losses(section, then, now):
    """Return, in words, what is gone, narrowed or changed in a section."""
    return [
        f"{name}: {loss}"
        for name, entry in then.items()
        for loss in (RULES[section](entry, now[name]) if name in now else ["is gone"])
    ]


if __name__ == "__main__":
    described = offered() | {"commands": commands(), "api routes": api_routes(), "annotate routes": annotate_routes()}
    described["python"] = python(dict.fromkeys(python_names()))
    with lzma.open(sys.argv[1], "xt", encoding="utf-8") as file:
        json.dump(described, file, sort_keys=True)
