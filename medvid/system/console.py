"""Console output of a command: filter lines by kind, wrap them to the terminal, and write all of them to the log.

`LineKind` explains the kinds. Many lines begin with a *label*, padded to nine columns, and wrap below their text:

    warning  The first part of a long line,
             and the rest of it.
"""

import os
import re
import sys
import textwrap
import time
import traceback
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.text import Text

from medvid.formatting import escape_control_characters
from medvid.system.private import describe_for_record
from medvid.system.progress import Progress
from medvid_core.errors import MedvidError
from medvid_core.runtime.display import LineKind

LOG_FILE = "log.txt"

_LABEL = re.compile(r"[a-z][a-z: ]{7} (?=\S)")
"""The label, padded to nine columns, that begins a header line, as in ``warning  …``."""
_COMMAND = r"(medvid-run|srun|torchrun|accelerate launch|(?<!\S)\S+ -m pip|uv pip) .*"  # up to the end of the line
_LINE_WITH_PATH = r"^(watch|report|wrote|list|log|page)  .*"  # as in "wrote    runs/my run/model"
_QUOTED_TEXT = r"""".*?"|\B'.*?'"""  # an apostrophe within a word opens no quote
_VERBATIM = re.compile(f"{_COMMAND}|{_LINE_WITH_PATH}|{_QUOTED_TEXT}")
"""Commands, paths and quoted text. They are never wrapped, so that the user can copy them."""


class Printer:
    """Prints and logs the lines of every `Progress` during one command.

    Attributes:
        log: the log file of the current run; None outside a run.
        unlogged: lines that have not yet been written to it.
        shown_once: the lines of the kind ``once`` that have been shown.
    """

    def __init__(self, command: str, verbose: bool) -> None:
        self.command = command
        self.verbose = verbose or os.environ.get("MEDVID_VERBOSE", "").lower() not in ("", "0", "false", "no")
        self.log: Path | None = None
        self.unlogged: deque[str] = deque(maxlen=10_000)
        self.shown_once: set[str] = set()

    @property
    def is_brief(self) -> bool:
        """Whether the output goes to a terminal, and ``--verbose`` is off."""
        return not self.verbose and _is_terminal(sys.stdout) and _is_terminal(sys.stderr)

    @property
    def makes_several_runs(self) -> bool:
        """Whether the command is one such as ``cv``, whose runs are steps towards its result."""
        return self.command not in ("train", "pretrain", "evaluate")

    def __call__(self, console: Console, text: str, kind: LineKind, stdout: bool) -> None:
        """Print a text if its kind is to be shown, and log it in any case."""
        if self.verbose or self._should_show(text, kind):
            _print_text(console, text, is_for_script=kind == "script", to_stdout=stdout)
        if kind == "once":
            self.shown_once.add(text)
        self.record(text)

    def _should_show(self, text: str, kind: LineKind) -> bool:
        """Return whether a line is shown without ``--verbose``. `Progress.say` explains the kinds."""
        # A command such as ``cv`` prints its own summary at the end, in place of one for each run that it makes.
        is_inside_run = self.log is not None
        has_own_summary = is_inside_run and self.command not in ("train", "evaluate")
        if kind == "closing":
            return not has_own_summary
        if kind == "script":
            return has_own_summary or not self.is_brief
        if kind == "once":
            return text not in self.shown_once
        return kind == "message"

    def record(self, text: str) -> None:
        """Append a text to the log. It is buffered in memory while there is no run, or while writing fails."""
        text = MedvidError.conceal(text)  # warnings and tracebacks may quote a patient's file too
        self.unlogged.extend(f"{time.strftime('%Y-%m-%d %H:%M:%S')}  {line}\n" for line in text.split("\n") if line)
        if self.log is not None:
            with suppress(OSError):
                with open(self.log, "a", encoding="utf-8", errors="backslashreplace") as file:
                    file.write("".join(self.unlogged))
                self.unlogged.clear()


def _print_text(console: Console, text: str, is_for_script: bool, to_stdout: bool) -> None:
    """Print a text to standard output or to the console. On a terminal it is wrapped, unless a script reads it."""
    if not is_for_script and _is_terminal(sys.stdout if to_stdout else console.file):
        text = "\n".join(wrap_line(line, console.width) for line in text.split("\n"))
    if to_stdout:
        print(text, flush=not is_for_script)  # a closed pipe must not fail before the results page is written
        return
    styled = Text(text)
    styled.highlight_regex(r"^(note|caution|warning|terms)(?=  )", "yellow")
    console.print(styled, soft_wrap=True)


def _is_terminal(stream: object) -> bool:
    return hasattr(stream, "isatty") and stream.isatty()  # a script's own logger may only write and flush


def wrap_line(line: str, width: int) -> str:
    """Wrap a line at spaces. Continuation lines are indented past the line's label or its own indentation."""
    indent = _choose_continuation_indent(line)
    # Replace the white space inside verbatim spans with control characters, at which textwrap does not break.
    protected = _VERBATIM.sub(lambda match: match[0].replace(" ", "\0").replace("\t", "\1"), line)
    wrapped = textwrap.fill(
        protected, width, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False
    )
    wrapped = re.sub(r"^(\w+)\n +", lambda match: f"{match[1]:<8} ", wrapped)  # never leave a label alone on a line
    return wrapped.replace("\0", " ").replace("\1", "\t")


def _choose_continuation_indent(line: str) -> int:
    if label := _LABEL.match(line):
        return label.end()
    margin = len(line) - len(line.lstrip())
    return margin + 2 if margin else 0


@contextmanager
def open_console(command: str, verbose: bool = False) -> Iterator[Printer]:
    """Install a `Printer` for all progress lines until the block ends. A nested command reuses the outer one."""
    previous_printer = Progress.printer
    printer = previous_printer if isinstance(previous_printer, Printer) else Printer(command, verbose)
    Progress.printer = printer
    try:
        yield printer
    finally:
        Progress.printer = previous_printer


@contextmanager
def keep_log(folder: Path) -> Iterator[None]:
    """Write the buffered lines and those of the block to a folder's log, with Python's warnings and any final error."""
    show_warning = warnings.showwarning

    def log_warning(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        show_warning(message, *args, **kwargs)
        printer.record(escape_control_characters(f"warning  {message}"))

    with open_console("train") as printer:
        printer.log = folder / LOG_FILE
        warnings.showwarning = log_warning
        printer.record("")  # adds no line, but writes the buffered ones
        try:
            yield
        except Exception as error:
            text = describe_for_record(error) if isinstance(error, MedvidError) else traceback.format_exc()
            printer.record(escape_control_characters(text))
            raise
        finally:
            printer.log = None
            warnings.showwarning = show_warning
