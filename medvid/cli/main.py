"""Entry point of ``medvid-run``: parses the command line, runs a sub-command, and turns errors into exit codes."""

import argparse
import atexit
import errno
import io
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from keyword import iskeyword
from typing import Any, NoReturn

import medvid_core
from medvid.formatting import escape_control_characters
from medvid.settings.launch_command import find_program
from medvid.settings.launcher import reject_launcher_sharding
from medvid.system.device_scope import on_device
from medvid.system.error_reporting import is_distributed_launch, is_first_on_host, report_error_once
from medvid.system.lifetime import is_cli_process, reduce_gc_frequency, skip_teardown
from medvid.system.open_files import release_files
from medvid.system.packages import suggest_missing_package
from medvid.system.signals.stop_request import is_killed_soon
from medvid.system.signals.watchdog import Watchdog
from medvid_core import plugins
from medvid_core.errors import MedvidError, PluginError, StoppedError, describe_system_error, did_you_mean
from medvid_core.runs.stored import StoredRun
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

_EXIT_USER_ERROR = 2
# A shell reports a process that a signal has ended as 128 + the signal's number.
_EXIT_SIGINT = 130
_EXIT_SIGPIPE = 141

EPILOG = """examples:
  medvid-run --model vivim                               the built-in phantom, small preset
  medvid-run --model vivim --data FOLDER                 your own clips, planned from the data
  medvid-run --model vivim --data FOLDER preset=small train.epochs=20
  medvid-run predict RUN video.mp4 --out masks/
  medvid-run COMMAND --help                              the options of a command
"""


def find_commands() -> dict[str, tuple[str, str]]:
    """Return the module and the summary of every command, by its unique name."""
    command_table = {}
    for name, summary in _BUILTIN_COMMANDS.items():
        module = f"{name}_" if iskeyword(name) else name  # ``import`` is in import_.py
        command_table[name] = f"medvid.cli.{module}", summary
    registry = plugins.registry()
    for entry in registry.provided["command"]:
        spec = entry.spec
        assert isinstance(spec, CommandSpec)
        name = entry.full_name if spec.name in _BUILTIN_COMMANDS else registry.name_of("command", spec)
        command_table[name] = spec.module, spec.card.summary
    return command_table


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
    summaries = _format_command_list({name: summary for name, (_, summary) in find_commands().items()})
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
    module_name, _ = available_commands[name]
    command = load_module(module_name)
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
    parser.register("action", None, StoreOnce)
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
    if not argv or (argv[0] == "help" and "help" not in available_commands):
        argv = [*argv[1:], "--help"]
    for num_words in (2, 1):  # such as "data pack", and "data"
        name = " ".join(argv[:num_words])
        if name in available_commands:
            return _parse_command(name, argv[num_words:])
        if advice := suggest_missing_package("command", name):
            raise MedvidError(advice)
    if argv[0] in ("-h", "--help", "--version"):
        return build_parser().parse_args(argv)
    if argv[0].isalpha():  # neither an option nor a setting
        suggestion = did_you_mean(argv[0], available_commands)
        raise MedvidError(f"no command {argv[0]!r}; there are {', '.join(available_commands)}.{suggestion}")
    return _parse_command("train", argv)


def _parse_command(name: str, argv: Sequence[str]) -> argparse.Namespace:
    """Parse settings and options in any order, unless the command has arguments for which argparse cannot do that."""
    parser = build_command_parser(name)
    if any(action.nargs in (argparse.PARSER, argparse.REMAINDER) for action in parser._actions):
        return parser.parse_args(argv)
    return parser.parse_intermixed_args(argv)


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command; exits with 0, or with 2 after an error the user can fix."""
    if argv is None:  # started as a program, not called from Python
        return _run_as_process()
    command_line = list(argv)
    _use_utf8_output()
    out = None
    previous_program = StoredRun.program
    StoredRun.program = find_program(command_line)
    try:
        with report_error_once(is_command=True):
            # Only one process of each host shows a usage error.
            with redirect_stderr(sys.stderr if is_first_on_host() else io.StringIO()):
                arguments = parse(command_line)
            out = getattr(arguments, "out", None)
            _run_command(arguments)
        sys.stdout.flush()
    except MedvidError as error:
        prefix = "" if isinstance(error, StoppedError) else "error: "
        _exit_with_message(f"{prefix}{error}")
    except Exception as error:
        _exit_if_system_error(error, out)
        raise
    except KeyboardInterrupt:
        sys.exit(_EXIT_SIGINT)
    finally:
        StoredRun.program = previous_program


def _use_utf8_output() -> None:
    """Write UTF-8 to pipes and files. Windows would use its code page, which lacks the letters of many paths."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            can_set_encoding = not stream.isatty() and not os.environ.get("PYTHONIOENCODING")
            stream.reconfigure(encoding="utf-8" if can_set_encoding else None, errors="backslashreplace")


def _exit_if_system_error(error: Exception, out: object) -> None:
    """Exit without a traceback after a closed pipe, a full disk or the like. ``out`` is the command's ``--out``."""
    if isinstance(error, OSError) and _is_closed_pipe(error):  # the reader of our output, such as head, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else Python reports it again at exit
        sys.exit(_EXIT_SIGPIPE)
    if description := describe_system_error(error):
        names_file = getattr(error, "filename", None)
        unfinished = f" {out} is unfinished." if out and not names_file else ""
        _exit_with_message(f"error: {description}, and repeat the command.{unfinished}")


def _exit_with_message(message: str) -> NoReturn:
    print(escape_control_characters(f"medvid-run: {message}"), file=sys.stderr)
    sys.exit(_EXIT_USER_ERROR)


def _run_as_process() -> None:
    """Run the command in ``sys.argv``. If the process runs nothing else, tune garbage collection and exit quickly."""
    owns_process = is_cli_process()
    if owns_process:
        reduce_gc_frequency()
    with watch_command():
        main(sys.argv[1:])
    if owns_process:
        skip_teardown()


@contextmanager
def watch_command() -> Iterator[None]:
    """Make sure that this process ends on Ctrl-C and SIGTERM, even if Python would wait for a blocked thread.

    The watchdog ends with the enclosed command, unless a signal has arrived. An interactive session is never ended.
    """
    if hasattr(sys, "ps1"):  # as with %run in a notebook
        yield
        return
    watchdog = Watchdog()

    def interrupt(signal_number: int, frame: object) -> None:
        is_already_stopping = any(received == signal.SIGINT for received, _ in watchdog.signals)
        if not is_already_stopping:
            raise KeyboardInterrupt

    if os.getpid() == 1 or is_killed_soon():  # the first process of a container ignores signals that have no handler
        signal.signal(signal.SIGTERM, interrupt)
    try:
        with watchdog:
            yield
    finally:
        if watchdog.signals:  # At its exit, Python may wait for a blocked thread. A new watchdog limits that wait.
            first_signal, _ = watchdog.signals[0]
            Watchdog().__enter__().take_over(first_signal, watchdog.patience_s)
    if is_distributed_launch():  # only a command is certain to be finished here; a script could still fail later
        from medvid.system.groups import destroy_process_groups

        atexit.register(destroy_process_groups, have_all_finished=True)


def _run_command(arguments: argparse.Namespace) -> None:
    from medvid.system.console import open_console  # imported late, to keep --help fast
    from medvid.training.scaling.launch import command_context

    if arguments.strict_plugins:
        require_healthy_plugins(plugins.registry())
    reject_launcher_sharding()
    with open_console(arguments.command, getattr(arguments, "verbose", False)) as printer, ExitStack() as stack:
        stack.callback(release_files)
        if hasattr(arguments, "medvid_device"):
            stack.enter_context(on_device(arguments.medvid_device))
        with command_context(arguments, printer):
            arguments.run(arguments)


def _is_closed_pipe(error: OSError) -> bool:
    """Return whether the error was caused by writing to a closed pipe."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:  # Windows reports only "Invalid argument", so probe
        try:
            os.write(sys.stdout.fileno(), b"\n")
        except OSError:
            return True
    return isinstance(error, BrokenPipeError)


def require_healthy_plugins(registry: plugins.Registry) -> None:
    """Raise the problems of all plugins as one error (``--strict-plugins``)."""
    if registry.problems:
        raise PluginError("\n".join(str(problem) for problem in registry.problems))
