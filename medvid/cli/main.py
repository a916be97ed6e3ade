"""Entry point of ``medvid-run``: runs a command, such as ``train``, and turns its errors into exit codes.

| outcome | exit code | printed |
| --- | --- | --- |
| success | 0 | |
| an error that the user can fix (`MedvidError`, a full disk, too little memory) | 2 | its message |
| the command stopped early and can be resumed (`StoppedError`) | 2 | its message |
| Ctrl-C at any other time | 130 | nothing |
| the output pipe was closed | 141 | nothing |
| any other exception | 1 | the traceback |
"""

import argparse
import errno
import io
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr
from typing import NoReturn

from medvid.cli.parser import parse
from medvid.formatting import escape_control_characters
from medvid.settings.launch_command import find_program
from medvid.settings.launcher import reject_launcher_sharding
from medvid.system.device_scope import on_device
from medvid.system.error_reporting import is_first_on_host, report_error_once
from medvid.system.lifetime import is_cli_process, reduce_gc_frequency, skip_teardown
from medvid.system.open_files import release_files
from medvid.system.signals.command_watchdog import watch_command
from medvid_core import plugins
from medvid_core.errors import MedvidError, PluginError, StoppedError, describe_system_error
from medvid_core.runs.stored import StoredRun

_EXIT_USER_ERROR = 2
# A shell reports a process that a signal has ended as 128 + the signal's number.
_EXIT_SIGINT = 130
_EXIT_SIGPIPE = 141


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command; exits with 0, or with 2 after an error the user can fix.

    The program calls this without ``argv``. Python code, such as a test, gives ``argv``, and keeps control of signals.
    """
    if argv is None:
        _run_as_program()
    else:
        _run_command_line(list(argv))


def _run_as_program() -> None:
    """Run the command in ``sys.argv``, and make sure that Ctrl-C ends it."""
    owns_process = is_cli_process()  # false if a script or a notebook has called `main`, and goes on afterwards
    if owns_process:
        reduce_gc_frequency()
    with watch_command():
        _run_command_line(sys.argv[1:])
    if owns_process:
        skip_teardown()


def _run_command_line(command_line: Sequence[str]) -> None:
    """Parse and run a command line, and turn its errors into the exit codes above."""
    _use_utf8_output()
    out_option = None  # the command's --out, once the command line is parsed
    with _remember_launcher(command_line):
        try:
            with report_error_once(is_command=True):  # in a distributed run, not once for each process
                arguments = _parse_in_every_process(command_line)
                out_option = getattr(arguments, "out", None)
                _run_command(arguments)
            sys.stdout.flush()
        except StoppedError as error:
            _exit_with_message(str(error))
        except MedvidError as error:
            _exit_with_message(f"error: {error}")
        except Exception as error:
            _exit_if_system_error(error, out_option)
            raise
        except KeyboardInterrupt:
            sys.exit(_EXIT_SIGINT)


def _use_utf8_output() -> None:
    """Write UTF-8 to pipes and files. Windows would use its code page, which lacks the letters of many paths."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            can_set_encoding = not stream.isatty() and not os.environ.get("PYTHONIOENCODING")
            stream.reconfigure(encoding="utf-8" if can_set_encoding else None, errors="backslashreplace")


@contextmanager
def _remember_launcher(command_line: Sequence[str]) -> Iterator[None]:
    """Make the commands that messages suggest begin as this one did: with ``medvid-run``, or e.g. ``torchrun …``."""
    previous_program = StoredRun.program
    StoredRun.program = find_program(command_line)
    try:
        yield
    finally:
        StoredRun.program = previous_program


def _parse_in_every_process(command_line: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. In a distributed run, only the first process of each host prints a usage error."""
    with redirect_stderr(sys.stderr if is_first_on_host() else io.StringIO()):
        return parse(command_line)


def _run_command(arguments: argparse.Namespace) -> None:
    """Set up the console, the device and the process group, and call the ``run`` function of the command's module."""
    from medvid.system.console import open_console  # imported late, to keep --help fast
    from medvid.training.scaling.launch import command_context

    if arguments.strict_plugins:
        require_healthy_plugins(plugins.registry())
    reject_launcher_sharding()  # FSDP or DeepSpeed in the config of ``accelerate launch``
    is_verbose = getattr(arguments, "verbose", False)
    with open_console(arguments.command, is_verbose) as printer, ExitStack() as stack:
        stack.callback(release_files)  # closes the videos that readers keep open
        if hasattr(arguments, "medvid_device"):  # the value of --device, which only some commands have
            stack.enter_context(on_device(arguments.medvid_device))
        with command_context(arguments, printer):
            arguments.run(arguments)


def require_healthy_plugins(registry: plugins.Registry) -> None:
    """Raise the problems of all plugins as one error (``--strict-plugins``)."""
    if registry.problems:
        raise PluginError("\n".join(str(problem) for problem in registry.problems))


def _exit_if_system_error(error: Exception, out_option: object) -> None:
    """Exit without a traceback after a closed pipe, a full disk or the like. After any other error, return."""
    if isinstance(error, OSError) and _is_closed_pipe(error):  # the reader of our output, such as head, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else Python reports it again at exit
        sys.exit(_EXIT_SIGPIPE)
    cause_and_remedy = describe_system_error(error)  # empty unless the file system or a lack of memory is the cause
    if cause_and_remedy:
        error_names_file = bool(getattr(error, "filename", None))
        unfinished = f" {out_option} is unfinished." if out_option and not error_names_file else ""
        _exit_with_message(f"error: {cause_and_remedy}, and repeat the command.{unfinished}")


def _is_closed_pipe(error: OSError) -> bool:
    """Return whether the error was caused by writing to a closed pipe."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:  # Windows reports only "Invalid argument", so probe
        try:
            os.write(sys.stdout.fileno(), b"\n")
        except OSError:
            return True
    return isinstance(error, BrokenPipeError)


def _exit_with_message(message: str) -> NoReturn:
    print(escape_control_characters(f"medvid-run: {message}"), file=sys.stderr)
    sys.exit(_EXIT_USER_ERROR)
