"""Describe what the installed medvid offers to programs, and tell what an earlier description had that is lost.

    python tests/compat/surface.py tests/compat/stored/VERSION.json.xz

A description maps each section to its entries: name → plain data. `RULES` says how an entry of each section may change.
"""

import dataclasses
import inspect
import json
import lzma
import re
import sys
from collections.abc import Mapping
from unittest import mock

from medvid.cli.parser import build_command_parser, find_commands
from medvid.media.augmenting.settings import AUGMENT_PRESETS
from medvid.settings.run import SECTIONS, TOP_LEVEL
from medvid_core import hookspecs, plugins, specs
from medvid_core.config.settings import PRESETS

OPAQUE = "<object>"


def plain(value):
    """Return a value as JSON holds it; `OPAQUE` for what it cannot hold, or what depends on the machine."""
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if isinstance(value, float) and value != value:
        return "nan"
    return value if isinstance(value, bool | int | float | str | None) else OPAQUE


def _settings(prefix, cls):
    for field in dataclasses.fields(cls):
        default = field.default_factory() if callable(field.default_factory) else field.default
        types = field.type.__name__ if type(field.type) is type else str(field.type)
        types = re.sub(r"\b(?:[a-z_]\w*\.)+(?=\w)", "", types)  # as written in the source, without their modules
        yield f"{prefix}.{field.name}", [plain(default), sorted(types.split(" | "))]


def offered():
    """Return the sections that the core and its plugins declare."""
    settings = {key: [plain(value), []] for key, value in TOP_LEVEL.items()}
    for section, cls in SECTIONS.items():
        settings.update(_settings(section, cls))
    presets = {f"augment {name}": plain(values) for name, values in AUGMENT_PRESETS.items()}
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
                names[f"{label}: weights"] = sorted(
                    name for each in spec.card.weights for name in (each.name, *getattr(each, "aliases", ()))
                )
                usual = {"clip.frames": spec.clip.frames, "clip.size": spec.clip.size, **spec.recipe}
                presets[f"{label}: on its phantom"] = plain(spec.embedded)
                for name in {*PRESETS, *spec.presets}:
                    presets[f"{label}: {name}"] = plain({**usual, **spec.presets.get(name, {})})
    return {"names": {key: value for key, value in names.items() if value or key.endswith("tasks")}} | {
        "settings": settings,
        "presets": presets,
    }


def commands():
    """Return command → flag or position → whether it is required, how many values it takes, and their choices."""
    found = {}
    for command in find_commands():
        sub = build_command_parser(command)
        positions = [each for each in sub._actions if not each.option_strings]
        found[command] = {
            flag: [each.required and each.nargs not in ("*", "?"), each.nargs, each.choices and list(each.choices)]
            for each in sub._actions
            for flag in each.option_strings or [f"argument {positions.index(each) + 1}"]
        }
    return found


def api_routes():
    """Return the parameters of each route of the HTTP API of ``serve``, and the fields of each JSON object."""
    from medvid_deploy.serve.api import routes as api

    with mock.patch.object(api, "describe_model", return_value=mock.Mock(notice="")):
        document = api.create_api(mock.Mock()).openapi()
    routes = {
        f"{method.upper()} {path}": [parameter["name"] for parameter in operation.get("parameters", ())]
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }
    return routes | {name: list(schema["properties"]) for name, schema in document["components"]["schemas"].items()}


def annotate_routes():
    """Return the methods of each route of the page of ``annotate``."""
    from medvid_annotate.page.routes import create_app

    (mount,) = create_app(mock.Mock(), "token").app.routes
    found = {}
    for route in mount.routes:
        found.setdefault(route.path, []).extend(sorted(route.methods))
    return found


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
    with lzma.open(sys.argv[1], "xt", encoding="utf-8") as file:
        json.dump(described, file, sort_keys=True)
