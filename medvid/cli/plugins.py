"""List everything the installed plugins offer, and every plugin that failed to load with the reason.

``new NAME`` writes a plugin of your own: a working package to start from. With ``--from MODEL``, it
holds only a change to the network of an installed model.
"""

import argparse
import json
import re
import sys
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Column, Table

from medvid.formatting import escape_control_characters
from medvid.hub.listing import print_weights
from medvid.own.derivation import derive
from medvid.system.console import open_console
from medvid.system.packages import install_command
from medvid_core import plugins
from medvid_core.errors import ConfigError, shell_quote
from medvid_core.plugins import Registry
from medvid_core.specs import ModelSpec

TEMPLATE = Path(__file__).parents[1] / "template"
DERIVED_TEMPLATE = TEMPLATE / "derived"
_PLUGIN_NAME_PATTERN = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``plugins``."""
    parser.add_argument(
        "action",
        choices=["list", "weights", "new"],
        nargs="?",
        default="list",
        help="list (the default), weights (what --weights takes by name), or new",
    )
    parser.add_argument(
        "name",
        metavar="NAME",
        nargs="?",
        help="with new: the name of the plugin, e.g. aorta. With weights: the weights whose details are shown",
    )
    parser.add_argument("--from", dest="base", metavar="MODEL", help="with new: the model whose network it changes")
    parser.add_argument("--json", action="store_true", help="as JSON")


def _pluralise(kind: str) -> str:
    return f"{kind}es" if kind.endswith("s") else f"{kind}s"


def describe_registry(registry: Registry) -> dict[str, Any]:
    """Return the installed plugins, their components and their loading problems as JSON-serialisable data."""
    listing: dict[str, Any] = {"plugins": registry.distributions}
    for kind, entries in registry.provided.items():
        listing[_pluralise(kind)] = [
            {
                "name": entry.spec.name,
                "full_name": entry.full_name,
                "version": entry.version,
                "tasks": list(getattr(entry.spec, "tasks", ())),
                "summary": entry.spec.card.summary,
            }
            for entry in entries
        ]
    listing["problems"] = [
        {"distribution": problem.distribution, "stage": problem.stage, "cause": problem.cause}
        for problem in registry.problems
    ]
    return listing


def run(arguments: argparse.Namespace) -> None:
    """Run the ``plugins`` command."""
    if arguments.action == "new":
        _create_plugin(arguments.name, arguments.base or "")
        return
    if arguments.base:
        raise ConfigError(
            f"--from is for a new plugin. Type: medvid-run plugins new NAME --from {shell_quote(arguments.base)}"
        )
    if arguments.action == "weights":
        print_weights(list(plugins.registry().specs(ModelSpec)), arguments.name, arguments.json)
        return
    if arguments.name:
        raise ConfigError(
            f"list takes no name. To write a plugin: medvid-run plugins new {shell_quote(arguments.name)}"
        )
    registry = plugins.registry()
    listing = describe_registry(registry)
    if arguments.json:
        print(json.dumps(listing, indent=2))
        return
    with open_console("plugins") as printer:
        if printer.is_brief:
            _print_names(registry)
        else:
            _print_summaries(registry, listing)
    for problem in registry.problems:
        print(problem, file=sys.stderr)


def _print_names(registry: Registry) -> None:
    """Show the names of each kind of component, fitted to the terminal."""
    table = Table.grid(Column(style="bold"), Column(overflow="fold"), padding=(0, 2))
    for kind, entries in registry.provided.items():
        names = sorted(registry.name_of(kind, entry.spec) for entry in entries)
        table.add_row(_pluralise(kind), escape_control_characters(", ".join(names)) or "none")
    Console(markup=False, emoji=False, highlight=False).print(table)
    print("\nAdd --verbose to see what each one does, and which package it comes from.")


def _print_summaries(registry: Registry, listing: dict[str, Any]) -> None:
    """Print a line for each component."""
    for kind in registry.provided:
        print(_pluralise(kind))
        rows = [
            (component["name"], component["full_name"].partition("/")[0], component["summary"])
            for component in listing[_pluralise(kind)]
        ]
        name_width = max((len(name) for name, _, _ in rows), default=0)
        distribution_width = max((len(distribution) for _, distribution, _ in rows), default=0)
        for name, distribution, summary in rows or [("none", "", "")]:
            print(f"  {name:<{name_width}}  {distribution:<{distribution_width}}  {summary}".rstrip())


def _create_plugin(name: str | None, base: str) -> None:
    """Write a new plugin from the template, and print the next steps."""
    if not name:
        raise ConfigError("The new plugin has no name. Type: medvid-run plugins new NAME")
    package_folder = write_plugin(name, Path(), base)
    model = package_folder.name.removeprefix("medvid-")
    content = (
        f"{base} with an example of a change"
        if base
        else "a model, a data set, a loss and a metric that work as they are"
    )
    print(f"{package_folder}/ holds {content}. Go on with:")
    print(" ", install_command("-e", f"./{package_folder}[test]"))
    print(f"  medvid-run --model {shell_quote(model)}")
    print(f"  pytest --medvid-plugin {shell_quote(package_folder.name)}")
    module_name = "change" if base else "network"
    module_path = package_folder / package_folder.name.replace("-", "_") / f"{module_name}.py"
    print(f"The {module_name} is in {shell_quote(module_path)}.")


def write_plugin(name: str, folder: Path, base: str = "") -> Path:
    """Write the package ``medvid-NAME``: a model, a data set, a loss and a metric, with tests and a file for CI.

    Args:
        name: what the model will be called.
        folder: the parent folder of the new package.
        base: an installed model. If it is given, the package holds only a model that is derived from it.

    Returns:
        The folder of the package.

    Raises:
        ConfigError: the name is not valid, or its folder exists.
        PluginError: the base model is not installed.
    """
    short_name = name.lower().replace("_", "-").removeprefix("medvid-")
    if not _PLUGIN_NAME_PATTERN.fullmatch(short_name):
        raise ConfigError(f"{name!r} cannot name a plugin: use letters and digits, joined by '-', such as aorta-flow.")
    package_folder = folder / f"medvid-{short_name}"
    if package_folder.exists():
        raise ConfigError(f"{package_folder} exists. Choose another name, or remove it.")
    # The template is a working plugin called "pulse". Its names are replaced in all paths and file contents.
    replacements = {"medvid_pulse": f"medvid_{short_name.replace('-', '_')}", "pulse": short_name}
    sources = {path: file for path, file in _list_files(TEMPLATE).items() if DERIVED_TEMPLATE not in file.parents}
    if base:
        replacements |= _name_base_model(base, short_name)
        shared_sources = {path: sources[path] for path in ("pyproject.toml", "medvid_pulse/__init__.py")}
        sources = shared_sources | _list_files(DERIVED_TEMPLATE)
    _copy_with_replacements(sources, package_folder, replacements)
    return package_folder


def _name_base_model(base: str, derived_name: str) -> dict[str, str]:
    """Return the replacements that turn the template's base model, and its requirement, into the given one."""
    registry = plugins.registry()
    if derived_name in registry.names("model"):
        raise ConfigError(
            f"An installed model is called {derived_name!r}. Choose another name, such as {derived_name}-2."
        )
    derived_spec = derive(base, name=derived_name, change="medvid_pulse.change:change")
    base_entry = registry.find("model", derived_spec.base)
    public_version = base_entry.version.partition("+")[0]
    return {
        "unet": registry.name_of("model", base_entry.spec),
        "medvid-standard>=0.10": f"{base_entry.distribution}>={public_version}",
    }


def _copy_with_replacements(sources: dict[str, Path], folder: Path, replacements: dict[str, str]) -> None:
    """Copy files to their relative paths in a folder, and replace texts in both the paths and the contents."""
    placeholders = re.compile("|".join(map(re.escape, replacements)))
    fill_in = partial(placeholders.sub, lambda match: replacements[match[0]])
    for path, source in sources.items():
        target = folder / fill_in(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(fill_in(source.read_text("utf-8")), encoding="utf-8")


def _list_files(template: Path) -> dict[str, Path]:
    files = (file for file in template.rglob("*") if file.is_file() and file.suffix != ".pyc")
    return {file.relative_to(template).as_posix(): file for file in files}
