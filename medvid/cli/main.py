"""Parse the command line and hand over to a sub-command."""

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
from typing import Any

import medvid_core
from medvid.formatting import printable
from medvid.settings.launcher import find_program, refuse_sharding
from medvid.system.device_scope import on_device
from medvid.system.lifetime import collect_seldom, is_own_process, skip_teardown
from medvid.system.open_files import release_files
from medvid.system.packages import how_to_get
from medvid.system.signals import Watchdog, is_killed_soon
from medvid.system.speaker import is_first_on_host, is_one_of_several, said_once
from medvid_core import plugins
from medvid_core.errors import MedvidError, PluginError, StoppedError, did_you_mean, trouble
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import CommandSpec, load_module

_OWN = {
    "train": "train, evaluate and report a model (the default command)",
    "evaluate": "score a trained model on a data set",
    "predict": "predict on videos with a trained model",
    "import": "convert weights published elsewhere",
    "plugins": "list what is installed, and what failed to load",
}
"""The core's commands, each a module beside this one. All others come from plugins (hook ``medvid_commands``)."""

JOBS = {
    "train and use a model": ("train", "predict", "evaluate", "report"),
    "prepare data": ("data", "data collect", "data pack", "annotate", "preprocess", "features"),
    "examine and compare models": ("cv", "compare", "calibrate", "explain", "board", "cardiobench"),
    "obtain weights": ("pull", "import", "pretrain"),
    "deploy a model": ("serve", "stream", "export", "push"),
    "check the installation": ("doctor", "plugins"),
}
"""The commands of medvid's own packages by job, common ones first; those that are not installed are left out."""

EPILOG = """examples:
  medvid-run --model vivim                               the built-in phantom, small preset
  medvid-run --model vivim --data FOLDER                 your own clips, planned from the data
  medvid-run --model vivim --data FOLDER preset=small train.epochs=20
  medvid-run predict RUN video.mp4 --out masks/
  medvid-run COMMAND --help                              the options of a command
"""


def commands() -> dict[str, tuple[str, str]]:
    """Return the module and the summary of every command, by its unique name."""
    own = {name: (f"medvid.cli.{name}{'_' * iskeyword(name)}", summary) for name, summary in _OWN.items()}
    registry = plugins.registry()
    for entry in registry.provided["command"]:
        spec = entry.spec
        assert isinstance(spec, CommandSpec)
        name = entry.full_name if spec.name in _OWN else registry.name_of("command", spec)
        own[name] = spec.module, spec.card.summary
    return own


def _list_commands(summaries: Mapping[str, str]) -> str:
    """Return the commands with their summaries, by job. An action such as ``data pack`` follows its command."""
    groups = {job: [name for name in names if name in summaries] for job, names in JOBS.items()}
    job_of = {name: job for job, names in JOBS.items() for name in names}
    for name in summaries:
        if name not in job_of:
            groups.setdefault(job_of.get(name.partition(" ")[0], "from other plugins"), []).append(name)
    width = max(map(len, summaries))
    return "\n\n".join(
        "\n".join([f"{job}:", *(f"  {name:<{width}}  {summaries[name]}".rstrip() for name in names)])
        for job, names in groups.items()
        if names
    )


class Once(argparse.Action):
    """Store a value, and refuse a second one: of two folders, one would be left out without a word."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        """Store the value of an option or a positional argument."""
        if option_string and getattr(namespace, self.dest, self.default) != self.default:
            several = " To train on several folders, list their clips in one table." if self.dest == "data" else ""
            parser.error(f"{option_string} is given twice.{several}")
        setattr(namespace, self.dest, values)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of ``--help`` and ``--version``."""
    summaries = _list_commands({name: summary for name, (_, summary) in commands().items()})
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
    known = commands()
    command = load_module(known[name][0])
    parser = argparse.ArgumentParser(
        prog=f"medvid-run {name}",
        description=command.__doc__,
        epilog="\n".join(f"See also: medvid-run {each}" for each in known if each.startswith(f"{name} ")),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        suggest_on_error=True,
    )
    parser.add_argument("--strict-plugins", action="store_true", help="stop if any plugin failed to load")
    parser.register("action", None, Once)
    command.add_arguments(parser)
    with suppress(argparse.ArgumentError):  # a plugin's command may have a --verbose of its own
        parser.add_argument("--verbose", action="store_true", help="show every detail, as MEDVID_VERBOSE=1 does")
    parser.set_defaults(command=name, run=command.run)
    return parser


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Without a command, it is that of ``train``.

    Raises:
        MedvidError: there is no such command, or its package is not installed.
    """
    known = commands()
    if not words or (words[0] == "help" and "help" not in known):
        words = [*words[1:], "--help"]
    for length in (2, 1):  # such as "data pack", and "data"
        name = " ".join(words[:length])
        if name in known:
            return _parse_command(name, words[length:])
        if advice := how_to_get("command", name):
            raise MedvidError(advice)
    if words[0] in ("-h", "--help", "--version"):
        return build_parser().parse_args(words)
    if words[0].isalpha():  # neither an option nor a setting
        raise MedvidError(f"no command {words[0]!r}; there are {', '.join(known)}.{did_you_mean(words[0], known)}")
    return _parse_command("train", words)


def _parse_command(name: str, words: Sequence[str]) -> argparse.Namespace:
    """Parse settings and options in any order, unless the command has arguments for which argparse cannot do that."""
    parser = build_command_parser(name)
    if any(action.nargs in (argparse.PARSER, argparse.REMAINDER) for action in parser._actions):
        return parser.parse_args(words)
    return parser.parse_intermixed_args(words)


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command; exits with 0, or with 2 after an error the user can fix."""
    if argv is None:  # the process is the command's own
        return _run_as_process()
    words = list(argv)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Windows would give a pipe or file its code page, which lacks the letters of many paths
            is_free = not stream.isatty() and not os.environ.get("PYTHONIOENCODING")
            stream.reconfigure(encoding="utf-8" if is_free else None, errors="backslashreplace")
    out = None
    usual_program = StoredRun.program
    StoredRun.program = find_program(words)
    try:
        with said_once(is_command=True):
            with redirect_stderr(sys.stderr if is_first_on_host() else io.StringIO()):
                arguments = parse(words)
            out = getattr(arguments, "out", None)
            _run_command(arguments)
        sys.stdout.flush()
    except MedvidError as error:
        what = "" if isinstance(error, StoppedError) else "error: "
        print(printable(f"medvid-run: {what}{error}"), file=sys.stderr)
        sys.exit(2)
    except Exception as error:
        if isinstance(error, OSError) and _is_closed_pipe(error):  # what reads our output, such as head, is done
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else Python reports it again at exit
            sys.exit(141)  # as a shell counts a process ended by SIGPIPE
        if not trouble(error):
            raise
        unfinished = f" {out} is unfinished." if out and not getattr(error, "filename", None) else ""
        print(printable(f"medvid-run: error: {trouble(error)}, and repeat the command.{unfinished}"), file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        StoredRun.program = usual_program


def _run_as_process() -> None:
    is_own = is_own_process()
    if is_own:
        collect_seldom()
    with watch_command():
        main(sys.argv[1:])
    if is_own:
        skip_teardown()


@contextmanager
def watch_command() -> Iterator[None]:
    """Make sure that this process ends on Ctrl-C and SIGTERM, even if Python would wait for a blocked thread.

    The watch ends with the enclosed command, unless a signal has arrived. An interactive session is never ended.
    """
    if hasattr(sys, "ps1"):  # as with %run in a notebook
        yield
        return
    watchdog = Watchdog()

    def interrupt(number: int, frame: object) -> None:
        if all(earlier != signal.SIGINT for earlier, _ in watchdog.signals):  # else it is already stopping
            raise KeyboardInterrupt

    if os.getpid() == 1 or is_killed_soon():  # the first process of a container ignores signals that have no handler
        signal.signal(signal.SIGTERM, interrupt)
    try:
        with watchdog:
            yield
    finally:
        if watchdog.signals:  # at its exit, Python waits for threads
            Watchdog().__enter__().take_over(watchdog.signals[0][0], watchdog.patience_s)
    if is_one_of_several():  # only here is it certain that none will fail later, as a script could
        from medvid.system.groups import leave_groups

        atexit.register(leave_groups, have_all_finished=True)


def _run_command(arguments: argparse.Namespace) -> None:
    from medvid.system.console import open_console  # --help need not wait for these
    from medvid.training.scaling.launch import surround_command

    if arguments.strict_plugins:
        require_healthy(plugins.registry())
    refuse_sharding()
    with open_console(arguments.command, getattr(arguments, "verbose", False)) as printer, ExitStack() as stack:
        stack.callback(release_files)
        if hasattr(arguments, "medvid_device"):
            stack.enter_context(on_device(arguments.medvid_device))
        with surround_command(arguments, printer):
            arguments.run(arguments)


def _is_closed_pipe(error: OSError) -> bool:
    """Tell whether the error comes from output that nobody reads any more."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:  # Windows says only "Invalid argument", so try again
        try:
            os.write(sys.stdout.fileno(), b"\n")
        except OSError:
            return True
    return isinstance(error, BrokenPipeError)


def require_healthy(loaded: plugins.Registry) -> None:
    """Raise the problems of all plugins as one error (``--strict-plugins``)."""
    if loaded.problems:
        raise PluginError("\n".join(str(problem) for problem in loaded.problems))
