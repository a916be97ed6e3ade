"""Find the commands of ``medvid-run``, and parse its command line.

A command is a module with the functions ``add_arguments(parser)`` and ``run(arguments)``. Its name has one word or two,
as in ``medvid-run train`` and ``medvid-run data pack``. To start quickly, only the chosen command's module is imported.
"""

import argparse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from keyword import iskeyword
from typing import Any, NamedTuple

import medvid_core
from medvid.system.packages import suggest_missing_package
from medvid_core import plugins
from medvid_core.errors import MedvidError, did_you_mean
from medvid_core.specs import CommandSpec, load_module

_BUILTIN_COMMANDS = {
    "train": "train, evaluate and report a model (the default command)",
    "evaluate": "score a trained model on a data set",
    "predict": "predict on videos with a trained model",
    "import": "convert weights published elsewhere",
    "plugins": "list what is installed, and what failed to load",
}
"""The built-in commands, each a module beside this one. All others come from plugins (hook ``medvid_commands``)."""

COMMAND_GROUPS = {
    "train and use a model": ("train", "predict", "evaluate", "report"),
    "prepare data": ("data", "data collect", "data pack", "annotate", "preprocess", "features"),
    "examine and compare models": ("cv", "compare", "calibrate", "explain", "board", "cardiobench"),
    "obtain weights": ("pull", "import", "pretrain"),
    "deploy a model": ("serve", "stream", "export", "push"),
    "check the installation": ("doctor", "plugins"),
}
"""The grouping of medvid's commands in ``--help``, common ones first. Those that are not installed are omitted."""

EPILOG = """examples:
  medvid-run --model vivim                               the built-in phantom, small preset
  medvid-run --model vivim --data FOLDER                 your own clips, planned from the data
  medvid-run --model vivim --data FOLDER preset=small train.epochs=20
  medvid-run predict RUN video.mp4 --out masks/
  medvid-run COMMAND --help                              the options of a command
"""


class Command(NamedTuple):
    """The name of a command's module, and the command's line in ``--help``."""

    module: str
    summary: str


def find_commands() -> dict[str, Command]:
    """Return every command by its name. If names clash, a plugin's command is called ``package/name``."""
    commands = {}
    for name, summary in _BUILTIN_COMMANDS.items():
        module = f"{name}_" if iskeyword(name) else name  # ``import`` is in import_.py
        commands[name] = Command(f"medvid.cli.{module}", summary)
    registry = plugins.registry()
    for entry in registry.provided["command"]:
        spec = entry.spec
        assert isinstance(spec, CommandSpec)
        name = entry.full_name if spec.name in _BUILTIN_COMMANDS else registry.name_of("command", spec)
        commands[name] = Command(spec.module, spec.card.summary)
    return commands


def _format_command_list(summaries: Mapping[str, str]) -> str:
    """Format the commands and their summaries in groups. A plugin's ``data xyz`` joins the group of ``data``."""
    groups = {title: [name for name in names if name in summaries] for title, names in COMMAND_GROUPS.items()}
    title_by_command = {name: title for title, names in COMMAND_GROUPS.items() for name in names}
    for name in summaries:
        if name not in title_by_command:
            parent_command = name.partition(" ")[0]
            title = title_by_command.get(parent_command, "from other plugins")
            groups.setdefault(title, []).append(name)
    width = max(map(len, summaries))
    sections = []
    for title, names in groups.items():
        if names:
            lines = [f"  {name:<{width}}  {summaries[name]}".rstrip() for name in names]
            sections.append("\n".join([f"{title}:", *lines]))
    return "\n\n".join(sections)


class StoreOnce(argparse.Action):
    """Store an option's value, and reject a repeated option. argparse would silently keep only the last value."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        """Store the value of an option or a positional argument."""
        if option_string and getattr(namespace, self.dest, self.default) != self.default:
            advice = " To train on several folders, list their clips in one table." if self.dest == "data" else ""
            parser.error(f"{option_string} is given twice.{advice}")
        setattr(namespace, self.dest, values)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of ``--help`` and ``--version``."""
    summaries = _format_command_list({name: command.summary for name, command in find_commands().items()})
    parser = argparse.ArgumentParser(
        prog="medvid-run",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        description=f"Train, evaluate and use medical video models.\n\n{summaries}",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"medvid-core {medvid_core.__version__}")
    return parser


def build_command_parser(name: str) -> argparse.ArgumentParser:
    """Return the parser of one command.

    Raises:
        PluginError: its module cannot be imported.
    """
    available_commands = find_commands()
    command = load_module(available_commands[name].module)
    parser = argparse.ArgumentParser(
        prog=f"medvid-run {name}",
        description=command.__doc__,
        epilog="\n".join(
            f"See also: medvid-run {other}" for other in available_commands if other.startswith(f"{name} ")
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        suggest_on_error=True,
    )
    parser.add_argument("--strict-plugins", action="store_true", help="stop if any plugin failed to load")
    parser.register("action", None, StoreOnce)  # the default action of every argument
    command.add_arguments(parser)
    with suppress(argparse.ArgumentError):  # a plugin's command may have a --verbose of its own
        parser.add_argument("--verbose", action="store_true", help="show every detail, as MEDVID_VERBOSE=1 does")
    parser.set_defaults(command=name, run=command.run)
    return parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. If it names no command, the command is ``train``.

    Raises:
        MedvidError: there is no such command, or its package is not installed.
    """
    available_commands = find_commands()
    asks_for_help = not argv or (argv[0] == "help" and "help" not in available_commands)
    if asks_for_help:  # "help train" becomes "train --help"
        argv = [*argv[1:], "--help"]
    for num_words in (2, 1):  # such as "data pack", and "data"
        name = " ".join(argv[:num_words])
        if name in available_commands:
            return _parse_command(name, argv[num_words:])
        if advice := suggest_missing_package("command", name):
            raise MedvidError(advice)
    if argv[0] in ("-h", "--help", "--version"):
        return build_parser().parse_args(argv)
    if argv[0].isalpha():  # a plain word, so neither an --option nor a key=value setting
        suggestion = did_you_mean(argv[0], available_commands)
        raise MedvidError(f"no command {argv[0]!r}; there are {', '.join(available_commands)}.{suggestion}")
    return _parse_command("train", argv)


def _parse_command(name: str, argv: Sequence[str]) -> argparse.Namespace:
    """Parse a command's arguments. Where argparse allows it, key=value settings and --options may alternate."""
    parser = build_command_parser(name)
    needs_fixed_order = any(action.nargs in (argparse.PARSER, argparse.REMAINDER) for action in parser._actions)
    if needs_fixed_order:
        return parser.parse_args(argv)
    return parser.parse_intermixed_args(argv)
