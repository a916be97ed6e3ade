"""Decide which lines of a command a person sees, fit them to the terminal, and keep all of them in a run's log."""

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

from medvid.formatting import printable
from medvid.system.private import describe_for_record
from medvid.system.progress import Progress
from medvid_core.errors import MedvidError
from medvid_core.runtime.display import LineKind

LOG_FILE = "log.txt"

_LABEL = re.compile(r"[a-z][a-z: ]{7} (?=\S)")
_VERBATIM = re.compile(
    r"(medvid-run|srun|torchrun|accelerate launch|(?<!\S)\S+ -m pip|uv pip) .*"
    r"""|^(watch|report|wrote|list|log|page)  .*|".*?"|\B'.*?'"""
)
"""Commands, paths and words in quotes, which could not be copied if they held a line break."""


class Printer:
    """Shows the lines of every `Progress` during one command."""

    def __init__(self, command: str, verbose: bool) -> None:
        self.command = command
        self.verbose = verbose or os.environ.get("MEDVID_VERBOSE", "").lower() not in ("", "0", "false", "no")
        self.log: Path | None = None
        self.unlogged: deque[str] = deque(maxlen=10_000)
        self.said: set[str] = set()

    @property
    def is_brief(self) -> bool:
        """Whether a person reads all of the output, and has not asked for details."""
        return not self.verbose and _is_terminal(sys.stdout) and _is_terminal(sys.stderr)

    @property
    def makes_several_runs(self) -> bool:
        """Whether the command is one such as ``cv``, whose runs are steps towards its result."""
        return self.command not in ("train", "pretrain", "evaluate")

    def __call__(self, console: Console, text: str, kind: LineKind, stdout: bool) -> None:
        """Show a text if it is wanted, and log it in any case."""
        if self.verbose or self._is_wanted(text, kind):
            is_fitted = kind != "script" and _is_terminal(sys.stdout if stdout else console.file)
            shown = "\n".join(wrap(line, console.width) for line in text.split("\n")) if is_fitted else text
            if stdout:
                print(shown, flush=kind != "script")  # a reader that stops early must not cost the results' page
            else:
                styled = Text(shown)
                styled.highlight_regex(r"^(note|caution|warning|terms)(?=  )", "yellow")
                console.print(styled, soft_wrap=True)
        if kind == "once":
            self.said.add(text)
        self.record(text)

    def _is_wanted(self, text: str, kind: LineKind) -> bool:
        has_own_ending = self.log is not None and self.command not in ("train", "evaluate")
        if kind == "closing":
            return not has_own_ending
        if kind == "script":
            return has_own_ending or not self.is_brief
        if kind == "once":
            return text not in self.said
        return kind == "message"

    def record(self, text: str) -> None:
        """Add a text to the log. It waits in memory while there is no run, or while the disk fails."""
        text = MedvidError.conceal(text)  # warnings and tracebacks may quote a patient's file too
        self.unlogged.extend(f"{time.strftime('%Y-%m-%d %H:%M:%S')}  {line}\n" for line in text.split("\n") if line)
        if self.log is not None:
            with suppress(OSError):
                with open(self.log, "a", encoding="utf-8", errors="backslashreplace") as file:
                    file.write("".join(self.unlogged))
                self.unlogged.clear()


def _is_terminal(stream: object) -> bool:
    return hasattr(stream, "isatty") and stream.isatty()  # a script's own logger may only write and flush


def wrap(line: str, width: int) -> str:
    """Break a line between words, and indent the rest to stand clear of its label."""
    margin = len(line) - len(line.lstrip())
    indent = label.end() if (label := _LABEL.match(line)) else margin + 2 if margin else 0
    glued = _VERBATIM.sub(lambda found: found[0].replace(" ", "\0").replace("\t", "\1"), line)
    lines = textwrap.fill(glued, width, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False)
    lines = re.sub(r"^(\w+)\n +", lambda found: f"{found[1]:<8} ", lines)  # no label stands alone
    return lines.replace("\0", " ").replace("\1", "\t")


@contextmanager
def open_console(command: str, verbose: bool = False) -> Iterator[Printer]:
    """Let a printer show all lines until the block ends. Within another command, that one's printer stays."""
    before = Progress.printer
    Progress.printer = printer = before if isinstance(before, Printer) else Printer(command, verbose)
    try:
        yield printer
    finally:
        Progress.printer = before


@contextmanager
def keep_log(folder: Path) -> Iterator[None]:
    """Append to a folder's log the lines so far and those of the block, with Python's warnings and any final error."""
    show_warning = warnings.showwarning

    def log_warning(message: Warning | str, *where: Any, **more: Any) -> None:
        show_warning(message, *where, **more)
        printer.record(printable(f"warning  {message}"))

    with open_console("train") as printer:
        printer.log = folder / LOG_FILE
        warnings.showwarning = log_warning
        printer.record("")
        try:
            yield
        except Exception as error:
            text = describe_for_record(error) if isinstance(error, MedvidError) else traceback.format_exc()
            printer.record(printable(text))
            raise
        finally:
            printer.log = None
            warnings.showwarning = show_warning
